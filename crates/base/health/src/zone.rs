//! The KDS connection of a zone, as its ZoneInsight records it.

use ikada_model::{JsonExt, Kind, Resource, Timestamp, kri::synced_name, labels::ZONE};
use ikada_world::World;
use serde_json::Value;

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

/// Why a connected zone does not have a resource as its global has it.
pub(crate) enum Gap<'w> {
    /// The text says why it is not there.
    Missing(&'w str),
    /// It may be there. The text is about a proxy of the zone.
    Possible(&'static str),
}

/// The health of a zone's connection to its global.
pub struct ZoneHealth<'w> {
    /// Its newest KDS stream is open.
    pub is_connected: bool,
    /// When that stream ended.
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
        ZoneHealth {
            is_connected: stream.is_object() && stream["disconnectTime"].is_null(),
            disconnected_at: stream["disconnectTime"]
                .as_str()
                .and_then(|time| Timestamp::parse(time).ok()),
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

    /// On a global: why the zone may have other resources in this mesh than the global has.
    pub(crate) fn difference(&self, mesh: &str) -> Option<&'static str> {
        let own = format!(" in mesh {mesh:?}");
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
    pub(crate) fn gap(&self, policy: &Resource) -> Option<Gap<'w>> {
        if policy.label("kuma.io/kds-sync") == Some("disabled") {
            return Some(Gap::Missing("it has the label kuma.io/kds-sync: disabled"));
        }
        let namespace = Some(policy.namespace()).filter(|namespace| !namespace.is_empty());
        let kind = policy.kind().name();
        let stored = policy.key.to_string();
        let synced = format!(
            "{:?}",
            synced_name(
                policy.mesh(),
                policy.display_name(),
                policy.label(ZONE),
                namespace
            )
        );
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
