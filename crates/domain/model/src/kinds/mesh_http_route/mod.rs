//! MeshHTTPRoute.

mod backends;
mod cors;
mod limits;
mod validate;

pub use backends::{BackendFilter, BackendFilterType, HttpBackendRef};
pub use cors::{Cors, Origin};
pub use limits::{Retry, Timeouts};

use super::KindSpec;
use crate::{
    kind::Kind,
    meta::ValidateContext,
    policy::{
        common::{self, HeaderMatch, IntOrString},
        target_ref::{self, BackendRef, TargetRef},
    },
    schema::{Describe, Schema},
    violation::Violations,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::LazyLock;

/// A MeshHTTPRoute changes, redirects or splits HTTP requests by their path, method, headers and
/// query.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct MeshHTTPRoute {
    /// The proxies that the policy applies to. The default is all in the mesh.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_ref: Option<TargetRef>,
    /// The routes for each destination.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<Vec<To>>,
}

/// `to[]`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
#[serde(rename_all = "camelCase")]
pub struct To {
    /// The destination.
    pub target_ref: TargetRef,
    /// The hosts that the rules apply to. Only builtin gateways use them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostnames: Option<Vec<String>>,
    /// The routing rules.
    #[serde(default)]
    #[schema(required)]
    pub rules: Vec<Rule>,
}

/// A `to` item beside its targetRef: the conf that matching merges and hands on.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Conf {
    /// Hosts, of built-in gateways only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hostnames: Option<Vec<String>>,
    /// Rules, in order of precedence after merging.
    pub rules: Vec<Rule>,
}

/// `to[].rules[]`: where requests go that match.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct Rule {
    /// The rule applies to a request that meets any of these conditions.
    #[schema(required, at_least(1))]
    pub matches: Vec<Match>,
    /// What happens to those requests.
    #[schema(required)]
    pub default: RuleConf,
}

/// `to[].rules[].default`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct RuleConf {
    /// The changes to requests and responses, in order.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filters: Option<Vec<Filter>>,
    /// The destinations, by weight. The default is the original destination.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backend_refs: Option<Vec<HttpBackendRef>>,
    /// The timeouts of these requests, which override a MeshTimeout. Only Ikada has this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeouts: Option<Timeouts>,
    /// The retries of these requests, which replace a MeshRetry. Only Ikada has this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry: Option<Retry>,
    /// Makes the rule follow Gateway API where Kuma differs from it. Only Ikada has this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gateway_api: Option<GatewayApi>,
}

impl RuleConf {
    /// Returns the backends without their filters.
    pub fn backends(&self) -> Vec<BackendRef> {
        let all = self.backend_refs.iter().flatten();
        all.map(|backend| backend.reference.clone()).collect()
    }
}

/// `gatewayApi`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct GatewayApi {
    /// Of rules that match equally well, the one whose rank is first in alphabetical order wins.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(at_most(512))]
    pub rank: Option<String>,
    /// Makes a sidecar answer 404 if no rule for the service matches, as a gateway always does.
    /// All rules for the service must set it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reject_unmatched: Option<bool>,
    /// Says that the backends understand HTTP/2, even if their ports have no protocol.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http2: Option<bool>,
}

impl GatewayApi {
    /// Whether `http2` is set.
    pub fn has_http2(&self) -> bool {
        self.http2 == Some(true)
    }
}

/// A condition on a request; all parts must match. Field order is that of the JSON that hashes are
/// made of.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Describe,
)]
#[serde(default, rename_all = "camelCase")]
pub struct Match {
    /// The condition on the path.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<PathMatch>,
    /// The method that the request must have.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(one_of(&METHODS))]
    pub method: Option<String>,
    /// The conditions on query parameters. All must hold.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub query_params: Option<Vec<QueryParamMatch>>,
    /// The conditions on headers. All must hold.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub headers: Option<Vec<HeaderMatch>>,
}

/// How a path is compared, in the order of precedence.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Describe,
)]
#[allow(missing_docs)]
pub enum PathMatchType {
    Exact,
    PathPrefix,
    RegularExpression,
}

/// A condition on the path.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Describe)]
pub struct PathMatch {
    /// The path, a prefix of whole segments, or a regular expression.
    #[schema(at_least(1))]
    pub value: String,
    /// How the path is compared.
    #[serde(rename = "type")]
    pub match_type: PathMatchType,
}

/// How a query parameter is compared.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Describe,
)]
#[allow(missing_docs)]
pub enum QueryParamMatchType {
    Exact,
    RegularExpression,
}

/// A condition on a query parameter.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Describe)]
pub struct QueryParamMatch {
    /// How the value is compared.
    #[serde(rename = "type")]
    pub match_type: QueryParamMatchType,
    /// The name of the parameter.
    #[schema(at_least(1))]
    pub name: String,
    /// The value or a regular expression.
    pub value: String,
}

/// Kinds of filters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum FilterType {
    RequestHeaderModifier,
    ResponseHeaderModifier,
    RequestRedirect,
    #[serde(rename = "URLRewrite")]
    UrlRewrite,
    RequestMirror,
    #[serde(rename = "CORS")]
    Cors,
    WebSocket,
}

