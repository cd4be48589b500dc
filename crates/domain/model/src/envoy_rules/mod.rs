//! What Envoy demands of the values in policies, beyond what Kuma's validators check.
//!
//! One table serves two purposes. [`check`] rejects a write that breaks a rule. [`repair`] leaves
//! the offending part out of a policy that is already stored, or that came from another control
//! plane, so that Envoy does not reject a whole listener or cluster because of it.

pub mod format;
mod table;
mod values;

pub use values::{
    MAX_HEADERS, ValueError, domain, header_name, header_value, is_host_header, kbps, regex,
    regex_syntax, removable_header,
};

use crate::{
    kind::Kind,
    violation::{Path, Violations},
};
use serde_json::Value;
use std::collections::BTreeSet;

/// How many flaws of a stored policy are reported.
const REPORTED: usize = 8;

/// A demand on the values at one place.
struct Rule {
    /// The path below a conf. `*` stands for each element of a list. A repair removes the part that
    /// is marked with `!`; without a mark, the generator copes with the value.
    path: &'static str,
    /// Says what is wrong with a value.
    check: fn(&Value) -> Result<(), ValueError>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Field(&'static str),
    Index(usize),
}

/// Calls `found` with each value at the end of `path`, the steps that lead to it, and how many of
/// them lead to the marked part.
fn walk(
    value: &Value,
    mut path: impl Iterator<Item = &'static str> + Clone,
    (steps, marked): (&mut Vec<Step>, Option<usize>),
    found: &mut impl FnMut(&Value, &[Step], Option<usize>),
) {
    let Some(segment) = path.next() else {
        return found(value, steps, marked);
    };
    let (name, marked) = segment
        .strip_suffix('!')
        .map_or((segment, marked), |name| (name, Some(steps.len() + 1)));
    let mut descend = |step: Step, inner: &Value| {
        steps.push(step);
        walk(inner, path.clone(), (steps, marked), found);
        steps.pop();
    };
    match (name, value) {
        ("*", Value::Array(items)) => items
            .iter()
            .enumerate()
            .for_each(|(i, item)| descend(Step::Index(i), item)),
        (_, Value::Object(fields)) => fields
            .get(name)
            .into_iter()
            .for_each(|field| descend(Step::Field(name), field)),
        _ => {}
    }
}

/// Calls `found` with the place of each flaw, the length of the part of it that a repair removes,
/// and what is wrong.
fn flaws(kind: Kind, spec: &Value, mut found: impl FnMut(&[Step], Option<usize>, ValueError)) {
    let confs: &[&'static str] = match kind {
        Kind::MeshHTTPRoute => &[
            "to/*/rules/*",
            "to/*/rules/*/default",
            "to/*/rules/*/default/backendRefs/*",
        ],
        Kind::MeshExternalService => &["tls"],
        _ if kind.is_target_ref_policy() => &[
            "default",
            "to/*/default",
            "from/*/default",
            "rules/*/default",
        ],
        _ => &["conf"],
    };
    let for_gateway = spec
        .pointer("/targetRef/kind")
        .is_some_and(|target| target == "MeshGateway");
    let mut steps = Vec::new();
    for rule in table::rules(kind, for_gateway) {
        for conf in confs {
            walk(
                spec,
                conf.split('/').chain(rule.path.split('/')),
                (&mut steps, None),
                &mut |value, steps, marked| {
                    if let Err(why) = (rule.check)(value) {
                        found(steps, marked, why);
                    }
                },
            );
        }
    }
}

fn path(kind: Kind, steps: &[Step]) -> Path {
    let root = if kind.descriptor().is_plugin() {
        Path::of("spec")
    } else {
        Path::root()
    };
    steps.iter().fold(root, |path, step| match step {
        Step::Field(name) => path.field(name),
        Step::Index(i) => path.index(*i),
    })
}

/// Adds a violation for each value of a canonical spec that Envoy would reject.
pub fn check(kind: Kind, spec: &Value, out: &mut Violations) {
    let mut seen = BTreeSet::new();
    flaws(kind, spec, |steps, _, why| {
        if seen.insert(steps.to_vec()) {
            out.add(path(kind, steps), why);
        }
    });
}

/// Removes from a spec the parts that Envoy would reject, and describes the first few.
pub fn repair(kind: Kind, spec: &mut Value) -> Vec<String> {
    let mut parts = BTreeSet::new();
    let mut reasons = Vec::new();
    flaws(kind, spec, |steps, marked, why| {
        let Some(part) = marked.and_then(|length| steps.get(..length)) else {
            return;
        };
        if parts.insert(part.to_vec()) && reasons.len() < REPORTED {
            reasons.push(format!(
                "{} is ignored, because {} {why}",
                path(kind, part),
                path(kind, steps)
            ));
        }
    });
    // Later elements of a list go first, so that the indices of earlier ones stay right.
    for (last, above) in parts.iter().rev().filter_map(|part| part.split_last()) {
        let parent = above.iter().try_fold(&mut *spec, |value, step| match step {
            Step::Field(name) => value.get_mut(*name),
            Step::Index(i) => value.get_mut(*i),
        });
        match (parent, last) {
            (Some(Value::Array(items)), Step::Index(i)) if *i < items.len() => {
                drop(items.remove(*i))
            }
            (Some(Value::Object(fields)), Step::Field(name)) => drop(fields.remove(*name)),
            _ => {}
        }
    }
    reasons
}

/// Warns of words in the formats of a MeshAccessLog that look like commands of Envoy and are none.
/// They are logged as they are written.
pub fn warnings(kind: Kind, spec: &Value) -> Vec<String> {
    fn collect<'v>(value: &'v Value, names: &mut BTreeSet<&'v str>) {
        match value {
            Value::String(text) => names.extend(format::unknown_commands(text)),
            Value::Array(items) => items.iter().for_each(|item| collect(item, names)),
            Value::Object(fields) => fields.values().for_each(|field| collect(field, names)),
            _ => {}
        }
    }
    let mut names = BTreeSet::new();
    if kind == Kind::MeshAccessLog {
        collect(spec, &mut names);
    }
    let of_kuma = |name: &&str| {
        const NAMES: &str = "SOURCE_ADDRESS SOURCE_ADDRESS_WITHOUT_PORT SOURCE_SERVICE \
                             DESTINATION_SERVICE MESH ZONE WORKLOAD TRAFFIC_DIRECTION";
        name.strip_prefix("KUMA_")
            .is_some_and(|rest| NAMES.split(' ').any(|known| known == rest))
    };
    let unknown = names
        .into_iter()
        .filter(|name| !of_kuma(name))
        .take(REPORTED);
    unknown
        .map(|name| {
            format!(
                "%{name:.64}% is not a command of Envoy's access log and is logged as plain text"
            )
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn route(rules: Value) -> Value {
        json!({"to": [{"targetRef": {"kind": "MeshService", "name": "web"}, "rules": rules}]})
    }

    fn violations(kind: Kind, spec: &Value) -> Vec<String> {
        let mut out = Violations::new();
        check(kind, spec, &mut out);
        out.into_iter().map(|violation| violation.field).collect()
    }

    #[test]
    fn a_write_is_rejected_at_the_field_and_a_stored_policy_loses_only_that_part() {
        let path = |value: &str| json!({"path": {"type": "RegularExpression", "value": value}});
        let header = |name: &str| json!({"name": name, "value": "v"});
        let filters = |set: Value| {
            json!({
                "filters": [{"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": set}}],
            })
        };
        let mut spec = route(json!([{
            "matches": [path("*.png"), path("/a.*"), path("(?!b)")],
            "default": filters(json!([header("host"), header("x-a")])),
        }]));
        let expected = [
            "matches[0].path",
            "matches[2].path",
            "default.filters[0].requestHeaderModifier.set[0].name",
        ];
        assert_eq!(
            violations(Kind::MeshHTTPRoute, &spec),
            expected.map(|field| format!("spec.to[0].rules[0].{field}"))
        );
        let reasons = repair(Kind::MeshHTTPRoute, &mut spec);
        assert!(
            reasons[0].starts_with("spec.to[0].rules[0].matches[0] is ignored, because"),
            "{reasons:?}"
        );
        assert_eq!(
            spec,
            route(json!([{"matches": [path("/a.*")], "default": filters(json!([header("x-a")]))}]))
        );
    }

    #[test]
    fn a_stored_expression_that_is_only_large_stays() {
        let mut spec = route(json!([{
            "matches": [{"path": {"type": "RegularExpression", "value": "\\pL{200}"}}],
            "default": {},
        }]));
        assert_eq!(violations(Kind::MeshHTTPRoute, &spec).len(), 1);
        assert_eq!(repair(Kind::MeshHTTPRoute, &mut spec), Vec::<String>::new());
    }

    #[test]
    fn a_gateway_may_set_the_host() {
        let filter = json!({
            "type": "RequestHeaderModifier",
            "requestHeaderModifier": {"set": [{"name": "host", "value": "a"}]},
        });
        let mut spec = route(json!([{"matches": [], "default": {"filters": [filter]}}]));
        spec["targetRef"] = json!({"kind": "MeshGateway", "name": "edge"});
        assert_eq!(violations(Kind::MeshHTTPRoute, &spec), Vec::<String>::new());
    }

    #[test]
    fn a_legacy_bandwidth_is_usable_or_rejected() {
        let of = |limit: &str| {
            violations(
                Kind::FaultInjection,
                &json!({"conf": {"responseBandwidth": {"limit": limit, "percentage": 1}}}),
            )
        };
        assert!(of("8 mbps").is_empty());
        assert_eq!(of("fast mbps"), ["conf.responseBandwidth.limit"]);
    }

    #[test]
    fn a_misspelt_log_command_gets_a_warning() {
        let spec = json!({"plain": "%START_TIME% %KUMA_MESH% %REPSONSE_CODE% 100% a%20b%20"});
        assert_eq!(
            warnings(Kind::MeshAccessLog, &spec),
            [
                "%REPSONSE_CODE% is not a command of Envoy's access log and is logged as plain \
                 text"
            ]
        );
    }
}
