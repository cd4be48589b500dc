//! Tells `ikada-dp join` and `leave` whose calls they would make fail. The machine knows the calls,
//! and the node knows the policies.

use crate::check_in::proxy_id;
use ikada_api_types::{adoption::PlainTextOutcome, explain::Verdict};
use ikada_enroll::lock_out::{
    AffectedCaller, JoinQuestion, JoinVerdict, LeaveQuestion, LeaveVerdict, MAX_ASKED, PortCaller,
    ServicePort,
};
use ikada_envoy::ProxyMetadata;
use ikada_explain::Explainer;
use ikada_first_use::listed;
use ikada_model::{
    Dataplane, Key, Kind, Labels, Resource, dataplane::JoinStage, mesh::TlsMode, now,
    plain_text::PlainTextCaller,
};
use ikada_proxies::{OwnDataplane, Proxies};
use ikada_shares::{Holder, Pool};
use ikada_topology::source_ips;
use ikada_traffic::{
    Destination, Directory,
    plain_text::{PlainTextView, services_of},
};
use ikada_world::World;
use serde::Deserialize;
use serde_json::Value;
use std::{
    collections::{BTreeSet, HashMap},
    net::{IpAddr, Ipv4Addr},
};
use tonic::Status;

/// A verdict names this many workloads of one address.
const MAX_WORKLOADS: usize = 3;
/// The permissions of this many sidecars are evaluated for one address or service.
const MAX_SIDECARS: usize = 64;
/// A verdict names this many services of each kind.
const MAX_SERVICES: usize = 100;

/// An answer may read every Dataplane of its mesh, so few are worked out at a time.
static TURNS: Pool = Pool::new(2);

pub async fn answer_join(
    proxies: &Proxies,
    question: &JoinQuestion,
    token: Option<&str>,
    peer: Option<IpAddr>,
) -> Result<JoinVerdict, Status> {
    let id = proxy_id(&question.proxy)?;
    let draft = Some(question.dataplane.as_str());
    let own = proxies.own_dataplane(&id, token, peer, draft).await?;

    let callers = question.callers.iter().take(MAX_ASKED).copied().collect();
    let explainer = explainer_of(proxies);
    in_turn(peer, move || evaluate_join(&own, &explainer, &callers)).await
}

pub async fn answer_leave(
    proxies: &Proxies,
    question: &LeaveQuestion,
    token: Option<&str>,
    peer: Option<IpAddr>,
) -> Result<LeaveVerdict, Status> {
    let id = proxy_id(&question.proxy)?;
    let own = proxies.own_dataplane(&id, token, peer, None).await?;

    let clusters = question.clusters.iter().take(MAX_ASKED).cloned().collect();
    let explainer = explainer_of(proxies);
    in_turn(peer, move || evaluate_leave(&own, &explainer, &clusters)).await
}

fn explainer_of(proxies: &Proxies) -> Explainer {
    Explainer {
        settings: proxies.generation_settings(),
        ..Explainer::default()
    }
}

async fn in_turn<T: Send + 'static>(
    peer: Option<IpAddr>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let holder = peer.map_or_else(Holder::current, |it| Holder::Tenant(Holder::name_of(it)));
    let turn = TURNS.acquire(holder).await;

    // The work keeps its turn if the client disconnects.
    let done = ikada_shares::spawn_blocking(move || {
        let _turn = turn;
        work()
    });
    done.await.map_err(|e| Status::internal(e.to_string()))
}

fn view_of(own: &OwnDataplane) -> PlainTextView<'_> {
    PlainTextView::new(&own.world, own.resource.mesh(), Some(&own.zone), now())
}

/// A caller that has just reached the application.
fn present_caller(caller: PortCaller) -> PlainTextCaller {
    PlainTextCaller {
        address: caller.address,
        port: caller.port,
        last_call: now(),
        last_start: Some(now()),
        accepted: 1,
        rejected: 0,
        is_rejected: false,
        is_active: true,
        bypasses: false,
    }
}

fn strict_ports(view: &PlainTextView<'_>, draft: &Resource) -> Vec<u16> {
    let Some((dataplane, policies)) = draft.view::<Dataplane>().zip(view.policies(draft)) else {
        return Vec::new();
    };

    let inbounds = dataplane.networking.ports();
    let ports = inbounds.filter_map(|it| u16::try_from(it.port).ok());
    Vec::from_iter(ports.filter(|port| policies.mode(*port) == Some(TlsMode::Strict)))
}

fn evaluate_join(
    own: &OwnDataplane,
    explainer: &Explainer,
    callers: &BTreeSet<PortCaller>,
) -> JoinVerdict {
    let view = view_of(own);
    let draft = &*own.resource;
    let callers = Vec::from_iter(callers.iter().copied().map(present_caller));

    let clients = clients_with_mtls(own, &view, &callers);
    let joined = world_with_draft(own);
    let mut permissions = explainer.permissions(&joined);

    let mut affected = Vec::new();
    for mut call in view.evaluate(draft, &callers) {
        let Ok(address) = call.address.parse() else {
            continue;
        };
        let port = call.port;
        call.workloads.truncate(MAX_WORKLOADS);
        let mut caller = AffectedCaller {
            caller: PortCaller { port, address },
            workloads: call.workloads,
            is_rejected: call.outcome == PlainTextOutcome::Rejected,
            gets_mtls: false,
            denied: Vec::new(),
        };

        let sidecars = clients.get(&machine_of(address, draft));
        for client in sidecars.into_iter().flatten().take(MAX_SIDECARS) {
            let inbound = inbound_position(draft, port);
            match inbound.map(|it| permissions.of_inbound(client, draft, it)) {
                Some(Verdict::Denied) => caller.denied.extend(services_of(client).pop_first()),
                _ => caller.gets_mtls = true,
            }
        }

        if caller.is_rejected || !caller.denied.is_empty() {
            affected.push(caller);
        }
    }

    JoinVerdict {
        strict_ports: strict_ports(&view, draft),
        affected,
    }
}

