//! One outbound: its listener, its clusters and their endpoints.

use crate::{
    clusters,
    context::{Generated, type_urls},
    destination::{Destination, assignments::Made, kubernetes},
    first_use::marks,
    memo::{ByPtr, Overrun, Remembered, measure, weight},
    parts::{
        delivery, http10, isolation, limits,
        outbound::{Outbound, listener},
        resilience::{self, Resilience},
    },
    policies::{
        self, Reporter, http_route,
        legacy::outbound::{Hop, LegacyOutbound},
        outbound_rules::{Effective, OutboundPolicies},
        route_options, tcp_route,
    },
    view::{MeshView, Refusal},
    wire::{
        encode::{encode, joined},
        headers,
        naming::SENDER,
        resources::{Chain, ResourceSet, encoded, of_bytes},
        tls::Membership,
    },
};
use envoy_types::pb::envoy::config::listener::v3::Listener;
use ikada_message::message;
use ikada_model::{Kind, dataplane::Tags};
use ikada_policy::budget;
use std::{collections::BTreeSet, sync::Arc};

/// What an outbound comes to, ready to be sent; the same for all proxies that have it.
pub(crate) struct EncodedOutbound {
    listener: Option<Generated>,
    leads_to: Arc<[Arc<Destination>]>,
    hops: Arc<[Hop]>,
}

/// Everything but inputs that an outbound is made from.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct EncodedOutboundKey {
    way: TrafficPathKey,
    address: String,
    port: u32,
    bind: bool,
    is_alias: bool,
    tags: Arc<Tags>,
}

/// What becomes of the traffic of an outbound, whatever address it has.
pub(crate) struct TrafficPath {
    /// A listener of nothing but its chains, encoded; `None` when it has no listener.
    chains: Option<Vec<u8>>,
    leads_to: Arc<[Arc<Destination>]>,
    /// Where its TrafficRoute leads. As in Kuma, these keep their clusters when a successor has
    /// replaced the listener.
    hops: Arc<[Hop]>,
}

/// Everything but inputs that a [`TrafficPath`] is made from.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct TrafficPathKey {
    destination: ByPtr<Destination>,
    rules: ByPtr<Effective>,
    /// See [`OutboundPolicies`].
    sender: Arc<str>,
    reporter: Option<Arc<Reporter>>,
    legacy: Option<Arc<LegacyOutbound>>,
    resilience: Resilience,
    unified: bool,
    membership: Arc<Membership>,
    ipv6: bool,
}

impl Remembered for EncodedOutboundKey {
    type Value = Arc<EncodedOutbound>;
    const NAME: &'static str = "outbound_listeners";
    const OVERRUN: Overrun = Overrun::UntilInputsChange;
    fn weight(&self, outbound: &Arc<EncodedOutbound>) -> usize {
        size_of::<EncodedOutbound>() + weight::of_resources(&outbound.listener)
    }
}

impl Remembered for TrafficPathKey {
    type Value = Arc<TrafficPath>;
    const NAME: &'static str = "outbound_chains";
    const OVERRUN: Overrun = Overrun::UntilInputsChange;
    fn weight(&self, path: &Arc<TrafficPath>) -> usize {
        size_of::<TrafficPath>()
            + path.chains.as_ref().map_or(0, Vec::capacity)
            + weight::of_slice(&path.leads_to)
            + weight::of_slice(&path.hops)
    }
}

/// Adds the listeners, clusters and endpoints of outbounds. `taken`: names of clusters that the
/// proxy has for something else. `assigned`: the endpoints, with what they are made from.
pub(super) fn add_all(
    mesh_view: &MeshView<'_>,
    set: &mut ResourceSet,
    (said, taken): (&OutboundPolicies, &BTreeSet<String>),
    outbounds: &[&Outbound],
    assigned: &mut Vec<Made>,
) -> Result<(), Refusal> {
    let choice = said
        .client
        .legacy
        .as_ref()
        .map(|client| client.choice(outbounds.iter().map(|outbound| &*outbound.destination)));
    let mut routed = Vec::new();
    for outbound in outbounds {
        let ready = ready(
            mesh_view,
            said,
            outbound,
            choice
                .as_ref()
                .and_then(|choice| choice.of_outbound(&outbound.destination)),
        )?;
        for destination in ready.leads_to.iter() {
            clusters::add(mesh_view, set, (said, taken), (destination, None), assigned)?;
        }
        if let Some(listener) = &ready.listener {
            set.add_ready_listener(listener.clone());
        }
        routed.extend((!ready.hops.is_empty()).then(|| (outbound, ready.hops.clone())));
    }
    // The first cluster with a name stays. In Kuma that of a successor wins, and then that of the
    // last outbound.
    let Some(choice) = &choice else { return Ok(()) };
    for (outbound, hops) in routed.iter().rev() {
        for hop in hops.iter() {
            clusters::add(
                mesh_view,
                set,
                (said, taken),
                (
                    &hop.destination,
                    Some(&choice.of_cluster(&outbound.destination, hop)),
                ),
                assigned,
            )?;
        }
    }
    Ok(())
}

