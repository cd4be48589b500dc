//! The backends of a rule, with their own filters.

use super::{Filter, FilterType, HeaderModifier, UrlRewrite};
use crate::{policy::target_ref::BackendRef, schema::Describe};
use serde::{Deserialize, Serialize};

/// `backendRefs[]`
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default)]
pub struct HttpBackendRef {
    /// The destination and its weight.
    #[serde(flatten)]
    pub reference: BackendRef,
    /// The changes to this backend's requests and responses, after those of the rule. Only Ikada
    /// has this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(at_least(1), at_most(16))]
    pub filters: Option<Vec<BackendFilter>>,
}

/// The kinds of filters that a backend can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
#[allow(missing_docs)]
pub enum BackendFilterType {
    RequestHeaderModifier,
    ResponseHeaderModifier,
    #[serde(rename = "URLRewrite")]
    UrlRewrite,
}

/// A filter of one backend.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Describe)]
#[serde(rename_all = "camelCase")]
pub struct BackendFilter {
    /// The type of filter. The field of the same name configures it.
    #[serde(rename = "type")]
    pub filter_type: BackendFilterType,
    /// Changes the request's headers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_header_modifier: Option<HeaderModifier>,
    /// Changes the response's headers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub response_header_modifier: Option<HeaderModifier>,
    /// Changes the host or the path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url_rewrite: Option<UrlRewrite>,
}

impl From<&BackendFilter> for Filter {
    fn from(filter: &BackendFilter) -> Filter {
        Filter {
            filter_type: match filter.filter_type {
                BackendFilterType::RequestHeaderModifier => FilterType::RequestHeaderModifier,
                BackendFilterType::ResponseHeaderModifier => FilterType::ResponseHeaderModifier,
                BackendFilterType::UrlRewrite => FilterType::UrlRewrite,
            },
            request_header_modifier: filter.request_header_modifier.clone(),
            response_header_modifier: filter.response_header_modifier.clone(),
            url_rewrite: filter.url_rewrite.clone(),
            request_redirect: None,
            request_mirror: None,
            cors: None,
            web_socket: None,
        }
    }
}
