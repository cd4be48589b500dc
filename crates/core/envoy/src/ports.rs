//! Lists the inbounds and outbounds of a Dataplane, and the policies, Mesh settings and defaults
//! that configure each of them.

pub use crate::policies::sections::{Condition, Section};
use crate::{
    catalogue::names,
    context::{GenerateError, ProxyContext},
    destination::{Destination, Target},
    gateway,
    generate::with_view,
    memo::Memo,
    parts::{inbound::inbounds, outbound::Outbound, transparent::Transparent},
    policies::{matching, sections::Sections},
    sidecar::{self, outbounds::Virtual},
    view::ProxyView,
    wire::{naming::gateway_listener, resources::Protocol},
};
use ikada_model::{Key, Kind, Resource, Tags, kinds::mesh_gateway::MeshGateway};
use ikada_policy::{InboundKey, ListenerKey, MatchOptions, Matched, select::selected_gateway};
use std::{collections::BTreeSet, sync::Arc};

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

    /// The service that must be generated for an outbound's listener to exist.
    pub fn generated_service(&self) -> Option<String> {
        match (self.role, &self.destination) {
            (Role::Outbound, Some((resource, _))) => Some(names::of(resource)),
            (Role::Outbound, None) => Some(self.service.clone()),
            _ => None,
        }
    }

    /// Whether each of these words, which are in lower case, occurs in what people know it by.
    fn has_words(&self, words: &[String]) -> bool {
        if words.is_empty() {
            return true;
        }

        let (zone, port) = match &self.destination {
            Some((resource, port)) => (resource.zone(), *port),
            None => ("", self.address.port),
        };
        let mut text = format!("{}:{port} {} {zone}", self.service, self.name);
        text.extend(self.tags.values().flat_map(|value| [" ", value.as_str()]));
        text.make_ascii_lowercase();
        words.iter().all(|word| text.contains(word))
    }

    fn outbound(proxy: &ProxyView<'_>, outbound: &Outbound) -> Port {
        let address = InboundKey {
            address: outbound.address.clone(),
            port: outbound.port,
        };
        Port::leading_to(
            &outbound.destination,
            outbound.listener_name(proxy),
            address,
        )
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

/// Which way the calls of a port go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortDirection {
    /// Inbounds, zone listeners and the listeners of a gateway.
    Inbound,
    /// Outbounds and the backends of a gateway.
    Outbound,
}

/// Selects a page of the ports of a Dataplane. The default selects all ports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortQuery {
    pub direction: Option<PortDirection>,
    /// The exact name of a port.
    pub name: Option<String>,
    /// Words that must all occur in a port's service, name, zone or tags, in any case.
    pub search: String,
    /// The names of the ports that come before all others.
    pub first: BTreeSet<String>,
    pub offset: usize,
    pub size: Option<usize>,
}

impl PortQuery {
    /// The ports of the page, and the number of those on all pages.
    fn select(&self, all: impl Iterator<Item = Port>) -> (Vec<Port>, usize) {
        let words = Vec::from_iter(self.search.split_whitespace().map(str::to_ascii_lowercase));
        let matching = all
            .filter(|port| self.name.as_ref().is_none_or(|name| *name == port.name))
            .filter(|port| port.has_words(&words));
        let end = self.offset.saturating_add(self.size.unwrap_or(usize::MAX));

        let mut first = Vec::new();
        let mut others = Vec::new();
        let mut total = 0;
        for port in matching {
            total += 1;
            if self.first.contains(&port.name) {
                first.push(port);
            } else if others.len() < end {
                others.push(port);
            }
        }

        let page = first.into_iter().chain(others).take(end).skip(self.offset);
        (page.collect(), total)
    }
}

/// The ports of a Dataplane that a [`PortQuery`] selects.
pub struct PortPage {
    /// Traffic is redirected to the proxy.
    pub is_transparent: bool,
    /// The inbounds, then the outbounds.
    pub ports: Vec<Port>,
    /// The number of matching ports on all pages.
    pub total: usize,
}

/// Lists ports of a Dataplane. It generates no outbound.
pub fn page(
    context: &ProxyContext<'_>,
    memo: &Memo,
    query: &PortQuery,
) -> Result<PortPage, GenerateError> {
    with_cached_view(context, memo, "ports", |proxy| list(proxy, query))
}

