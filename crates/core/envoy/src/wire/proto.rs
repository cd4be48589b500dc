//! Short forms of the Envoy messages that generators use.

use crate::wire::encode::pack;
use envoy_types::pb::{
    envoy::{
        config::{
            core::v3::{
                Address, ApiConfigSource, ApiVersion, CidrRange, ConfigSource, DataSource,
                GrpcService, Metadata, Pipe, SocketAddress, TransportSocket, address,
                api_config_source, config_source, data_source, grpc_service, socket_address,
                transport_socket,
            },
            endpoint::v3::{Endpoint, LbEndpoint, lb_endpoint::HostIdentifier},
            listener::v3::{ListenerFilter, listener_filter::ConfigType},
            route::v3::{HeaderMatcher, header_matcher::HeaderMatchSpecifier},
        },
        r#type::matcher::v3::{RegexMatcher, StringMatcher, string_matcher::MatchPattern},
    },
    google::protobuf::{self, BoolValue, Duration, Struct, UInt32Value},
};
use ikada_message::message;
use ikada_policy::budget;
use prost::{Message, Name};
use std::collections::BTreeMap;

/// Envoy rejects longer durations, and Go's longest is a second more.
const MAX_SECONDS: i64 = 9_223_372_035;

/// A duration of a policy.
pub(crate) fn duration(d: Option<ikada_model::GoDuration>) -> Option<Duration> {
    d.map(|d| {
        message!(Duration {
            seconds: d.secs().min(MAX_SECONDS),
            nanos: d.subsec_nanos(),
        })
    })
}

