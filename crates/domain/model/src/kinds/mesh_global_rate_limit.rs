//! MeshGlobalRateLimit.

use super::{
    KindSpec,
    mesh_rate_limit::{OnRateLimit, Rate, answer_warnings, validate_answer, validate_rate},
};
use crate::{
    duration::GoDuration,
    kind::Kind,
    meta::ValidateContext,
    policy::{
        common::{self, PolicySpec},
        target_ref::{self, Allowed, TargetRefKind as K, TopLevel},
    },
    schema::{Describe, Schema},
    url::RequestUri,
    violation::{Path, Violations},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{collections::BTreeSet, net::IpAddr, sync::LazyLock};

/// The feature of a sidecar that serves its inbounds itself, as the rate limit service.
pub const FEATURE: &str = "feature-ikada-rate-limit-service";
/// The socket of that service in the sidecar's work directory.
pub const SOCKET: &str = "ikada-rate-limit";
/// The key of the descriptor entry that tells that service the limit, as `NUM/MILLISECONDS/fixed`
/// or `NUM/MILLISECONDS/sliding`.
pub const LIMIT_ENTRY: &str = "ikada.io/limit";
/// The key of the descriptor entry with the client, for a limit that each client has.
pub const CLIENT_ENTRY: &str = "client";
/// The key of the descriptor entry that marks a limit which is not enforced.
pub const SHADOW_ENTRY: &str = "ikada.io/shadow";
/// The name of each cluster of a rate limit service begins with this.
pub const CLUSTER: &str = "meshglobalratelimit";
/// The longest interval is a year.
pub const MAX_INTERVAL: GoDuration = GoDuration::from_secs(8760 * 3600);
const DEFAULT_URL: &str = "mesh://ratelimit";
const MAX_TIMEOUT: GoDuration = GoDuration::from_secs(60);

/// A MeshGlobalRateLimit limits the requests that all instances of a service accept together.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Conf {
    /// The limits on HTTP requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<Http>,
    /// `Shadow` counts requests and denies none. The default is `Limit`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<Mode>,
    /// Where requests are counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backend: Option<Backend>,
}

/// `mode`
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum Mode {
    Limit,
    Shadow,
}

/// `http`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Http {
    /// Turns the limits off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disabled: Option<bool>,
    /// The allowed rate of requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_rate: Option<Rate>,
    /// Who shares `requestRate`. By default all clients do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<Key>,
    /// How requests are counted. The default is `FixedWindow`. `SlidingWindow` also counts a
    /// falling share of the previous interval.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub algorithm: Option<Algorithm>,
    /// Further limits for requests with certain headers.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(at_most(8))]
    pub ratelimit_on_request: Option<Vec<OnRequest>>,
    /// The response to a request over a limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_rate_limit: Option<OnRateLimit>,
    /// Adds `X-RateLimit-Limit`, `X-RateLimit-Remaining` and `X-RateLimit-Reset` to responses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_limit_headers: Option<bool>,
}

/// `http.algorithm`
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum Algorithm {
    FixedWindow,
    SlidingWindow,
}

/// `http.key`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
pub struct Key {
    /// `Service` has one counter for all clients. The others have one for each SPIFFE ID, value of
    /// a header, or client address.
    pub kind: KeyKind,
    /// The name of the header, in lower case.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(is(common::header_name()))]
    pub name: Option<String>,
}

/// `http.key.kind`
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum KeyKind {
    Service,
    Identity,
    Header,
    Address,
}

/// An element of `http.ratelimitOnRequest`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
pub struct OnRequest {
    /// The part of the request that selects a limit.
    #[schema(one_of(&["OnHeader"]))]
    pub kind: String,
    /// The name of the header, in lower case.
    #[schema(is(common::header_name()))]
    pub name: String,
    /// The limits by the header's value.
    #[schema(at_most(32))]
    pub limits: Vec<ValueLimit>,
}

