//! The RBAC filters of a filter chain as one boolean formula.
//!
//! With a client's names filled in, what is left of the formula is the set of requests that the
//! client may send. Equal formulas allow the same requests, whatever the policies are called and in
//! whichever order they come.

use crate::matchers::{Holds, regex};
use ikada_model::JsonExt;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// A list of matchers whose action changes more often than this is not read. Only a patch can write
/// one.
const MAX_RUNS: usize = 64;

/// What a test looks at.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Input {
    /// Each name of the client's certificate.
    Name,
    /// All those names, joined by commas.
    Names,
    ServerName,
    Header(String),
    /// Something that Ikada does not generate.
    Other,
}

/// A comparison of an input with a text.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Test {
    pub(super) input: Input,
    /// The field of Envoy's `StringMatcher`.
    comparison: String,
    pub(super) text: String,
}

impl Test {
    pub(super) fn holds_for(&self, value: &str) -> Holds {
        match self.comparison.as_str() {
            "exact" => Some(value == self.text),
            "prefix" => Some(value.starts_with(&self.text)),
            "suffix" => Some(value.ends_with(&self.text)),
            "contains" => Some(value.contains(&self.text)),
            "safeRegex" => regex(&json!({"regex": self.text}), value),
            _ => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Formula {
    Known(bool),
    Test(Test),
    Not(Box<Formula>),
    /// All of the parts if the flag is set, and otherwise any of them.
    Joined(bool, BTreeSet<Formula>),
}

fn join(is_all: bool, parts: impl IntoIterator<Item = Formula>) -> Formula {
    let mut rest = BTreeSet::new();
    for part in parts {
        match part {
            Formula::Known(holds) if holds == is_all => {}
            Formula::Known(_) => return part,
            Formula::Joined(same, inner) if same == is_all => rest.extend(inner),
            _ => drop(rest.insert(part)),
        }
    }
    if rest.len() > 1 {
        Formula::Joined(is_all, rest)
    } else {
        rest.pop_first().unwrap_or(Formula::Known(is_all))
    }
}

fn not(formula: Formula) -> Formula {
    match formula {
        Formula::Known(holds) => Formula::Known(!holds),
        Formula::Not(inner) => *inner,
        Formula::Joined(is_all, parts) => join(!is_all, parts.into_iter().map(not)),
        test => Formula::Not(Box::new(test)),
    }
}

impl Formula {
    /// When a request passes all of these RBAC filters.
    pub(super) fn of<'a>(filters: impl Iterator<Item = &'a Value>) -> Formula {
        join(
            true,
            filters.filter_map(|filter| {
                filter
                    .get("matcher")
                    .map(of_matcher)
                    .or_else(|| filter.get("rules").map(of_rules))
            }),
        )
    }

    /// What is left when the results of some tests are known.
    pub(super) fn given(&self, known: &dyn Fn(&Test) -> Holds) -> Formula {
        match self {
            Formula::Known(_) => self.clone(),
            Formula::Test(test) => known(test).map_or_else(|| self.clone(), Formula::Known),
            Formula::Not(inner) => not(inner.given(known)),
            Formula::Joined(is_all, parts) => {
                join(*is_all, parts.iter().map(|part| part.given(known)))
            }
        }
    }

    /// Calls `visit` with each test alone, and with the tests that stand side by side.
    pub(super) fn visit(&self, visit: &mut dyn FnMut(&[&Test])) {
        match self {
            Formula::Known(_) => {}
            Formula::Test(test) => visit(&[test]),
            Formula::Not(inner) => inner.visit(visit),
            Formula::Joined(is_all, parts) => {
                // A conjunction that is negated has become a disjunction of negations.
                let together = parts.iter().filter_map(|part| match (part, is_all) {
                    (Formula::Test(test), true) => Some(test),
                    (Formula::Not(inner), false) => {
                        if let Formula::Test(test) = &**inner {
                            Some(test)
                        } else {
                            None
                        }
                    }
                    _ => None,
                });
                visit(&together.collect::<Vec<_>>());
                parts.iter().for_each(|part| part.visit(visit));
            }
        }
    }
}

fn unread(condition: &Value) -> Formula {
    Formula::Test(Test {
        input: Input::Other,
        comparison: String::new(),
        text: condition.to_string(),
    })
}

/// The only field of an object.
fn variant(value: &Value) -> Option<(&str, &Value)> {
    value
        .as_object()
        .filter(|fields| fields.len() == 1)?
        .iter()
        .next()
        .map(|(name, body)| (name.as_str(), body))
}

fn test(input: Input, matcher: &Value) -> Option<Formula> {
    let (comparison, text) = variant(matcher)?;
    Some(Formula::Test(Test {
        input,
        comparison: comparison.to_owned(),
        text: text.as_str().or(text["regex"].as_str())?.to_owned(),
    }))
}

fn of_rules(rules: &Value) -> Formula {
    let of_policy = |policy: &Value| {
        let parts = ["principals", "permissions"]
            .map(|part| join(false, policy[part].items().iter().map(of_condition)));
        join(
            true,
            parts.into_iter().chain(policy.get("condition").map(unread)),
        )
    };
    let matches = join(
        false,
        rules["policies"]
            .as_object()
            .into_iter()
            .flat_map(|policies| policies.values())
            .map(of_policy),
    );
    match rules["action"].as_str() {
        Some("DENY") => not(matches),
        Some("LOG") => Formula::Known(true),
        _ => matches,
    }
}

/// A `Principal` or a `Permission`.
fn of_condition(condition: &Value) -> Formula {
    let read = variant(condition).and_then(|(kind, body)| {
        let parts = body["ids"]
            .items()
            .iter()
            .chain(body["rules"].items())
            .map(of_condition);
        match kind {
            "any" => Some(Formula::Known(true)),
            "andIds" | "andRules" => Some(join(true, parts)),
            "orIds" | "orRules" => Some(join(false, parts)),
            "notId" | "notRule" => Some(not(of_condition(body))),
            "authenticated" => test(
                Input::Name,
                body.get("principalName").unwrap_or(&json!({"prefix": ""})),
            ),
            "requestedServerName" => test(Input::ServerName, body),
            _ => None,
        }
    });
    read.unwrap_or_else(|| unread(condition))
}

/// The first matcher that holds decides.
fn of_matcher(matcher: &Value) -> Formula {
    let allows = |on_match: &Value| {
        on_match["action"]["typedConfig"]
            .as_object()
            .is_some_and(|action| action.get("action").is_none_or(|a| a != "DENY"))
    };
    let list: Vec<&Value> = matcher["matcherList"]["matchers"].items().iter().collect();
    let runs: Vec<&[&Value]> = list
        .chunk_by(|a, b| allows(&a["onMatch"]) == allows(&b["onMatch"]))
        .collect();
    let is_nested = list
        .iter()
        .map(|entry| &entry["onMatch"])
        .chain([&matcher["onNoMatch"]])
        .any(|on_match| on_match.get("matcher").is_some());
    if is_nested || runs.len() > MAX_RUNS || matcher.get("matcherTree").is_some() {
        return unread(matcher);
    }
    runs.into_iter().rev().fold(
        Formula::Known(allows(&matcher["onNoMatch"])),
        |later, run| {
            let holds = join(
                false,
                run.iter().map(|entry| of_predicate(&entry["predicate"])),
            );
            if allows(&run[0]["onMatch"]) {
                join(false, [holds, later])
            } else {
                join(true, [not(holds), later])
            }
        },
    )
}

fn of_predicate(predicate: &Value) -> Formula {
    let read = variant(predicate).and_then(|(kind, body)| match kind {
        "andMatcher" | "orMatcher" => Some(join(
            kind == "andMatcher",
            body["predicate"].items().iter().map(of_predicate),
        )),
        "notMatcher" => Some(not(of_predicate(body))),
        _ => {
            let config = &body["input"]["typedConfig"];
            let input = match config["@type"].as_str()?.rsplit('.').next()? {
                "UriSanInput" => Input::Names,
                "ServerNameInput" => Input::ServerName,
                "HttpRequestHeaderMatchInput" => {
                    Input::Header(config["headerName"].as_str()?.to_owned())
                }
                _ => return None,
            };
            test(input, &body["valueMatch"])
        }
    });
    read.unwrap_or_else(|| unread(predicate))
}
