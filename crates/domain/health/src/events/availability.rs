//! Notices when a service loses its last ready instance, fails over, or a zone is drained.
//!
//! It reads the resources from which endpoints are generated, and no insights. A proxy that only
//! reconnects therefore changes nothing. A subject has events only after it was seen to work, so a
//! new service has none.

use super::Journal;
use ikada_api_types::{
    batch::ResourceId,
    events::{Event, EventKind},
};
use ikada_model::{
    Dataplane, Kind, Mesh, MeshService, Resource, Timestamp,
    kinds::{
        label_selector::LabelSelector, mesh_multi_zone_service::MeshMultiZoneService, zone::Zone,
        zone_ingress::ZoneIngress,
    },
    kri::fnv1a64,
    labels::DISPLAY_NAME,
    mesh::MeshServicesMode,
};
use ikada_topology::is_from_global;
use ikada_world::{Change, ChangeSet, World};
use serde::Deserialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The type of an event's resource for a `kuma.io/service`, which is not stored.
pub const TAGGED_SERVICE: &str = "Service";
/// The port of the inbound that a Pod without a Service has.
const PLACEHOLDER_PORT: u32 = 49151;
/// A retired service never comes back. Beyond this many faults, the older half is forgotten.
const MAX_FAULTS: usize = 50_000;

/// What is watched. The order is that of the events of one change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SubjectKind {
    MeshService,
    Tag,
    MultiZoneFailover,
    TagFailover,
    Zone,
}

impl SubjectKind {
    const ALL: [SubjectKind; 5] = [
        Self::MeshService,
        Self::Tag,
        Self::MultiZoneFailover,
        Self::TagFailover,
        Self::Zone,
    ];

    fn resource_type(self) -> &'static str {
        match self {
            Self::MeshService => Kind::MeshService.name(),
            Self::Tag | Self::TagFailover => TAGGED_SERVICE,
            Self::MultiZoneFailover => Kind::MeshMultiZoneService.name(),
            Self::Zone => Kind::Zone.name(),
        }
    }

    fn event_kind(self, is_faulty: bool) -> EventKind {
        match (self, is_faulty) {
            (Self::MeshService | Self::Tag, true) => EventKind::ServiceDown,
            (Self::MeshService | Self::Tag, false) => EventKind::ServiceUp,
            (Self::MultiZoneFailover | Self::TagFailover, true) => EventKind::FailoverBegan,
            (Self::MultiZoneFailover | Self::TagFailover, false) => EventKind::FailoverEnded,
            (Self::Zone, true) => EventKind::ZoneDrained,
            (Self::Zone, false) => EventKind::ZoneEnabled,
        }
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct WatchedSubject {
    kind: SubjectKind,
    mesh: Arc<str>,
    name: Arc<str>,
}

/// What the stored resources say about a subject.
#[derive(PartialEq)]
enum SubjectState {
    Working,
    /// It is down, has failed over or is drained. The text is the message of the event.
    Faulty(String),
    /// It would fail over, but no other zone can take its calls.
    NoStandby,
    /// It is deleted or not watched.
    Absent,
}

fn is_available(service: &Resource) -> bool {
    service
        .view::<MeshService>()
        .is_some_and(|spec| spec.state == "Available")
}

/// A headless Service has a MeshService for each Pod, which is down at each restart.
fn is_of_one_pod(service: &Resource) -> bool {
    service.is_derived_from_kubernetes()
        && service
            .view::<MeshService>()
            .is_some_and(|spec| spec.selector.dataplane_ref.is_some())
}

fn ready_tags(proxy: &Resource) -> impl Iterator<Item = &str> {
    let dataplane = proxy.view::<Dataplane>().into_iter();
    dataplane
        .flat_map(|dataplane| &dataplane.networking.inbound)
        .filter(|inbound| inbound.is_healthy() && inbound.port != PLACEHOLDER_PORT)
        .filter_map(|inbound| inbound.service())
}

/// An ingress of another zone that advertises an address or is closed.
fn remote_ingress(resource: &Resource) -> Option<&ZoneIngress> {
    resource
        .view::<ZoneIngress>()
        .filter(|ingress| ingress.advertised().is_some() || ingress.networking.closed)
        .filter(|_| is_from_global(resource))
}

/// Those to which the clients of this zone have a path.
fn remote_ingresses(world: &World) -> impl Iterator<Item = &ZoneIngress> {
    let own = world.list(Kind::ZoneIngress);
    let own = own.filter(|it| !is_from_global(it));
    let own = Vec::from_iter(own.filter_map(|it| it.view::<ZoneIngress>()));

    world
        .list(Kind::ZoneIngress)
        .filter_map(|it| remote_ingress(it))
        .filter(move |remote| {
            !remote.networking.closed || own.iter().any(|it| it.tunnel_port(&remote.zone).is_some())
        })
}

fn selector_of(service: &Resource) -> Option<&LabelSelector> {
    Some(
        &service
            .view::<MeshMultiZoneService>()?
            .selector
            .mesh_service,
    )
}

impl SubjectState {
    fn of_service(is_ready: bool) -> SubjectState {
        if is_ready {
            SubjectState::Working
        } else {
            SubjectState::Faulty("it has lost its last ready instance in this zone".to_owned())
        }
    }

    fn of_failover<'a>(standby_zones: impl Iterator<Item = &'a str>) -> SubjectState {
        let zones = Vec::from_iter(BTreeSet::from_iter(standby_zones)).join(", ");
        if zones.is_empty() {
            return SubjectState::NoStandby;
        }
        SubjectState::Faulty(format!(
            "it has no ready instance in this zone, so its calls can go only to {zones}"
        ))
    }
}