/// An element of `limits`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
#[serde(rename_all = "camelCase")]
pub struct ValueLimit {
    /// The value of the header.
    #[schema(at_least(1), at_most(256))]
    pub value: String,
    /// The allowed rate of requests with that value.
    pub request_rate: Rate,
}

/// `backend`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Backend {
    /// The service that counts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_limit_service: Option<Service>,
}

/// `backend.rateLimitService`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct Service {
    /// `mesh://SERVICE` for Ikada's rate limit service, or `http://HOST:PORT` or
    /// `https://HOST:PORT` for Envoy's. The default is `mesh://ratelimit`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// How long a request waits for the service. The default is 250ms.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<GoDuration>,
    /// Denies requests with status 500 while the service does not answer. By default they pass.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit_on_service_fail: Option<bool>,
}

/// What `url` leads to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum Server {
    /// Ikada's rate limit service, by its `kuma.io/service`.
    Mesh(String),
    /// Envoy's rate limit service, outside the mesh.
    External { host: String, port: u16, tls: bool },
}

impl Service {
    /// `None` if `url` is not valid.
    pub fn server(&self) -> Option<Server> {
        let url = RequestUri::parse(self.url.as_deref().unwrap_or(DEFAULT_URL))?;
        let host = url
            .host
            .trim_start_matches('[')
            .trim_end_matches(']')
            .to_owned();
        let is_name = (1..=253).contains(&host.len())
            && host
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        if url.user.is_some()
            || !matches!(url.path, "" | "/")
            || !url.query.is_empty()
            || !(is_name || host.parse::<IpAddr>().is_ok())
        {
            return None;
        }
        let (default_port, tls) = match url.scheme {
            "mesh" if url.port.is_empty() => return Some(Server::Mesh(host)),
            "http" | "grpc" => (80, false),
            "https" | "grpcs" => (443, true),
            _ => return None,
        };
        let port = if url.port.is_empty() {
            default_port
        } else {
            url.port.parse().ok().filter(|port| *port != 0)?
        };
        Some(Server::External { host, port, tls })
    }
}

impl Conf {
    /// `backend.rateLimitService`, or its defaults.
    pub fn service(&self) -> Service {
        self.backend
            .as_ref()
            .and_then(|backend| backend.rate_limit_service.clone())
            .unwrap_or_default()
    }
}

static SCHEMA: LazyLock<Schema> = LazyLock::new(common::lists::<Conf, Conf>);

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate,
    warnings,
    ..KindSpec::spec(Kind::MeshGlobalRateLimit, || &SCHEMA)
};

/// Each conf, with its list and its index there.
fn confs(spec: &PolicySpec<Conf>) -> impl Iterator<Item = (&'static str, usize, &Conf)> {
    let items = [("to", spec.to()), ("from", spec.from())].into_iter();
    let items = items.flat_map(|(list, items)| {
        items
            .iter()
            .enumerate()
            .map(move |(i, item)| (list, i, &item.default))
    });
    items.chain(
        spec.rules()
            .iter()
            .enumerate()
            .map(|(i, rule)| ("rules", i, &rule.default)),
    )
}

fn validate(ctx: &ValidateContext<'_>, spec: &Value, out: &mut Violations) {
    let Some(spec) = common::read::<PolicySpec<Conf>>(spec, out) else {
        return;
    };
    let root = Path::of("spec");
    target_ref::validate_top(
        ctx,
        spec.target_ref.as_ref(),
        &TopLevel::USUAL,
        spec.is_inbound(),
        out,
    );
    common::to_from_rules(spec.to().len(), spec.from().len(), spec.rules().len(), out);
    let top = spec.target_ref.as_ref().map_or(K::Mesh, |top| top.kind);
    if top == K::MeshGateway && spec.is_inbound() {
        out.add(&root, "a MeshGateway takes its limits from 'to'");
    }
    if !matches!(top, K::Mesh | K::MeshGateway) && !spec.to().is_empty() {
        out.add(root.field("to"), "must not be defined");
    }
    for (list, items) in [("to", spec.to()), ("from", spec.from())] {
        for (i, item) in items.iter().enumerate() {
            let at = root.field(list).index(i).field("targetRef");
            target_ref::validate(&item.target_ref, &at, &Allowed::only(&[K::Mesh]), out);
        }
    }
    for (i, _) in spec
        .rules()
        .iter()
        .enumerate()
        .filter(|(_, rule)| rule.matches.as_ref().is_some_and(|all| !all.is_empty()))
    {
        out.add(
            root.field("rules").index(i).field("matches"),
            "must not be defined; http.key gives each client its own limit",
        );
    }
    confs(&spec).for_each(|(list, i, conf)| {
        validate_conf(conf, &root.field(list).index(i).field("default"), out)
    });
}

