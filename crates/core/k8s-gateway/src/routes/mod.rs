//! Keeps the translation of all routes up to date, at a cost that depends on the change and not on
//! their number.
//!
//! A route is attached again when something that it has read changes. It is rendered again then,
//! and also when it wins or loses a match, or when one of its MeshHTTPRoutes changes.

mod attach;
mod kuma_routes;
mod placement;
mod render;

pub(crate) use attach::{Parent, Parents, Section, Share};

use crate::{Id, Input, Plan, Type, object::Content, objects::Read, spec::route::Match};
use attach::Attachment;
use ikada_model::{Kind, Mesh, Timestamp, mesh::MeshServicesMode};
use ikada_world::Capabilities;
use placement::{Claim, Placement};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    mem,
    sync::Arc,
};

/// A gateway keeps a backend for this many nanoseconds after its last route has dropped it. The
/// MeshGateway is written before the routes, which must not lose their backend in between.
const BACKEND_GRACE: i64 = 60_000_000_000;

/// Orders routes by age, and then by name.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    created: String,
    name: String,
    pub(crate) id: Id,
}

type Ranks = BTreeSet<Arc<Rank>>;
/// The routes that have each match. It belongs to the oldest, because MeshHTTPRoutes with equal
/// matches would be merged.
type Claims = HashMap<Claim, Ranks>;

struct Route {
    rank: Arc<Rank>,
    attachments: Vec<Attachment>,
    /// The MeshHTTPRoutes that Kuma has generated from it.
    kuma_routes: BTreeSet<Id>,
    reads: BTreeSet<Read>,
}

impl Route {
    fn read(input: Input<'_>, parents: &Parents, id: &Id) -> Option<Route> {
        let object = input.objects.get(id)?;
        let Content::Route(spec) = &object.content else {
            return None;
        };
        let (attachments, mut reads) = input.objects.recording(|| {
            let attach = |parent_ref| Attachment::of(input, parents, id, spec, parent_ref);
            spec.parent_refs
                .iter()
                .filter_map(attach)
                .collect::<Vec<_>>()
        });

        let (mut kuma_routes, of_kuma) = input.objects.recording(|| input.objects.kuma_routes(id));
        reads.extend(of_kuma);
        // Ikada's own have Kuma's form while a member lacks the field `gatewayApi`.
        for placement in attachments.iter().flat_map(|it| &it.placements) {
            kuma_routes.remove(&placement.generated);
        }

        let rank = Arc::new(Rank {
            created: object.metadata.creation_timestamp.clone(),
            name: format!("{}/{}", id.namespace, id.name),
            id: id.clone(),
        });
        Some(Route {
            rank,
            attachments,
            kuma_routes,
            reads,
        })
    }

    fn placements(&self) -> impl Iterator<Item = (&Attachment, &Placement)> {
        self.attachments.iter().flat_map(|attachment| {
            attachment
                .placements
                .iter()
                .map(move |placement| (attachment, placement))
        })
    }

    fn claims(&self, attachment: &Attachment) -> Vec<Claim> {
        let everything = self.rank.id.of.is_stream_route().then(Match::default);
        let matches = attachment.rules.all.iter().flat_map(|rule| &rule.matches);
        let mut all = Vec::new();
        for matcher in matches.chain(&everything) {
            for placement in &attachment.placements {
                let hostnames = placement.hostnames.iter();
                all.extend(hostnames.map(|hostname| placement.claim(hostname, matcher)));
            }
        }
        all
    }

    fn holds(&self, claims: &Claims, claim: &Claim) -> bool {
        claims.get(claim).and_then(Ranks::first) == Some(&self.rank)
    }
}

/// How the routes of a gateway use one port of a Service.
#[derive(Default)]
pub(crate) struct Usage {
    pub(crate) is_grpc: bool,
    /// The number of placements that name it, by the type of their route.
    counts: BTreeMap<Type, usize>,
    released: Timestamp,
}

impl Usage {
    pub(crate) fn is_current(&self) -> bool {
        !self.counts.is_empty()
    }
}

/// The routes of one gateway.
#[derive(Default)]
struct Attached {
    /// By the tag of their listener.
    routes: BTreeMap<String, Ranks>,
    backends: BTreeMap<(Id, i32), Usage>,
}

/// One host name of a TLSRoute, a TCPRoute or a UDPRoute on a listener.
pub(crate) struct StreamOffer<'a> {
    pub(crate) rank: &'a Rank,
    pub(crate) hostname: &'a str,
    pub(crate) shares: &'a [Share],
}

