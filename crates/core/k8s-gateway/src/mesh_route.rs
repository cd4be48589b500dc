//! The rules of a generated MeshHTTPRoute. They may still have values that admission rejects.

use crate::spec::route::{Cors, HeaderModifier, Match, Redirect, Retry, Timeouts, UrlRewrite};
use ikada_model::{
    Labels, kinds::mesh_http_route::GatewayApi, policy::target_ref::UNRESOLVED_BACKEND,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Serialize;

#[derive(Clone, PartialEq, Serialize)]
pub(crate) struct Rule {
    pub matches: Vec<Match>,
    pub default: RuleConf,
}

#[derive(Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RuleConf {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<Filter>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub backend_refs: Vec<Backend>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeouts: Option<Timeouts>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry: Option<Retry>,
    pub gateway_api: GatewayApi,
}

#[derive(Clone, PartialEq, Serialize)]
#[serde(tag = "type", rename_all_fields = "camelCase")]
pub(crate) enum Filter {
    RequestHeaderModifier {
        request_header_modifier: HeaderModifier,
    },
    ResponseHeaderModifier {
        response_header_modifier: HeaderModifier,
    },
    #[serde(rename = "URLRewrite")]
    UrlRewrite {
        url_rewrite: UrlRewrite,
    },
    RequestRedirect {
        request_redirect: RequestRedirect,
    },
    RequestMirror {
        request_mirror: RequestMirror,
    },
    #[serde(rename = "CORS")]
    Cors {
        cors: Cors,
    },
    WebSocket {
        web_socket: WebSocket,
    },
}

#[derive(Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RequestRedirect {
    #[serde(flatten)]
    pub redirect: Redirect,
    pub keep_query: bool,
}

#[derive(Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RequestMirror {
    pub backend_ref: Backend,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub percentage: Option<IntOrString>,
}

#[derive(Clone, PartialEq, Serialize)]
pub(crate) struct WebSocket {
    pub enabled: bool,
}

#[derive(Clone, Default, PartialEq, Serialize)]
pub(crate) struct Backend {
    pub kind: &'static str,
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tags: Option<Labels>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<Filter>,
}

impl Filter {
    /// Whether one backend of a MeshHTTPRoute can have it.
    pub fn fits_backend(&self) -> bool {
        matches!(
            self,
            Filter::RequestHeaderModifier { .. }
                | Filter::ResponseHeaderModifier { .. }
                | Filter::UrlRewrite { .. }
        )
    }
}

impl Backend {
    /// Returns the backend whose requests get 500.
    pub fn unresolved() -> Backend {
        Backend {
            kind: "MeshService",
            name: UNRESOLVED_BACKEND.to_owned(),
            weight: Some(1),
            ..Backend::default()
        }
    }
}
