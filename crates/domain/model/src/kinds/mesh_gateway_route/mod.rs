//! MeshGatewayRoute: what is known of it, and the typed view of its canonical spec.

mod rules;

use super::{KindSpec, dataplane::Tags, mesh_gateway::Selector};
use crate::{
    kind::Kind,
    protobuf::Proto,
    resource::{Resource, View},
};
use serde::Deserialize;

/// A MeshGatewayRoute routes the traffic of builtin gateways. MeshHTTPRoute and MeshTCPRoute
/// replace it.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.MeshGatewayRoute")]
pub struct MeshGatewayRoute {
    /// The listeners that it applies to, by their tags.
    #[proto(1)]
    pub selectors: Vec<Selector>,
    /// The routes. Exactly one field is set.
    #[proto(2)]
    pub conf: Option<Conf>,
}

/// `conf`: one of them.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.MeshGatewayRoute.Conf")]
pub struct Conf {
    /// The route for TCP and TLS listeners.
    #[proto(2, oneof = "route")]
    pub tcp: Option<TcpRoute>,
    /// The routes for HTTP and HTTPS listeners.
    #[proto(4, oneof = "route")]
    pub http: Option<HttpRoute>,
}

/// `conf.tcp`
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.MeshGatewayRoute.TcpRoute")]
pub struct TcpRoute {
    /// The rules. Connections go to the backends of all of them.
    #[proto(1)]
    pub rules: Vec<TcpRule>,
}

/// `conf.tcp.rules[]`
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.MeshGatewayRoute.TcpRoute.Rule")]
pub struct TcpRule {
    /// The destinations, by weight.
    #[proto(2)]
    pub backends: Vec<Backend>,
}

/// A destination.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.MeshGatewayRoute.Backend")]
pub struct Backend {
    /// The share of traffic.
    #[proto(1)]
    pub weight: u32,
    /// The tags of the destination, including `kuma.io/service`.
    #[proto(2)]
    pub destination: Tags,
}

/// `conf.http`
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.MeshGatewayRoute.HttpRoute")]
pub struct HttpRoute {
    /// The hosts that the rules apply to. The default is any.
    #[proto(1)]
    pub hostnames: Vec<String>,
    /// The routing rules.
    #[proto(2)]
    pub rules: Vec<HttpRule>,
}

/// `conf.http.rules[]`
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.MeshGatewayRoute.HttpRoute.Rule")]
pub struct HttpRule {
    /// The rule applies to a request that meets any of these conditions.
    #[proto(1)]
    pub matches: Vec<Match>,
    /// The changes to requests and responses.
    #[proto(2)]
    pub filters: Vec<Filter>,
    /// The destinations, by weight. A redirect has none.
    #[proto(3)]
    pub backends: Vec<Backend>,
}

/// A condition on a request; all its parts must hold.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.MeshGatewayRoute.HttpRoute.Match")]
pub struct Match {
    /// The condition on the path.
    #[proto(1)]
    pub path: Option<PathMatch>,
    /// The method that the request must have.
    #[proto(2, wire = HttpMethod::TYPE)]
    pub method: String,
    /// The conditions on headers. All must hold.
    #[proto(3)]
    pub headers: Vec<HeaderMatch>,
    /// The conditions on query parameters. All must hold.
    #[proto(4)]
    pub query_parameters: Vec<QueryMatch>,
}

/// How a path is compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(rename_all = "UPPERCASE")]
#[allow(missing_docs)]
#[proto("kuma.mesh.v1alpha1.MeshGatewayRoute.HttpRoute.Match.Path.MatchType")]
pub enum PathMatchType {
    #[default]
    Exact,
    /// Of whole segments.
    Prefix,
    Regex,
}

/// `path`
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.MeshGatewayRoute.HttpRoute.Match.Path")]
pub struct PathMatch {
    /// How the path is compared.
    #[serde(rename = "match")]
    #[proto(1)]
    pub kind: PathMatchType,
    /// The path, a prefix of whole segments, or a regular expression.
    #[proto(2)]
    pub value: String,
}

/// How a header is compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(rename_all = "UPPERCASE")]
#[allow(missing_docs)]
#[proto("kuma.mesh.v1alpha1.MeshGatewayRoute.HttpRoute.Match.Header.MatchType")]
pub enum HeaderMatchType {
    #[default]
    Exact,
    Regex,
    Absent,
    Present,
}

/// `headers[]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.MeshGatewayRoute.HttpRoute.Match.Header")]
pub struct HeaderMatch {
    /// How the header is compared.
    #[serde(rename = "match")]
    #[proto(1)]
    pub kind: HeaderMatchType,
    /// The name of the header.
    #[proto(2)]
    pub name: String,
    /// The value to compare with. `ABSENT` and `PRESENT` need none.
    #[proto(3)]
    pub value: String,
}

