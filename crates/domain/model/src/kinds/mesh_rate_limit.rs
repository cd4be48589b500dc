//! MeshRateLimit.

use super::{KindSpec, mesh_http_route::HeaderValue};
use crate::{
    duration::GoDuration,
    kind::Kind,
    meta::ValidateContext,
    policy::{
        common::{self, FROM_DEPRECATED, PolicySpec},
        matches,
        target_ref::{self, Allowed, TargetRefKind as K, TopLevel},
    },
    schema::{Describe, Schema},
    violation::{Path, Violations},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{collections::BTreeSet, sync::LazyLock};

/// A MeshRateLimit limits the requests or connections that a proxy accepts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Conf {
    /// The limits that each proxy counts on its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local: Option<Local>,
}

/// `local`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Local {
    /// The limit on HTTP requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<Http>,
    /// The limit on connections.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tcp: Option<Tcp>,
}

/// `local.http`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Http {
    /// Turns the limit off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disabled: Option<bool>,
    /// The allowed rate of requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_rate: Option<Rate>,
    /// The response to a request over the limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_rate_limit: Option<OnRateLimit>,
}

/// `local.tcp`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Tcp {
    /// Turns the limit off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disabled: Option<bool>,
    /// The allowed rate of new connections.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connection_rate: Option<Rate>,
}

/// So many in this time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
pub struct Rate {
    /// The number allowed in each interval.
    pub num: u32,
    /// The length of the interval.
    pub interval: GoDuration,
}

/// `local.http.onRateLimit`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct OnRateLimit {
    /// The status code. The default is 429.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<u32>,
    /// The headers of the response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub headers: Option<Headers>,
}

/// `local.http.onRateLimit.headers`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Headers {
    /// The headers to replace.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(at_most(16))]
    pub set: Option<Vec<HeaderValue>>,
    /// The headers to append.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(at_most(16))]
    pub add: Option<Vec<HeaderValue>>,
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(common::lists::<Conf, Conf>);

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate,
    warnings,
    ..KindSpec::spec(Kind::MeshRateLimit, || &SCHEMA)
};

const TOP: TopLevel<'_> = TopLevel {
    system: &[K::MeshGateway, K::MeshHTTPRoute],
    ..TopLevel::USUAL
};

/// Shortest time that can be counted in.
const LEAST: &str = "50ms";

/// Envoy takes no more headers for an answer.
const MAX_HEADERS: usize = 10;

/// Whether Envoy knows an HTTP status of an error.
fn is_known(status: u32) -> bool {
    matches!(status, 400..=417 | 421..=424 | 426 | 428 | 429 | 431 | 500..=508 | 510 | 511)
}

fn validate(ctx: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(spec) = common::read::<PolicySpec<Conf>>(spec, out) else {
        return;
    };
    let to = spec.to();
    let from = spec.from();
    let rules = spec.rules();
    let root = Path::of("spec");
    target_ref::validate_top(ctx, spec.target_ref.as_ref(), &TOP, spec.is_inbound(), out);
    if !rules.is_empty() && to.len() + from.len() > 0 {
        out.add(
            &root,
            "fields 'to' and 'from' must be empty when 'rules' is defined",
        );
    }
    let gateways = target_ref::selects_gateways(spec.target_ref.as_ref());
    if gateways && !rules.is_empty() {
        out.add(root.field("rules"), "must not be defined");
    }
    if gateways && !from.is_empty() {
        let why = "must not be defined when the scope includes a Gateway, select only proxyType \
                   Sidecar or select only gateways and use spec.to";
        out.add(root.field("from"), why);
    }
    if !gateways && !to.is_empty() {
        out.add(root.field("to"), "must not be defined");
    }
    let (name, items) = if gateways { ("to", to) } else { ("from", from) };
    for (i, item) in items.iter().enumerate() {
        let at = root.field(name).index(i);
        target_ref::validate(
            &item.target_ref,
            &at.field("targetRef"),
            &Allowed::only(&[K::Mesh]),
            out,
        );
        validate_conf(&item.default, &at.field("default"), false, out);
    }
    for (i, rule) in rules.iter().enumerate().filter(|_| !gateways) {
        let at = root.field("rules").index(i);
        let all = rule.matches.as_deref().unwrap_or_default();
        for (j, m) in all.iter().enumerate() {
            let at = at.field("matches").index(j);
            if m.spiffe_id.is_none() && m.sni.is_none() {
                out.add(&at, "must specify at least one of 'spiffeID' or 'sni'");
            }
            matches::validate(m, &at, out);
        }
        validate_conf(
            &rule.default,
            &at.field("default"),
            all.iter().any(|m| m.spiffe_id.is_some()),
            out,
        );
    }
}