impl WatchedSubject {
    fn new(kind: SubjectKind, mesh: &str, name: &str) -> WatchedSubject {
        WatchedSubject {
            kind,
            mesh: mesh.into(),
            name: name.into(),
        }
    }

    fn of_event(event: &Event) -> Option<WatchedSubject> {
        let id = event.resource.as_ref()?;
        let kind = SubjectKind::ALL.into_iter().find(|kind| {
            kind.resource_type() == id.kind
                && [kind.event_kind(true), kind.event_kind(false)].contains(&event.kind)
        })?;
        Some(WatchedSubject::new(kind, &id.mesh, &id.name))
    }

    fn state(&self, world: &World) -> SubjectState {
        let state = match self.kind {
            SubjectKind::MeshService => world
                .find(Kind::MeshService, &self.mesh, &self.name)
                .filter(|service| !is_from_global(service) && !is_of_one_pod(service))
                .map(|service| SubjectState::of_service(is_available(service))),
            SubjectKind::Tag | SubjectKind::TagFailover => self.state_of_tag(world),
            SubjectKind::MultiZoneFailover => self.state_of_multi_zone(world),
            SubjectKind::Zone => self.state_of_zone(world),
        };
        state.unwrap_or(SubjectState::Absent)
    }

    fn state_of_zone(&self, world: &World) -> Option<SubjectState> {
        let zone = world.find(Kind::Zone, "", &self.name)?;
        Some(
            if Zone::deserialize(zone.spec.value()).ok()?.enabled == Some(false) {
                SubjectState::Faulty("it was disabled, so other zones no longer call it".to_owned())
            } else {
                SubjectState::Working
            },
        )
    }

    fn state_of_tag(&self, world: &World) -> Option<SubjectState> {
        let WatchedSubject { kind, mesh, name } = self;
        if world.mesh(mesh)?.view::<Mesh>()?.mesh_services.mode == MeshServicesMode::Exclusive {
            return None;
        }
        let mut instances = world.dataplanes_of_service(mesh, name);
        if instances.any(|proxy| ready_tags(proxy).any(|tag| tag == &**name)) {
            return Some(SubjectState::Working);
        }

        if *kind == SubjectKind::TagFailover {
            let offering = remote_ingresses(world).filter(|ingress| {
                ingress
                    .offers(mesh, name)
                    .any(|offer| !offer.is_last_resort)
            });
            return Some(SubjectState::of_failover(
                offering.map(|ingress| ingress.zone.as_str()),
            ));
        }

        // Its MeshService has the event. On Kubernetes, that of `web_shop_svc_80` is `web.shop`.
        let stored = name
            .split_once("_svc_")
            .map_or(name.to_string(), |(name, _)| name.replace('_', "."));
        world
            .find(Kind::MeshService, mesh, &stored)
            .is_none()
            .then(|| SubjectState::of_service(false))
    }