#[derive(Default)]
pub(crate) struct Routes {
    all: BTreeMap<Id, Route>,
    readers: BTreeMap<Read, Ranks>,
    claims: Claims,
    gateways: BTreeMap<Id, Attached>,
    /// The route from which each MeshHTTPRoute is generated.
    sources: BTreeMap<Id, Arc<Rank>>,
    left_over: BTreeSet<Id>,
    parents: Parents,
    /// The mode of each mesh, which decides how routes name a Service.
    modes: Vec<(String, MeshServicesMode)>,
    members: Capabilities,
    /// What the Gateways have left out of each route.
    left_out: BTreeMap<Id, String>,
}

fn remove_from<K: Ord>(index: &mut BTreeMap<K, Ranks>, key: &K, rank: &Rank) {
    if let Some(ranks) = index.get_mut(key) {
        ranks.remove(rank);
        if ranks.is_empty() {
            index.remove(key);
        }
    }
}

impl Routes {
    pub(crate) fn depend_on(&self, read: &Read) -> bool {
        match read {
            Read::All(of) if of.is_route() || *of == Type::MeshRoute => true,
            _ => self.readers.contains_key(read),
        }
    }

    /// Adds the MeshHTTPRoutes and the statuses of the routes that the changes affect.
    pub(crate) fn update(
        &mut self,
        input: Input<'_>,
        parents: Parents,
        changes: &BTreeSet<Read>,
        plan: &mut Plan,
    ) {
        let mut outdated = self.replace_context(input, parents);
        let mut affected = Ranks::new();
        for change in changes {
            outdated.extend(self.readers_of(change));
            match change {
                Read::Object(id) if id.of.is_route() => drop(outdated.insert(id.clone())),
                Read::Object(id) if id.of == Type::MeshRoute => {
                    affected.extend(self.sources.get(id).cloned());
                    self.left_over.insert(id.clone());
                }
                _ => {}
            }
        }
        for id in &outdated {
            if let Some(route) = self.all.remove(id) {
                self.forget(&route, input.now, &mut affected);
            }
            if let Some(route) = Route::read(input, &self.parents, id) {
                self.add(route, &mut affected);
            }
        }
        for route in affected.iter().filter_map(|rank| self.all.get(&rank.id)) {
            route.render(input, self, plan);
            let generated = route
                .placements()
                .map(|(_, placement)| &placement.generated);
            self.left_over
                .extend(generated.chain(&route.kuma_routes).cloned());
        }
        self.left_over.retain(|id| {
            let stored = input.objects.get(id);
            !plan.wanted.contains_key(id)
                && !plan.kept.contains(id)
                && stored.is_some_and(|object| object.is_generated(id))
        });
        self.settle_backends(input.now);
    }

    /// Updates the statuses of the routes of which the Gateways now leave out more or less.
    pub(crate) fn report_left_out(&mut self, input: Input<'_>, plan: &mut Plan) {
        let before = mem::replace(&mut self.left_out, mem::take(&mut plan.left_out));
        let ids = before.keys().chain(self.left_out.keys());
        let changed = ids.filter(|id| before.get(id) != self.left_out.get(id));
        for route in changed.filter_map(|id| self.all.get(id)) {
            route.render(input, self, plan);
        }
    }

    fn readers_of(&self, read: &Read) -> Vec<Id> {
        let readers = self.readers.get(read).into_iter().flatten();
        readers.map(|rank| rank.id.clone()).collect()
    }

    /// Takes the new parents and meshes, and returns the routes that they outdate.
    fn replace_context(&mut self, input: Input<'_>, parents: Parents) -> BTreeSet<Id> {
        let modes: Vec<_> = input
            .world
            .list(Kind::Mesh)
            .filter_map(|mesh| {
                Some((
                    mesh.key.name.to_string(),
                    mesh.view::<Mesh>()?.mesh_services.mode,
                ))
            })
            .collect();
        let mut outdated = BTreeSet::new();
        if modes != self.modes || input.members.missing() != self.members.missing() {
            outdated.extend(self.all.keys().cloned());
        }
        for id in parents.keys().chain(self.parents.keys()) {
            if parents.get(id) != self.parents.get(id) {
                outdated.extend(self.readers_of(&Read::Parent(id.clone())));
            }
        }
        self.modes = modes;
        self.members = input.members.clone();
        self.parents = parents;
        outdated
    }

