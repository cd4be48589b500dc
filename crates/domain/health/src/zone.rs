//! The KDS connection of a zone, as its ZoneInsight records it.

use ikada_api_types::{
    insights::PendingSync,
    overview::Insight,
    zone::{StaleCause, StaleZone},
};
use ikada_model::{JsonExt, Kind, Resource, Timestamp};
use ikada_world::World;
use ikada_zone_state::sync::{export::Exporter, withheld};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// The lists in `sync` of what a global's zone does not have as it was written. Each has a count,
/// and a few examples with their reasons.
const NOT_IN_ZONE: [(&str, &str); 2] = [
    ("refusedCountByPeer", "refusedByPeer"),
    ("notSentCount", "notSent"),
];
/// The list of the zone's resources that the global has not stored.
const NOT_IN_GLOBAL: (&str, &str) = ("refusedCount", "refused");
const UNSYNCED: &str = "some resources are not synced between its zone and the global, as \
                        `ikadactl inspect zones` shows";

/// A single connection can stall for many reasons, such as a restart of its peer.
const MIN_STALLS: u64 = 2;

/// Why a connected zone does not have a resource as its global has it.
pub(crate) enum Gap<'w> {
    /// The text says why it is not there.
    Missing(&'w str),
    /// It may be there. The text is about a proxy of the zone.
    Possible(&'static str),
}

/// On a global: the zones whose state it lacks, in a mesh or in general. Every answer about zones
/// has this list.
pub fn stale_zones(global: &World, mesh: Option<&str>) -> Vec<StaleZone> {
    let count = global.list(Kind::Zone).count();
    // All insights of a zone in a mesh list the same kinds.
    let mut insights = BTreeMap::new();
    for insight in mesh
        .into_iter()
        .flat_map(|mesh| global.list_in(Kind::DataplaneInsight, mesh))
    {
        if insights.len() == count {
            break;
        }
        insights.entry(insight.zone()).or_insert(insight);
    }
    let stale =
        |zone: &str| {
            let health = ZoneHealth::of(global, zone);
            let has_local_policies = || {
                let insight = insights.get(zone);
                insight.is_some_and(|insight| !withheld::kinds(insight).is_empty())
            };
            let (cause, what) = match health.disconnected_at {
            _ if health.stream.is_null() => (
                StaleCause::NeverConnected,
                "has never connected, so its proxies and policies are unknown".to_owned(),
            ),
            since if !health.is_connected => {
                let since = since.map_or_else(String::new, |time| format!(" since {time}"));
                let what = "so it may have other proxies and policies than the global knows";
                (StaleCause::Offline, format!("has been offline{since}, {what}"))
            }
            _ if health.difference(mesh).is_some() => (
                StaleCause::OutOfSync,
                "is not in sync with the global, as `ikadactl inspect zones` shows".to_owned(),
            ),
            _ if has_local_policies() => (
                StaleCause::LocalPolicies,
                "has policies with the label kuma.io/kds-sync: disabled, which the global does \
                 not get"
                    .to_owned(),
            ),
            _ => return None,
        };
            Some(StaleZone {
                zone: zone.to_owned(),
                cause,
                message: format!("Zone {zone} {what}."),
            })
        };
    let zones = global.list(Kind::Zone);
    zones.filter_map(|zone| stale(zone.name())).collect()
}

/// Whether a zone counts as connected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZoneConnection {
    /// Its newest KDS stream is open, which Kuma calls online.
    pub is_open: bool,
    /// That stream has not completed its first sync.
    pub pending: Option<PendingSync>,
}

impl ZoneConnection {
    fn new(is_open: bool, stream_id: &str, pending: Option<PendingSync>) -> Self {
        ZoneConnection {
            is_open,
            pending: pending.filter(|pending| pending.subscription == stream_id),
        }
    }

    /// From the newest subscription and the field `sync` of a stored ZoneInsight.
    pub fn of_stored(stream: &Value, sync: &Value) -> Self {
        let is_open = stream.is_object() && stream["disconnectTime"].is_null();
        let pending = sync.get("pending");
        let pending = pending.and_then(|it| PendingSync::deserialize(it).ok());
        ZoneConnection::new(is_open, stream["id"].text(), pending)
    }

    /// From a ZoneInsight as the API returns it.
    pub fn of_overview(insight: &Insight) -> Self {
        let stream_id = insight.subscriptions.last().map_or("", |it| &it.id);
        let pending = insight.sync.as_ref().and_then(|it| it.pending.clone());
        ZoneConnection::new(insight.is_online(), stream_id, pending)
    }

    /// Its stream is open, and has synced.
    pub fn is_connected(&self) -> bool {
        self.is_open && self.pending.is_none()
    }