/// A filter; the object of its type is set in every valid spec.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
#[serde(rename_all = "camelCase")]
pub struct Filter {
    /// The type of filter. The field of the same name configures it.
    #[serde(rename = "type")]
    pub filter_type: FilterType,
    /// Changes the request's headers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_header_modifier: Option<HeaderModifier>,
    /// Changes the response's headers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub response_header_modifier: Option<HeaderModifier>,
    /// Answers with a redirect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_redirect: Option<RequestRedirect>,
    /// Changes the host or the path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url_rewrite: Option<UrlRewrite>,
    /// Sends a copy of the request to another destination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_mirror: Option<RequestMirror>,
    /// Lets the pages of other origins call a gateway. Only Ikada has this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cors: Option<Cors>,
    /// Allows or rejects WebSockets on a gateway. Only Ikada has this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub web_socket: Option<WebSocket>,
}

/// `webSocket`
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct WebSocket {
    /// Whether the gateway accepts an upgrade. Without the filter, the Mesh's
    /// `networking.webSockets` decides.
    pub enabled: bool,
}

/// A header with its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub struct HeaderValue {
    /// The name of the header, in lower case.
    #[schema(is(common::header_name()))]
    pub name: String,
    /// The value of the header.
    pub value: String,
}

/// Changes of headers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct HeaderModifier {
    /// The headers to replace.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(at_most(16))]
    pub set: Option<Vec<HeaderValue>>,
    /// The headers to append.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(at_most(16))]
    pub add: Option<Vec<HeaderValue>>,
    /// The names of the headers to remove.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(at_most(16))]
    pub remove: Option<Vec<String>>,
}

/// How a path is rewritten.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum PathRewriteType {
    ReplaceFullPath,
    ReplacePrefixMatch,
}

/// Rewrite of a path.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
#[serde(rename_all = "camelCase")]
pub struct PathRewrite {
    /// Which part of the path is replaced.
    #[serde(rename = "type")]
    pub rewrite_type: PathRewriteType,
    /// The new path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replace_full_path: Option<String>,
    /// The text that replaces the matched prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replace_prefix_match: Option<String>,
}

/// `requestRedirect`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct RequestRedirect {
    /// The scheme of the new location.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(one_of(&["http", "https"]))]
    pub scheme: Option<String>,
    /// The host of the new location.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(is(common::hostname()))]
    pub hostname: Option<String>,
    /// The path of the new location.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<PathRewrite>,
    /// The port of the new location. On a gateway the default is that of `scheme`, or else the
    /// listener's.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(signed, at_least(1), at_most(65535))]
    pub port: Option<u32>,
    /// The status code of the redirect.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(signed, one_of(&[301, 302, 303, 307, 308]), or(302))]
    pub status_code: Option<u32>,
    /// Whether a gateway keeps the query of the request, as a sidecar always does. The default is
    /// true, except in a mesh with Kuma's mode. Only Ikada has this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_query: Option<bool>,
}

/// `urlRewrite`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct UrlRewrite {
    /// The new host.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(is(common::hostname()))]
    pub hostname: Option<String>,
    /// The new path.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<PathRewrite>,
    /// Sets the host to that of the chosen endpoint. Only builtin gateways do this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host_to_backend_hostname: Option<bool>,
}

/// `requestMirror`
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
#[serde(rename_all = "camelCase")]
pub struct RequestMirror {
    /// The percentage of requests to copy. The default is all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub percentage: Option<IntOrString>,
    /// The destination of the copies.
    pub backend_ref: BackendRef,
}

impl HeaderModifier {
    /// Sets or appends the headers of a legacy policy. Each has a name, a value, and whether it is
    /// appended. `None` if there are none.
    pub fn adding<'a>(
        headers: impl Iterator<Item = (&'a str, &'a str, bool)>,
    ) -> Option<HeaderModifier> {
        let mut all = HeaderModifier::default();
        for (name, value, append) in headers {
            let list = if append { &mut all.add } else { &mut all.set };
            list.get_or_insert_default().push(HeaderValue {
                name: name.to_ascii_lowercase(),
                value: value.to_owned(),
            });
        }
        (all.add.is_some() || all.set.is_some()).then_some(all)
    }
}

impl MeshHTTPRoute {
    /// `to` or nothing.
    pub fn to(&self) -> &[To] {
        self.to.as_deref().unwrap_or_default()
    }
}

pub(super) const METHODS: [&str; 9] = [
    "CONNECT", "DELETE", "GET", "HEAD", "OPTIONS", "PATCH", "POST", "PUT", "TRACE",
];

static SCHEMA: LazyLock<Schema> = LazyLock::new(MeshHTTPRoute::schema);

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: validate::validate,
    warnings,
    ..KindSpec::spec(Kind::MeshHTTPRoute, || &SCHEMA)
};

fn warnings(_: &ValidateContext<'_>, spec: &Value) -> Vec<String> {
    let Some(spec) = common::read::<MeshHTTPRoute>(spec, &mut Violations::new()) else {
        return Vec::new();
    };
    let mut filters = spec
        .to()
        .iter()
        .flat_map(|to| &to.rules)
        .flat_map(|rule| rule.default.filters.iter().flatten());
    let is_open = filters.any(|filter| {
        filter
            .cors
            .as_ref()
            .is_some_and(Cors::shares_credentials_with_all)
    });
    let open = is_open.then(|| {
        "cors has allowCredentials and allows every origin, so any site can act as a user who is \
         logged in"
            .to_owned()
    });
    target_ref::top_level_warning(spec.target_ref.as_ref())
        .into_iter()
        .chain(open)
        .collect()
}
