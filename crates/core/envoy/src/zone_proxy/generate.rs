//! The order in which the resources of a ZoneIngress or ZoneEgress are made.

use crate::{
    context::{GenerateError, Generated, ProxyContext, type_urls},
    memo::{Memo, inputs::Tracked},
    parts::{admin, identity},
    shares::Shares,
    view::{MeshView, ProxyView},
    wire::{
        inspectors,
        naming::Naming,
        proto::{boolv, socket},
        resources::{Chain, ListenerItem, ProxyPart, ResourceSet, encoded},
        tls::{self, Membership},
    },
    zone_proxy::Passage,
};
use envoy_types::pb::envoy::config::{
    core::v3::TrafficDirection,
    listener::v3::{FilterChain, Listener},
};
use ikada_message::message;
use ikada_model::{Dataplane, Kind, Mesh, url::join_host_port};
use ikada_policy::identity::{has_identities, trust_bundles};
use std::{collections::HashSet, sync::Arc};

/// What an ingress and an egress differ in.
pub(crate) struct Role<'a> {
    /// Where it listens; empty = everywhere.
    pub(crate) address: &'a str,
    pub(crate) port: u32,
    /// What it lets through in one mesh.
    pub(crate) passages: fn(&ProxyView<'_>) -> Vec<Arc<Passage>>,
    /// What takes connections while it lets nothing through; without it there is no listener then.
    pub(crate) idle: Option<Chain>,
    /// The chains that answer probes.
    pub(crate) probes: fn() -> Vec<Chain>,
    /// Adds what its tunnels need, and returns the chains that take them.
    pub(crate) tunnels: fn(&ProxyView<'_>, &mut ResourceSet) -> Vec<Chain>,
}

/// Everything that the proxy gets.
pub(crate) fn generate(
    context: &ProxyContext<'_>,
    memo: &Memo,
    role: &Role<'_>,
    shares: Option<&Shares>,
) -> Result<Vec<Generated>, GenerateError> {
    // To generators that sidecars have too, it is a Dataplane with nothing but an address.
    let mut dataplane = Dataplane::default();
    dataplane.networking.address = if role.address.is_empty() {
        "127.0.0.1"
    } else {
        role.address
    }
    .to_owned();
    let naming = Naming {
        unified: context
            .metadata
            .has_feature("feature-unified-resource-naming"),
    };
    let mesh_view = MeshView {
        world: Tracked::new(context.world, context.settings),
        memo,
        tick: memo.see(context.world, context.settings),
        mesh_name: "",
        mesh: &Mesh::default(),
        naming,
        membership: &Arc::new(Membership::of_mesh(naming, "", [].iter())),
        ipv6: context.metadata.ipv6_enabled,
        excerpt: None,
        shares,
    };
    let proxy = ProxyView {
        mesh_view,
        context,
        dataplane: &dataplane,
    };
    let mut set = ResourceSet::default();
    let mut chains = Vec::new();
    admin::generate(&proxy, &mut set, false)?;
    for (mesh_name, mesh) in context
        .world
        .list(Kind::Mesh)
        .filter_map(|r| Some((r.name(), r.view::<Mesh>()?)))
    {
        let trusted = if has_identities(mesh) {
            trust_bundles(context.world, mesh_name)
        } else {
            Default::default()
        };
        let membership = &Arc::new(
            Membership::of_mesh(naming, mesh_name, trusted.keys()).among_meshes(mesh_name),
        );
        let in_mesh = ProxyView {
            mesh_view: MeshView {
                mesh_name,
                mesh,
                membership,
                ..proxy.again()
            },
            ..proxy
        };
        chains.extend(add_mesh(&in_mesh, &mut set, &(role.passages)(&in_mesh))?);
    }
    // Envoy would refuse the listener, for all meshes, if two chains had one name.
    let mut names = HashSet::new();
    let mut has_new_names = |chain: &FilterChain| {
        chain
            .filter_chain_match
            .iter()
            .flat_map(|m| &m.server_names)
            .all(|name| names.insert(name.to_ascii_lowercase()))
    };
    chains.retain(&mut has_new_names);
    if chains.is_empty() {
        chains.extend(role.idle.clone().map(Chain::finish));
    }
    if context.metadata.has_feature(admin::REPORT_FEATURE) {
        let probes = (role.probes)().into_iter().map(Chain::finish);
        chains.extend(probes.filter(has_new_names));
    }

    let tunnel_chains = (role.tunnels)(&proxy, &mut set);
    let takes_tunnels = !tunnel_chains.is_empty();
    chains.extend(tunnel_chains.into_iter().map(Chain::finish));

    if !chains.is_empty() {
        let mut listener = message!(Listener {
            filter_chains: chains,
            ..listener(&proxy, role)?
        });
        // The shorter wait comes and goes with the idle chain, and that drains the whole listener.
        // A zone without services may still relay the calls between closed zones.
        if !takes_tunnels {
            inspectors::limit_wait(&mut listener);
        }
        set.add_ready_listener(encoded(type_urls::LISTENER, &listener.name, &listener));
    }
    set.finish()
}

/// Adds the clusters and secrets of one mesh, and gives its chains. A mesh whose CA is missing does
/// not hold up the others.
fn add_mesh(
    proxy: &ProxyView<'_>,
    set: &mut ResourceSet,
    passages: &[Arc<Passage>],
) -> Result<Vec<FilterChain>, GenerateError> {
    let secrets = proxy.context.secrets.meshes.get(proxy.mesh_name);
    let mut chains = Vec::new();
    for passage in passages {
        if set.add_ready_cluster(&passage.cluster) {
            passage
                .endpoints
                .iter()
                .for_each(|endpoints| set.add_endpoints(endpoints.clone()));
            chains.extend(
                passage
                    .chains
                    .iter()
                    .filter(|chain| chain.transport_socket.is_none() || secrets.is_some())
                    .cloned(),
            );
        }
    }
    if let Some(secrets) = secrets {
        set.uses_mesh_secrets = chains.iter().any(|chain| chain.transport_socket.is_some());
        tls::add_secrets(set, proxy.membership, secrets, || {
            identity::trusted(proxy, secrets.mesh_ca.as_ref())
        })?;
    }
    Ok(chains)
}

/// The IP address at which a zone proxy with this `networking.address` listens.
pub(crate) fn listen_address<'a>(proxy: &ProxyView<'a>, address: &'a str) -> Option<&'a str> {
    if address.is_empty() {
        Some("0.0.0.0")
    } else {
        proxy.world.resolve(address)
    }
}

/// Without its chains.
fn listener(proxy: &ProxyView<'_>, role: &Role<'_>) -> Result<Listener, GenerateError> {
    let unresolved = || {
        proxy.invalid(format!(
            "address {:?} is not an IP address and could not be resolved",
            role.address
        ))
    };
    let address = listen_address(proxy, role.address).ok_or_else(unresolved)?;
    let unified = proxy.naming.unified.then(|| {
        format!(
            "self_inbound_{}_{}",
            proxy.context.dataplane.kind().descriptor().short,
            role.port
        )
    });
    let listener = message!(Listener {
        name: unified
            .clone()
            .unwrap_or_else(|| format!("inbound:{}", join_host_port(address, role.port))),
        stat_prefix: unified.unwrap_or_default(),
        address: socket(address, role.port),
        traffic_direction: TrafficDirection::Inbound as i32,
        tcp_keepalive: crate::parts::resilience::client_probes(proxy),
        max_connections_to_accept_per_socket_event: crate::parts::limits::accept_batch(proxy),
        enable_reuse_port: boolv(proxy.context.metadata.has_feature("feature-reuse-port")),
    });
    let mut item = ListenerItem {
        listener,
        chains: Vec::new(),
        part: ProxyPart::System,
    };
    item.inspect_tls();
    Ok(item.finish())
}
