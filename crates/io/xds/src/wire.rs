//! Requests on the wire, with only the fields that the server reads.
//!
//! Envoy lists the extensions of its build in its node: 600 messages, and 61 KB of a first request
//! of 62 KB. prost skips a field that is not declared here without allocating for it.

use bytes::Bytes;
use envoy_types::pb::google::protobuf::Struct;
use prost::Message;
use std::collections::HashMap;
use tonic::Status;

/// The part of `envoy.config.core.v3.Node` that identifies a proxy.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Node {
    #[prost(string, tag = "1")]
    pub id: String,
    #[prost(message, optional, tag = "3")]
    pub metadata: Option<Struct>,
}

/// `google.rpc.Status`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ErrorDetail {
    #[prost(string, tag = "2")]
    pub message: String,
}

/// `envoy.service.discovery.v3.DeltaDiscoveryRequest`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct DeltaRequest {
    #[prost(message, optional, tag = "1")]
    pub node: Option<Node>,
    #[prost(string, tag = "2")]
    pub type_url: String,
    #[prost(string, repeated, tag = "3")]
    pub resource_names_subscribe: Vec<String>,
    #[prost(string, repeated, tag = "4")]
    pub resource_names_unsubscribe: Vec<String>,
    #[prost(map = "string, string", tag = "5")]
    pub initial_resource_versions: HashMap<String, String>,
    #[prost(string, tag = "6")]
    pub response_nonce: String,
    #[prost(message, optional, tag = "7")]
    pub error_detail: Option<ErrorDetail>,
}

/// The field that a `DeltaDiscoveryRequest` of [`ikada_first_use::REPORT_TYPE`] adds.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ReportRequest {
    #[prost(message, optional, tag = "1000")]
    pub report: Option<ikada_first_use::Report>,
}

/// `envoy.service.discovery.v3.DiscoveryRequest`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct FullRequest {
    #[prost(string, tag = "1")]
    pub version_info: String,
    #[prost(message, optional, tag = "2")]
    pub node: Option<Node>,
    #[prost(string, repeated, tag = "3")]
    pub resource_names: Vec<String>,
    #[prost(string, tag = "4")]
    pub type_url: String,
    #[prost(string, tag = "5")]
    pub response_nonce: String,
    #[prost(message, optional, tag = "6")]
    pub error_detail: Option<ErrorDetail>,
}

const _: () = assert!(
    ikada_first_use::REPORT_FIELD == 1000,
    "the tag above must be a literal"
);

pub(crate) fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(&*bytes)
        .map_err(|e| Status::invalid_argument(format!("the request cannot be decoded: {e}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use envoy_types::pb::{
        envoy::{
            config::core::v3 as envoy_core,
            service::discovery::v3::{DeltaDiscoveryRequest, DiscoveryRequest},
        },
        google::{
            protobuf::{Value, value::Kind},
            rpc,
        },
    };
    use ikada_message::message;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn every_declared_field_is_read_as_in_envoys_messages(
            [id, cluster, type_url, nonce, version, error] in prop::array::uniform6(".{0,20}"),
            [names, dropped] in prop::array::uniform2(prop::collection::vec(".{0,20}", 0..4)),
            versions in prop::collection::hash_map(".{0,20}", ".{0,20}", 0..4),
        ) {
            let metadata = Some(message!(Struct { fields: [("key".to_owned(), message!(Value { kind: Some(Kind::StringValue(cluster.clone())) }))].into() }));
            let extensions = vec![message!(envoy_core::Extension { name: cluster.clone(), }); 3];
            let sent_node = Some(message!(envoy_core::Node { id: id.clone(), cluster, metadata: metadata.clone(), extensions, }));
            let sent_error = Some(message!(rpc::Status { code: 3, message: error.clone(), }));
            let node = Some(Node { id, metadata });
            let error_detail = Some(ErrorDetail { message: error });

            let delta = message!(DeltaDiscoveryRequest {
                node: sent_node.clone(),
                type_url: type_url.clone(),
                resource_names_subscribe: names.clone(),
                resource_names_unsubscribe: dropped.clone(),
                initial_resource_versions: versions.clone(),
                response_nonce: nonce.clone(),
                error_detail: sent_error.clone(),
                });
            let expected = DeltaRequest {
                node: node.clone(),
                type_url: type_url.clone(),
                resource_names_subscribe: names.clone(),
                resource_names_unsubscribe: dropped,
                initial_resource_versions: versions,
                response_nonce: nonce.clone(),
                error_detail: error_detail.clone(),
            };
            prop_assert_eq!(decode::<DeltaRequest>(delta.encode_to_vec().into()).unwrap(), expected);

            let full = message!(DiscoveryRequest {
                version_info: version.clone(),
                node: sent_node,
                resource_names: names.clone(),
                type_url: type_url.clone(),
                response_nonce: nonce.clone(),
                error_detail: sent_error,
                });
            let expected = FullRequest { version_info: version, node, resource_names: names, type_url, response_nonce: nonce, error_detail };
            prop_assert_eq!(decode::<FullRequest>(full.encode_to_vec().into()).unwrap(), expected);
        }
    }
}