/// Returns the listener of an outbound that is left out. Envoy closes the connections of a chain
/// without filters. Without a listener they would pass through, in plain text.
pub(super) fn closed(
    mesh_view: &MeshView<'_>,
    said: &OutboundPolicies,
    outbound: &Outbound,
) -> Generated {
    budget::temporary(|| {
        let listener = message!(Listener {
            drain_type: said.client.resilience.drain_type(),
            filter_chains: vec![Chain::default().finish()],
            ..listener(mesh_view, outbound)
        });
        encoded(type_urls::LISTENER, &listener.name, &listener)
    })
}

fn ready(
    mesh_view: &MeshView<'_>,
    said: &OutboundPolicies,
    outbound: &Outbound,
    legacy: Option<Arc<LegacyOutbound>>,
) -> Result<Arc<EncodedOutbound>, Refusal> {
    let effective = said.parts(mesh_view, &outbound.destination).chain;
    let way = TrafficPathKey {
        destination: ByPtr(outbound.destination.clone()),
        rules: ByPtr(effective.clone()),
        sender: said.client.sender.clone(),
        reporter: said.reporter(&effective),
        legacy: legacy.clone(),
        resilience: said.client.resilience,
        unified: mesh_view.naming.unified,
        membership: mesh_view.membership.clone(),
        ipv6: mesh_view.ipv6,
    };
    let key = EncodedOutboundKey {
        way,
        address: outbound.address.clone(),
        port: outbound.port,
        bind: outbound.bind,
        is_alias: outbound.is_alias,
        tags: outbound.tags.clone(),
    };
    let make = |mesh_view: &MeshView<'_>| {
        budget::temporary(|| make_way(mesh_view, said, &effective, outbound, legacy.as_deref()))
    };

    // No other proxy could use its chains, so they are kept only as a part of its listener.
    if key.way.reporter.is_some() {
        return mesh_view.remembered(key, |mesh_view| {
            let mut own = at_address(mesh_view, said, outbound, &*make(mesh_view)?);
            if said.gets_marks {
                own.share_with_marked(mesh_view, outbound);
            }
            Ok(Arc::new(own))
        });
    }

    if let Some((known, trace)) = mesh_view.memo.get(mesh_view.tick, &key) {
        mesh_view.world.note_all(trace);
        return Ok(known);
    }
    // The same destination has another port on most proxies. The rest of a listener reads nothing
    // of the world.
    let (made, effort) = measure(|| {
        let (way, trace) = mesh_view.traced(key.way.clone(), make)?;
        Ok((Arc::new(at_address(mesh_view, said, outbound, &way)), trace))
    });
    let (made, trace) = made?;
    mesh_view.memo.put(key, made.clone(), trace.clone(), effort);
    mesh_view.world.note_all(trace);
    Ok(made)
}

fn at_address(
    mesh_view: &MeshView<'_>,
    said: &OutboundPolicies,
    outbound: &Outbound,
    way: &TrafficPath,
) -> EncodedOutbound {
    let listener = way.chains.as_ref().map(|chains| {
        let listener = message!(Listener {
            drain_type: said.client.resilience.drain_type(),
            ..listener(mesh_view, outbound)
        });
        of_bytes(
            type_urls::LISTENER,
            &listener.name,
            joined(&encode(&listener), chains),
        )
    });
    EncodedOutbound {
        listener,
        leads_to: way.leads_to.clone(),
        hops: way.hops.clone(),
    }
}

