//! Dataplane: what is known of it, and the typed view of its canonical spec.

pub mod addresses;
pub mod exclusions;
mod join_stage;
pub mod machine;
mod rules;

pub use join_stage::{JoinStage, JoinState};
pub use rules::prepare_dataplane;

use super::KindSpec;
use crate::{
    duration::GoDuration,
    kind::Kind,
    labels::{
        BY_WATCH, FAILING, Labels, NOT_READY, TAG_PROTOCOL, TAG_SERVICE, TERMINATING, WORKLOAD,
    },
    mesh::MeshServicesMode,
    protobuf::{Proto, Unread},
    protocol,
    resource::{Resource, View},
};
use serde::Deserialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The readiness port of `ikada-dp` answers this path with 200 unless its owner drains the proxy.
pub const LAST_RESORT_PATH: &str = "/last-resort";
/// The readiness port answers this path with 503 while the application listens but fails its calls.
pub const ANSWERS_PATH: &str = "/last-resort/answers";

/// The port of the inbound of a workload that has none. It gets no listener.
pub const PLACEHOLDER_PORT: u32 = 49151;

/// Tags of an inbound, outbound or gateway.
pub type Tags = BTreeMap<String, String>;

/// A Dataplane describes one proxy: a sidecar or a gateway.
#[derive(Debug, Clone, Default, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Dataplane")]
pub struct Dataplane {
    /// The addresses and ports of the proxy.
    #[proto(1)]
    pub networking: Networking,
    /// Overrides the mesh's metrics backend for this proxy.
    #[proto(2)]
    pub metrics: Unread<Option<crate::kinds::mesh::MetricsBackend>>,
    /// The application's paths that can be reached without mTLS.
    #[proto(3)]
    pub probes: Option<Box<Probes>>,
}

/// `probes`.
#[derive(Debug, Clone, Default, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.Dataplane.Probes")]
pub struct Probes {
    /// The port on which the proxy serves the probes.
    #[proto(1)]
    pub port: u32,
    /// The paths that it serves.
    #[proto(2)]
    pub endpoints: Vec<ProbeEndpoint>,
}

/// `probes.endpoints[]`.
#[derive(Debug, Clone, Default, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Dataplane.Probes.Endpoint")]
pub struct ProbeEndpoint {
    /// The port of the application.
    #[proto(1)]
    pub inbound_port: u32,
    /// The path at the application.
    #[proto(2)]
    pub inbound_path: String,
    /// The path at the proxy.
    #[proto(3)]
    pub path: String,
}

/// `networking`.
#[derive(Debug, Clone, Default, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Dataplane.Networking")]
pub struct Networking {
    /// The IP address or DNS name of the machine.
    #[proto(5)]
    pub address: String,
    /// The address that other proxies use, if it differs.
    #[proto(7)]
    pub advertised_address: String,
    /// The ports on which the proxy receives traffic for its application.
    #[proto(1)]
    pub inbound: Vec<Inbound>,
    /// The ports that the proxy opens for its application's calls.
    ///
    /// Equal values of all Dataplanes share one allocation.
    #[serde(deserialize_with = "crate::once::outbounds")]
    #[proto(2)]
    pub outbound: Arc<Vec<Outbound>>,
    /// Makes the proxy a gateway.
    #[proto(3)]
    pub gateway: Option<Gateway>,
    /// The settings for traffic that the firewall redirects to the proxy.
    #[proto(4)]
    pub transparent_proxying: Option<TransparentProxying>,
    /// The settings of Envoy's admin interface.
    #[proto(8)]
    pub admin: Option<Admin>,
    /// The listeners that make the proxy a zone ingress or egress of its mesh.
    #[proto(9)]
    pub listeners: Vec<ZoneListener>,
}

/// State of an inbound or listener.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Proto)]
#[proto("kuma.mesh.v1alpha1.Dataplane.Networking.Inbound.State")]
pub enum State {
    /// Takes traffic.
    #[default]
    Ready,
    /// Left out of endpoints.
    NotReady,
    /// Not looked at.
    Ignored,
}