    fn state_of_multi_zone(&self, world: &World) -> Option<SubjectState> {
        let mesh = &*self.mesh;
        let mut named = world.with_display_name(Kind::MeshMultiZoneService, mesh, &self.name);
        let selector = selector_of(named.next()?)?;
        let mut members: Vec<_> = match selector.match_labels.get(DISPLAY_NAME) {
            Some(name) => world
                .with_display_name(Kind::MeshService, mesh, name)
                .collect(),
            None => world
                .candidates(Kind::MeshService, mesh, &selector.match_labels)
                .collect(),
        };
        members.retain(|member| selector.selects(&member.labels) && is_available(member));
        if members.iter().any(|member| !is_from_global(member)) {
            return Some(SubjectState::Working);
        }

        let reachable = members.iter().map(|member| member.zone()).filter(|zone| {
            remote_ingresses(world).any(|ingress| ingress.zone == *zone)
                || world
                    .list_in(Kind::MeshZoneAddress, mesh)
                    .any(|address| address.zone() == *zone)
        });
        Some(SubjectState::of_failover(reachable))
    }

    /// The event for reaching a state. Its id is the same on each node that sees it at `index`.
    fn event(&self, state: SubjectState, index: u64, time: Timestamp) -> Event {
        let is_zone = self.kind == SubjectKind::Zone;
        let kind = self
            .kind
            .event_kind(matches!(state, SubjectState::Faulty(_)));
        let message = match &state {
            SubjectState::Faulty(message) => message,
            SubjectState::Working if is_zone => "it was enabled, so other zones call it again",
            SubjectState::Working => "it has a ready instance in this zone again",
            SubjectState::NoStandby => "no other zone offers a ready instance any more",
            SubjectState::Absent => "it no longer exists",
        };
        let resource = ResourceId {
            kind: self.kind.resource_type().to_owned(),
            mesh: self.mesh.to_string(),
            name: self.name.to_string(),
        };

        let id =
            fnv1a64(&[format!("{index} {} {} {resource}", time.seconds(), kind.name()).as_str()]);
        Event {
            zone: if is_zone {
                resource.name.clone()
            } else {
                String::new()
            },
            resource: Some(resource),
            ..Event::new(format!("{id:016x}"), kind, time, message.to_owned())
        }
    }
}

/// The last known state of a zone's services, or of a global's zones.
#[derive(Default)]
pub struct AvailabilityTracker {
    is_global: bool,
    /// The subjects that worked when they were last evaluated.
    working: BTreeSet<WatchedSubject>,
    /// The subjects that have stopped working.
    faults: BTreeMap<WatchedSubject, SubjectFault>,
    /// The names of MeshMultiZoneServices, by the hash of their mesh and of one label that they
    /// require.
    multi_zone: BTreeMap<u64, BTreeSet<Arc<str>>>,
}

struct SubjectFault {
    since: Timestamp,
    /// An event has reported it, and none has ended it.
    is_reported: bool,
}

/// The newest event of each subject.
fn latest_events(journal: &Journal) -> BTreeMap<WatchedSubject, &Event> {
    let mut latest = BTreeMap::new();
    latest.extend(
        journal
            .events
            .iter()
            .filter_map(|event| Some((WatchedSubject::of_event(event)?, event))),
    );
    latest
}

/// What a follower has `seen` after the last event that any leader has `recorded`.
pub fn unrecorded_events(recorded: &Journal, mut seen: Journal) -> Journal {
    let newest = recorded.events.iter().map(|event| event.time).max();
    let latest = latest_events(recorded).into_iter();
    let mut kinds = BTreeMap::from_iter(latest.map(|(subject, event)| (subject, event.kind)));

    seen.events.retain(|event| {
        Some(event.time) > newest
            && WatchedSubject::of_event(event)
                .is_some_and(|subject| kinds.insert(subject, event.kind) != Some(event.kind))
    });
    seen
}

