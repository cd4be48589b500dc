//! `GET /_events` merges the stored journals with the version history.

use super::versions;
use crate::base::{auth::Action, call::Call, error::ApiError, list::Page, reply::Json};
use ikada_api_types::{
    events::{Event, EventKind, MissingEvents, MissingReason, Timeline},
    history::{HistoryChange, HistoryEntry, HistorySource},
};
use ikada_health::{
    events::{Class, Record, Source, TAGGED_SERVICE, stored_proxy},
    zone::ZoneHealth,
};
use ikada_model::{Kind, Timestamp, escape::escape, go::parse_duration, now};
use ikada_world::{World, versions::is_versioned_kind};
use std::{cmp::Reverse, collections::BTreeSet};

/// A zone opens the stream for its events at most so many seconds before that of the sync.
const OPENING_SECONDS: i64 = 10;

/// Which events a request lists.
struct Filter<'a> {
    since: Timestamp,
    mesh: Option<&'a str>,
    zone: Option<&'a str>,
    name: Option<&'a str>,
    /// If it is empty, all kinds are listed.
    kinds: Vec<&'a str>,
}

fn parse_since(text: &str, now: Timestamp) -> Result<Timestamp, ApiError> {
    let ago = parse_duration(text).ok().filter(|nanos| *nanos >= 0);
    ago.map(|nanos| Timestamp(now.0.saturating_sub(nanos).max(0)))
        .or_else(|| Timestamp::parse(text).ok())
        .ok_or_else(|| {
            ApiError::bad_request(
                "bad request: \"since\" must be a duration such as 15m, or a time such as \
                 2026-01-31T08:00:00Z",
            )
        })
}

impl<'a> Filter<'a> {
    fn parse(call: &'a Call, now: Timestamp) -> Result<Self, ApiError> {
        let text = |name| call.query.non_empty(name);
        let since = text("since").map(|text| parse_since(text, now));
        let mut kinds: Vec<&str> = call.query.all("kind").filter(|k| !k.is_empty()).collect();
        kinds.sort_unstable();
        kinds.dedup();
        if let Some(unknown) = kinds.iter().find(|kind| !EventKind::NAMES.contains(kind)) {
            return Err(ApiError::bad_request(format!(
                "bad request: there is no kind of event {unknown:?}; the kinds are {}",
                EventKind::NAMES.join(", ")
            )));
        }
        Ok(Filter {
            since: since.transpose()?.unwrap_or(Timestamp::ZERO),
            mesh: text("mesh"),
            zone: text("zone"),
            name: text("name"),
            kinds,
        })
    }

    fn accepts_kind(&self, kind: EventKind) -> bool {
        self.kinds.is_empty() || self.kinds.contains(&kind.name())
    }

    fn accepts_zone(&self, zone: &str) -> bool {
        self.zone.is_none_or(|wanted| wanted == zone)
    }

    /// What belongs to no mesh, such as an ingress or a zone, affects every mesh.
    fn accepts(&self, event: &Event) -> bool {
        let resource = event.resource.as_ref();
        let mesh = resource.map_or("", |id| &id.mesh);
        event.last_time >= self.since
            && self.accepts_kind(event.kind)
            && self.accepts_zone(&event.zone)
            && self.mesh.is_none_or(|own| own == mesh || mesh.is_empty())
            && self
                .name
                .is_none_or(|name| resource.is_some_and(|id| id.name == name))
    }

    /// The caller must be allowed to list something that has events. Each event is filtered
    /// besides.
    fn require_access(&self, call: &Call) -> Result<(), ApiError> {
        let list = |kind: Kind| Action::list(kind, self.mesh.filter(|_| kind.is_mesh_scoped()));
        let has_events = |kind: &Kind| {
            is_versioned_kind(*kind)
                || kind.descriptor().is_proxy()
                || kind.descriptor().is_destination()
                || *kind == Kind::Zone
        };
        let listable = Kind::all()
            .filter(has_events)
            .find(|kind| call.caller.may(list(*kind)));
        call.caller
            .require(list(listable.unwrap_or(Kind::Dataplane)))
    }
}

