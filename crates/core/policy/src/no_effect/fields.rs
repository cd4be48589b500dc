//! Checks the settings of a policy that another of its fields turns off, and the names inside its
//! confs.

use super::{Check, destinations::field, not_found};
use crate::{PolicySpec, backend::oldest_with_labels};
use ikada_model::{Dataplane, JsonExt, Kind, Tags};
use serde::Deserialize;
use serde_json::Value;

/// Groups of sibling fields of which `type` chooses one, by its name.
const CHOSEN_BY_TYPE: &[&[&str]] = &[
    &[
        "requestHeaderModifier",
        "responseHeaderModifier",
        "requestRedirect",
        "urlRewrite",
        "requestMirror",
    ],
    &["replaceFullPath", "replacePrefixMatch"],
    &["roundRobin", "leastRequest", "ringHash", "random", "maglev"],
    &[
        "header",
        "cookie",
        "connection",
        "queryParameter",
        "filterState",
    ],
    &[
        "tcp",
        "file",
        "zipkin",
        "datadog",
        "prometheus",
        "openTelemetry",
    ],
    &["plain", "json"],
];
/// The origins that generated resources have, for `match.origin` of a MeshProxyPatch.
pub const PATCH_ORIGINS: &[&str] = &[
    "admin",
    "direct-access",
    "dns",
    "dynamic-config",
    "egress",
    "gateway",
    "inbound",
    "ingress",
    "mesh-proxy-patch",
    "meshpassthrough",
    "outbound",
    "probe",
    "prometheus",
    "proxy-template-modifications",
    "tracing",
    "transparent",
];
/// Fields that hold the user's own keys.
const FREE_FORM: &[&str] = &["labels", "tags", "body", "jsonPatches"];

pub(super) fn check(check: &Check<'_>) {
    walk(check, "spec", "spec", check.written.value());
}

/// Visits every object of the spec. `name` is the field that holds it, or that holds its list.
fn walk(check: &Check<'_>, path: &str, name: &str, value: &Value) {
    match value {
        Value::Array(items) => check
            .bounded(items.iter())
            .enumerate()
            .for_each(|(i, item)| walk(check, &format!("{path}[{i}]"), name, item)),
        Value::Object(fields) => {
            not_chosen(check, path, value);
            match (check.resource.kind(), name) {
                (Kind::MeshPassthrough, "default") => passthrough(check, path, value),
                (Kind::MeshProxyPatch, "match") => patch_origin(check, path, value),
                (Kind::MeshRetry, "http" | "grpc") => retry(check, path, value),
                (Kind::MeshCircuitBreaker, "outlierDetection") => {
                    outlier_detection(check, path, value)
                }
                (Kind::MeshLoadBalancingStrategy, "default") => hash_policies(check, path, value),
                (Kind::MeshLoadBalancingStrategy, "failover") => failover(check, path, value),
                (Kind::MeshLoadBalancingStrategy, "affinityTags") => {
                    affinity_tag(check, path, value)
                }
                (_, "backendRef") if value["kind"] == Kind::MeshOpenTelemetryBackend.name() => {
                    collector(check, path, value)
                }
                _ => {}
            }
            let nested = fields.iter().filter(|(name, value)| {
                (value.is_object() || value.is_array()) && !FREE_FORM.contains(&name.as_str())
            });
            nested.for_each(|(name, value)| walk(check, &format!("{path}.{name}"), name, value));
        }
        _ => {}
    }
}

fn not_chosen(check: &Check<'_>, path: &str, object: &Value) {
    let Some(chosen) = object["type"].as_str() else {
        return;
    };
    let is_chosen = |name: &str| name.eq_ignore_ascii_case(chosen);
    for group in CHOSEN_BY_TYPE
        .iter()
        .filter(|group| group.iter().any(|name| is_chosen(name)))
    {
        for name in group
            .iter()
            .filter(|name| !is_chosen(name) && object.get(name).is_some())
        {
            check.warn(
                &format!("{path}.{name}"),
                &format!("the type is {chosen}, so this has no effect"),
            );
        }
    }
}

fn passthrough(check: &Check<'_>, path: &str, conf: &Value) {
    if let Some(mode @ ("All" | "None")) = conf["passthroughMode"].as_str()
        && conf.pointer("/appendMatch/0").is_some()
    {
        check.warn(
            &format!("{path}.appendMatch"),
            &format!("passthroughMode is {mode}, and the matches count only if it is Matched"),
        );
    }
}

