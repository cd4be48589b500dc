//! What of the world a piece of configuration was made from, recorded while it is read.

use super::{clock::Clock, weight, zones};
use crate::{
    context::Settings,
    memo::reach::{Reach, Read, Reader, Reads, print},
};
use ikada_model::{
    BackendRef, Dataplane, Key, Kind, Kri, Resource, dataplane::Tags, labels::TAG_SERVICE,
};
use ikada_policy::{
    Backend,
    backend::{CallSite, resolve_backend_ref_at},
    find_by_kri,
};
use ikada_topology::{HostAddresses, TopologyInput, WorldReader, ZoneReader};
use ikada_world::{Change, NamespacedTag, ResourceIter, World};
use serde_json::Value;
use std::{
    cell::RefCell,
    collections::BTreeSet,
    net::IpAddr,
    sync::{
        Arc, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering},
    },
};

/// A part of the world or of the settings. What was made from some inputs stays the same while none
/// of them changes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Input {
    /// The resource with this key, present or absent.
    Resource(Key),
    /// The fast-changing part of the status of the resource with this key.
    Status(Key),
    /// All resources of a kind in a mesh.
    All(Kind, Arc<str>),
    /// The dataplanes of a mesh that have an inbound or gateway with this `kuma.io/service`.
    Service(Arc<str>, Arc<str>),
    /// The dataplanes of a mesh that have this label with this value.
    Label(Arc<str>, Arc<str>, Arc<str>),
    /// The dataplanes of a mesh that have this label or tag in a namespace.
    Tag(Arc<str>, NamespacedTag),
    /// What the control plane resolved a DNS name to.
    Host(Arc<str>),
    /// What there is of a legacy service of a mesh in other zones and outside of the mesh.
    Offered(Arc<str>, Arc<str>),
    /// Zones and addresses of the zone proxies that clients dial.
    ZoneProxies,
    /// It changes whenever any other input does.
    Anything,
}

/// The number of [topics](Input::topic), so that a set of them fits into a `u64`.
pub(super) const TOPICS: usize = u64::BITS as usize;

impl Input {
    /// A coarse class of inputs. While no input of its topics changes, a trace is up to date
    /// without a look at its parts, of which it may have thousands.
    pub(super) fn topic(&self) -> usize {
        let kind = match self {
            Input::Resource(key) | Input::Status(key) => key.kind,
            Input::All(kind, _) => *kind,
            Input::Service(..) | Input::Label(..) | Input::Tag(..) => Kind::Dataplane,
            Input::Host(_) | Input::Offered(..) | Input::ZoneProxies | Input::Anything => {
                return TOPICS - 1;
            }
        };
        kind as usize % TOPICS
    }
    /// A change of a Dataplane may change it.
    pub(crate) fn is_of_dataplanes(&self) -> bool {
        match self {
            Input::Resource(key) => key.kind == Kind::Dataplane,
            Input::All(kind, _) => *kind == Kind::Dataplane,
            Input::Service(..) | Input::Label(..) | Input::Tag(..) | Input::Anything => true,
            Input::Status(_) | Input::Host(_) | Input::Offered(..) | Input::ZoneProxies => false,
        }
    }
}

/// Some Dataplanes of a mesh, as a generation has looked them up: by their service, a label or a
/// name, or all of them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instances(Input);

impl Instances {
    /// The lookups whose result a change of a Dataplane may change.
    pub fn changed_by(change: &Change) -> impl Iterator<Item = Instances> + use<> {
        Input::changed_by(change, false)
            .into_iter()
            .filter(Input::is_of_dataplanes)
            .map(Instances)
    }
}

/// Whether generation reads resources of the kind at all. Most insights change all the time and
/// concern no configuration.
fn is_read(kind: Kind) -> bool {
    !kind.descriptor().insight || kind == Kind::ServiceInsight
}