    fn add(&mut self, route: Route, affected: &mut Ranks) {
        let rank = &route.rank;
        affected.insert(rank.clone());
        for read in &route.reads {
            self.readers
                .entry(read.clone())
                .or_default()
                .insert(rank.clone());
        }
        for claim in route.attachments.iter().flat_map(|one| route.claims(one)) {
            let rivals = self.claims.entry(claim).or_default();
            affected.extend(rivals.first().cloned());
            rivals.insert(rank.clone());
        }
        for (attachment, placement) in route.placements() {
            self.sources
                .insert(placement.generated.clone(), rank.clone());
            let Some((gateway, tag)) = placement.listener() else {
                continue;
            };
            let attached = self.gateways.entry(gateway.clone()).or_default();
            attached
                .routes
                .entry(tag.to_owned())
                .or_default()
                .insert(rank.clone());
            for port in &attachment.rules.ports {
                let usage = attached.backends.entry(port.clone()).or_default();
                *usage.counts.entry(rank.id.of).or_default() += 1;
            }
        }
        self.all.insert(rank.id.clone(), route);
    }

    fn forget(&mut self, route: &Route, now: Timestamp, affected: &mut Ranks) {
        let rank = &route.rank;
        self.left_over.extend(route.kuma_routes.iter().cloned());
        for read in &route.reads {
            remove_from(&mut self.readers, read, rank);
        }
        for claim in route.attachments.iter().flat_map(|one| route.claims(one)) {
            let mut rivals = self.claims.remove(&claim).unwrap_or_default();
            rivals.remove(rank);
            if let Some(oldest) = rivals.first() {
                affected.insert(oldest.clone());
                self.claims.insert(claim, rivals);
            }
        }
        for (attachment, placement) in route.placements() {
            self.sources.remove(&placement.generated);
            self.left_over.insert(placement.generated.clone());
            let Some((gateway, tag)) = placement.listener() else {
                continue;
            };
            let attached = self.gateways.entry(gateway.clone()).or_default();
            remove_from(&mut attached.routes, &tag.to_owned(), rank);
            for port in &attachment.rules.ports {
                let usage = attached.backends.entry(port.clone()).or_default();
                usage
                    .counts
                    .entry(rank.id.of)
                    .and_modify(|count| *count -= 1);
                usage.counts.retain(|_, count| *count > 0);
                usage.released = now;
            }
        }
    }

    fn settle_backends(&mut self, now: Timestamp) {
        self.gateways.retain(|_, attached| {
            attached.backends.retain(|_, usage| {
                if usage.is_current() {
                    usage.is_grpc = usage.counts.contains_key(&Type::GrpcRoute);
                }
                usage.is_current() || now.0 - usage.released.0 < BACKEND_GRACE
            });
            !attached.routes.is_empty() || !attached.backends.is_empty()
        });
    }

    /// The generated MeshHTTPRoutes that no route wants.
    pub(crate) fn left_over(&self) -> &BTreeSet<Id> {
        &self.left_over
    }

    fn on_listener(&self, gateway: &Id, tag: &str) -> Option<&Ranks> {
        self.gateways.get(gateway)?.routes.get(tag)
    }

    pub(crate) fn is_attached(&self, gateway: &Id, tag: &str, route: &Rank) -> bool {
        self.on_listener(gateway, tag)
            .is_some_and(|all| all.contains(route))
    }

    /// Returns the number of routes that a listener has accepted.
    pub(crate) fn count(&self, gateway: &Id, tag: &str) -> usize {
        self.on_listener(gateway, tag).map_or(0, Ranks::len)
    }

    /// Returns the TCP ports of Services that a gateway's routes name, or have named lately.
    pub(crate) fn backends(&self, gateway: &Id) -> impl Iterator<Item = (&(Id, i32), &Usage)> {
        let attached = self.gateways.get(gateway).into_iter();
        attached.flat_map(|attached| &attached.backends)
    }

    /// Returns the host names of the routes on a TLS, TCP or UDP listener, oldest route first.
    pub(crate) fn streams(&self, gateway: &Id, tag: &str) -> Vec<StreamOffer<'_>> {
        let ranks = self.on_listener(gateway, tag).into_iter().flatten();
        let mut all = Vec::new();
        for route in ranks.filter_map(|rank| self.all.get(&rank.id)) {
            let is_here = |placement: &Placement| placement.listener() == Some((gateway, tag));
            if let Some((attachment, placement)) = route.placements().find(|(_, one)| is_here(one))
            {
                all.extend(placement.hostnames.iter().map(|hostname| StreamOffer {
                    rank: &route.rank,
                    hostname,
                    shares: &attachment.shares,
                }));
            }
        }
        all
    }
}
