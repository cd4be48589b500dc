//! Evaluates the observed calls now and after the enforcement, and finds those that need a
//! permission.

use super::{Edits, Subject, spiffe_id};
use crate::{Permissions, permission::Form};
use ikada_api_types::{
    batch::ResourceId,
    explain::Verdict,
    observed_permissions::{CallStatus, ObservedCall},
    service_map::NodeKind,
};
use ikada_model::{Kind, labels::DISPLAY_NAME};
use ikada_traffic::{
    Directory, Observed,
    permissions::{Selector, Selectors, allows_some_by_from, trust_domain},
};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    time::Instant,
};

/// An inbound, as the index of its proxy and its position.
pub(super) type Server = (usize, usize);

/// Who decides about a call.
enum Decider {
    Inbound(Server),
    /// An egress or the client's own proxy decides about the external service with this name.
    External(String),
}

/// The calls to one destination from the proxies of a service that have the same names in their
/// certificates.
struct Call {
    client: usize,
    identity: String,
    /// The called node.
    service: usize,
    /// The ports of its instances.
    ports: BTreeSet<u32>,
    count: u64,
    /// The verdicts now. It is `None` if the time ran out.
    verdicts: Option<Vec<(Verdict, Decider)>>,
    is_proposed: bool,
}

/// The observed calls of a mesh.
#[derive(Default)]
pub(super) struct Calls {
    all: Vec<Call>,
    /// The SPIFFE IDs to allow, by the text of their selector.
    pub(super) clients: BTreeMap<String, (Selector, BTreeSet<String>)>,
    /// The permissions whose `from` no longer allows anybody where a proposed permission has
    /// `rules`.
    pub(super) displaced: BTreeSet<ResourceId>,
    /// The nodes that accept every client now, and that have served calls of which no client was
    /// observed.
    pub(super) without_known_client: BTreeSet<usize>,
    /// The nodes that accept every client now, and that were never called.
    pub(super) never_called: BTreeSet<usize>,
    /// The same for the ports of the other nodes.
    pub(super) never_called_ports: BTreeSet<(usize, u32)>,
    /// The nodes that were called, and have no proxy now.
    pub(super) without_proxies: BTreeSet<usize>,
    /// The calls that an instance denies now and would allow, because it has started or was closed
    /// since the proposal was stored.
    pub(super) widened: BTreeSet<String>,
}

/// One of each group of inbounds that the same permissions select.
pub(super) fn distinct(
    directory: &Directory,
    selectors: &Selectors,
    servers: impl Iterator<Item = Server>,
) -> Vec<Server> {
    let mut seen = BTreeSet::new();
    servers
        .filter(|(proxy, position)| {
            seen.insert((
                directory.proxies[*proxy].inbound_nodes[*position],
                directory.proxies[*proxy].variant,
                *position,
                selectors.of((*proxy, *position)).section(),
            ))
        })
        .collect()
}

fn port_of(directory: &Directory, (proxy, position): &Server) -> Option<u32> {
    directory.proxies[*proxy].port(*position)
}

pub(super) fn all_inbounds(directory: &Directory) -> impl Iterator<Item = Server> {
    directory
        .proxies
        .iter()
        .enumerate()
        .flat_map(|(index, proxy)| (0..proxy.inbound_nodes.len()).map(move |at| (index, at)))
        .filter(|server| port_of(directory, server).is_some())
}

/// The inbounds that each selector selects, by its text. Equal instances count once, unless a
/// replaced permission names a single proxy.
fn selected(
    subject: &Subject<'_>,
    selectors: &Selectors,
    replaced: &Edits,
) -> BTreeMap<String, Vec<Server>> {
    let names_proxy = replaced
        .keys()
        .filter_map(|key| subject.world.get(key))
        .any(|permission| {
            let target = &permission.spec.parsed()["targetRef"];
            target["kind"] == "Dataplane"
                && (target["name"].is_string() || target["labels"][DISPLAY_NAME].is_string())
        });
    let inbounds = all_inbounds(subject.directory);
    let servers: Vec<Server> = if names_proxy {
        inbounds.collect()
    } else {
        distinct(subject.directory, selectors, inbounds)
    };
    let mut groups = BTreeMap::<String, Vec<Server>>::new();
    for server in servers {
        groups
            .entry(selectors.of(server).target.to_string())
            .or_default()
            .push(server);
    }
    groups
}