fn inbound_position(proxy: &Resource, port: u16) -> Option<usize> {
    let mut inbounds = proxy.view::<Dataplane>()?.networking.inbound.iter();
    inbounds.position(|it| it.port == u32::from(port))
}

/// A caller on loopback is on the machine of the joining proxy.
fn machine_of(caller: IpAddr, draft: &Resource) -> IpAddr {
    match source_ips(draft).first() {
        Some(own_address) if caller.is_loopback() => *own_address,
        _ => caller,
    }
}

fn world_with_draft(own: &OwnDataplane) -> World {
    let draft = &own.resource;
    let labels = Labels::clone(&draft.labels);
    let copy = Resource::new(draft.key.clone(), draft.spec.clone()).with_labels(labels);
    World::clone(&own.world).with_resource(copy)
}

/// The other sidecars on the callers' machines that would call the joining one with mTLS.
fn clients_with_mtls<'w>(
    own: &OwnDataplane,
    view: &PlainTextView<'w>,
    callers: &[PlainTextCaller],
) -> HashMap<IpAddr, Vec<&'w Resource>> {
    let world = &*own.world;
    let draft = &*own.resource;
    let is_listed = own.has_proven_address && world.mesh_behaviour(draft.mesh()).is_ikada();
    if !is_listed || callers.is_empty() {
        return HashMap::new();
    }

    let machines = callers.iter().map(|it| machine_of(it.address, draft));
    let mut clients: HashMap<_, Vec<&Resource>> = machines.map(|it| (it, Vec::new())).collect();
    for proxy in view.proxies().filter(|it| it.key != draft.key) {
        for address in source_ips(proxy) {
            if let Some(sidecars) = clients.get_mut(&address)
                && calls_by_address(world, proxy)
            {
                sidecars.push(proxy);
            }
        }
    }
    clients
}

fn calls_by_address(world: &World, client: &Resource) -> bool {
    #[derive(Deserialize)]
    struct InsightMetadata {
        metadata: Value,
    }

    let key = Key::new(Kind::DataplaneInsight, client.mesh(), client.name());
    let insight = world.get(&key).map(|it| it.spec.text());
    let Some(Ok(read)) = insight.map(serde_json::from_str::<InsightMetadata>) else {
        return false;
    };

    // Only a transparent sidecar has this feature.
    ProxyMetadata::from_json(&read.metadata).has_feature(listed::FEATURE)
        && JoinStage::of(&client.labels).is_listed()
}

fn evaluate_leave(
    own: &OwnDataplane,
    explainer: &Explainer,
    clusters: &BTreeSet<String>,
) -> LeaveVerdict {
    let directory = Directory::of(&own.world, own.resource.mesh(), Some(&own.zone));
    let mut proxies = directory.proxies.iter();
    let Some(client) = proxies.position(|it| it.resource.key == own.resource.key) else {
        return LeaveVerdict::default();
    };

    let called = clusters.iter();
    let called = called.flat_map(|name| directory.destinations_of(client, name));
    let (by_address, by_name): (BTreeSet<&Destination>, BTreeSet<&Destination>) =
        called.partition(|it| it.is_by_address());
    let by_name = BTreeSet::from_iter(by_name.iter().map(|it| it.name().to_owned()));

    let view = view_of(own);
    let sources = source_ips(&own.resource);
    let mut permissions = explainer.permissions(&own.world);
    let rejecting = by_address.into_iter().filter_map(|destination| {
        let inbounds = directory.target(destination)?.inbounds.iter();
        let strict = inbounds.filter_map(|(server, position)| {
            let proxy = &directory.proxies[*server];
            let port = u16::try_from(proxy.port(*position)?).ok()?;
            let is_rejected = *server != client && rejects(&view, &proxy.resource, port, &sources);
            is_rejected.then_some((&proxy.resource, *position, port))
        });

        // Calls that are denied already lose nothing.
        let (.., port) = strict.take(MAX_SIDECARS).find(|(server, position, _)| {
            permissions.of_inbound(&own.resource, server, *position) != Verdict::Denied
        })?;

        let service = destination.name().to_owned();
        Some(ServicePort { service, port })
    });

    LeaveVerdict {
        rejecting: rejecting.take(MAX_SERVICES).collect(),
        address: sources.first().copied(),
        called_by_name: by_name.into_iter().take(MAX_SERVICES).collect(),
    }
}

/// Whether a server's port rejects plain text from a machine, whichever of its `sources` that uses.
fn rejects(view: &PlainTextView<'_>, server: &Resource, port: u16, sources: &[IpAddr]) -> bool {
    let shares_machine = source_ips(server).iter().any(|it| sources.contains(it));
    let loopback = shares_machine.then_some(Ipv4Addr::LOCALHOST.into());

    let addresses = sources.iter().copied().chain(loopback);
    let callers = addresses.map(|address| present_caller(PortCaller { port, address }));
    let calls = view.evaluate(server, &Vec::from_iter(callers));

    let mut outcomes = calls.iter().map(|call| &call.outcome);
    !calls.is_empty() && outcomes.all(|it| *it == PlainTextOutcome::Rejected)
}

#[cfg(test)]
mod tests;