fn validate_conf(conf: &Conf, at: &Path, out: &mut Violations) {
    common::at_least_one(
        &[
            ("http", conf.http.is_some()),
            ("mode", conf.mode.is_some()),
            ("backend", conf.backend.is_some()),
        ],
        at,
        out,
    );
    let service = conf.service();
    let at_service = at.field("backend").field("rateLimitService");
    if service.server().is_none() {
        out.add(
            at_service.field("url"),
            "must be mesh://SERVICE, http://HOST:PORT or https://HOST:PORT",
        );
    }
    if service
        .timeout
        .is_some_and(|timeout| timeout < GoDuration::from_millis(1) || timeout > MAX_TIMEOUT)
    {
        out.add(at_service.field("timeout"), "must be from 1ms to 1m");
    }
    let (Some(http), at) = (&conf.http, at.field("http")) else {
        return;
    };
    let rate = |rate: &Rate, at: Path, out: &mut Violations| {
        validate_rate(Some(rate), &at, out);
        if rate.interval > MAX_INTERVAL {
            out.add(at.field("interval"), "must be at most 8760h");
        }
    };
    http.request_rate
        .iter()
        .for_each(|given| rate(given, at.field("requestRate"), out));
    validate_answer(http.on_rate_limit.as_ref(), &at.field("onRateLimit"), out);
    if http
        .key
        .as_ref()
        .is_some_and(|key| (key.kind == KeyKind::Header) != key.name.is_some())
    {
        out.add(
            at.field("key").field("name"),
            "must be defined if kind is Header, and only then",
        );
    }
    let mut seen = BTreeSet::new();
    for (i, header) in http.ratelimit_on_request.iter().flatten().enumerate() {
        for (j, limit) in header.limits.iter().enumerate() {
            let at = at
                .field("ratelimitOnRequest")
                .index(i)
                .field("limits")
                .index(j);
            rate(&limit.request_rate, at.field("requestRate"), out);
            if !seen.insert((&header.name, &limit.value)) {
                out.add(at.field("value"), "duplicate header value");
            }
        }
    }
}

fn warnings(_: &ValidateContext<'_>, spec: &Value) -> Vec<String> {
    let Some(spec) = common::read::<PolicySpec<Conf>>(spec, &mut Violations::new()) else {
        return Vec::new();
    };
    let mut all = Vec::new();
    for (list, i, conf) in confs(&spec) {
        if matches!(conf.service().server(), Some(Server::External { .. })) {
            all.push(format!(
                "spec.{list}[{i}].default.backend.rateLimitService.url: Envoy's ratelimit service \
                 allows every request unless its configuration has a domain with the name of this \
                 mesh. It counts in fixed windows, so other intervals than 1s, 1m, 1h and 24h are \
                 converted"
            ));
        }
        if let Some(answer) = conf
            .http
            .as_ref()
            .and_then(|http| http.on_rate_limit.as_ref())
        {
            all.extend(answer_warnings(
                answer,
                &format!("spec.{list}[{i}].default.http.onRateLimit"),
            ));
        }
    }
    all.extend(target_ref::top_level_warning(spec.target_ref.as_ref()));
    all
}