impl Input {
    /// The inputs that a change of policy state, or of status state (`status`), changes.
    pub(crate) fn changed_by(change: &Change, status: bool) -> Vec<Input> {
        let Some(key) = change.key() else {
            return Vec::new();
        };
        if !is_read(key.kind) || same_content(change) {
            return Vec::new();
        }
        if status && !key.kind.descriptor().insight {
            return Vec::from_iter((!has_only_counts(change)).then(|| Input::Status(key.clone())));
        }
        let mut out = vec![
            Input::Resource(key.clone()),
            Input::All(key.kind, key.mesh.clone()),
        ];
        out.extend(zones::moves_zone_proxy(change).then_some(Input::ZoneProxies));
        out.extend(
            zones::changed_offers(change)
                .into_iter()
                .map(|(mesh, service)| Input::Offered(mesh.into(), service.into())),
        );
        if key.kind == Kind::Dataplane {
            for r in [&change.before, &change.after].into_iter().flatten() {
                let services = r
                    .view::<Dataplane>()
                    .map(Dataplane::services)
                    .unwrap_or_default();
                out.extend(
                    services
                        .into_iter()
                        .map(|s| Input::Service(key.mesh.clone(), s.into())),
                );
                out.extend(
                    NamespacedTag::of(r)
                        .into_iter()
                        .map(|tag| Input::Tag(key.mesh.clone(), tag)),
                );
                out.extend(r.labels.iter().map(|(k, v)| {
                    Input::Label(key.mesh.clone(), k.as_str().into(), v.as_str().into())
                }));
            }
        }
        out
    }
}

/// Whether a status has nothing but the counts of a service's proxies, before and after. They
/// change with every proxy that connects, and generation does not read them.
fn has_only_counts(change: &Change) -> bool {
    let is_counts = |r: &Arc<Resource>| {
        r.status
            .parsed()
            .as_object()
            .is_some_and(|fields| fields.keys().all(|name| name == "dataplaneProxies"))
    };
    change.before.iter().chain(&change.after).all(is_counts)
}

/// Rewritten as it was. Of times the creation counts: it decides which of two is the older one.
fn same_content(change: &Change) -> bool {
    match (&change.before, &change.after) {
        (Some(b), Some(a)) => {
            b.spec == a.spec
                && b.labels == a.labels
                && b.status == a.status
                && b.creation_time == a.creation_time
        }
        _ => false,
    }
}

/// A world (and the resolved names) whose readers leave a trace.
pub(crate) struct Tracked<'a> {
    world: &'a World,
    settings: &'a Settings,
    /// It is among the inputs already. Most parts of an outbound ask for it.
    noted_mesh: Option<&'a Arc<Resource>>,
    /// What is looked at by way of references.
    pub(crate) reader: Reader,
    inputs: RefCell<Vec<Input>>,
    /// Of what was remembered.
    others: RefCell<Vec<Arc<Trace>>>,
}

/// What something was made from.
pub(crate) struct Trace {
    /// The latest tick at which what was made is known to be up to date.
    tick: AtomicU64,
    /// Nothing but these and the parts decides whether it is still right.
    inputs: Box<[Input]>,
    /// Whom it concerns further on.
    reads: Box<[Read]>,
    /// Of what was remembered and went into it.
    parts: Box<[Arc<Trace>]>,
    /// Of the reads, those of the parts included.
    pub(crate) print: u64,
    /// A change of a Dataplane may change some input.
    of_dataplanes: bool,
    /// It has a bit for the topic of each input, also of those of the parts.
    topics: u64,
}