/// Health of an inbound.
#[derive(Debug, Clone, Default, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.Dataplane.Networking.Inbound.Health")]
pub struct Health {
    /// Whether the application can take traffic.
    #[proto(1)]
    pub ready: bool,
}

/// `networking.inbound[]`.
#[derive(Debug, Clone, Default, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Dataplane.Networking.Inbound")]
pub struct Inbound {
    /// The port that other proxies connect to.
    #[proto(3)]
    pub port: u32,
    /// The port of the application. The default is `port`.
    #[proto(4)]
    pub service_port: u32,
    /// The address of the application. The default is the inbound's address.
    #[proto(6)]
    pub service_address: String,
    /// The address of the inbound. The default is `networking.address`.
    #[proto(5)]
    pub address: String,
    /// The tags of the inbound, such as `kuma.io/service`.
    #[proto(2)]
    pub tags: Tags,
    /// Whether the application is healthy.
    #[proto(7)]
    pub health: Option<Health>,
    /// How the proxy checks the application's health.
    #[proto(8, wire = ServiceProbe::TYPE)]
    pub service_probe: Option<serde_json::Value>,
    /// Whether the inbound receives traffic.
    #[proto(9)]
    pub state: State,
    /// The name by which policies and MeshServices select the inbound.
    #[proto(10)]
    pub name: String,
    /// The protocol of the application. The default is the tag `kuma.io/protocol`.
    #[proto(11)]
    pub protocol: String,
}

/// `networking.outbound[]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Dataplane.Networking.Outbound")]
pub struct Outbound {
    /// The address to listen on. The default is 127.0.0.1.
    #[proto(3)]
    pub address: String,
    /// The port to listen on.
    #[proto(4)]
    pub port: u32,
    /// The destination, by `kuma.io/service` and other tags.
    ///
    /// Equal values of all Dataplanes share one allocation.
    #[serde(deserialize_with = "crate::once::tags")]
    #[proto(5)]
    pub tags: Arc<Tags>,
    /// The destination, as a resource.
    #[proto(6)]
    pub backend_ref: Option<Box<OutboundBackendRef>>,
}

/// `networking.outbound[].backendRef`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Dataplane.Networking.Outbound.BackendRef")]
pub struct OutboundBackendRef {
    /// The kind: MeshService, MeshExternalService or MeshMultiZoneService.
    #[proto(1)]
    pub kind: String,
    /// The name of the resource.
    #[proto(2)]
    pub name: String,
    /// The port of the destination.
    #[proto(3)]
    pub port: u32,
    /// The labels that select the resource, in place of a name.
    #[proto(4)]
    pub labels: Tags,
}

/// Gateway kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Proto)]
#[proto("kuma.mesh.v1alpha1.Dataplane.Networking.Gateway.GatewayType")]
pub enum GatewayType {
    /// Another process terminates traffic.
    #[default]
    #[serde(rename = "DELEGATED")]
    Delegated,
    /// Envoy itself.
    #[serde(rename = "BUILTIN")]
    Builtin,
}

/// `networking.gateway`.
#[derive(Debug, Clone, Default, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.Dataplane.Networking.Gateway")]
pub struct Gateway {
    /// The tags of the gateway, such as `kuma.io/service`.
    #[proto(1)]
    pub tags: Tags,
    /// Whether Envoy itself or another program receives the outside traffic.
    #[serde(rename = "type")]
    #[proto(2)]
    pub kind: GatewayType,
}

