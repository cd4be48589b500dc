//! The messages of delta xDS with the fields that the relay uses.

use bytes::Bytes;
use ikada_first_use::Report;
use prost::Message;
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

pub const CLUSTER: &str = "type.googleapis.com/envoy.config.cluster.v3.Cluster";
pub const ENDPOINTS: &str = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment";
pub const LISTENER: &str = "type.googleapis.com/envoy.config.listener.v3.Listener";
pub const ROUTES: &str = "type.googleapis.com/envoy.config.route.v3.RouteConfiguration";
pub const SECRET: &str = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret";

/// No resource has this version, so the control plane sends or removes one that is claimed with it.
pub const UNKNOWN_VERSION: &str = "unknown";
/// The stage claims a listener with this version if Envoy has it, but may not serve it yet.
pub const WARMING_VERSION: &str = "warming";

/// `DeltaDiscoveryRequest`.
#[derive(Clone, PartialEq, Message)]
pub struct Request {
    /// The encoded `Node`.
    #[prost(bytes = "bytes", tag = "1")]
    pub node: Bytes,
    #[prost(string, tag = "2")]
    pub type_url: String,
    #[prost(string, repeated, tag = "3")]
    pub subscribe: Vec<String>,
    #[prost(string, repeated, tag = "4")]
    pub unsubscribe: Vec<String>,
    #[prost(btree_map = "string, string", tag = "5")]
    pub initial_versions: BTreeMap<String, String>,
    #[prost(string, tag = "6")]
    pub nonce: String,
    #[prost(message, optional, tag = "7")]
    pub error: Option<Status>,
    /// The tag is [`ikada_first_use::REPORT_FIELD`].
    #[prost(message, optional, tag = "1000")]
    pub report: Option<Report>,
}

/// `google.rpc.Status`.
#[derive(Clone, PartialEq, Message)]
pub struct Status {
    #[prost(int32, tag = "1")]
    pub code: i32,
    #[prost(string, tag = "2")]
    pub message: String,
}

impl Status {
    /// The code with which `ikada-dp` rejects a listener that Envoy has applied, because its OPA
    /// modules do not compile. It is `FAILED_PRECONDITION`, and Envoy's own code is `INTERNAL`.
    pub const APPLIED_BY_ENVOY: i32 = 9;
}

/// `DeltaDiscoveryResponse`.
#[derive(Clone, PartialEq, Message)]
pub struct Response {
    #[prost(string, tag = "1")]
    pub system_version: String,
    #[prost(message, repeated, tag = "2")]
    pub resources: Vec<Resource>,
    #[prost(string, tag = "4")]
    pub type_url: String,
    #[prost(string, tag = "5")]
    pub nonce: String,
    #[prost(string, repeated, tag = "6")]
    pub removed: Vec<String>,
    /// The encoded `ControlPlane`.
    #[prost(bytes = "vec", tag = "7")]
    pub control_plane: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Resource {
    #[prost(string, tag = "1")]
    pub version: String,
    #[prost(message, optional, tag = "2")]
    pub resource: Option<Any>,
    #[prost(string, tag = "3")]
    pub name: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct Any {
    #[prost(string, tag = "1")]
    pub type_url: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
}

/// The fields of a `Cluster` that say what it waits for before it is warm.
#[derive(Clone, PartialEq, Message)]
pub struct Cluster {
    #[prost(message, optional, tag = "3")]
    pub eds: Option<EdsConfig>,
    #[prost(bytes = "vec", repeated, tag = "8")]
    pub health_checks: Vec<Vec<u8>>,
}

#[derive(Clone, PartialEq, Message)]
pub struct EdsConfig {
    #[prost(string, tag = "2")]
    pub service_name: String,
}

/// The field of a `Listener` that says which connections it gets.
#[derive(Clone, PartialEq, Message)]
pub struct Listener {
    #[prost(message, optional, tag = "2")]
    pub address: Option<Address>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Address {
    #[prost(message, optional, tag = "1")]
    pub socket: Option<SocketAddress>,
    /// In concatenated messages, a Unix socket replaces the address before it.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub pipe: Option<Bytes>,
}

#[derive(Clone, PartialEq, Message)]
pub struct SocketAddress {
    #[prost(string, tag = "2")]
    pub ip: String,
    #[prost(uint32, tag = "3")]
    pub port: u32,
}

impl Listener {
    pub fn socket(&self) -> Option<SocketAddr> {
        let address = self.address.as_ref().filter(|it| it.pipe.is_none())?;
        let socket = address.socket.as_ref()?;
        let ip: IpAddr = socket.ip.parse().ok()?;
        Some(SocketAddr::new(
            ip.to_canonical(),
            socket.port.try_into().ok()?,
        ))
    }
}

/// The field of a `Secret` that has a certificate of the proxy itself.
#[derive(Clone, PartialEq, Message)]
pub struct Secret {
    #[prost(message, optional, tag = "2")]
    pub certificate: Option<TlsCertificate>,
}

#[derive(Clone, PartialEq, Message)]
pub struct TlsCertificate {
    #[prost(message, optional, tag = "1")]
    pub chain: Option<DataSource>,
}

#[derive(Clone, PartialEq, Message)]
pub struct DataSource {
    #[prost(bytes = "vec", tag = "2")]
    pub inline_bytes: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    pub inline_string: Vec<u8>,
}
