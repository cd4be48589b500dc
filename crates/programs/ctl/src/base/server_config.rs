//! The settings that commands read from `GET /config`, with [`super::lenient`].

use serde::{Deserialize, de::IgnoredAny};

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServerConfig {
    pub mode: String,
    pub environment: String,
    pub store: Store,
    /// Only Ikada has this section.
    pub raft: Option<IgnoredAny>,
    pub multizone: Multizone,
    pub xds_server: XdsServer,
    pub dns_server: DnsServer,
    pub experimental: Experimental,
}

impl ServerConfig {
    pub fn is_global(&self) -> bool {
        self.mode == "global"
    }
}

#[derive(Default, Deserialize)]
pub struct Store {
    pub r#type: String,
}

#[derive(Default, Deserialize)]
pub struct Multizone {
    pub global: Global,
    pub zone: Zone,
}

#[derive(Default, Deserialize)]
pub struct Global {
    pub kds: Kds,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Kds {
    pub grpc_port: Option<u64>,
    pub tls_enabled: Option<bool>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Zone {
    pub name: String,
    pub global_address: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct XdsServer {
    pub dataplane_configuration_refresh_interval: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DnsServer {
    pub domain: Option<String>,
    pub service_vip_port: Option<u64>,
    pub service_vip_enabled: Option<bool>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Experimental {
    pub auto_reachable_services: bool,
}
