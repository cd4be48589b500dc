//! Label selectors, as kubectl writes them: `a=b`, `a!=b`, `a in (b,c)`, `a notin (b,c)`, `a` and
//! `!a`, joined by commas.

use crate::base::{client::encode, fields::meta};
use ikada_model::labels::qualified_name_errors;
use serde_json::Value;
use std::str::FromStr;

#[derive(Clone, Debug)]
struct Requirement {
    label: String,
    /// `None` stands for any value.
    values: Option<Vec<String>>,
    is_negated: bool,
}

/// Requirements that must all hold.
#[derive(Clone, Debug, Default)]
pub struct Selector(Vec<Requirement>);

/// A part of a selector that has none of the known forms.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0:?} must be LABEL=VALUE, LABEL!=VALUE, \"LABEL in (A,B)\", \"LABEL notin (A,B)\", LABEL or \
     !LABEL"
)]
pub struct InvalidRequirement(String);

impl FromStr for Requirement {
    type Err = InvalidRequirement;

    fn from_str(text: &str) -> Result<Self, InvalidRequirement> {
        let text = text.trim();
        let (label, rest) = text.split_at(text.find(['=', '!', ' ', '(']).unwrap_or(text.len()));
        let rest = rest.trim_start();
        let set = |word: &str| {
            rest.strip_prefix(word)?
                .trim_start()
                .strip_prefix('(')?
                .strip_suffix(')')
        };
        let (label, values, is_negated) = if let Some(value) = rest.strip_prefix("!=") {
            (label, Some(value), true)
        } else if let Some(value) = rest.strip_prefix("==").or_else(|| rest.strip_prefix('=')) {
            (label, Some(value), false)
        } else if let Some(values) = set("in").or_else(|| set("notin")) {
            (label, Some(values), rest.starts_with("notin"))
        } else if let Some(absent) = text.strip_prefix('!') {
            (absent.trim(), None, true)
        } else {
            (text, None, false)
        };
        let values: Option<Vec<String>> = values.map(|values| {
            values
                .split(',')
                .map(|value| value.trim().to_owned())
                .collect()
        });
        if !qualified_name_errors(label).is_empty()
            || values
                .iter()
                .flatten()
                .any(|value| value.contains(['=', '!', '(', ')', ' ']))
        {
            return Err(InvalidRequirement(text.to_owned()));
        }
        Ok(Requirement {
            label: label.to_owned(),
            values,
            is_negated,
        })
    }
}

impl FromStr for Selector {
    type Err = InvalidRequirement;

    fn from_str(text: &str) -> Result<Self, InvalidRequirement> {
        let mut is_in_set = false;
        let is_separator = |c: char| {
            is_in_set = c == '(' || is_in_set && c != ')';
            c == ',' && !is_in_set
        };
        text.split(is_separator)
            .map(Requirement::from_str)
            .collect::<Result<_, _>>()
            .map(Selector)
    }
}

/// The parameter of a list that selects the resources with a label.
pub fn label_filter(label: &str, value: &str) -> String {
    let name = encode(&format!("filter[labels.{label}]"));
    format!("{name}={}", encode(value))
}

impl Selector {
    /// The query with which a control plane lists only the candidates. It knows only equality.
    pub fn query(&self) -> String {
        let mut query = String::new();
        for requirement in self.0.iter().filter(|it| !it.is_negated) {
            if let Some([value]) = requirement.values.as_deref() {
                query.push(if query.is_empty() { '?' } else { '&' });
                query += &label_filter(&requirement.label, value);
            }
        }
        query
    }

    /// Whether the labels of a resource in REST form meet all requirements.
    pub fn matches(&self, resource: &Value) -> bool {
        let labels = meta(resource).labels;
        self.0.iter().all(|requirement| {
            let value = labels.get(&requirement.label);
            let has = value.is_some_and(|value| {
                requirement
                    .values
                    .as_ref()
                    .is_none_or(|values| values.iter().any(|wanted| wanted == value))
            });
            has != requirement.is_negated
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng, rngs::StdRng};
    use serde_json::json;

    #[test]
    fn every_form_selects_as_in_kubectl() {
        let matches = |text: &str| {
            text.parse::<Selector>()
                .unwrap()
                .matches(&json!({"labels": {"team": "a", "kuma.io/zone": "west", "empty": ""}}))
        };
        for text in [
            "team=a",
            "team == a",
            "team!=b",
            "other!=a",
            "team in (b, a),kuma.io/zone",
            "team notin (b),!other",
            "other notin (a)",
            "empty=",
        ] {
            assert!(matches(text), "{text}");
        }
        for text in [
            "team=b",
            "team!=a",
            "team=a,other",
            "!team",
            "team in (b,c)",
            "team notin (a,b)",
            "other=",
        ] {
            assert!(!matches(text), "{text}");
        }
        for text in [
            "",
            "=a",
            "team=a,",
            "team in a",
            "team in (a",
            "team=a=b",
            "!team=a",
            "a b",
        ] {
            assert!(text.parse::<Selector>().is_err(), "{text}");
        }
    }

    #[test]
    fn only_equalities_are_left_to_the_control_plane() {
        let query = |text: &str| text.parse::<Selector>().unwrap().query();

        assert_eq!(query("a!=1,b in (1,2),c,!d,e notin (1)"), "");
        assert_eq!(
            query("a=1,b!=2,c in (3)"),
            "?filter%5Blabels.a%5D=1&filter%5Blabels.c%5D=3"
        );
    }

    #[test]
    fn no_text_panics() {
        let mut random = StdRng::seed_from_u64(ikada_testkit::seed());
        let parts = ["a", "ä", "=", "!", ",", "(", ")", " ", "in", "notin", "/"];
        for _ in 0..5000 {
            let text: String = (0..random.random_range(0..9))
                .map(|_| parts[random.random_range(0..parts.len())])
                .collect();
            text.parse::<Selector>()
                .map(|selector| selector.matches(&json!({"labels": 1})))
                .ok();
        }
    }
}