impl Decider {
    fn verdict(
        &self,
        directory: &Directory,
        client: usize,
        permissions: &mut Permissions<'_>,
    ) -> Verdict {
        let client = &directory.proxies[client].resource;
        match self {
            Decider::Inbound((server, position)) => {
                permissions.of_inbound(client, &directory.proxies[*server].resource, *position)
            }
            Decider::External(name) => permissions.of_call(client, name),
        }
    }
}

/// Finds the inbounds on which a replaced permission allows every client.
struct OpenInbounds<'a> {
    directory: &'a Directory,
    replaced: BTreeSet<ResourceId>,
    governing: HashMap<Server, Option<(Form, BTreeSet<ResourceId>)>>,
}

impl OpenInbounds<'_> {
    /// `id` is a SPIFFE ID in the trust domain that is asked about.
    fn contains(&mut self, (proxy, position): Server, id: &str, now: &mut Permissions<'_>) -> bool {
        let server = &self.directory.proxies[proxy].resource;
        let governing = self
            .governing
            .entry((proxy, position))
            .or_insert_with(|| now.governing(server, position));
        let stranger = [format!(
            "{}(any other client)",
            trust_domain(id).unwrap_or_default()
        )];
        governing
            .as_ref()
            .is_some_and(|(_, policies)| !policies.is_disjoint(&self.replaced))
            && matches!(
                now.of_names(&stranger, server, position),
                Verdict::Allowed | Verdict::Depends
            )
    }
}

impl Calls {
    pub(super) fn new(
        subject: &Subject<'_>,
        observed: &Observed,
        replaced: &Edits,
        now: &mut Permissions<'_>,
        deadline: Instant,
    ) -> Calls {
        let directory = subject.directory;
        let selectors = Selectors::new(subject.directory);
        let mut calls = Calls::default();
        let mut open = OpenInbounds {
            directory,
            replaced: replaced.keys().map(ResourceId::from).collect(),
            governing: HashMap::new(),
        };
        let mut called = BTreeSet::<Server>::new();
        let mut covered = BTreeSet::<Server>::new();
        let selected = selected(subject, &selectors, replaced);
        for (destination, clients) in &observed.calls {
            let Some(target) = directory.target(destination) else {
                continue;
            };
            let node = &directory.nodes[target.node];
            let servers = distinct(directory, &selectors, target.inbounds.iter().copied());
            let ports = BTreeSet::from_iter(servers.iter().filter_map(|it| port_of(directory, it)));
            if servers.is_empty() && node.kind == NodeKind::Service && !node.remote {
                calls.without_proxies.insert(target.node);
            }
            called.extend(&target.inbounds);
            let mut groups: BTreeMap<_, (usize, u64)> = BTreeMap::new();
            for (client, count) in clients {
                let proxy = &directory.proxies[*client];
                let (_, total) = groups
                    .entry((proxy.node, now.identities(&proxy.resource)))
                    .or_insert((*client, 0));
                *total = total.saturating_add(*count);
            }
            for ((_, names), (client, count)) in groups {
                let identity =
                    spiffe_id(&directory.proxies[client].resource, &names).unwrap_or_default();
                let external = (node.kind == NodeKind::External)
                    .then(|| Decider::External(destination.name().to_owned()));
                let deciders = servers
                    .iter()
                    .map(|server| Decider::Inbound(*server))
                    .chain(external);
                let verdicts: Option<Vec<(Verdict, Decider)>> =
                    (Instant::now() < deadline).then(|| {
                        deciders
                            .map(|decider| (decider.verdict(directory, client, now), decider))
                            .collect()
                    });
                let mut is_proposed = false;
                let mut widens = BTreeMap::new();
                for (verdict, decider) in verdicts.iter().flatten().filter(|_| !identity.is_empty())
                {
                    if let (Decider::Inbound(server), Verdict::Allowed | Verdict::Depends) =
                        (decider, verdict)
                        && open.contains(*server, &identity, now)
                    {
                        let selector = selectors.of(*server);
                        let text = selector.target.to_string();
                        // The selector also selects the service's other versions and zones, which
                        // may not allow this client.
                        let is_closed = |other: &Server| {
                            matches!(
                                Decider::Inbound(*other).verdict(directory, client, now),
                                Verdict::Denied | Verdict::Depends
                            ) && !open.contains(*other, &identity, now)
                        };
                        if *widens.entry(text.clone()).or_insert_with(|| {
                            selected.get(&text).into_iter().flatten().any(is_closed)
                        }) {
                            continue;
                        }
                        calls
                            .clients
                            .entry(text)
                            .or_insert_with(|| (selector.clone(), BTreeSet::new()))
                            .1
                            .insert(identity.clone());
                        covered.insert(*server);
                        is_proposed = true;
                    }
                }
                calls.all.push(Call {
                    client,
                    identity,
                    service: target.node,
                    ports: ports.clone(),
                    count,
                    verdicts,
                    is_proposed,
                });
            }
        }
        let by_from = covered
            .iter()
            .filter_map(|server| open.governing.get(server)?.as_ref())
            .filter(|(form, _)| *form == Form::From);
        let allows_some = |id: &&ResourceId| {
            subject
                .world
                .find(Kind::MeshTrafficPermission, &id.mesh, &id.name)
                .is_some_and(|policy| allows_some_by_from(&policy.spec.parsed()))
        };
        calls.displaced = by_from
            .flat_map(|(_, policies)| policies)
            .filter(allows_some)
            .cloned()
            .collect();

        let node_of =
            |(proxy, position): &Server| directory.proxies[*proxy].inbound_nodes[*position];
        let (served, idle): (Vec<Server>, Vec<Server>) = all_inbounds(directory)
            .filter(|server| !called.contains(server))
            .partition(|s| observed.served.contains_key(s));
        let mut open_among = |servers: Vec<Server>| -> Vec<Server> {
            let mut servers = distinct(directory, &selectors, servers.into_iter());
            servers.retain(|server| {
                let proxy = &directory.proxies[server.0].resource;
                Instant::now() >= deadline
                    || spiffe_id(proxy, &now.identities(proxy))
                        .is_some_and(|id| open.contains(*server, &id, now))
            });
            servers
        };
        calls.without_known_client = open_among(served).iter().map(node_of).collect();

        // A permission for one instance also selects the same port of the others.
        let mut active = BTreeMap::<usize, BTreeSet<Option<&str>>>::new();
        for server in called.iter().chain(observed.served.keys()) {
            let sections = active.entry(node_of(server)).or_default();
            sections.insert(selectors.of(*server).section());
        }
        for server in open_among(idle) {
            let node = node_of(&server);
            match active.get(&node) {
                None => {
                    calls.never_called.insert(node);
                }
                Some(sections) if sections.contains(&selectors.of(server).section()) => {}
                Some(_) => {
                    let port = port_of(directory, &server).map(|port| (node, port));
                    calls.never_called_ports.extend(port);
                }
            }
        }
        calls
    }