/// How a query parameter is compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(rename_all = "UPPERCASE")]
#[allow(missing_docs)]
#[proto("kuma.mesh.v1alpha1.MeshGatewayRoute.HttpRoute.Match.Query.MatchType")]
pub enum QueryMatchType {
    #[default]
    Exact,
    Regex,
}

/// `queryParameters[]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.MeshGatewayRoute.HttpRoute.Match.Query")]
pub struct QueryMatch {
    /// How the value is compared.
    #[serde(rename = "match")]
    #[proto(1)]
    pub kind: QueryMatchType,
    /// The name of the parameter.
    #[proto(2)]
    pub name: String,
    /// The value or a regular expression.
    #[proto(3)]
    pub value: String,
}

/// `filters[]`: one of them.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.MeshGatewayRoute.HttpRoute.Filter")]
pub struct Filter {
    /// Changes the request's headers.
    #[proto(1, oneof = "filter")]
    pub request_header: Option<HeaderFilter>,
    /// Sends a copy of the request to another destination.
    #[proto(2, oneof = "filter")]
    pub mirror: Option<Mirror>,
    /// Answers with a redirect. It must be the only filter.
    #[proto(3, oneof = "filter")]
    pub redirect: Option<Redirect>,
    /// Changes the path or the host.
    #[proto(4, oneof = "filter")]
    pub rewrite: Option<Rewrite>,
    /// Changes the response's headers.
    #[proto(5, oneof = "filter")]
    pub response_header: Option<HeaderFilter>,
}

/// `requestHeader`, `responseHeader`
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.MeshGatewayRoute.HttpRoute.Filter.HeaderFilter")]
pub struct HeaderFilter {
    /// The headers to replace.
    #[proto(1)]
    pub set: Vec<Header>,
    /// The headers to append.
    #[proto(2)]
    pub add: Vec<Header>,
    /// The names of the headers to remove.
    #[proto(3)]
    pub remove: Vec<String>,
}

/// A header with its value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.MeshGatewayRoute.HttpRoute.Filter.HeaderFilter.Header")]
pub struct Header {
    /// The name of the header.
    #[proto(1)]
    pub name: String,
    /// The value of the header.
    #[proto(2)]
    pub value: String,
}

/// `mirror`
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.MeshGatewayRoute.HttpRoute.Filter.Mirror")]
pub struct Mirror {
    /// The destination of the copies.
    #[proto(1)]
    pub backend: Option<Backend>,
    /// The percentage of requests to copy.
    #[proto(2)]
    pub percentage: Option<f64>,
}

/// `redirect`. What is empty stays as the client asked for it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.MeshGatewayRoute.HttpRoute.Filter.Redirect")]
pub struct Redirect {
    /// The scheme of the new location.
    #[proto(1)]
    pub scheme: String,
    /// The host of the new location.
    #[proto(2)]
    pub hostname: String,
    /// The port of the new location. The default is that of `scheme`, or else the listener's.
    #[proto(3)]
    pub port: u32,
    /// The status code, from 300 to 308.
    #[proto(4)]
    pub status_code: u32,
    /// The path of the new location.
    #[proto(5)]
    pub path: Option<Rewrite>,
    /// Whether the query of the request is kept. The default is true, except in a mesh with Kuma's
    /// mode. Only Ikada has this field.
    // A oneof tells `false` from unset, and has the encoding of a plain `bool`.
    #[proto(1000, oneof = "keepQuery")]
    pub keep_query: Option<bool>,
}

/// `rewrite`: at most one of the paths.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.MeshGatewayRoute.HttpRoute.Filter.Rewrite")]
pub struct Rewrite {
    /// The new path.
    #[proto(1, oneof = "path")]
    pub replace_full: Option<String>,
    /// The text that replaces the matched prefix.
    #[proto(2, oneof = "path")]
    pub replace_prefix_match: Option<String>,
    /// Sets the host to that of the chosen endpoint.
    #[proto(3)]
    pub host_to_backend_hostname: bool,
}

/// The method that the request must have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[serde(rename_all = "UPPERCASE")]
#[proto("kuma.mesh.v1alpha1.HttpMethod")]
#[allow(missing_docs)]
pub enum HttpMethod {
    #[default]
    None,
    Connect,
    Delete,
    Get,
    Head,
    Options,
    Patch,
    Post,
    Put,
    Trace,
}

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: rules::validate,
    ..KindSpec::message::<MeshGatewayRoute>(Kind::MeshGatewayRoute)
};

impl View for MeshGatewayRoute {
    const KIND: Kind = Kind::MeshGatewayRoute;

    fn parse(resource: &Resource) -> Option<Self> {
        resource.parse_spec()
    }
}