/// `google.protobuf.UInt32Value`.
pub(crate) fn u32v(value: u32) -> Option<UInt32Value> {
    Some(message!(UInt32Value { value }))
}
/// `google.protobuf.BoolValue`.
pub(crate) fn boolv(value: bool) -> Option<BoolValue> {
    Some(message!(BoolValue { value }))
}
/// A duration of whole seconds.
pub(crate) fn seconds(seconds: i64) -> Option<Duration> {
    Some(message!(Duration { seconds, nanos: 0 }))
}
/// TCP address.
pub(crate) fn socket(address: &str, port: u32) -> Option<Address> {
    Some(message!(Address {
        address: Some(address::Address::SocketAddress(socket_address(
            address, port,
        ))),
    }))
}
/// TCP socket address.
pub(crate) fn socket_address(address: &str, port: u32) -> SocketAddress {
    message!(SocketAddress {
        address: address.to_owned(),
        port_specifier: Some(socket_address::PortSpecifier::PortValue(port)),
    })
}
/// Unix socket.
pub(crate) fn pipe(path: &str) -> Option<Address> {
    Some(message!(Address {
        address: Some(address::Address::Pipe(message!(Pipe {
            path: path.to_owned(),
            mode: 0,
        }))),
    }))
}
/// Inline bytes.
pub(crate) fn inline(text: &str) -> Option<DataSource> {
    Some(message!(DataSource {
        specifier: Some(data_source::Specifier::InlineBytes(
            text.as_bytes().to_vec(),
        )),
    }))
}
/// Inline text.
pub(crate) fn inline_text(text: impl Into<String>) -> DataSource {
    message!(DataSource {
        specifier: Some(data_source::Specifier::InlineString(text.into())),
    })
}
/// A file beside the proxy.
pub(crate) fn local_file(path: &str) -> DataSource {
    message!(DataSource {
        specifier: Some(data_source::Specifier::Filename(path.to_owned())),
    })
}
/// An endpoint that has only its address.
pub(crate) fn endpoint_at(address: Option<Address>) -> LbEndpoint {
    message!(LbEndpoint {
        host_identifier: Some(HostIdentifier::Endpoint(message!(Endpoint { address }))),
    })
}
/// "Over the same ADS stream".
pub(crate) fn ads() -> ConfigSource {
    message!(ConfigSource {
        resource_api_version: ApiVersion::V3 as i32,
        config_source_specifier: Some(
            config_source::ConfigSourceSpecifier::Ads(Default::default()),
        ),
    })
}
/// "From a discovery service of its own behind this cluster".
pub(crate) fn grpc(cluster: &str) -> ConfigSource {
    let envoy = message!(grpc_service::EnvoyGrpc {
        cluster_name: cluster.to_owned(),
    });
    let service = message!(GrpcService {
        target_specifier: Some(grpc_service::TargetSpecifier::EnvoyGrpc(envoy)),
    });
    let source = message!(ApiConfigSource {
        api_type: api_config_source::ApiType::Grpc as i32,
        transport_api_version: ApiVersion::V3 as i32,
        grpc_services: vec![service],
    });
    message!(ConfigSource {
        resource_api_version: ApiVersion::V3 as i32,
        config_source_specifier: Some(config_source::ConfigSourceSpecifier::ApiConfigSource(
            source,
        )),
    })
}
/// A transport socket with its typed config.
pub(crate) fn transport_socket<M: Message + Name>(name: &str, config: &M) -> TransportSocket {
    message!(TransportSocket {
        name: name.to_owned(),
        config_type: Some(transport_socket::ConfigType::TypedConfig(pack(config))),
    })
}
/// A listener filter with its typed config.
pub(crate) fn listener_filter<M: Message + Name>(name: &str, config: &M) -> ListenerFilter {
    message!(ListenerFilter {
        name: name.to_owned(),
        config_type: Some(ConfigType::TypedConfig(pack(config))),
    })
}
/// A regular expression.
pub(crate) fn safe_regex(text: &str) -> RegexMatcher {
    message!(RegexMatcher {
        regex: text.to_owned(),
    })
}
/// A string that matches a regular expression.
pub(crate) fn matching(regex: &str) -> StringMatcher {
    message!(StringMatcher {
        match_pattern: Some(MatchPattern::SafeRegex(safe_regex(regex))),
    })
}
/// The condition that a header has such a value.
pub(crate) fn header_with(name: &str, value: StringMatcher) -> HeaderMatcher {
    message!(HeaderMatcher {
        name: name.to_owned(),
        header_match_specifier: Some(HeaderMatchSpecifier::StringMatch(value)),
    })
}
/// Exact string.
pub(crate) fn exact(value: &str) -> StringMatcher {
    message!(StringMatcher {
        match_pattern: Some(MatchPattern::Exact(value.to_owned())),
    })
}
/// String prefix.
pub(crate) fn prefix(value: &str) -> StringMatcher {
    message!(StringMatcher {
        match_pattern: Some(MatchPattern::Prefix(value.to_owned())),
    })
}
/// Flat struct of strings.
pub(crate) fn string_struct(tags: &BTreeMap<String, String>) -> Struct {
    budget::bytes(
        tags.iter()
            .map(|(key, value)| 128 + key.len() + value.len())
            .sum(),
    );
    let value = |v: &String| {
        message!(protobuf::Value {
            kind: Some(protobuf::value::Kind::StringValue(v.clone())),
        })
    };
    message!(Struct {
        fields: tags.iter().map(|(k, v)| (k.clone(), value(v))).collect(),
    })
}
/// Metadata `io.kuma.tags`.
pub(crate) fn tags_metadata(tags: &BTreeMap<String, String>) -> Metadata {
    message!(Metadata {
        filter_metadata: [("io.kuma.tags".to_owned(), string_struct(tags))].into(),
    })
}
/// Metadata `io.kuma.tags` of resources that have no tags of their own.
pub(crate) fn unified_name_metadata(name: &str) -> Metadata {
    tags_metadata(&BTreeMap::from([(
        "kuma.io/unified-name".to_owned(),
        name.to_owned(),
    )]))
}
/// `address/length`; a length that is missing or no number makes it the whole address.
pub(crate) fn cidr(text: &str) -> CidrRange {
    let (address, len) = text.rsplit_once('/').unwrap_or((text, ""));
    let full = if address.contains(':') { 128 } else { 32 };
    message!(CidrRange {
        address_prefix: address.to_owned(),
        prefix_len: u32v(len.parse().unwrap_or(full)),
    })
}

/// A name as stat prefix: every character outside of `[A-Za-z0-9_-]` becomes `_`.
pub(crate) fn sanitize(name: &str) -> String {
    let mut out = String::with_capacity(name.len());
    out.extend(name.chars().map(|c| {
        if c.is_ascii_alphanumeric() || c == '_' || c == '-' {
            c
        } else {
            '_'
        }
    }));
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names() {
        assert_eq!(sanitize("inbound:[::1]:80"), "inbound____1__80");
        assert_eq!(cidr("::1/128").prefix_len, u32v(128));
        assert_eq!(cidr("10.0.0.1").prefix_len, u32v(32));
    }
}
