//! Zone proxies of one mesh: Dataplanes with `networking.listeners`. They are sidecars in all else,
//! so policies select them as they select those.

mod egress;
mod ingress;

use crate::{
    budget,
    context::GenerateError,
    destination::{
        Destination,
        resource::{kri_form, ports},
    },
    memo::reach::Read,
    parts::isolation,
    policies::{self, outbound_rules::OutboundPolicies},
    view::ProxyView,
    wire::{
        proto::{boolv, socket},
        resources::{Chain, ListenerItem, ProxyPart, ResourceSet},
    },
};
use envoy_types::pb::envoy::config::{core::v3::TrafficDirection, listener::v3::Listener};
use ikada_message::message;
use ikada_model::{Kind, Kri, Resource, Tags, dataplane::ZoneListener, mesh::MeshServicesMode};
use ikada_policy::{InboundKey, Matched};
use std::{collections::BTreeSet, sync::Arc};

/// A port of a destination that a listener leads to.
struct ServedPort<'a> {
    resource: &'a Arc<Resource>,
    destination: Arc<Destination>,
    sni: String,
    /// The SNI with the number of a named port. Kuma 2.14 sends it if an outbound gives the number.
    sni_by_number: Option<String>,
    cluster: String,
}

/// Adds the listeners with what they lead to. It comes after the outbounds.
pub(crate) fn add(
    proxy: &ProxyView<'_>,
    set: &mut ResourceSet,
    matched: &Matched,
    said: &OutboundPolicies,
) -> Result<(), GenerateError> {
    let listeners = &proxy.dataplane.networking.listeners;
    if listeners.is_empty() {
        return Ok(());
    }
    if proxy.mesh.mesh_services.mode != MeshServicesMode::Exclusive {
        return Err(
            proxy.invalid("networking.listeners need meshServices.mode Exclusive of the mesh")
        );
    }
    set.uses_mesh_secrets |= proxy.membership.has_identity();
    for kind in [Kind::ZoneIngress, Kind::ZoneEgress] {
        let mut chains = None;
        for listener in listeners.iter().filter(|l| l.kind == kind.name()) {
            let make = || {
                if kind == Kind::ZoneIngress {
                    ingress::chains(proxy, set)
                } else {
                    egress::chains(proxy, set, said)
                }
            };
            let chains: Vec<Chain> = chains
                .get_or_insert_with(make)
                .iter()
                .inspect(|chain| budget::copy_chain(chain))
                .cloned()
                .collect();
            // Envoy takes no listener without any.
            if !chains.is_empty() {
                set.add_listener(listen(proxy, listener, chains, matched)?);
            }
        }
    }
    Ok(())
}

/// The name of the Envoy listener.
pub(crate) fn name(spec: &ZoneListener) -> String {
    let section = if spec.name.is_empty() {
        spec.port.to_string()
    } else {
        spec.name.clone()
    };
    format!("self_{}_dp_{section}", spec.kind.to_ascii_lowercase())
}

fn listen(
    proxy: &ProxyView<'_>,
    spec: &ZoneListener,
    chains: Vec<Chain>,
    matched: &Matched,
) -> Result<ListenerItem, GenerateError> {
    let address = if spec.address.is_empty() {
        &proxy.dataplane.networking.address
    } else {
        &spec.address
    };
    let unknown = || {
        proxy.invalid(format!(
            "listener address {address:?} is not an IP address and could not be resolved"
        ))
    };
    let name = name(spec);
    let listener = message!(Listener {
        address: socket(proxy.world.resolve(address).ok_or_else(unknown)?, spec.port),
        stat_prefix: name.clone(),
        name,
        traffic_direction: TrafficDirection::Inbound as i32,
        tcp_keepalive: crate::parts::resilience::client_probes(proxy),
        max_connections_to_accept_per_socket_event: crate::parts::limits::accept_batch(proxy),
        enable_reuse_port: boolv(proxy.context.metadata.has_feature("feature-reuse-port")),
    });
    let mut item = ListenerItem {
        listener,
        chains,
        part: ProxyPart::System,
    };
    item.inspect_tls();
    crate::parts::limits::raise_forwarding(proxy, &mut item.chains);
    if isolation::is_enabled(proxy) {
        let chains = item.chains.iter_mut();
        chains.for_each(isolation::separate_downstream_streams);
    }
    policies::zone_listener::edit(
        proxy,
        &mut item,
        &InboundKey {
            address: address.clone(),
            port: spec.port,
        },
        matched,
    );
    Ok(item)
}

/// The ports of the destinations of a kind that are `served`. Envoy refuses two chains with one
/// SNI: the first has it.
fn ways<'a>(
    proxy: &ProxyView<'a>,
    set: &ResourceSet,
    kind: Kind,
    served: impl Fn(&Resource) -> bool,
) -> Vec<ServedPort<'a>> {
    proxy.world.reader.read(Read::Labelled(kind, Tags::new()));
    let mut all = Vec::new();
    let mut taken = BTreeSet::new();
    for resource in proxy
        .world
        .list_in(kind, proxy.mesh_name)
        .filter(|r| served(r))
    {
        proxy.world.reader.found(resource);
        for port in ports(resource).unwrap_or_default().iter() {
            let sni = kri_form(resource, &port.section());
            let kri = Kri::of(resource).with_section(port.section()).to_string();
            // With unified naming an outbound of this proxy may have the name, for a cluster that
            // speaks mTLS.
            let cluster = if set.has_endpoints(&kri) {
                format!("self_zone_{kri}")
            } else {
                kri
            };
            if taken.insert(sni.clone()) {
                all.push(ServedPort {
                    resource,
                    destination: Destination::of_port(proxy, resource, port),
                    sni,
                    sni_by_number: Some(kri_form(resource, &port.port.to_string())),
                    cluster,
                });
            }
        }
    }
    for way in &mut all {
        way.sni_by_number.take_if(|sni| !taken.insert(sni.clone()));
    }
    all
}
