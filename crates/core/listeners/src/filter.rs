//! Recognizes the network and HTTP filters that policies write.

use crate::fields::{Fields, decode_known, put};
use bytes::Bytes;
use envoy_types::pb::{
    envoy::{
        config::core::v3::data_source::Specifier,
        extensions::{
            common::matching::v3::ExtensionWithMatcher,
            filters::{
                common::set_filter_state::v3::filter_state_value::Key,
                http::{fault::v3::HttpFault, lua::v3::Lua, set_metadata::v3 as set_metadata},
                network::set_filter_state::v3 as set_filter_state,
            },
        },
    },
    google::protobuf::Any,
};
use ikada_envoy::{ROUTE_LOG_SCRIPT, only_separates_clients};
use prost::{Message, Name};

// These are fields of both `Filter` and `HttpFilter`.
const NAME: u32 = 1;
const TYPED_CONFIG: u32 = 4;

#[derive(Clone, Copy, PartialEq)]
pub enum Kind {
    Manager,
    TcpProxy,
    NetworkRbac,
    HttpRbac,
    ExtAuthz,
    Fault,
    LocalLimit,
    GlobalLimit,
    /// It observes, or limits only new connections.
    Passive,
    Router,
    /// It may deny anything, so a change of it drains.
    Unknown,
}

impl Kind {
    pub fn is_guard(self) -> bool {
        matches!(self, Kind::NetworkRbac | Kind::HttpRbac | Kind::ExtAuthz)
    }

    pub fn is_rbac(self) -> bool {
        matches!(self, Kind::NetworkRbac | Kind::HttpRbac)
    }
}

pub struct Filter {
    pub encoded: Bytes,
    pub name: String,
    pub kind: Kind,
    type_url: String,
    pub config: Bytes,
}

impl Filter {
    pub fn parse(encoded: &Bytes) -> Option<Filter> {
        let fields = Fields::parse(encoded)?;
        let config = fields
            .one(TYPED_CONFIG)
            .filter(|_| fields.has_only(&[NAME, TYPED_CONFIG]))
            .and_then(|config| Any::decode(&config[..]).ok())
            .unwrap_or_default();
        Some(Filter {
            encoded: encoded.clone(),
            name: fields.text(NAME).to_owned(),
            kind: kind_of(&config).unwrap_or(Kind::Unknown),
            type_url: config.type_url,
            config: config.value.into(),
        })
    }

    /// The `HTTPFault` of a filter that runs whatever the client's certificate is.
    pub fn unconditional_fault(&self) -> Option<Vec<u8>> {
        if self.kind != Kind::Fault {
            return None;
        }
        if self.type_url == HttpFault::type_url() {
            return Some(self.config.to_vec());
        }
        let wrapper: ExtensionWithMatcher = decode_known(&self.config)?;
        let fault = wrapper.extension_config?.typed_config?;
        (wrapper.xds_matcher?.encoded_len() == 0).then_some(fault.value)
    }
}

/// Encodes a network or an HTTP filter.
pub fn encode(name: &str, config: &Any) -> Bytes {
    let mut filter = Vec::new();
    put(&mut filter, NAME, name);
    put(&mut filter, TYPED_CONFIG, config.encode_to_vec());
    filter.into()
}

fn kind_of(
    Any {
        type_url, value, ..
    }: &Any,
) -> Option<Kind> {
    match type_url.strip_prefix("type.googleapis.com/envoy.extensions.")? {
        "filters.network.http_connection_manager.v3.HttpConnectionManager" => Some(Kind::Manager),
        "filters.network.tcp_proxy.v3.TcpProxy" => Some(Kind::TcpProxy),
        "filters.network.rbac.v3.RBAC" => Some(Kind::NetworkRbac),
        "filters.http.rbac.v3.RBAC" => Some(Kind::HttpRbac),
        "filters.http.ext_authz.v3.ExtAuthz" => Some(Kind::ExtAuthz),
        "filters.http.fault.v3.HTTPFault" => Some(Kind::Fault),
        "filters.http.local_ratelimit.v3.LocalRateLimit" => Some(Kind::LocalLimit),
        "filters.http.ratelimit.v3.RateLimit" => Some(Kind::GlobalLimit),
        "filters.http.router.v3.Router" => Some(Kind::Router),
        "filters.http.grpc_stats.v3.FilterConfig"
        | "filters.network.local_ratelimit.v3.LocalRateLimit" => Some(Kind::Passive),
        // A patch can do anything with the remaining types, so only a policy's use of each counts.
        "common.matching.v3.ExtensionWithMatcher" => {
            let wrapper: ExtensionWithMatcher = decode_known(value)?;
            let wrapped = wrapper.extension_config?.typed_config?;
            (wrapped.type_url == HttpFault::type_url()).then_some(Kind::Fault)
        }
        "filters.http.lua.v3.Lua" => {
            let script = decode_known::<Lua>(value)?.default_source_code?.specifier?;
            matches!(script, Specifier::InlineString(script) if script == ROUTE_LOG_SCRIPT)
                .then_some(Kind::Passive)
        }
        "filters.http.set_metadata.v3.Config" => {
            let config: set_metadata::Config = decode_known(value)?;
            matches!(&config.metadata[..], [one] if one.metadata_namespace.starts_with("ikada."))
                .then_some(Kind::GlobalLimit)
        }
        "filters.http.set_filter_state.v3.Config" => {
            only_separates_clients(value).then_some(Kind::Passive)
        }
        "filters.network.set_filter_state.v3.Config" => {
            let mut config: set_filter_state::Config = decode_known(value)?;
            config.on_downstream_tls_handshake.retain(|state| {
                !matches!(&state.key, Some(Key::ObjectKey(key)) if key.starts_with("kuma.mesh_"))
            });
            (config.encoded_len() == 0).then_some(Kind::Passive)
        }
        _ => None,
    }
}
