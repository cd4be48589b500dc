//! The messages of the three admin streams of `GlobalKDSService`. They have the same fields on the
//! wire, so one pair serves all.

use super::error::AdminError;
use ikada_api::{EnvoyPage, EnvoyQuestion};

/// The id of a response that answers no request, and has a zone's events. It comes on the stream
/// for rollouts.
pub const EVENTS_ID: &str = "events";

/// The name of a page in errors, and between nodes.
pub fn operation(page: EnvoyPage) -> &'static str {
    match page {
        EnvoyPage::ConfigDump => "XDS Config Dump",
        EnvoyPage::Stats => "Stats",
        EnvoyPage::Clusters => "Clusters",
    }
}

/// `XDSConfigRequest`, `StatsRequest`, `ClustersRequest`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AdminRequest {
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(string, tag = "2")]
    pub kind: String,
    /// As the proxy is called in its zone.
    #[prost(string, tag = "3")]
    pub name: String,
    #[prost(string, tag = "4")]
    pub mesh: String,
    /// Of a dump `include_eds`; of the others `format`, whose values are 0 for text and 1 for JSON.
    #[prost(bool, tag = "5")]
    pub endpoints_or_json: bool,
    #[prost(bool, tag = "6")]
    pub used_only: bool,
    /// Kuma's message lacks this field, so its zones skip it.
    #[prost(bool, tag = "1000")]
    pub traffic_only: bool,
    /// With `traffic_only`, the request for the proxy's report as JSON.
    #[prost(bytes = "vec", tag = "1003")]
    pub report: Vec<u8>,
    /// On the stream for rollouts, the question as JSON.
    #[prost(bytes = "vec", tag = "1001")]
    pub rollout: Vec<u8>,
    /// On that stream, asks instead for the propagation of so many changes.
    #[prost(uint32, tag = "1002")]
    pub propagation: u32,
    /// On that stream, asks instead for the zone's own checks.
    #[prost(bool, tag = "1020")]
    pub check: bool,
    /// On that stream, asks instead for the health of the zone's cluster.
    #[prost(bool, tag = "1021")]
    pub health: bool,
    /// On the stream for clusters, the order for a real call as JSON. Kuma skips it, and answers
    /// with the page.
    #[prost(bytes = "vec", tag = "1010")]
    pub order: Vec<u8>,
}

impl AdminRequest {
    /// Without a proxy yet.
    pub fn of(question: EnvoyQuestion) -> AdminRequest {
        AdminRequest {
            id: uuid::Uuid::new_v4().to_string(),
            endpoints_or_json: if question.page == EnvoyPage::ConfigDump {
                question.endpoints
            } else {
                question.json
            },
            used_only: question.page == EnvoyPage::Stats && question.used_only,
            traffic_only: question.traffic_only,
            ..AdminRequest::default()
        }
    }

    /// What it asks when it comes on the stream of a page.
    pub fn question(&self, page: EnvoyPage) -> EnvoyQuestion {
        let dump = page == EnvoyPage::ConfigDump;
        let json = dump || self.endpoints_or_json;
        let endpoints = dump && self.endpoints_or_json;
        EnvoyQuestion {
            page,
            json,
            endpoints,
            used_only: self.used_only,
            traffic_only: self.traffic_only,
        }
    }
}

/// `XDSConfigResponse`, `StatsResponse`, `ClustersResponse`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AdminResponse {
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(string, tag = "2")]
    pub error: String,
    #[prost(bytes = "vec", tag = "3")]
    pub page: Vec<u8>,
}

impl AdminResponse {
    pub fn of(id: String, result: Result<Vec<u8>, AdminError>) -> AdminResponse {
        match result {
            Ok(page) => AdminResponse {
                id,
                page,
                error: String::new(),
            },
            Err(error) => AdminResponse {
                id,
                error: error.to_string(),
                page: Vec::new(),
            },
        }
    }

    pub fn result(self) -> Result<Vec<u8>, AdminError> {
        if self.error.is_empty() {
            Ok(self.page)
        } else {
            Err(AdminError::Remote(self.error.chars().take(2000).collect()))
        }
    }
}

/// From one node of a global to the others: whoever has this stream of this zone is to ask.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Forwarded {
    #[prost(string, tag = "1")]
    pub zone: String,
    #[prost(string, tag = "2")]
    pub operation: String,
    #[prost(message, required, tag = "3")]
    pub request: AdminRequest,
}