/// An event is for those who may read its resource. One without a resource is for administrators.
fn is_visible(call: &Call, world: &World, event: &Event, is_global: bool) -> bool {
    if let Some(id) = event
        .resource
        .as_ref()
        .filter(|id| id.kind == TAGGED_SERVICE)
    {
        let mut instances = world.dataplanes_of_service(&id.mesh, &id.name);
        return call.caller.reads_all(Kind::Dataplane, Some(&id.mesh))
            || instances.any(|it| (!is_global || it.zone() == event.zone) && call.caller.sees(it));
    }
    let Some(key) = event.resource.as_ref().and_then(|id| id.key()) else {
        return call.caller.may(Action::Cluster);
    };
    // The event has the name that the service has on the global.
    if key.kind == Kind::MeshMultiZoneService {
        let mut named = world.with_display_name(key.kind, &key.mesh, &key.name);
        return call.caller.reads_all(key.kind, Some(&key.mesh))
            || named
                .next()
                .is_some_and(|service| call.caller.sees(service));
    }
    if !is_global || key.kind == Kind::Zone {
        return call.caller.reads(&key);
    }
    // The name is that in the zone, and may be another proxy's on the global.
    call.caller.reads_all(key.kind, Some(&key.mesh))
        || stored_proxy(world, event, true).is_some_and(|proxy| call.caller.sees(proxy))
}

/// The event for the visible changes of one revision.
fn of_revision(change: HistoryEntry, others: usize, own_zone: Option<&str>) -> Event {
    let verb = match change.change {
        HistoryChange::Created => "created",
        HistoryChange::Updated | HistoryChange::Earlier => "updated",
        HistoryChange::Deleted => "deleted",
    };
    let author = match change.source {
        HistorySource::Api | HistorySource::Kds => &change.author,
        HistorySource::ControlPlane | HistorySource::Unknown => "the control plane",
    };
    let mut message = format!("{author} {verb} it in revision {}", change.revision);
    match others {
        0 => {}
        1 => message.push_str(", with 1 other change"),
        _ => message.push_str(&format!(", with {others} other changes")),
    }
    if !change.message.is_empty() {
        message.push_str(&format!(": {}", change.message));
    }
    let sender = change.author.strip_prefix("zone ");
    let zone = own_zone.or(sender.filter(|_| change.source == HistorySource::Kds));
    let id = format!("revision-{}", change.revision);
    let time = Timestamp::parse(&change.time).unwrap_or_default();
    Event {
        zone: zone.unwrap_or_default().to_owned(),
        resource: Some(change.id),
        revision: Some(change.revision),
        ..Event::new(id, EventKind::Revision, time, escape(&message).into_owned())
    }
}

/// The revisions that match, newest first.
fn revisions<'a>(
    call: &'a Call,
    world: &'a World,
    filter: &'a Filter<'a>,
    own_zone: Option<&'a str>,
) -> impl Iterator<Item = Event> {
    let mut changes = versions::changes(call, world, filter.mesh, filter.name).peekable();
    std::iter::from_fn(move || {
        let change = changes.next()?;
        let others = std::iter::from_fn(|| changes.next_if(|c| c.revision == change.revision));
        let others = others.count();
        Some(of_revision(change, others, own_zone))
    })
    .take_while(|event| event.time >= filter.since)
    .filter(|event| filter.accepts_zone(&event.zone))
}