impl Trace {
    fn new(
        tick: u64,
        inputs: Box<[Input]>,
        reads: Box<[Read]>,
        parts: Box<[Arc<Trace>]>,
    ) -> Arc<Trace> {
        let of_dataplanes =
            inputs.iter().any(Input::is_of_dataplanes) || parts.iter().any(|t| t.of_dataplanes);
        let print = parts
            .iter()
            .fold(print(&reads), |p, t| p.wrapping_add(t.print));
        let own = inputs.iter().fold(0, |all, input| match input {
            Input::Anything => u64::MAX,
            _ => all | 1 << input.topic(),
        });
        let topics = parts.iter().fold(own, |all, part| all | part.topics);
        Arc::new(Trace {
            tick: tick.into(),
            inputs,
            reads,
            parts,
            print,
            of_dataplanes,
            topics,
        })
    }
    /// Several as one. All are right at this tick.
    pub(crate) fn of_all(tick: u64, parts: impl IntoIterator<Item = Arc<Trace>>) -> Arc<Trace> {
        Trace::new(
            tick,
            Box::default(),
            Box::default(),
            parts.into_iter().collect(),
        )
    }
    /// The bytes that it keeps alive, about. It has a share in each part, because a part that lists
    /// every service of the mesh can outlive the entry that made it.
    pub(super) fn weight(&self) -> usize {
        let shares = self
            .parts
            .iter()
            .map(|part| part.own_weight() / Arc::strong_count(part));
        self.own_weight() + shares.sum::<usize>()
    }
    fn own_weight(&self) -> usize {
        size_of::<Trace>()
            + (size_of::<Input>() + weight::ALLOCATION) * self.inputs.len()
            + (size_of::<Read>() + weight::ALLOCATION) * self.reads.len()
            + weight::of_slice(&self.parts)
    }
    pub(crate) fn tick(&self) -> u64 {
        self.tick.load(Ordering::Relaxed)
    }
    /// What was made is up to date at this tick.
    pub(super) fn is_right(&self, tick: u64, clock: &RwLock<Clock>) -> bool {
        self.tick() == tick
            || self.has_stayed(tick, &clock.read().unwrap_or_else(PoisonError::into_inner))
    }
    fn has_stayed(&self, tick: u64, clock: &Clock) -> bool {
        let known = self.tick();
        // Up to date at the one tick, and nothing has changed between the two: then at the other
        // too, whichever is earlier.
        let right = known == tick
            || clock.last_change_of_topics(self.topics) <= known.min(tick)
            || (clock.last_change(&self.inputs) <= known.min(tick)
                && self.parts.iter().all(|t| t.has_stayed(tick, clock)));
        if right && known < tick {
            self.tick.fetch_max(tick, Ordering::Relaxed);
        }
        right
    }
    /// Adds its reads, and those of its parts.
    pub(super) fn add_reads<'t>(&'t self, to: &mut BTreeSet<&'t Read>) {
        // The print is 0 if no part has reads. The list of a mesh's virtual services has thousands
        // of such parts.
        if self.print != 0 {
            to.extend(&self.reads);
            self.parts.iter().for_each(|t| t.add_reads(to));
        }
    }
    /// Visits its inputs, and those of its parts.
    pub(crate) fn each_input(&self, visit: &mut dyn FnMut(&Input)) {
        self.inputs.iter().for_each(&mut *visit);
        self.parts.iter().for_each(|part| part.each_input(visit));
    }

    /// Adds its lookups of Dataplanes, and those of its parts.
    pub(crate) fn add_instances(&self, to: &mut BTreeSet<Instances>) {
        to.extend(
            self.inputs
                .iter()
                .filter(|input| input.is_of_dataplanes())
                .cloned()
                .map(Instances),
        );
        self.parts
            .iter()
            .filter(|t| t.of_dataplanes)
            .for_each(|t| t.add_instances(to));
    }

    /// Adds what of it depends on Dataplanes, and as little else as can be told apart.
    fn add_of_dataplanes(self: &Arc<Self>, to: &mut Vec<Arc<Trace>>) {
        if self.inputs.iter().any(Input::is_of_dataplanes) {
            to.push(self.clone());
        } else {
            self.parts
                .iter()
                .filter(|t| t.of_dataplanes)
                .for_each(|t| t.add_of_dataplanes(to));
        }
    }
}

