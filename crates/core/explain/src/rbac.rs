//! Evaluates Envoy's RBAC filters, in their JSON form.

use crate::matchers::{Holds, Request, all, any, header, string};
use ikada_api_types::explain::Verdict;
use ikada_model::JsonExt;
use serde_json::Value;

/// What a server's proxy knows about a call.
#[derive(Clone, Copy)]
pub(crate) struct Caller<'a> {
    /// The names in the client's certificate.
    pub(crate) identities: &'a [String],
    /// The TLS server name, if it is known.
    pub(crate) server_name: Option<&'a str>,
    /// The request, if it is known.
    pub(crate) request: Option<&'a Request>,
}

/// What a filter chain decides, and the name of the RBAC policy or action that does so.
#[derive(Clone, Copy)]
pub(crate) struct Decision<'a> {
    pub(crate) verdict: Verdict,
    pub(crate) rule: Option<&'a str>,
}

/// The RBAC filters of a filter chain, in the order in which Envoy asks them.
fn filters(chain: &Value) -> Vec<&Value> {
    let all = chain["filters"].items().iter().flat_map(|filter| {
        std::iter::once(filter).chain(filter["typedConfig"]["httpFilters"].items())
    });
    all.map(|filter| &filter["typedConfig"])
        .filter(|config| {
            config["@type"]
                .as_str()
                .is_some_and(|url| url.ends_with(".rbac.v3.RBAC"))
        })
        .collect()
}

/// A call must pass every RBAC filter of the chain.
pub(crate) fn decide<'a>(chain: &'a Value, caller: Caller<'_>) -> Decision<'a> {
    let request = caller.request.map(|request| request.normalized_by(chain));
    let caller = Caller {
        request: request.as_ref(),
        ..caller
    };
    filters(chain)
        .into_iter()
        .fold(Decision::OPEN, |decision, filter| {
            decision.then(filter, caller)
        })
}

impl<'a> Decision<'a> {
    /// The decision before any filter.
    pub(crate) const OPEN: Decision<'a> = Decision {
        verdict: Verdict::Allowed,
        rule: None,
    };

    /// The decision after one more RBAC filter.
    pub(crate) fn then(self, filter: &'a Value, caller: Caller<'_>) -> Decision<'a> {
        let next = match (filter.get("matcher"), filter.get("rules")) {
            _ if self.verdict == Verdict::Denied => return self,
            (Some(matcher), _) => by_matcher(matcher, caller),
            (None, Some(rules)) => by_rules(rules, caller),
            (None, None) => return self,
        };
        match next.verdict {
            Verdict::Denied => next,
            Verdict::Allowed if self.verdict != Verdict::Allowed => self,
            verdict => Decision {
                verdict,
                rule: next.rule.or(self.rule),
            },
        }
    }
}

fn by_rules<'a>(rules: &'a Value, caller: Caller<'_>) -> Decision<'a> {
    let (on_match, otherwise) = match rules["action"].as_str() {
        Some("DENY") => (Verdict::Denied, Verdict::Allowed),
        Some("LOG") => (Verdict::Allowed, Verdict::Allowed),
        _ => (Verdict::Allowed, Verdict::Denied),
    };
    let candidates = rules["policies"].entries().map(|(name, policy)| {
        let parts = ["principals", "permissions"]
            .into_iter()
            .map(|part| any(policy[part].items().iter().map(|c| condition(c, caller))));
        let expression = policy.get("condition").map(|_| None);
        (
            all(parts.chain(expression)),
            Decision {
                verdict: on_match,
                rule: Some(name),
            },
        )
    });
    first(
        candidates,
        Decision {
            verdict: otherwise,
            rule: None,
        },
    )
}

fn by_matcher<'a>(matcher: &'a Value, caller: Caller<'_>) -> Decision<'a> {
    if matcher.get("matcherTree").is_some() {
        return Decision {
            verdict: Verdict::Depends,
            rule: None,
        };
    }
    let action = |on_match: &'a Value| {
        let action = &on_match["action"]["typedConfig"];
        let verdict = if action.is_null() || action["action"] == "DENY" {
            Verdict::Denied
        } else {
            Verdict::Allowed
        };
        on_match.get("matcher").map_or(
            Decision {
                verdict,
                rule: action["name"].as_str(),
            },
            |nested| by_matcher(nested, caller),
        )
    };
    let candidates = matcher["matcherList"]["matchers"]
        .items()
        .iter()
        .map(|m| (predicate(&m["predicate"], caller), action(&m["onMatch"])));
    first(
        candidates,
        Decision {
            rule: None,
            ..action(&matcher["onNoMatch"])
        },
    )
}

/// The decision of the first candidate that holds. If an earlier one may hold and decides
/// differently, the result depends on that one.
fn first<'a>(
    candidates: impl Iterator<Item = (Holds, Decision<'a>)>,
    otherwise: Decision<'a>,
) -> Decision<'a> {
    let mut possible = Vec::new();
    let mut certain = otherwise;
    for (holds, decision) in candidates {
        match holds {
            Some(false) => {}
            None => possible.push(decision),
            Some(true) => {
                certain = decision;
                break;
            }
        }
    }
    possible
        .into_iter()
        .find(|d| d.verdict != certain.verdict)
        .map_or(certain, |d| Decision {
            verdict: Verdict::Depends,
            rule: d.rule,
        })
}

/// A `Principal` or a `Permission`.
fn condition(condition_: &Value, caller: Caller<'_>) -> Holds {
    let (kind, body) = condition_.as_object()?.iter().next()?;
    let parts = || {
        body["ids"]
            .items()
            .iter()
            .chain(body["rules"].items())
            .map(|part| condition(part, caller))
    };
    match kind.as_str() {
        "any" => Some(true),
        "andIds" | "andRules" => all(parts()),
        "orIds" | "orRules" => any(parts()),
        "notId" | "notRule" => condition(body, caller).map(|holds| !holds),
        "authenticated" => any(caller.identities.iter().map(|name| {
            body.get("principalName")
                .map_or(Some(true), |matcher| string(matcher, name))
        })),
        "requestedServerName" => string(body, caller.server_name?),
        "header" => header(body, caller.request?),
        "urlPath" => string(&body["path"], caller.request?.path_without_query()),
        _ => None,
    }
}

/// A `Predicate` of a matcher.
pub(crate) fn predicate(predicate_: &Value, caller: Caller<'_>) -> Holds {
    let (kind, body) = predicate_.as_object()?.iter().next()?;
    let parts = || {
        body["predicate"]
            .items()
            .iter()
            .map(|part| predicate(part, caller))
    };
    match kind.as_str() {
        "andMatcher" => all(parts()),
        "orMatcher" => any(parts()),
        "notMatcher" => predicate(body, caller).map(|holds| !holds),
        "singlePredicate" => {
            let input = &body["input"]["typedConfig"];
            let text = match input["@type"].as_str()?.rsplit('.').next()? {
                // Envoy compares all names at once.
                "UriSanInput" => {
                    Some(caller.identities.join(",")).filter(|names| !names.is_empty())
                }
                "ServerNameInput" => Some(caller.server_name?.to_owned()),
                "HttpRequestHeaderMatchInput" => caller
                    .request?
                    .header(input["headerName"].as_str()?)
                    .map(str::to_owned),
                _ => return None,
            };
            text.map_or(Some(false), |text| string(&body["valueMatch"], &text))
        }
        _ => None,
    }
}