/// `by_client`: only traffic of some clients is meant.
fn validate_conf(conf: &Conf, at: &Path, by_client: bool, out: &mut Violations) {
    let at = at.field("local");
    let Some(local) = &conf.local else {
        return out.add(&at, "must be defined");
    };
    common::at_least_one(
        &[("tcp", local.tcp.is_some()), ("http", local.http.is_some())],
        &at,
        out,
    );
    if let Some(tcp) = &local.tcp {
        let at = at.field("tcp");
        common::at_least_one(
            &[
                ("disabled", tcp.disabled.is_some()),
                ("connectionRate", tcp.connection_rate.is_some()),
            ],
            &at,
            out,
        );
        validate_rate(
            tcp.connection_rate.as_ref(),
            &at.field("connectionRate"),
            out,
        );
        if by_client {
            out.add(
                &at,
                "can't be specified when matches contain spiffeID because this field cannot be \
                 conditioned on source identity",
            );
        }
    }
    if let Some(http) = &local.http {
        let at = at.field("http");
        let rate = http.request_rate.as_ref();
        let answer = http.on_rate_limit.as_ref();
        common::at_least_one(
            &[
                ("disabled", http.disabled.is_some()),
                ("requestRate", rate.is_some()),
                ("onRateLimit", answer.is_some()),
            ],
            &at,
            out,
        );
        validate_rate(rate, &at.field("requestRate"), out);
        validate_answer(answer, &at.field("onRateLimit"), out);
    }
}

pub(super) fn validate_answer(answer: Option<&OnRateLimit>, at: &Path, out: &mut Violations) {
    common::uint_positive(answer.and_then(|a| a.status), &at.field("status"), out);
    let headers = answer.and_then(|a| a.headers.as_ref());
    for (name, list) in [
        ("set", headers.and_then(|h| h.set.as_ref())),
        ("add", headers.and_then(|h| h.add.as_ref())),
    ] {
        let mut seen = BTreeSet::new();
        for (i, _) in list
            .into_iter()
            .flatten()
            .enumerate()
            .filter(|(_, h)| !seen.insert(&h.name))
        {
            out.add(
                at.field("headers").field(name).index(i).field("name"),
                "duplicate header name",
            );
        }
    }
}

pub(super) fn validate_rate(rate: Option<&Rate>, at: &Path, out: &mut Violations) {
    let Some(rate) = rate else { return };
    common::uint_positive(Some(rate.num), &at.field("num"), out);
    if GoDuration::parse(LEAST).is_ok_and(|least| rate.interval <= least) {
        out.add(
            at.field("interval"),
            format!("must be greater than: {LEAST}"),
        );
    }
}

/// What Envoy does not do as `onRateLimit` says.
pub(super) fn answer_warnings(answer: &OnRateLimit, at: &str) -> Vec<String> {
    let mut all = Vec::from_iter(
        answer
            .status
            .filter(|s| !is_known(*s))
            .map(|s| format!("{at}.status: Envoy does not know {s} and answers 429")),
    );
    let headers = answer.headers.as_ref();
    let set = headers
        .and_then(|h| h.set.as_ref())
        .into_iter()
        .flatten()
        .map(|h| h.value.split(',').count())
        .sum::<usize>();
    if set + headers.and_then(|h| h.add.as_ref()).map_or(0, Vec::len) > MAX_HEADERS {
        all.push(format!(
            "{at}.headers: Envoy takes {MAX_HEADERS}, the rest is left out"
        ));
    }
    all
}

fn warnings(_: &ValidateContext<'_>, spec: &Value) -> Vec<String> {
    let Some(spec) = common::read::<PolicySpec<Conf>>(spec, &mut Violations::new()) else {
        return Vec::new();
    };
    let mut all = Vec::new();
    if !spec.from().is_empty() {
        all.push(FROM_DEPRECATED.to_owned());
    }
    let confs = [
        (
            "from",
            spec.from().iter().map(|i| &i.default).collect::<Vec<_>>(),
        ),
        ("rules", spec.rules().iter().map(|i| &i.default).collect()),
        ("to", spec.to().iter().map(|i| &i.default).collect()),
    ];
    for (name, confs) in &confs {
        for (i, conf) in confs.iter().enumerate() {
            let Some(answer) = conf
                .local
                .as_ref()
                .and_then(|l| l.http.as_ref()?.on_rate_limit.as_ref())
            else {
                continue;
            };
            if answer.status.is_some_and(|s| s < 400) {
                all.push(format!(
                    "'spec.{name}[{i}].default.local.http.requestRate.status' must be 400 or \
                     higher. Please update your configuration."
                ));
            }
            let answer = OnRateLimit {
                status: answer.status.filter(|s| *s >= 400),
                ..answer.clone()
            };
            all.extend(answer_warnings(
                &answer,
                &format!("spec.{name}[{i}].default.local.http.onRateLimit"),
            ));
        }
    }
    let target = spec.target_ref.as_ref().map(|target| target.kind);
    if !spec.to().is_empty() && target != Some(target_ref::TargetRefKind::MeshGateway) {
        all.push("spec.to: it applies only to builtin gateways".to_owned());
    }
    all.extend(target_ref::top_level_warning(spec.target_ref.as_ref()));
    all
}
