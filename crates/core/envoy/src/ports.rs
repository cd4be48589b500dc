//! Lists the inbounds and outbounds of a Dataplane, and the policies, Mesh settings and defaults
//! that configure each of them.

pub use crate::policies::sections::{Condition, Section};
use crate::{
    context::{GenerateError, ProxyContext},
    destination::{Destination, Target},
    gateway,
    generate::with_view,
    memo::Memo,
    parts::inbound::inbounds,
    policies::{matching, sections::Sections},
    sidecar,
    view::ProxyView,
    wire::{naming::gateway_listener, resources::Protocol},
};
use ikada_model::{Kind, Resource, Tags, kinds::mesh_gateway::MeshGateway};
use ikada_policy::{InboundKey, ListenerKey, MatchOptions, Matched, select::selected_gateway};
use std::sync::Arc;

/// What a port is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It leads to the proxy's application.
    Inbound,
    /// It takes calls from other zones.
    ZoneIngress,
    /// It takes calls to external services.
    ZoneEgress,
    /// It is a port of a MeshGateway.
    GatewayListener,
    /// It leads to a service.
    Outbound,
    /// The routes of a MeshGateway lead to it.
    GatewayBackend,
}

/// How policies select a port.
pub(crate) enum Place {
    Inbound(InboundKey),
    Outbound(Arc<Destination>),
    Backend(Arc<Destination>, ListenerKey),
}

/// An inbound or an outbound.
pub struct Port {
    /// What it is for.
    pub role: Role,
    /// The name of its Envoy listener. A gateway's backend has none, and has the name of its
    /// cluster.
    pub name: String,
    /// The address and port of its listener. For a gateway's backend, those of the gateway's
    /// listener.
    pub address: InboundKey,
    /// The service that it belongs to or leads to.
    pub service: String,
    /// The MeshService, MeshMultiZoneService or MeshExternalService that it leads to, and the port
    /// of that.
    pub destination: Option<(Arc<Resource>, u32)>,
    /// The tags of the inbound, or those that select the destination.
    pub tags: Tags,
    pub(crate) protocol: Protocol,
    pub(crate) place: Place,
}

impl Port {
    /// Its protocol, as Dataplanes write it.
    pub fn protocol(&self) -> &'static str {
        match self.protocol {
            Protocol::Http => "http",
            Protocol::Http2 => "http2",
            Protocol::Grpc => "grpc",
            Protocol::Tls => "tls",
            Protocol::Kafka => "kafka",
            Protocol::Mysql => "mysql",
            Protocol::Tcp | Protocol::Unknown => "tcp",
        }
    }

    fn inbound(role: Role, name: String, address: InboundKey, protocol: Protocol) -> Port {
        let place = Place::Inbound(address.clone());
        Port {
            role,
            name,
            address,
            service: String::new(),
            destination: None,
            tags: Tags::new(),
            protocol,
            place,
        }
    }

    fn leading_to(to: &Arc<Destination>, name: String, address: InboundKey) -> Port {
        let (service, destination, tags) = match &to.target {
            Target::Resource { resource, port } => (
                resource.display_name(),
                Some((resource.clone(), port.port)),
                Tags::new(),
            ),
            Target::Legacy { tags } => (to.label(), None, Tags::clone(tags)),
        };
        let place = Place::Outbound(to.clone());
        Port {
            role: Role::Outbound,
            name,
            address,
            service: service.to_owned(),
            destination,
            tags,
            protocol: to.protocol,
            place,
        }
    }
}

/// The ports of a Dataplane.
pub struct Ports {
    /// Traffic is redirected to the proxy.
    pub is_transparent: bool,
    /// The inbounds, then the outbounds.
    pub all: Vec<Port>,
}

/// Lists the ports of a Dataplane.
pub fn ports(context: &ProxyContext<'_>, memo: &Memo) -> Result<Ports, GenerateError> {
    with_view(context, memo, |proxy| list(proxy, &matched(proxy)))
}