/// The memo keeps what the latest work of each `purpose` has used, whichever proxy that was for.
fn with_cached_view<T>(
    context: &ProxyContext<'_>,
    memo: &Memo,
    purpose: &str,
    work: impl FnOnce(&ProxyView<'_>) -> Result<T, GenerateError>,
) -> Result<T, GenerateError> {
    let holder = Key::new(Kind::Dataplane, "", purpose);
    memo.for_proxy(&holder, || with_view(context, memo, work))
}

/// What configures the port with this name, or else the proxy as a whole. The result is `None` if
/// the proxy has no such port.
pub fn sections(
    context: &ProxyContext<'_>,
    memo: &Memo,
    port: Option<&str>,
) -> Result<Option<Vec<Section>>, GenerateError> {
    with_cached_view(context, memo, "sections", |proxy| {
        let query = PortQuery {
            direction: port.is_none().then_some(PortDirection::Inbound),
            name: port.map(str::to_owned),
            ..PortQuery::default()
        };
        let page = list(proxy, &query)?;

        let asked = page.ports.first().filter(|_| port.is_some());
        let matched = matched_for_port(proxy, asked);
        let sections = Sections {
            proxy,
            matched: &matched,
        };
        Ok(match port {
            Some(_) => asked.map(|port| sections.of_port(port)),
            None => Some(sections.of_proxy(page.is_transparent)),
        })
    })
}

fn matched(proxy: &ProxyView<'_>) -> Matched {
    matching::matched(proxy, proxy.context.dataplane, &MatchOptions::default())
}

/// At least the rules for one port, or else for the proxy as a whole.
fn matched_for_port(proxy: &ProxyView<'_>, port: Option<&Port>) -> Matched {
    // A TrafficRoute applies only while no route at all selects the proxy.
    let mut legacy_routes = proxy.world.list_in(Kind::TrafficRoute, proxy.mesh_name);
    if proxy.dataplane.is_builtin_gateway() || legacy_routes.next().is_some() {
        return matched(proxy);
    }

    let services = BTreeSet::from_iter(port.and_then(Port::generated_service));
    let options = MatchOptions::default();
    matching::for_services(proxy, proxy.context.dataplane, &options, &services)
}

fn list(proxy: &ProxyView<'_>, query: &PortQuery) -> Result<PortPage, GenerateError> {
    let mut inbound = inbound_ports(proxy)?;
    if query.direction == Some(PortDirection::Outbound) {
        inbound.clear();
    }
    let is_inbound_only = query.direction == Some(PortDirection::Inbound)
        || inbound
            .iter()
            .any(|port| query.name.as_ref() == Some(&port.name));

    let backends = gateway_backends(proxy)?;
    let is_transparent = Transparent::of(proxy)?.is_some();

    let (ports, total) = if is_inbound_only {
        // An invalid outbound is an error of the whole proxy. Virtual ones cannot be invalid.
        if !is_transparent {
            sidecar::outbounds_of(proxy)?;
        }
        query.select(inbound.into_iter())
    } else {
        with_outbounds(proxy, is_transparent, |outbounds| {
            let outbounds = outbounds.iter().map(|it| Port::outbound(proxy, it));
            query.select(inbound.into_iter().chain(backends).chain(outbounds))
        })?
    };
    Ok(PortPage {
        is_transparent,
        ports,
        total,
    })
}

/// Reads the outbounds of a proxy. All proxies that reach every service share one cached list.
fn with_outbounds<T>(
    proxy: &ProxyView<'_>,
    is_transparent: bool,
    read: impl FnOnce(&[Outbound]) -> T,
) -> Result<T, GenerateError> {
    let mut lists = proxy.dataplane.networking.transparent_proxying.iter();
    let reaches_all = is_transparent
        && lists.all(|it| it.reachable_backends.is_none() && it.reachable_services.is_empty())
        && !proxy.context.settings.auto_reachable_services
        && !proxy.context.metadata.has_feature("feature-bind-outbounds");
    if reaches_all {
        let shared = Virtual::of_edition(proxy);
        if shared.taken_by(proxy).is_empty() {
            return Ok(read(shared.all()));
        }
    }

    let (outbounds, _) = sidecar::outbounds_of(proxy)?;
    Ok(read(&outbounds))
}

fn inbound_ports(proxy: &ProxyView<'_>) -> Result<Vec<Port>, GenerateError> {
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
    }
    Ok(all)
}

fn gateway_backends(proxy: &ProxyView<'_>) -> Result<Vec<Port>, GenerateError> {
    let mut all = Vec::new();
    if !proxy.dataplane.is_builtin_gateway() {
        return Ok(all);
    }

    for gateway::RoutedBackend {
        cluster,
        listener,
        destination: to,
        protocol,
    } in gateway::backends_of(proxy, &matched(proxy))?
    {
        let port = Port::leading_to(&to, cluster, listener.listener.clone());
        all.push(Port {
            role: Role::GatewayBackend,
            protocol,
            place: Place::Backend(to, listener),
            ..port
        });
    }
    Ok(all)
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
