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
    schema::{Describe, Property, Schema},
    violation::{Path, Violations},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::LazyLock;

/// A MeshFaultInjection makes some HTTP requests fail or slow down, to test their clients.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Conf {
    /// The faults. Each is applied independently.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<Vec<Fault>>,
}

/// `http[]`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Fault {
    /// Answers requests with an error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub abort: Option<Abort>,
    /// Delays requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay: Option<Delay>,
    /// Limits the speed of responses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub response_bandwidth: Option<ResponseBandwidth>,
}

/// `abort`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[serde(rename_all = "camelCase")]
pub struct Abort {
    /// The status code of the response.
    pub http_status: i32,
    /// The percentage of requests. Write a fraction as a string.
    pub percentage: IntOrString,
}

/// `delay`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
pub struct Delay {
    /// The length of the delay.
    pub value: GoDuration,
    /// The percentage of requests. Write a fraction as a string.
    pub percentage: IntOrString,
}

/// `responseBandwidth`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct ResponseBandwidth {
    /// A number followed by `kbps`, `Mbps` or `Gbps`.
    pub limit: String,
    /// The percentage of responses. Write a fraction as a string.
    pub percentage: IntOrString,
}

static SCHEMA: LazyLock<Schema> =
    LazyLock::new(|| common::lists::<Conf, Conf>().at("rules.default", Property::required));

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate,
    warnings,
    ..KindSpec::spec(Kind::MeshFaultInjection, || &SCHEMA)
};

fn validate(ctx: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(spec) = common::read::<PolicySpec<Conf>>(spec, out) else {
        return;
    };
    let to = spec.to();
    let from = spec.from();
    let rules = spec.rules();
    let root = Path::of("spec");
    target_ref::validate_top(
        ctx,
        spec.target_ref.as_ref(),
        &TopLevel::USUAL,
        spec.is_inbound(),
        out,
    );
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
        let why = "must not be defined when the scope includes a Gateway, select only proxyType \
                   Sidecar or select only gateways and use spec.to";
        out.add(root.field("from"), why);
    }
    if !gateways && !to.is_empty() {
        out.add(root.field("to"), "must not be defined");
    }
    let clients: &[K] = &[K::Mesh, K::MeshSubset, K::MeshServiceSubset, K::MeshService];
    let (name, items, kinds) = if gateways {
        ("to", to, &clients[..1])
    } else {
        ("from", from, clients)
    };
    for (i, item) in items.iter().enumerate() {
        let at = root.field(name).index(i);
        target_ref::validate(
            &item.target_ref,
            &at.field("targetRef"),
            &Allowed::only(kinds),
            out,
        );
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
                out.add(
                    at.field("httpStatus"),
                    "must be in inclusive range [100, 599]",
                );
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
    matches!(
        unit.strip_prefix(|c: char| c.is_ascii_whitespace())
            .unwrap_or(unit),
        "kbps" | "Mbps" | "Gbps"
    )
}

fn warnings(_: &ValidateContext<'_>, spec: &Value) -> Vec<String> {
    let Some(spec) = common::read::<PolicySpec<Conf>>(spec, &mut Violations::new()) else {
        return Vec::new();
    };
    let from = (!spec.from().is_empty()).then(|| {
        "'from' field is deprecated, use 'rules' with SPIFFE-based 'matches' instead".to_owned()
    });
    from.into_iter()
        .chain(target_ref::top_level_warning(spec.target_ref.as_ref()))
        .collect()
}
