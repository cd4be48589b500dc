//! Takes the permissions of a TCP inbound out of its chain. They travel by ECDS, and Envoy gives
//! each new connection the newest ones, so a change of them needs no new chain.

use crate::{
    Routes,
    fields::{pack, pack_as},
    filter::Filter,
};
use envoy_types::pb::{
    envoy::{
        config::{
            core::v3::{ExtensionConfigSource, TypedExtensionConfig},
            listener::v3::{self as listener, filter::ConfigType},
        },
        extensions::filters::network::{
            rbac::v3::Rbac,
            set_filter_state::v3::Config,
            tcp_proxy::v3::{TcpProxy, UpstreamConnectMode},
        },
    },
    google::protobuf::{Any, UInt32Value},
};
use ikada_message::message;
use prost::{Message, Name};

/// The type of a resource of ECDS.
pub const FILTER_CONFIG: &str = "type.googleapis.com/envoy.config.core.v3.TypedExtensionConfig";
/// This is `cluster` of `TcpProxy`.
pub const CLUSTER: u32 = 2;
/// These are `upstream_connect_mode` and `max_early_data_bytes` of `TcpProxy`.
pub const CONNECT_SETTINGS: [u32; 2] = [21, 22];

/// The encoded fields that make a TCP proxy connect after the TLS handshake.
pub fn connect_after_handshake() -> Vec<u8> {
    let settings = message!(TcpProxy {
        upstream_connect_mode: UpstreamConnectMode::OnDownstreamTlsHandshake as i32,
        max_early_data_bytes: Some(message!(UInt32Value { value: 0 })),
    });
    settings.encode_to_vec()
}

/// The filters of one version of a chain that get their configuration by ECDS.
pub struct Slots<'a> {
    pub routes_name: &'a str,
}

impl Slots<'_> {
    fn rbac_name(&self, index: usize) -> String {
        format!("{}_rbac_{index}", self.routes_name)
    }

    fn decision_name(&self) -> String {
        format!("{}_decision", self.routes_name)
    }

    pub fn render_rbac(&self, index: usize) -> Vec<u8> {
        render::<Rbac>(self.rbac_name(index))
    }

    pub fn render_decision(&self) -> Vec<u8> {
        render::<Config>(self.decision_name())
    }

    pub fn rbac(&self, index: usize, filter: &Filter) -> Routes {
        resource(
            self.rbac_name(index),
            pack_as::<Rbac>(filter.config.to_vec()),
        )
    }

    pub fn decision(&self, config: &Config) -> Routes {
        resource(self.decision_name(), pack(config))
    }
}

/// Envoy closes a connection for which such a filter has no configuration.
fn render<M: Name>(name: String) -> Vec<u8> {
    let source = message!(ExtensionConfigSource {
        config_source: Some(crate::manager::over_ads()),
        type_urls: vec![M::type_url()],
    });
    let filter = message!(listener::Filter {
        name,
        config_type: Some(ConfigType::ConfigDiscovery(source)),
    });
    filter.encode_to_vec()
}

fn resource(name: String, config: Any) -> Routes {
    let config = message!(TypedExtensionConfig {
        name,
        typed_config: Some(config),
    });
    let body = config.encode_to_vec().into();
    Routes::new(FILTER_CONFIG, config.name, body)
}
