//! The spec of an HTTPRoute or a GRPCRoute. The types that also serialize have the same form in a
//! MeshHTTPRoute, whose admission validates their values.

use super::{ObjectRef, Parsed};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RouteSpec {
    /// Each item is a [`ParentRef`]. The status must repeat it exactly, with its unknown fields.
    pub parent_refs: Vec<Value>,
    #[serde(flatten)]
    pub conf: Parsed<RouteConf>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RouteConf {
    pub hostnames: Vec<String>,
    pub rules: Vec<Rule>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ParentRef {
    #[serde(flatten)]
    pub target: ObjectRef,
    section_name: Option<String>,
    port: Option<i32>,
}

impl ParentRef {
    /// Whether the reference selects the listener or the Service port with this name and number.
    pub fn selects(&self, name: Option<&str>, port: i32) -> bool {
        self.section_name
            .as_deref()
            .is_none_or(|wanted| Some(wanted) == name)
            && self.port.is_none_or(|wanted| wanted == port)
    }
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Rule {
    /// The status names the rule by it.
    pub name: Option<String>,
    pub matches: Vec<Match>,
    pub filters: Parsed<Vec<Filter>>,
    pub backend_refs: Parsed<Vec<BackendRef>>,
    pub timeouts: Option<Timeouts>,
    pub retry: Option<Retry>,
}

#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Match {
    pub path: PathMatch,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub method: Option<Method>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<NamedMatch>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub query_params: Vec<NamedMatch>,
}

#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum MatchType {
    #[default]
    Exact,
    PathPrefix,
    RegularExpression,
    #[serde(untagged)]
    Unknown(String),
}

#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PathMatch {
    #[serde(rename = "type")]
    pub kind: MatchType,
    pub value: String,
}

impl Default for PathMatch {
    /// The default matches every path.
    fn default() -> Self {
        PathMatch {
            kind: MatchType::PathPrefix,
            value: "/".to_owned(),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Method {
    Http(String),
    Grpc(GrpcMethod),
}

#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct GrpcMethod {
    #[serde(rename = "type")]
    pub kind: MatchType,
    pub service: String,
    pub method: String,
}

/// Matches a header or a query parameter.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NamedMatch {
    #[serde(rename = "type")]
    pub kind: MatchType,
    pub name: String,
    pub value: Option<String>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct BackendRef {
    #[serde(flatten)]
    pub target: ObjectRef,
    pub port: Option<i32>,
    pub weight: Option<u64>,
    pub filters: Vec<Filter>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Timeouts {
    #[serde(skip_serializing_if = "Option::is_none")]
    request: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    backend_request: Option<String>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Retry {
    #[serde(skip_serializing_if = "Option::is_none")]
    codes: Option<Vec<i64>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    attempts: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    backoff: Option<String>,
}

/// A filter. Only the field that its type names has an effect.
#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Filter {
    #[serde(rename = "type")]
    pub kind: FilterType,
    pub request_header_modifier: HeaderModifier,
    pub response_header_modifier: HeaderModifier,
    pub url_rewrite: UrlRewrite,
    pub request_redirect: Redirect,
    pub request_mirror: Mirror,
    pub cors: Cors,
}

#[derive(PartialEq, Deserialize)]
pub(crate) enum FilterType {
    RequestHeaderModifier,
    ResponseHeaderModifier,
    #[serde(rename = "URLRewrite")]
    UrlRewrite,
    RequestRedirect,
    RequestMirror,
    #[serde(rename = "CORS")]
    Cors,
    #[serde(untagged)]
    Unknown(String),
}

impl Default for FilterType {
    fn default() -> Self {
        FilterType::Unknown(String::new())
    }
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct HeaderModifier {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub set: Vec<Header>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub add: Vec<Header>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub remove: Vec<String>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Header {
    pub name: String,
    pub value: String,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct UrlRewrite {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<PathModifier>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PathModifier {
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<PathModifierType>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replace_full_path: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replace_prefix_match: Option<String>,
    /// Admission reports the fields that a newer Gateway API has added.
    #[serde(flatten)]
    pub unknown: Map<String, Value>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum PathModifierType {
    ReplaceFullPath,
    ReplacePrefixMatch,
    #[serde(untagged)]
    Unknown(String),
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Redirect {
    #[serde(skip_serializing_if = "Option::is_none")]
    scheme: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    hostname: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    path: Option<PathModifier>,
    #[serde(skip_serializing_if = "Option::is_none")]
    port: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    status_code: Option<i32>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Mirror {
    pub backend_ref: BackendRef,
    pub percent: Option<i32>,
    pub fraction: Fraction,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Fraction {
    pub numerator: Option<i32>,
    pub denominator: Option<i32>,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Cors {
    pub allow_origins: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    allow_credentials: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    allow_methods: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    allow_headers: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expose_headers: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_age: Option<i32>,
}