impl<'a> Tracked<'a> {
    /// Nothing has been read.
    pub(crate) fn new(world: &'a World, settings: &'a Settings) -> Self {
        Tracked {
            world,
            settings,
            noted_mesh: None,
            reader: Reader::default(),
            inputs: RefCell::default(),
            others: RefCell::default(),
        }
    }
    /// The same after a read of this Mesh.
    pub(crate) fn with_mesh(self, name: &str) -> Self {
        Tracked {
            noted_mesh: self.mesh(name),
            ..self
        }
    }
    /// What has been read at this tick; to be asked at the end.
    pub(crate) fn trace(&self, tick: u64) -> Arc<Trace> {
        let mut inputs = self.inputs.take();
        let mut parts = self.others.take();
        inputs.sort_unstable();
        inputs.dedup();
        parts.sort_unstable_by_key(Arc::as_ptr);
        parts.dedup_by(|a, b| Arc::ptr_eq(a, b));
        Trace::new(
            tick,
            inputs.into(),
            self.reader.take().into_iter().collect(),
            parts.into(),
        )
    }
    /// What has been read by way of references; to be asked at the end. `failed`: the generation
    /// ended early.
    pub(crate) fn reach(&self, failed: bool) -> Reach {
        Reach {
            reads: Reads::new(self.reader.take(), self.others.take()),
            unknown: failed,
        }
    }
    /// What depends on Dataplanes, of what was remembered. `None`: something else does too.
    pub(crate) fn on_dataplanes(&self) -> Option<Vec<Arc<Trace>>> {
        let mut all = Vec::new();
        self.others
            .borrow()
            .iter()
            .filter(|t| t.of_dataplanes)
            .for_each(|t| t.add_of_dataplanes(&mut all));
        (!self.inputs.borrow().iter().any(Input::is_of_dataplanes)).then_some(all)
    }
    /// Notes what was read by other means.
    pub(crate) fn note(&self, input: Input) {
        self.inputs.borrow_mut().push(input);
    }
    /// Notes what something was made from that is used here.
    pub(crate) fn note_all(&self, trace: Arc<Trace>) {
        self.others.borrow_mut().push(trace);
    }
    /// The same, and nothing has been read.
    pub(crate) fn again(&self) -> Tracked<'a> {
        Tracked::new(self.world, self.settings)
    }
    /// Not recorded: whoever reads notes it.
    pub(crate) fn unrecorded(&self) -> &'a World {
        self.world
    }
    /// Of the control plane. Not recorded but for names, see [`Tracked::resolve`]: whatever else
    /// changes makes everything new.
    pub(crate) fn settings(&self) -> &'a Settings {
        self.settings
    }
    /// By kind, mesh and name.
    pub(crate) fn find(&self, kind: Kind, mesh: &str, name: &str) -> Option<&'a Arc<Resource>> {
        let key = Key::new(kind, mesh, name);
        let found = self.world.get(&key);
        // A trace outlives this call, so it shares the names of the stored key.
        self.note(Input::Resource(found.map_or(key, |it| it.key.clone())));
        found
    }
    /// A mesh.
    pub(crate) fn mesh(&self, name: &str) -> Option<&'a Arc<Resource>> {
        let noted = self.noted_mesh.filter(|mesh| mesh.name() == name);
        noted.or_else(|| self.find(Kind::Mesh, "", name))
    }
    /// All of a kind in a mesh, ordered by name.
    pub(crate) fn list_in(
        &self,
        kind: Kind,
        mesh: &str,
    ) -> impl Iterator<Item = &'a Arc<Resource>> + use<'a> {
        self.note(Input::All(kind, mesh.into()));
        self.world.list_in(kind, mesh)
    }
    /// Dataplanes by service, ordered by name.
    pub(crate) fn dataplanes_of_service(
        &self,
        mesh: &str,
        service: &str,
    ) -> impl Iterator<Item = &'a Arc<Resource>> + use<'a> {
        self.note(Input::Service(mesh.into(), service.into()));
        self.world.dataplanes_of_service(mesh, service)
    }
    /// Status of a resource that was read, with the fast-changing part.
    pub(crate) fn status_of(&self, r: &Resource) -> Value {
        self.note(Input::Status(r.key.clone()));
        self.world.status_of(r)
    }
    /// The destination with this identifier. The planner is told.
    pub(crate) fn find_by_kri(&self, kri: &Kri) -> Option<&'a Arc<Resource>> {
        let found = find_by_kri(self.world, kri);
        // Under its own name it is found whatever others there are.
        self.note(match found {
            Some(r) if r.name() == kri.name => Input::Resource(r.key.clone()),
            _ => Input::All(kri.kind, kri.mesh.as_str().into()),
        });
        found.into_iter().for_each(|r| self.reader.found(r));
        found
    }
    /// What a reference in a policy's conf means. The planner is told what it looks for.
    pub(crate) fn resolve_backend_ref(
        &self,
        origin: &Resource,
        r: &BackendRef,
        site: Option<CallSite<'_>>,
    ) -> Option<Backend> {
        let target = &r.target_ref;
        if let Some(kind) = target.kind.resource().filter(|_| r.is_real()) {
            self.reader.destination(kind, &target.name, &target.labels);
            if !target.labels.is_empty() {
                self.note(Input::All(kind, origin.mesh().into()));
                // The search below looks at these.
                let candidates = self.world.candidates(kind, origin.mesh(), &target.labels);
                ikada_policy::budget::steps(candidates.count() / 4);
            }
        }
        let backend = resolve_backend_ref_at(self.world, origin, r, site);
        if let Some(Backend::Legacy(tags)) = &backend {
            tags.get(TAG_SERVICE)
                .filter(|s| !s.is_empty())
                .into_iter()
                .for_each(|service| self.reader.service(service));
        }
        backend
    }
    /// An address as an IP: itself, or the first that the control plane resolved it to.
    pub(crate) fn resolve<'b>(&self, address: &'b str) -> Option<&'b str>
    where
        'a: 'b,
    {
        if address.parse::<IpAddr>().is_ok() {
            return Some(address);
        }
        self.resolved(address).map(HostAddresses::first)
    }
}

