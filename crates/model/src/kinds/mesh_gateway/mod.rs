//! MeshGateway: what is known of it, and the typed view of its canonical spec.

mod rules;
pub(super) mod selectors;

pub use super::data_source::DataSource;

use super::{KindSpec, dataplane::Tags};
use crate::{kind::Kind, resource::View};
use serde::Deserialize;

/// Listeners of the built-in gateways that it selects.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct MeshGateway {
    /// By tags of a Dataplane's gateway or inbounds.
    pub selectors: Vec<Selector>,
    /// Beside those of the gateway's Dataplane; they win.
    pub tags: Tags,
    /// Always there in what was written.
    pub conf: Option<Conf>,
}

/// One of several ways to be selected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Selector {
    /// All of these tags, with `*` for any value.
    #[serde(rename = "match")]
    pub tags: Tags,
}

/// `conf`
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Conf {
    /// At least one. Those of one port have one protocol, and each a host name of its own.
    pub listeners: Vec<Listener>,
}

/// What a listener speaks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
#[allow(missing_docs)]
pub enum Protocol {
    /// It was not said, which is refused.
    #[default]
    None,
    Tcp,
    Tls,
    Http,
    Https,
}

/// `conf.listeners[]`
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Listener {
    /// Empty or `*` = any; `*.example.com` = any below it.
    pub hostname: String,
    /// 1 to 65535.
    pub port: u32,
    /// With `Https` and, when it ends here, `Tls` it needs `tls`.
    pub protocol: Protocol,
    /// Whether and how TLS ends here.
    pub tls: Option<Tls>,
    /// Beside those of the gateway; they win. Routes select a listener by them.
    pub tags: Tags,
    /// Offered to proxies of all other meshes, instead of to clients outside.
    pub cross_mesh: bool,
    /// What it may take of the proxy.
    pub resources: Option<Resources>,
}

/// Where TLS ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum TlsMode {
    /// It was not said, which is refused.
    #[default]
    None,
    /// At the gateway.
    Terminate,
    /// Behind it.
    Passthrough,
}

/// `conf.listeners[].tls`
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Tls {
    /// Where it ends.
    pub mode: TlsMode,
    /// For `Terminate`: one, or two with different types of keys.
    pub certificates: Vec<DataSource>,
}

/// `conf.listeners[].resources`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Resources {
    /// Connections at a time; 0 = no limit. The same for all listeners of a port that have one.
    pub connection_limit: u32,
}

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: rules::validate,
    inert: Some("stored, and policies find it, but this control plane does not configure gateways yet"),
    ..KindSpec::flat(Kind::MeshGateway, &rules::MESH_GATEWAY)
};

impl View for MeshGateway {
    const KIND: Kind = Kind::MeshGateway;
}

impl MeshGateway {
    /// `conf.listeners`, or none.
    pub fn listeners(&self) -> &[Listener] {
        self.conf.as_ref().map_or(&[], |c| &c.listeners)
    }
}