/// `networking.transparentProxying`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Dataplane.Networking.TransparentProxying")]
pub struct TransparentProxying {
    /// The port to which incoming traffic is redirected.
    #[proto(1)]
    pub redirect_port_inbound: u32,
    /// The port to which outgoing traffic is redirected.
    #[proto(2)]
    pub redirect_port_outbound: u32,
    /// The services whose endpoints can be called by IP address. `*` means all.
    #[proto(3)]
    pub direct_access_services: Vec<String>,
    /// The services that the application calls, by `kuma.io/service`. The default is all.
    #[proto(5)]
    pub reachable_services: Vec<String>,
    /// The IP versions that are redirected.
    #[proto(6, wire = IpFamilyMode::TYPE)]
    pub ip_family_mode: String,
    /// The MeshServices and other destination resources that the application calls.
    #[proto(7)]
    pub reachable_backends: Option<ReachableBackends>,
}

/// `networking.transparentProxying.reachableBackends`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.Dataplane.Networking.TransparentProxying.ReachableBackends")]
pub struct ReachableBackends {
    /// The destinations. An empty list means none.
    #[proto(1)]
    pub refs: Vec<ReachableRef>,
}

/// One reachable backend reference.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.Dataplane.Networking.TransparentProxying.ReachableBackendRef")]
pub struct ReachableRef {
    /// The kind: MeshService, MeshExternalService or MeshMultiZoneService.
    #[proto(1)]
    pub kind: String,
    /// The name of the resource.
    #[proto(2)]
    pub name: String,
    /// Its Kubernetes namespace.
    #[proto(3)]
    pub namespace: String,
    /// One of its ports. The default is all.
    #[proto(4)]
    pub port: Option<u32>,
    /// The labels that select resources, in place of a name.
    #[proto(5)]
    pub labels: Tags,
}

impl TransparentProxying {
    /// Whether these lists let a proxy of a mesh with this mode reach a port of a real destination.
    /// Without lists: everything.
    pub fn reaches(&self, mode: MeshServicesMode, destination: &Resource, port: u32) -> bool {
        match &self.reachable_backends {
            Some(backends) => backends.refs.iter().any(|r| r.selects(destination, port)),
            None => {
                self.reachable_services.is_empty() && mode != MeshServicesMode::ReachableBackends
            }
        }
    }
}

impl ReachableRef {
    /// Whether it names this port of this destination.
    pub fn selects(&self, destination: &Resource, port: u32) -> bool {
        let kind = Kind::by_name(&self.kind).filter(|k| k.descriptor().is_destination());
        if kind != Some(destination.kind()) || self.port.is_some_and(|p| p != port) {
            return false;
        }
        if !self.labels.is_empty() {
            return self
                .labels
                .iter()
                .all(|(k, v)| destination.label(k) == Some(v));
        }
        !self.name.is_empty()
            && destination.display_name() == self.name
            && (self.namespace.is_empty() || destination.namespace() == self.namespace)
    }
}

/// `networking.admin`.
#[derive(Debug, Clone, Default, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.EnvoyAdmin")]
pub struct Admin {
    /// The port of Envoy's admin interface. The default comes from the control plane's settings.
    #[proto(1)]
    pub port: u32,
}

/// `networking.listeners[]`.
#[derive(Debug, Clone, Default, Deserialize, Proto)]
#[serde(default)]
#[proto("kuma.mesh.v1alpha1.Dataplane.Networking.Listener")]
pub struct ZoneListener {
    /// Whether the listener is an ingress or an egress.
    #[serde(rename = "type")]
    #[proto(1, wire = ListenerType::TYPE)]
    pub kind: String,
    /// The address to listen on.
    #[proto(2)]
    pub address: String,
    /// The port to listen on.
    #[proto(3)]
    pub port: u32,
    /// The name by which policies select the listener.
    #[proto(4)]
    pub name: String,
    /// Whether the listener receives traffic.
    #[proto(5, wire = ListenerState::TYPE)]
    pub state: State,
}