impl<'a> WorldReader<'a> for &Tracked<'a> {
    fn world(self) -> &'a World {
        self.world
    }

    fn record(self, mesh: &str, input: TopologyInput<'_>) {
        self.note(match input {
            TopologyInput::Dataplane(name) => {
                Input::Resource(Key::new(Kind::Dataplane, mesh, name))
            }
            TopologyInput::DataplanesOfService(name) => Input::Service(mesh.into(), name.into()),
            TopologyInput::Offers(service) => Input::Offered(mesh.into(), service.into()),
            TopologyInput::MeshIdentities => Input::All(Kind::MeshIdentity, mesh.into()),
            TopologyInput::ZoneProxies => {
                self.reader.read(Read::ZoneProxies);
                Input::ZoneProxies
            }
            TopologyInput::MeshZoneAddresses => {
                self.reader.read(Read::MeshZoneProxies);
                Input::All(Kind::MeshZoneAddress, mesh.into())
            }
        });
    }

    fn dataplanes_by_tags(self, mesh: &str, tags: &Tags) -> ResourceIter<'a> {
        if let Some(service) = tags.get(TAG_SERVICE) {
            return Box::new(self.dataplanes_of_service(mesh, service));
        }
        let Some(tag) = self.world.rarest_tag(mesh, tags) else {
            return Box::new(self.list_in(Kind::Dataplane, mesh));
        };
        self.note(Input::Tag(mesh.into(), tag));
        Box::new(self.world.dataplanes_with_tag(mesh, tag))
    }

    fn dataplanes_by_labels(self, mesh: &str, labels: &Tags) -> ResourceIter<'a> {
        self.note(
            match (self.world.rarest_tag(mesh, labels), labels.iter().next()) {
                (Some(tag), _) => Input::Tag(mesh.into(), tag),
                (None, Some((k, v))) => {
                    Input::Label(mesh.into(), k.as_str().into(), v.as_str().into())
                }
                (None, None) => Input::All(Kind::Dataplane, mesh.into()),
            },
        );
        let found = Vec::from_iter(self.world.dataplanes_with_labels(mesh, labels));
        Box::new(found.into_iter())
    }
}

impl<'a> ZoneReader<'a> for &Tracked<'a> {
    fn resolved(self, name: &str) -> Option<&'a HostAddresses> {
        self.note(Input::Host(name.into()));
        self.settings.hosts.get(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::Json;
    use serde_json::json;

    #[test]
    fn the_counts_of_a_service_are_no_input_but_its_address_is() {
        let key = Key::new(Kind::MeshService, "m", "web");
        let overlay = |status: &Value| {
            let mut resource = Resource::new(key.clone(), Json::default());
            resource.status = Json::from_value(status);
            Some(Arc::new(resource))
        };
        let changed = |before: &Value, after: &Value| {
            Input::changed_by(
                &Change {
                    before: overlay(before),
                    after: overlay(after),
                },
                true,
            )
        };
        let [one, two] = [1, 2].map(|total| json!({"dataplaneProxies": {"total": total}}));
        let addressed = json!({"dataplaneProxies": {"total": 1}, "vips": [{"ip": "241.0.0.1"}]});
        assert_eq!(changed(&one, &two), []);
        assert_eq!(changed(&one, &addressed), [Input::Status(key.clone())]);
        assert_eq!(changed(&addressed, &one), [Input::Status(key.clone())]);
    }
}
