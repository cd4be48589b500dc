//! MeshGatewayRoute: what is known of it, and the typed view of its canonical spec.

mod rules;
mod table;

use super::{KindSpec, NO_EFFECT, dataplane::Tags, mesh_gateway::Selector};
use crate::{kind::Kind, resource::View};
use serde::Deserialize;

/// Where requests and connections go that reach the listeners it selects.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct MeshGatewayRoute {
    /// By tags of a listener.
    pub selectors: Vec<Selector>,
    /// Always there in what was written.
    pub conf: Option<Conf>,
}

/// `conf`: one of them.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Conf {
    /// For listeners with TCP or TLS.
    pub tcp: Option<TcpRoute>,
    /// For listeners with HTTP or HTTPS.
    pub http: Option<HttpRoute>,
}

/// `conf.tcp`
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct TcpRoute {
    /// Connections go to the backends of all of them.
    pub rules: Vec<TcpRule>,
}

/// `conf.tcp.rules[]`
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct TcpRule {
    /// By weight.
    pub backends: Vec<Backend>,
}

/// A destination.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Backend {
    /// Its share beside others.
    pub weight: u32,
    /// Its tags, `kuma.io/service` among them.
    pub destination: Tags,
}

/// `conf.http`
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct HttpRoute {
    /// Only for requests to these hosts; none = to any.
    pub hostnames: Vec<String>,
    /// At least one.
    pub rules: Vec<HttpRule>,
}

/// `conf.http.rules[]`
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct HttpRule {
    /// Alternatives, at least one.
    pub matches: Vec<Match>,
    /// Changes of requests and responses.
    pub filters: Vec<Filter>,
    /// By weight; none with a redirect.
    pub backends: Vec<Backend>,
}

/// A condition on a request; all its parts must hold.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Match {
    /// Absent = any.
    pub path: Option<PathMatch>,
    /// Upper case; empty = any.
    pub method: String,
    /// All must be as they say.
    pub headers: Vec<HeaderMatch>,
    /// All must be as they say.
    pub query_parameters: Vec<QueryMatch>,
}

/// How a path is compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
#[allow(missing_docs)]
pub enum PathMatchType {
    #[default]
    Exact,
    /// Of whole segments.
    Prefix,
    Regex,
}

/// `path`
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct PathMatch {
    /// How.
    #[serde(rename = "match")]
    pub kind: PathMatchType,
    /// With what.
    pub value: String,
}

/// How a header is compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
#[allow(missing_docs)]
pub enum HeaderMatchType {
    #[default]
    Exact,
    Regex,
    Absent,
    Present,
}

/// `headers[]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct HeaderMatch {
    /// How.
    #[serde(rename = "match")]
    pub kind: HeaderMatchType,
    /// Which header.
    pub name: String,
    /// Empty with `Absent` and `Present`.
    pub value: String,
}

/// How a query parameter is compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
#[allow(missing_docs)]
pub enum QueryMatchType {
    #[default]
    Exact,
    Regex,
}

/// `queryParameters[]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct QueryMatch {
    /// How.
    #[serde(rename = "match")]
    pub kind: QueryMatchType,
    /// Which parameter.
    pub name: String,
    /// With what.
    pub value: String,
}

/// `filters[]`: one of them.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Filter {
    /// Headers on the way to the backend.
    pub request_header: Option<HeaderFilter>,
    /// Requests go to somebody else too, who is not waited for.
    pub mirror: Option<Mirror>,
    /// The client is sent elsewhere. It stands alone.
    pub redirect: Option<Redirect>,
    /// The backend gets another path or host.
    pub rewrite: Option<Rewrite>,
    /// Headers on the way back.
    pub response_header: Option<HeaderFilter>,
}

/// `requestHeader`, `responseHeader`
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct HeaderFilter {
    /// In place of what is there.
    pub set: Vec<Header>,
    /// Beside what is there.
    pub add: Vec<Header>,
    /// By name.
    pub remove: Vec<String>,
}

/// A header with its value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[allow(missing_docs)]
pub struct Header {
    pub name: String,
    pub value: String,
}

/// `mirror`
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Mirror {
    /// Who gets them too.
    pub backend: Option<Backend>,
    /// Share of the requests, from 0 to 100.
    pub percentage: Option<f64>,
}

/// `redirect`. What is empty stays as the client asked for it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[allow(missing_docs)]
pub struct Redirect {
    pub scheme: String,
    pub hostname: String,
    /// 0 = that of the listener.
    pub port: u32,
    /// 300 to 308.
    pub status_code: u32,
    pub path: Option<Rewrite>,
}

/// `rewrite`: at most one of the paths.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Rewrite {
    /// In place of the whole path.
    pub replace_full: Option<String>,
    /// In place of the prefix that matched.
    pub replace_prefix_match: Option<String>,
    /// The host becomes that of the instance that is chosen.
    pub host_to_backend_hostname: bool,
}

/// What is known of the kind.
pub static KIND: KindSpec =
    KindSpec { validate: rules::validate, inert: Some(NO_EFFECT), ..KindSpec::flat(Kind::MeshGatewayRoute, &table::MESH_GATEWAY_ROUTE) };

impl View for MeshGatewayRoute {
    const KIND: Kind = Kind::MeshGatewayRoute;
}