    /// The evidence that the link loses large packets, as a clause.
    pub fn lost_messages(&self) -> Option<String> {
        let pending = self.pending.as_ref()?;
        let stalls = pending
            .stalled_before
            .saturating_add(pending.stalled.into());
        (stalls >= MIN_STALLS).then(|| {
            format!(
                "{stalls} connections in a row have carried small messages and then got no answer \
                 to a large one, as on a link that loses large packets"
            )
        })
    }
}

/// The health of a zone's connection to its global.
pub struct ZoneHealth<'w> {
    /// Its newest KDS stream is open, and has synced.
    pub is_connected: bool,
    /// The state of that stream.
    pub connection: ZoneConnection,
    /// Since when it has not been connected.
    pub disconnected_at: Option<Timestamp>,
    /// It takes no meshes, keys or policies, because the global has lost data.
    pub is_frozen: bool,
    /// The newest stream in the insight, or null.
    pub stream: &'w Value,
    /// The field `sync` of the insight, or null.
    pub sync: &'w Value,
}

impl<'w> ZoneHealth<'w> {
    /// A zone without an insight has never connected.
    pub fn of(world: &'w World, zone: &str) -> Self {
        let insight = world
            .find(Kind::ZoneInsight, "", zone)
            .map_or(&Value::Null, |insight| insight.spec.value());
        let stream = insight["subscriptions"]
            .as_array()
            .and_then(|all| all.last())
            .unwrap_or(&Value::Null);
        let sync = &insight["sync"];
        let connection = ZoneConnection::of_stored(stream, sync);
        let since = match &connection.pending {
            Some(pending) => Some(pending.since.as_str()),
            None => stream["disconnectTime"].as_str(),
        };
        let disconnected_at = since.and_then(|time| Timestamp::parse(time).ok());

        ZoneHealth {
            is_connected: connection.is_connected(),
            connection,
            disconnected_at,
            is_frozen: sync["held"]["frozen"] == true
                || sync["heldByPeer"]["frozen"] == true
                || sync["withheld"].is_string(),
            stream,
            sync,
        }
    }

    /// Why any change may not have reached the other side. A lag is recorded after about a second.
    fn delay(&self) -> Option<&'static str> {
        match () {
            () if self.is_frozen => Some("its zone is frozen, and gets no policy changes"),
            () if self.sync["held"].is_object() || self.sync["heldByPeer"].is_object() => {
                Some("changes between its zone and the global are held")
            }
            () => self.sync["behindSince"]
                .is_string()
                .then_some("its zone has not acknowledged all changes of the global"),
        }
    }

    fn examples(&self, (_, examples): (&str, &str)) -> impl Iterator<Item = &'w str> + use<'w> {
        self.sync[examples].texts()
    }

    /// Whether a list has an example that passes the test, or has more resources than examples.
    fn may_have(&self, list: (&str, &str), test: impl Fn(&str) -> bool) -> bool {
        self.sync[list.0]
            .as_u64()
            .is_some_and(|count| count > self.examples(list).count() as u64)
            || self.examples(list).any(test)
    }

    /// On a global: why the zone may have other resources in a mesh, or in any, than the global
    /// has.
    pub(crate) fn difference(&self, mesh: Option<&str>) -> Option<&'static str> {
        let own = mesh.map_or_else(String::new, |mesh| format!(" in mesh {mesh:?}"));
        let may_be_of_mesh = |text: &str| text.contains(&own) || !text.contains(" in mesh \"");
        self.delay().or_else(|| {
            NOT_IN_ZONE
                .into_iter()
                .chain([NOT_IN_GLOBAL])
                .any(|list| self.may_have(list, may_be_of_mesh))
                .then_some(UNSYNCED)
        })
    }

    /// On a global: why the zone lacks the current version of one of the global's policies, or may.
    pub(crate) fn gap(&self, world: &World, policy: &Resource) -> Option<Gap<'w>> {
        let Some(sent) = Exporter::of_global(&[]).export(world, policy) else {
            return Some(Gap::Missing("it has the label kuma.io/kds-sync: disabled"));
        };
        let kind = policy.kind().name();
        let stored = policy.key.to_string();
        let synced = format!("{:?}", sent.item.key.name);
        let has_kind = |text: &str| {
            text.split(|c: char| !c.is_alphanumeric())
                .any(|word| word == kind)
        };
        let names_it =
            |text: &&str| text.starts_with(&stored) || has_kind(text) && text.contains(&synced);
        if let Some(text) = NOT_IN_ZONE
            .into_iter()
            .flat_map(|list| self.examples(list))
            .find(names_it)
        {
            return Some(Gap::Missing(text));
        }
        // A reason that begins with a key is about that resource alone. The others, such as Kuma's,
        // can be about all of a kind.
        let start_of_key = format!("{kind} \"");
        let may_mean_it = |text: &str| has_kind(text) && !text.starts_with(&start_of_key);
        self.delay()
            .or_else(|| {
                NOT_IN_ZONE
                    .into_iter()
                    .any(|list| self.may_have(list, may_mean_it))
                    .then_some(UNSYNCED)
            })
            .map(Gap::Possible)
    }
}