fn patch_origin(check: &Check<'_>, path: &str, matcher: &Value) {
    if let Some(origin) = matcher["origin"]
        .as_str()
        .filter(|origin| !origin.is_empty() && !PATCH_ORIGINS.contains(origin))
    {
        let message = format!(
            "no resource has the origin {origin:?}, so nothing is changed. Match by name, or use \
             one of {}",
            PATCH_ORIGINS.join(", ")
        );
        check.warn(&format!("{path}.origin"), &message);
    }
}

fn retry(check: &Check<'_>, path: &str, conf: &Value) {
    if conf["numRetries"] == 0 {
        for name in conf
            .as_object()
            .into_iter()
            .flat_map(|fields| fields.keys())
            .filter(|name| *name != "numRetries")
        {
            check.warn(
                &format!("{path}.{name}"),
                "numRetries is 0, so this has no effect",
            );
        }
    }
}

fn outlier_detection(check: &Check<'_>, path: &str, conf: &Value) {
    let is_split = |conf: &Value| conf["splitExternalAndLocalErrors"] == true;
    let is_split_elsewhere = || {
        conf.get("splitExternalAndLocalErrors").is_none()
            && other_policy_sets(check, |other| is_split(&other["outlierDetection"]))
    };
    if field(conf, "detectors.localOriginFailures").is_some()
        && !is_split(conf)
        && !is_split_elsewhere()
    {
        check.warn(
            &format!("{path}.detectors.localOriginFailures"),
            "this has no effect unless splitExternalAndLocalErrors is true",
        );
    }
}

fn hash_policies(check: &Check<'_>, path: &str, conf: &Value) {
    let uses_hash = |conf: &Value| {
        matches!(
            conf["loadBalancer"]["type"].as_str(),
            Some("RingHash" | "Maglev")
        )
    };
    let is_set_elsewhere =
        || conf.get("loadBalancer").is_none() && other_policy_sets(check, uses_hash);
    if conf.pointer("/hashPolicies/0").is_some() && !uses_hash(conf) && !is_set_elsewhere() {
        check.warn(
            &format!("{path}.hashPolicies"),
            "this has no effect unless loadBalancer.type is RingHash or Maglev",
        );
    }
}

/// Some conf of this kind in the mesh passes the test, and may be merged with the one that is
/// checked.
fn other_policy_sets(check: &Check<'_>, test: impl Fn(&Value) -> bool) -> bool {
    let others = check
        .all(check.resource.kind())
        .filter(|r| r.key != check.resource.key)
        .map(|r| &**r);
    let specs = std::iter::once(check.resource)
        .chain(others)
        .filter_map(|r| r.view::<PolicySpec>());
    let confs = specs.flat_map(|spec| {
        spec.to
            .iter()
            .chain(&spec.from)
            .map(|item| item.conf.clone())
            .chain(spec.rules.iter().map(|rule| rule.default.tree()))
    });
    check.bounded(confs).any(|conf| test(&conf))
}

fn failover(check: &Check<'_>, path: &str, rule: &Value) {
    for end in ["from", "to"] {
        for (i, zone) in rule[end]["zones"].texts().enumerate() {
            if check.lacks_zone(zone) {
                check.warn(
                    &format!("{path}.{end}.zones[{i}]"),
                    &format!("zone {zone:?} does not exist"),
                );
            }
        }
    }
}

fn affinity_tag(check: &Check<'_>, path: &str, tag: &Value) {
    let Some(key) = tag["key"].as_str() else {
        return;
    };
    let has_tag = |dp: &Dataplane| {
        dp.networking
            .inbound
            .iter()
            .any(|inbound| inbound.tags.contains_key(key))
    };
    if !check
        .all(Kind::Dataplane)
        .any(|r| r.label(key).is_some() || r.view::<Dataplane>().is_some_and(has_tag))
    {
        check.warn(
            &format!("{path}.key"),
            &format!("no proxy has the tag or label {key:?}"),
        );
    }
}

fn collector(check: &Check<'_>, path: &str, reference: &Value) {
    let kind = Kind::MeshOpenTelemetryBackend;
    let labels = Tags::deserialize(&reference["labels"]).unwrap_or_default();
    if oldest_with_labels(check.all(kind), &labels).is_none() {
        check.warn(
            path,
            &format!(
                "{}, so nothing is sent",
                not_found(kind.name(), "", &labels)
            ),
        );
    }
}