impl EncodedOutbound {
    fn share_with_marked(&mut self, mesh_view: &MeshView<'_>, outbound: &Outbound) {
        if let Some(address) = outbound.socket().filter(|_| !outbound.bind)
            && let Some(listener) = self.listener.take()
        {
            let hops = self.hops.iter().map(|hop| &hop.destination);
            let destinations = self.leads_to.iter().chain(hops);
            let clusters = destinations.map(|it| it.cluster.clone()).collect();
            self.listener = Some(budget::temporary(|| {
                marks::share_with_marked(mesh_view.memo, listener, address, clusters)
            }));
        }
    }
}

fn make_way(
    mesh_view: &MeshView<'_>,
    said: &OutboundPolicies,
    effective: &Effective,
    outbound: &Outbound,
    legacy: Option<&LegacyOutbound>,
) -> Result<Arc<TrafficPath>, Refusal> {
    let destination = &outbound.destination;
    let mut needed = Vec::new();
    let mut hops = Vec::new();
    let mut options = Vec::new();
    let mut chain = None;
    let mut sender = &*said.client.sender;
    let has_route = |kind| {
        let rules = effective.routes.as_ref().and_then(|all| all.of_kind(kind));
        rules.is_some_and(|rules| rules.for_service(destination.label()).is_some())
    };
    let applies = |kind| legacy.is_none_or(|legacy| legacy.gives_way_to(kind)) || has_route(kind);
    destination.note_members(mesh_view);
    if applies(Kind::MeshHTTPRoute) {
        chain = budget::for_kind(Kind::MeshHTTPRoute, || {
            http_route::make(mesh_view, effective, destination, &mut needed, &mut options)
        })?;
    }
    if applies(Kind::MeshTCPRoute) {
        chain = budget::for_kind(Kind::MeshTCPRoute, || {
            tcp_route::make(mesh_view, effective, destination, &mut needed)
        })?
        .or(chain);
    }
    let mut skipped = None;
    if let Some((mut routed, tags)) = legacy
        .map(|legacy| legacy.make(mesh_view, destination, &mut hops))
        .filter(|_| chain.is_none())
    {
        // As in Kuma, a MeshTimeout looks only for the filter that fits the protocol of the
        // outbound's own service.
        let is_http = routed.hcms_mut().next().is_some();
        skipped = (is_http != destination.protocol.is_http()).then_some(Kind::MeshTimeout);
        chain = Some(routed);
        sender = tags.unwrap_or(sender);
    }
    let chains = chain.map(|mut chain| {
        for hcm in chain.hcms_mut() {
            http10::accept(mesh_view, hcm);
            limits::raise_outbound(mesh_view, hcm);
        }
        if said.client.resilience.isolates_calls {
            isolation::separate_downstream_streams(&mut chain);
        }
        if said.client.resilience.skips_instances {
            resilience::retry_connections(&mut chain);
        }
        policies::edit_chain(
            mesh_view,
            &mut chain,
            destination,
            effective,
            said.reporter(effective).as_deref(),
            skipped,
        );
        // No policy adds a route to an outbound, or moves one.
        let routes = chain.hcms_mut().flat_map(|hcm| hcm.routes_mut());
        for (route, options) in routes.zip(&options) {
            route_options::override_policies(route, options);
        }
        if said.client.resilience.skips_instances {
            let changes_priority =
                resilience::may_change_priority(mesh_view, said.client.resilience, &needed);
            resilience::retry_elsewhere(&mut chain, changes_priority);
            // A stock proxy would close its connections for the change.
            if said.client.resilience.is_asked_for() {
                resilience::pause_between_connections(&mut chain);
            }
        }
        if needed.iter().any(|backend| backend.has_session_affinity()) {
            kubernetes::hash_client_address(&mut chain);
        }
        if !sender.is_empty() {
            let header = headers::option(SENDER, sender, Default::default());
            chain
                .hcms_mut()
                .for_each(|hcm| hcm.routes.request_headers_to_add.extend(header.clone()));
        }
        for hcm in chain.hcms_mut() {
            delivery::remove_marks(mesh_view, &mut hcm.routes);
            for host in &mut hcm.routes.virtual_hosts {
                delivery::split_by_method(&mut host.routes);
            }
        }
        encode(&message!(Listener {
            filter_chains: vec![chain.finish()],
        }))
    });
    let mut seen = BTreeSet::new();
    needed.retain(|destination| seen.insert(Arc::as_ptr(destination)));
    hops.retain(|hop| seen.insert(Arc::as_ptr(&hop.destination)));
    Ok(Arc::new(TrafficPath {
        chains,
        leads_to: needed.into(),
        hops: hops.into(),
    }))
}