    /// What becomes of each call in the world that `after` evaluates. The calls of all zones, ports
    /// and versions of a service are one, if they have the same status.
    pub(super) fn judged(
        &mut self,
        directory: &Directory,
        after: &mut Permissions<'_>,
        deadline: Instant,
    ) -> Vec<ObservedCall> {
        let mut merged: BTreeMap<(CallStatus, &str, &str, &str), ObservedCall> = BTreeMap::new();
        for call in &self.all {
            let mut is_widened = false;
            let status_of = |(now, decider): &(Verdict, Decider)| match (
                *now,
                decider.verdict(directory, call.client, after),
            ) {
                (Verdict::Denied, later) => {
                    is_widened |= matches!(later, Verdict::Allowed | Verdict::Depends);
                    CallStatus::Denied
                }
                (Verdict::Unknown | Verdict::Unreachable, _) | (_, Verdict::Unknown) => {
                    CallStatus::Unknown
                }
                (_, Verdict::Allowed) | (Verdict::Depends, Verdict::Depends) => CallStatus::Allowed,
                _ => CallStatus::WouldBeDenied,
            };
            let status = call
                .verdicts
                .as_ref()
                .filter(|_| Instant::now() < deadline)
                .and_then(|verdicts| verdicts.iter().map(status_of).min());
            let proxy = &directory.proxies[call.client];
            let status = status.unwrap_or(CallStatus::Unknown);
            let client = &directory.nodes[proxy.node].name;
            let service = &directory.nodes[call.service].name;
            self.widened
                .extend(is_widened.then(|| format!("{client} to {service}")));
            let entry = merged
                .entry((
                    status,
                    service.as_str(),
                    client.as_str(),
                    call.identity.as_str(),
                ))
                .or_insert_with(|| ObservedCall {
                    client: client.clone(),
                    identity: call.identity.clone(),
                    client_proxy: proxy.resource.name().to_owned(),
                    service: service.clone(),
                    ports: Vec::new(),
                    count: 0,
                    status,
                    proposed: false,
                });
            entry.count = entry.count.saturating_add(call.count);
            entry.proposed |= call.is_proposed;
            entry.ports.extend(&call.ports);
            entry.ports.sort_unstable();
            entry.ports.dedup();
        }
        merged.into_values().collect()
    }
}
