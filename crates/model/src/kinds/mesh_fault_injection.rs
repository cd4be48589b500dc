//! MeshFaultInjection.

use super::KindSpec;
use crate::{
    duration::GoDuration,
    kind::Kind,
    meta::ValidateContext,
    policy::{
        common::{self, IntOrString, PolicySpec},
        matches,
        target_ref::{self, Allowed, TargetRefKind as K, TopLevel},
    },
    schema::{Int, Schema, duration, field, int, int_or_text, list, object, required, text},
    violation::{Path, Violations},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::LazyLock;

/// Conf of a MeshFaultInjection: `to[].default`, `from[].default`, `rules[].default`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Conf {
    /// Faults of HTTP requests. Each is thrown for by itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<Vec<Fault>>,
}

/// `http[]`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Fault {
    /// Requests are answered with an error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub abort: Option<Abort>,
    /// Requests wait.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay: Option<Delay>,
    /// Responses are slow.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub response_bandwidth: Option<ResponseBandwidth>,
}

/// `abort`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Abort {
    /// Status of the answer.
    pub http_status: i32,
    /// Percent of the requests.
    pub percentage: IntOrString,
}

/// `delay`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Delay {
    /// How long.
    pub value: GoDuration,
    /// Percent of the requests.
    pub percentage: IntOrString,
}

/// `responseBandwidth`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResponseBandwidth {
    /// A number and `kbps`, `Mbps` or `Gbps`.
    pub limit: String,
    /// Percent of the responses.
    pub percentage: IntOrString,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let conf = || {
        let fault = |name, value| object(vec![required(name, value), required("percentage", int_or_text())]);
        let http = object(vec![
            field("abort", fault("httpStatus", int(Int::I32))),
            field("delay", fault("value", duration())),
            field("responseBandwidth", fault("limit", text())),
        ]);
        object(vec![field("http", list(http))])
    };
    object(vec![
        common::target_ref_field(),
        field("to", common::items(conf())),
        field("from", common::items(conf())),
        field("rules", list(object(vec![field("matches", matches::schema()), required("default", conf())]))),
    ])
});

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec { validate, warnings, ..KindSpec::spec(Kind::MeshFaultInjection, || &SCHEMA) };

const TOP: TopLevel<'_> =
    TopLevel { always: &[K::Mesh, K::MeshSubset, K::MeshService, K::MeshServiceSubset, K::Dataplane], system: &[K::MeshGateway], gateway_tags: true };

fn validate(ctx: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(spec) = common::read::<PolicySpec<Conf>>(spec, out) else { return };
    let (to, from, rules) = (spec.to(), spec.from(), spec.rules());
    let root = Path::of("spec");
    target_ref::validate_top(ctx, spec.target_ref.as_ref(), &TOP, spec.is_inbound(), out);
    if !rules.is_empty() && !from.is_empty() {
        out.add(&root, "field 'from' must be empty when 'rules' is defined");
    }
    for (i, rule) in rules.iter().enumerate() {
        let at = root.field("rules").index(i);
        for (j, m) in rule.matches.iter().flatten().enumerate() {
            matches::validate(m, &at.field("matches").index(j), out);
        }
        validate_conf(&rule.default, &at.field("default"), out);
    }
    let gateways = target_ref::selects_gateways(spec.target_ref.as_ref());
    if gateways && !from.is_empty() {
        let why = "must not be defined when the scope includes a Gateway, select only proxyType Sidecar or select only gateways and use spec.to";
        out.add(root.field("from"), why);
    }
    if !gateways && !to.is_empty() {
        out.add(root.field("to"), "must not be defined");
    }
    let clients: &[K] = &[K::Mesh, K::MeshSubset, K::MeshServiceSubset, K::MeshService];
    let (name, items, kinds) = if gateways { ("to", to, &clients[..1]) } else { ("from", from, clients) };
    for (i, item) in items.iter().enumerate() {
        let at = root.field(name).index(i);
        target_ref::validate(&item.target_ref, &at.field("targetRef"), &Allowed { kinds, ..Allowed::default() }, out);
        validate_conf(&item.default, &at.field("default"), out);
    }
}

/// The index stands behind the name of the fault in these paths: clients know them so.
fn validate_conf(conf: &Conf, at: &Path, out: &mut Violations) {
    let at = at.field("http");
    for (i, fault) in conf.http.iter().flatten().enumerate() {
        if let Some(abort) = &fault.abort {
            let at = at.field("abort").index(i);
            if !(100..=599).contains(&abort.http_status) {
                out.add(at.field("httpStatus"), "must be in inclusive range [100, 599]");
            }
            common::percentage(Some(&abort.percentage), &at.field("percentage"), out);
        }
        if let Some(delay) = &fault.delay {
            let at = at.field("delay").index(i);
            common::duration_not_negative(Some(delay.value), &at.field("value"), out);
            common::percentage(Some(&delay.percentage), &at.field("percentage"), out);
        }
        if let Some(bandwidth) = &fault.response_bandwidth {
            let at = at.field("responseBandwidth").index(i);
            if bandwidth.limit.is_empty() {
                out.add(at.field("limit"), "must be defined");
            } else if !is_bandwidth(&bandwidth.limit) {
                out.add(at.field("limit"), "must be in kbps/Mbps/Gbps units");
            }
            common::percentage(Some(&bandwidth.percentage), &at.field("percentage"), out);
        }
    }
}

/// Digits, a blank if one likes, and a unit.
fn is_bandwidth(text: &str) -> bool {
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit());
    matches!(unit.strip_prefix(|c: char| c.is_ascii_whitespace()).unwrap_or(unit), "kbps" | "Mbps" | "Gbps")
}

fn warnings(_: &ValidateContext<'_>, spec: &Value) -> Vec<String> {
    let Some(spec) = common::read::<PolicySpec<Conf>>(spec, &mut Violations::new()) else { return Vec::new() };
    let from = (!spec.from().is_empty()).then(|| "'from' field is deprecated, use 'rules' with SPIFFE-based 'matches' instead".to_owned());
    from.into_iter().chain(target_ref::top_level_warning(spec.target_ref.as_ref())).collect()
}