/// How the proxy checks the application's health.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Dataplane.Networking.Inbound.ServiceProbe")]
pub struct ServiceProbe {
    /// The time between two checks.
    #[proto(1)]
    pub interval: Option<GoDuration>,
    /// The timeout of one check.
    #[proto(2)]
    pub timeout: Option<GoDuration>,
    /// The number of consecutive failures that makes the inbound unhealthy.
    #[proto(3)]
    pub unhealthy_threshold: Option<u32>,
    /// The number of consecutive successes that makes the inbound healthy.
    #[proto(4)]
    pub healthy_threshold: Option<u32>,
    /// Checks that the port accepts connections.
    #[proto(5)]
    pub tcp: Option<TcpServiceProbe>,
    /// Checks that a GET request succeeds. Only Ikada has this field.
    #[proto(1000)]
    pub http: Option<HttpServiceProbe>,
}

/// Checks that the port accepts connections.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.mesh.v1alpha1.Dataplane.Networking.Inbound.ServiceProbe.Tcp")]
pub struct TcpServiceProbe {}

/// Checks that a GET request succeeds. Only Ikada has this field.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("ikada.HttpServiceProbe")]
pub struct HttpServiceProbe {
    /// The path to request.
    #[proto(1)]
    pub path: String,
    /// The Host header of the request.
    #[proto(2)]
    pub host: String,
}

/// The IP versions that are redirected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[proto("kuma.mesh.v1alpha1.Dataplane.Networking.TransparentProxying.IpFamilyMode")]
#[allow(missing_docs)]
pub enum IpFamilyMode {
    #[default]
    UnSpecified,
    DualStack,
    IPv4,
    IPv6,
}

/// Whether the listener is an ingress or an egress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[proto("kuma.mesh.v1alpha1.Dataplane.Networking.Listener.Type")]
#[allow(missing_docs)]
pub enum ListenerType {
    #[default]
    Unspecified,
    ZoneIngress,
    ZoneEgress,
}

/// Whether the listener receives traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Proto)]
#[proto("kuma.mesh.v1alpha1.Dataplane.Networking.Listener.State")]
#[allow(missing_docs)]
pub enum ListenerState {
    #[default]
    Ready,
    NotReady,
}

/// What is known of the kind.
pub static KIND: KindSpec = KindSpec {
    validate: rules::validate,
    validate_write: rules::validate_write,
    ..KindSpec::message::<Dataplane>(Kind::Dataplane)
};

impl View for Dataplane {
    const KIND: Kind = Kind::Dataplane;

    fn parse(resource: &Resource) -> Option<Self> {
        let mut dataplane: Dataplane = resource.parse_spec()?;
        // A list with one item has room for four.
        dataplane.networking.inbound.shrink_to_fit();
        Some(dataplane)
    }
}

/// Which calls an inbound gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InboundAvailability {
    /// It gets its share.
    Ready,
    /// It is `NotReady` only by Ikada's own watch, or because its Pod is ending. It gets what no
    /// other instance answers.
    LastResort,
    /// Its owner, its probe or Kubernetes has made it `NotReady`. It gets nothing.
    TakenOut,
    /// It is no instance of its service.
    Ignored,
}

impl Inbound {
    /// Section name: the inbound's name, else the port as text.
    pub fn section(&self) -> String {
        if self.name.is_empty() {
            self.port.to_string()
        } else {
            self.name.clone()
        }
    }
    /// Whether it only carries the tags of a workload that has no port.
    pub fn is_placeholder(&self) -> bool {
        self.port == PLACEHOLDER_PORT
    }
    /// Tag `kuma.io/service`.
    pub fn service(&self) -> Option<&str> {
        self.tags.get(TAG_SERVICE).map(String::as_str)
    }
    /// Field, else tag, under the protocol's own name.
    pub fn protocol(&self) -> Option<&str> {
        let written = if self.protocol.is_empty() {
            self.tags.get(TAG_PROTOCOL)?
        } else {
            &self.protocol
        };
        Some(protocol::canonical(written))
    }
    /// State Ready and not reported unhealthy.
    pub fn is_healthy(&self) -> bool {
        self.state == State::Ready && self.health.as_ref().is_none_or(|h| h.ready)
    }
    /// Which calls it gets, if its Dataplane has these labels.
    pub fn availability(&self, labels: &Labels) -> InboundAvailability {
        match self.state {
            _ if !JoinStage::of_port(labels, self.port).is_listed() => InboundAvailability::Ignored,
            _ if self.is_healthy() => InboundAvailability::Ready,
            State::Ignored => InboundAvailability::Ignored,
            State::NotReady
                if labels
                    .get(NOT_READY)
                    .is_some_and(|by| [BY_WATCH, FAILING, TERMINATING].contains(&by.as_str())) =>
            {
                InboundAvailability::LastResort
            }
            _ => InboundAvailability::TakenOut,
        }
    }
    /// Whether it is ready or a last resort, if its Dataplane has these labels.
    pub fn is_endpoint(&self, labels: &Labels) -> bool {
        matches!(
            self.availability(labels),
            InboundAvailability::Ready | InboundAvailability::LastResort
        )
    }
    /// Port of the application.
    pub fn workload_port(&self) -> u32 {
        if self.service_port == 0 {
            self.port
        } else {
            self.service_port
        }
    }
}