impl AvailabilityTracker {
    /// Starts from the present state, which causes no events.
    pub fn new(world: &World, is_global: bool) -> AvailabilityTracker {
        let mut tracker = AvailabilityTracker {
            is_global,
            ..AvailabilityTracker::default()
        };
        tracker.update_all(world, Timestamp::default());
        tracker
    }

    /// Continues where a journal ends, and returns what has changed since for its subjects.
    pub fn resume(&mut self, world: &World, journal: &Journal, now: Timestamp) -> Vec<Event> {
        let mut subjects = BTreeSet::new();
        for (subject, event) in latest_events(journal) {
            let was_faulty = event.kind == subject.kind.event_kind(true);
            let is_faulty = matches!(subject.state(world), SubjectState::Faulty(_));
            // The event for this change may have been recorded, and dropped since.
            if was_faulty != is_faulty && journal.dropped_until >= Some(event.time.seconds()) {
                continue;
            }

            let fault = SubjectFault {
                since: event.time,
                is_reported: was_faulty,
            };
            self.faults.insert(subject.clone(), fault);
            subjects.insert(subject);
        }
        self.evaluate(world, subjects, world.index(), now)
    }

    /// Evaluates everything, and returns what has changed.
    pub fn update_all(&mut self, world: &World, now: Timestamp) -> Vec<Event> {
        let kinds: &[Kind] = if self.is_global {
            &[Kind::Zone]
        } else {
            &[
                Kind::Dataplane,
                Kind::MeshService,
                Kind::MeshMultiZoneService,
            ]
        };
        let mut subjects =
            BTreeSet::from_iter(self.working.iter().chain(self.faults.keys()).cloned());

        self.multi_zone.clear();
        for resource in kinds.iter().flat_map(|kind| world.list(*kind)) {
            let created = Change {
                before: None,
                after: Some(Arc::clone(resource)),
            };
            self.add_affected(&created, &mut subjects);
        }
        self.evaluate(world, subjects, world.index(), now)
    }

    /// Evaluates what an entry of the log can affect, and returns what has changed.
    pub fn update(&mut self, world: &World, changes: &ChangeSet) -> Vec<Event> {
        let mut subjects = BTreeSet::new();
        for change in &changes.policy {
            self.add_affected(change, &mut subjects);
        }
        self.evaluate(world, subjects, changes.index, changes.time)
    }

    fn add_affected(&mut self, change: &Change, subjects: &mut BTreeSet<WatchedSubject>) {
        let Some(key) = change
            .key()
            .filter(|key| self.is_global == (key.kind == Kind::Zone))
        else {
            return;
        };
        let versions = [change.before.as_deref(), change.after.as_deref()];
        let subject = |kind, name: &str| WatchedSubject::new(kind, &key.mesh, name);

        match key.kind {
            Kind::Zone => subjects.extend([subject(SubjectKind::Zone, &key.name)]),
            Kind::Dataplane => {
                for tag in versions.into_iter().flatten().flat_map(ready_tags) {
                    subjects.insert(subject(SubjectKind::Tag, tag));
                    subjects.insert(subject(SubjectKind::TagFailover, tag));
                }
            }
            Kind::MeshService => {
                subjects.insert(subject(SubjectKind::MeshService, &key.name));
                let [before, after] =
                    versions.map(|it| it.filter(|it| is_available(it)).map(|it| &it.labels));
                if before != after {
                    let names = versions
                        .into_iter()
                        .flatten()
                        .flat_map(|it| self.selecting(it));
                    subjects
                        .extend(names.map(|name| subject(SubjectKind::MultiZoneFailover, name)));
                }
            }
            Kind::MeshMultiZoneService => {
                self.index_multi_zone(change);
                let names = versions.into_iter().flatten().map(Resource::display_name);
                subjects.extend(names.map(|name| subject(SubjectKind::MultiZoneFailover, name)));
            }
            Kind::ZoneIngress if !self.faults.is_empty() => {
                let [before, after] = versions.map(|it| it.and_then(remote_ingress));
                let changed = ZoneIngress::changed_services([before, after]).into_iter();
                subjects.extend(
                    changed.map(|(mesh, tag)| {
                        WatchedSubject::new(SubjectKind::TagFailover, mesh, tag)
                    }),
                );
                if before.is_some() != after.is_some() {
                    subjects.extend(self.multi_zone_faults());
                }
            }
            Kind::MeshZoneAddress => subjects.extend(self.multi_zone_faults()),
            _ => {}
        }
    }