/// Why a global lacks the newest events of a zone, if it does.
fn missing_of_zone(world: &World, zone: &str) -> Option<(MissingReason, String)> {
    let health = ZoneHealth::of(world, zone);
    if !health.is_connected {
        let text = match health.disconnected_at {
            Some(at) => format!(
                "has been offline since {}, so its later events are missing",
                whole_seconds(at.seconds())
            ),
            None => "has never connected, so its events are missing".to_owned(),
        };
        return Some((MissingReason::ZoneOffline, text));
    }
    let record = Record {
        class: Class::Topology,
        source: Source::Zone(zone.to_owned()),
    };
    let connected = health.stream["connectTime"].as_str().unwrap_or_default();
    let connected = Timestamp::parse(connected).unwrap_or_default().seconds();
    let sent_since = record.read(world).sent_since;
    let is_sending = sent_since.is_some_and(|since| since + OPENING_SECONDS >= connected);
    let text = "has sent no events since it connected. Kuma and Ikada 0.3 send none";
    (!is_sending).then(|| (MissingReason::ZoneSilent, text.to_owned()))
}

fn whole_seconds(seconds: i64) -> Timestamp {
    Timestamp(seconds.saturating_mul(1_000_000_000))
}

fn missing_of_zones(call: &Call, world: &World, filter: &Filter<'_>) -> Vec<MissingEvents> {
    let mut all = Vec::new();
    for zone in world.list(Kind::Zone) {
        let name = zone.name();
        let is_readable = call.caller.sees(zone);
        let found = Some(name).filter(|name| filter.accepts_zone(name));
        let Some((reason, text)) = found.and_then(|name| missing_of_zone(world, name)) else {
            continue;
        };
        let (zone, message) = if is_readable {
            (name.to_owned(), format!("zone {name:?} {text}"))
        } else {
            let message = "the newest events of a zone are missing";
            (String::new(), message.to_owned())
        };
        let missing = MissingEvents {
            reason,
            zone,
            message,
        };
        if !all.contains(&missing) {
            all.push(missing);
        }
    }
    all
}

fn missing(reason: MissingReason, message: String) -> MissingEvents {
    MissingEvents {
        reason,
        zone: String::new(),
        message,
    }
}

/// `GET /_events`
pub fn list(call: &Call, world: &World) -> Result<Json<Timeline>, ApiError> {
    let now = now();
    let filter = Filter::parse(call, now)?;
    filter.require_access(call)?;
    let size = Page::parse(&call.query)?.size;
    let visibility = call.state.own_visibility();
    let own_zone = visibility.zone.as_deref();

    let mut items = Vec::new();
    let mut dropped_until = None;
    for record in Record::all(world) {
        let journal = record.view(world, own_zone, now);
        let is_wanted = match &record.source {
            Source::Zone(zone) => filter.accepts_zone(zone),
            Source::Node(_) => true,
        };
        // Anybody can overflow the journal of clients, which must not cast doubt on the others.
        if is_wanted && record.class != Class::Clients {
            dropped_until = dropped_until.max(journal.dropped_until);
        }
        items.extend(journal.events.into_iter().filter(|event| {
            filter.accepts(event) && is_visible(call, world, event, own_zone.is_none())
        }));
    }
    // A former leader may store an event after its successor has recorded it too.
    let mut ids = BTreeSet::new();
    items.retain(|event| ids.insert((event.zone.clone(), event.id.clone())));
    if filter.accepts_kind(EventKind::Revision) {
        items.extend(revisions(call, world, &filter, own_zone).take(size + 1));
    }
    // A rejection that began long ago stays on the page while it repeats.
    items.sort_by_key(|event| Reverse(event.last_time));
    let truncated = items.len() > size;
    items.truncate(size);
    items.sort_by_key(|event| Reverse(event.time));

    let mut all_missing = Vec::new();
    if !visibility.is_current {
        let message = "this node has no quorum, so newer events are missing";
        all_missing.push(missing(MissingReason::NoQuorum, message.to_owned()));
    }
    if own_zone.is_none() {
        all_missing.extend(missing_of_zones(call, world, &filter));
    }
    if let Some(until) = dropped_until.filter(|until| *until >= filter.since.seconds()) {
        let until = whole_seconds(until);
        let message = format!("some events until {until} were dropped to make room");
        all_missing.push(missing(MissingReason::Dropped, message));
    }
    Ok(Json(Timeline {
        items,
        truncated,
        missing: all_missing,
    }))
}