/// What configures the port with this name, or else the proxy as a whole. The result is `None` if
/// the proxy has no such port.
pub fn sections(
    context: &ProxyContext<'_>,
    memo: &Memo,
    port: Option<&str>,
) -> Result<Option<Vec<Section>>, GenerateError> {
    with_view(context, memo, |proxy| {
        let matched = matched(proxy);
        let ports = list(proxy, &matched)?;
        let sections = Sections {
            proxy,
            matched: &matched,
        };
        Ok(match port {
            Some(name) => ports
                .all
                .iter()
                .find(|port| port.name == name)
                .map(|port| sections.of_port(port)),
            None => Some(sections.of_proxy(ports.is_transparent)),
        })
    })
}

fn matched(proxy: &ProxyView<'_>) -> Matched {
    matching::matched(proxy, proxy.context.dataplane, &MatchOptions::default())
}

fn list(proxy: &ProxyView<'_>, matched: &Matched) -> Result<Ports, GenerateError> {
    let networking = &proxy.dataplane.networking;
    let mut all = Vec::new();
    for found in inbounds(proxy)? {
        let address = InboundKey {
            address: networking.inbound_address(found.inbound).to_owned(),
            port: found.inbound.port,
        };
        let service = found.inbound.service().unwrap_or_default().to_owned();
        let tags = found.inbound.tags.clone();
        all.push(Port {
            service,
            tags,
            ..Port::inbound(Role::Inbound, found.listener, address, found.protocol)
        });
    }
    for listener in &networking.listeners {
        let role = if listener.kind == Kind::ZoneIngress.name() {
            Role::ZoneIngress
        } else {
            Role::ZoneEgress
        };
        let address = if listener.address.is_empty() {
            &networking.address
        } else {
            &listener.address
        };
        let address = InboundKey {
            address: address.clone(),
            port: listener.port,
        };
        all.push(Port::inbound(
            role,
            crate::zone_listeners::name(listener),
            address,
            Protocol::Tls,
        ));
    }
    if proxy.dataplane.is_builtin_gateway() {
        all.extend(gateway_listeners(proxy));
        for gateway::RoutedBackend {
            cluster,
            listener,
            destination: to,
            protocol,
        } in gateway::backends_of(proxy, matched)?
        {
            let port = Port::leading_to(&to, cluster, listener.listener.clone());
            all.push(Port {
                role: Role::GatewayBackend,
                protocol,
                place: Place::Backend(to, listener),
                ..port
            });
        }
    }
    let (outbounds, is_transparent) = sidecar::outbounds_of(proxy)?;
    all.extend(outbounds.iter().map(|outbound| {
        let name = proxy.naming.outbound_listener(
            &outbound.address,
            outbound.port,
            outbound.destination.kri.as_ref(),
        );
        Port::leading_to(
            &outbound.destination,
            name,
            InboundKey {
                address: outbound.address.clone(),
                port: outbound.port,
            },
        )
    }));
    Ok(Ports {
        is_transparent,
        all,
    })
}

fn gateway_listeners(proxy: &ProxyView<'_>) -> Vec<Port> {
    let gateway = selected_gateway(
        proxy.world.unrecorded(),
        proxy.context.dataplane,
        proxy.dataplane,
    );
    let Some((gateway, spec)) =
        gateway.and_then(|gateway| Some((gateway, gateway.view::<MeshGateway>()?)))
    else {
        return Vec::new();
    };
    let mut ports = ikada_policy::gateway::ports(spec, proxy.dataplane);
    ports.dedup_by_key(|port| port.key.port);
    let listeners = ports.into_iter().map(|port| {
        let name = gateway_listener(gateway, port.protocol, port.key.port);
        let protocol = if port.is_http() {
            Protocol::Http
        } else {
            Protocol::Tcp
        };
        Port {
            service: gateway.display_name().to_owned(),
            ..Port::inbound(Role::GatewayListener, name, port.key, protocol)
        }
    });
    listeners.collect()
}