    fn multi_zone_faults(&self) -> impl Iterator<Item = WatchedSubject> {
        self.faults
            .keys()
            .filter(|it| it.kind == SubjectKind::MultiZoneFailover)
            .cloned()
    }

    /// At least the MeshMultiZoneServices that select a MeshService.
    fn selecting(&self, service: &Resource) -> impl Iterator<Item = &Arc<str>> {
        let labels = service.labels.iter().map(Some).chain([None]);
        labels
            .filter_map(|label| self.multi_zone.get(&hash_label(service.mesh(), label)))
            .flatten()
    }

    fn index_multi_zone(&mut self, change: &Change) {
        if let Some(old) = &change.before {
            for hash in index_keys(old) {
                let names = self.multi_zone.entry(hash).or_default();
                names.remove(old.display_name());
                if names.is_empty() {
                    self.multi_zone.remove(&hash);
                }
            }
        }

        // The least used label keeps the lists short if all selectors share another one.
        if let Some(new) = &change.after
            && let Some(hash) =
                index_keys(new).min_by_key(|hash| self.multi_zone.get(hash).map(BTreeSet::len))
        {
            self.multi_zone
                .entry(hash)
                .or_default()
                .insert(new.display_name().into());
        }
    }

    fn evaluate(
        &mut self,
        world: &World,
        subjects: BTreeSet<WatchedSubject>,
        index: u64,
        mut time: Timestamp,
    ) -> Vec<Event> {
        let mut events = Vec::new();
        for subject in subjects {
            let state = subject.state(world);
            if self.advance(&subject, &state, time) {
                events.push(subject.event(state, index, time));
                // Readers sort by the time, so a nanosecond keeps the order.
                time.0 += 1;
            }
        }

        if self.faults.len() > MAX_FAULTS {
            let mut times = Vec::from_iter(self.faults.values().map(|fault| fault.since));
            let (_, median, _) = times.select_nth_unstable(self.faults.len() / 2);
            self.faults.retain(|_, fault| fault.since > *median);
        }
        events
    }

    /// Records the state of a subject. Returns true if reaching it is an event.
    fn advance(&mut self, subject: &WatchedSubject, state: &SubjectState, time: Timestamp) -> bool {
        let fault = self.faults.remove(subject);
        let is_known = self.working.remove(subject) || fault.is_some();
        let was_reported = fault.as_ref().is_some_and(|fault| fault.is_reported);

        match (state, subject.kind) {
            (SubjectState::Working, _) => {
                self.working.insert(subject.clone());
                was_reported
            }
            // A generated MeshService is deleted during a long outage, and returns at its end.
            (SubjectState::Absent, SubjectKind::MeshService) => {
                self.faults.extend(
                    fault
                        .filter(|it| it.is_reported)
                        .map(|it| (subject.clone(), it)),
                );
                false
            }
            (SubjectState::Absent, SubjectKind::Tag | SubjectKind::Zone) => false,
            (SubjectState::Absent, _) => was_reported,
            (SubjectState::Faulty(_) | SubjectState::NoStandby, kind) => {
                let is_reported = *state != SubjectState::NoStandby;
                if is_known || kind == SubjectKind::Zone {
                    let since = fault.map_or(time, |fault| fault.since);
                    self.faults
                        .insert(subject.clone(), SubjectFault { since, is_reported });
                }
                is_known && is_reported != was_reported
            }
        }
    }
}

fn hash_label(mesh: &str, label: Option<(&String, &String)>) -> u64 {
    let (key, value) = label.map_or(("", ""), |(key, value)| (key.as_str(), value.as_str()));
    fnv1a64(&[mesh, key, value])
}

/// The keys under which a MeshMultiZoneService can be indexed.
fn index_keys(service: &Resource) -> impl Iterator<Item = u64> {
    let labels = selector_of(service).into_iter().flat_map(|selector| {
        let required = &selector.match_labels;
        required
            .iter()
            .map(Some)
            .chain(required.is_empty().then_some(None))
    });
    labels.map(|label| hash_label(service.mesh(), label))
}