impl Networking {
    /// The inbounds without a placeholder.
    pub fn ports(&self) -> impl Iterator<Item = &Inbound> {
        self.inbound.iter().filter(|it| !it.is_placeholder())
    }
    /// Address an inbound binds.
    pub fn inbound_address<'a>(&'a self, inbound: &'a Inbound) -> &'a str {
        if inbound.address.is_empty() {
            &self.address
        } else {
            &inbound.address
        }
    }
    /// Address given to other proxies.
    pub fn advertised<'a>(&'a self, inbound: &'a Inbound) -> &'a str {
        if self.advertised_address.is_empty() {
            self.inbound_address(inbound)
        } else {
            &self.advertised_address
        }
    }
    /// Address of the application behind an inbound.
    pub fn workload_address<'a>(&'a self, inbound: &'a Inbound) -> &'a str {
        if inbound.service_address.is_empty() {
            self.inbound_address(inbound)
        } else {
            &inbound.service_address
        }
    }
}

impl Dataplane {
    /// All tag values of inbounds and gateway.
    pub fn tag_set(&self) -> BTreeMap<String, BTreeSet<String>> {
        let mut all: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        let gateway = self.networking.gateway.iter().map(|g| &g.tags);
        for (k, v) in self
            .networking
            .inbound
            .iter()
            .map(|i| &i.tags)
            .chain(gateway)
            .flatten()
        {
            all.entry(k.clone()).or_default().insert(v.clone());
        }
        all
    }
    /// Distinct `kuma.io/service` values, sorted.
    pub fn services(&self) -> BTreeSet<String> {
        let inbounds = self.networking.inbound.iter().map(|i| &i.tags);
        let gateway = self.networking.gateway.iter().map(|g| &g.tags);
        inbounds
            .chain(gateway)
            .filter_map(|tags| tags.get(TAG_SERVICE).cloned())
            .collect()
    }
    /// Whom its certificate names, as `spiffe://<mesh>/<name>`: its services, or without any the
    /// workload that `labels` name. Clients accept its MeshServices by the same names.
    pub fn identities(&self, labels: &Labels) -> BTreeSet<String> {
        let mut all = self.services();
        if all.is_empty() {
            all.extend(labels.get(WORKLOAD).filter(|w| !w.is_empty()).cloned());
        }
        all
    }
    /// First service in byte order, or `unknown`.
    pub fn identifying_service(&self) -> String {
        self.services()
            .into_iter()
            .next()
            .unwrap_or_else(|| "unknown".to_owned())
    }
    /// Any gateway.
    pub fn is_gateway(&self) -> bool {
        self.networking.gateway.is_some()
    }
    /// Gateway served by Envoy itself.
    pub fn is_builtin_gateway(&self) -> bool {
        self.networking
            .gateway
            .as_ref()
            .is_some_and(|g| g.kind == GatewayType::Builtin)
    }
}
