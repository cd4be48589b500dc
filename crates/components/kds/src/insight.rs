//! ZoneInsight: Kuma's subscriptions and streams, and under `sync` what Kuma does not tell.

use crate::{
    intake::create_zone,
    machine::{EXAMPLES, Event, Introduction, Report, shortened},
    proto::ikada::Held,
    rules::Direction,
};
use ikada_api_types::insights::PendingSync;
use ikada_health::zone::ZoneConnection;
use ikada_model::{Json, JsonExt, Key, Kind, Labels, Resource, Timestamp, release::Release};
use ikada_world::{Expect, Op, Put, World};
use ikada_zone_state::{
    global_nodes::TOKEN_IDS,
    holds::{HELD_RESOURCES, NAME_CLAIMED},
    zones::Peer,
};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

/// Bytes of the configuration of a zone that is kept.
const MAX_CONFIG: usize = 64 * 1024;

/// In nanoseconds.
const MINUTE: i64 = 60_000_000_000;
/// How long a name that two want stays with the one that had it: a change of its leader must not
/// give it to the other.
const RESERVED: i64 = MINUTE / 4;

/// Responses of each kind: sent, acknowledged, rejected.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Counts(BTreeMap<Kind, [u64; 3]>);

impl Counts {
    pub fn add(&mut self, event: Event) {
        match event {
            Event::Sent(kind, _) => self.0.entry(kind).or_default()[0] += 1,
            Event::Answered(kind, true) => self.0.entry(kind).or_default()[1] += 1,
            Event::Answered(kind, false) => self.0.entry(kind).or_default()[2] += 1,
            _ => {}
        }
    }

    fn status(&self, now: Timestamp) -> Value {
        let shown = |counts: [u64; 3]| {
            let named = [
                "responsesSent",
                "responsesAcknowledged",
                "responsesRejected",
            ]
            .into_iter()
            .zip(counts);
            named
                .filter(|(_, n)| *n > 0)
                .map(|(name, n)| (name, n.to_string()))
                .collect::<Value>()
        };
        let total = [0, 1, 2].map(|i| self.0.values().map(|counts| counts[i]).sum());
        let stat: Value = self
            .0
            .iter()
            .map(|(kind, counts)| (kind.name(), shown(*counts)))
            .collect();
        json!({"lastUpdateTime": now, "total": shown(total), "stat": stat})
    }
}

/// An Ikada zone reports the store type `postgres`, because a Kuma global rejects unknown types.
/// People read the insight, so it says `raft`.
fn with_real_store(config: &str) -> String {
    let corrected = serde_json::from_str::<Value>(config)
        .ok()
        .filter(|config| config["raft"].is_object())
        .and_then(|mut config| {
            *config.pointer_mut("/store/type")? = "raft".into();
            Some(config.to_string())
        });
    corrected.unwrap_or_else(|| config.to_owned())
}

/// A subscription as the sender of a stream notes it.
pub fn subscription(
    id: &str,
    direction: Direction,
    own: &Introduction,
    peer: &Introduction,
    now: Timestamp,
) -> Value {
    let (global, zone) = if direction == Direction::ToZone {
        (own, peer)
    } else {
        (peer, own)
    };
    let told = ["version", "gitTag", "gitCommit", "buildDate"].into_iter();
    let mut version: Value = told
        .filter_map(|name| Some((name, shortened(peer.version[name].as_str()?))))
        .collect();
    if !Release::is_unknown(peer.version["version"].as_str().unwrap_or_default()) {
        version["kumaCpGlobalCompatible"] = true.into();
    }
    let mut all = json!({
        "id": id,
        "globalInstanceId": shortened(&global.instance),
        "zoneInstanceId": shortened(&zone.instance),
        "connectTime": now,
        "version": {"kumaCp": version},
        "status": {"total": {}},
    });
    if (1..=MAX_CONFIG).contains(&peer.config.len()) {
        all["config"] = with_real_store(&peer.config).into();
    }
    all
}

fn is_open(subscription: &Value) -> bool {
    !subscription["connectTime"].is_null() && subscription["disconnectTime"].is_null()
}

/// The subscription of a zone that is connected.
pub(crate) fn open_subscription<'a>(world: &'a World, zone: &str) -> Option<&'a Value> {
    world.find(Kind::ZoneInsight, "", zone)?.spec.value()["subscriptions"]
        .as_array()?
        .iter()
        .rfind(|s| is_open(s))
}

/// Fields of `sync` that are not true any more: the namesake has given up, the Zone of the former
/// name is deleted.
pub(crate) fn outdated(
    world: &World,
    insight: &Resource,
    now: Timestamp,
) -> &'static [&'static str] {
    let text = |name: &str| insight.spec.value()["sync"][name].as_str();
    if text("namesakeSeen")
        .and_then(|at| Timestamp::parse(at).ok())
        .is_some_and(|at| now.0 - at.0 > 3 * MINUTE)
    {
        if insight.spec.value()["sync"]["held"]["cause"] == NAME_CLAIMED {
            &["held", "namesake", "namesakeSeen"]
        } else {
            &["namesake", "namesakeSeen"]
        }
    } else if text("formerName").is_some_and(|former| world.find(Kind::Zone, "", former).is_none())
    {
        &["formerName"]
    } else {
        &[]
    }
}

/// Why a cluster may not connect under the name of a zone.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NameConflict {
    #[error(
        "two clusters have the name {zone:?}: it belongs to cluster {owner}, and {claimant} at \
         {address} is refused. Give that one another multizone.zone.name; if it replaces the \
         former, run `ikadactl zone confirm {zone}` on the global while the former is offline"
    )]
    Owned {
        zone: String,
        owner: String,
        claimant: String,
        address: String,
    },
    #[error(
        "two clusters have the name {zone:?}: {holder} (instance {instance}) is connected, \
         {claimant} at {address} is refused; give one of them another multizone.zone.name"
    )]
    Connected {
        zone: String,
        holder: String,
        instance: String,
        claimant: String,
        address: String,
    },
}

/// The insight of one zone, to be changed.
pub struct Insight {
    key: Key,
    fields: Map<String, Value>,
    subscriptions: Vec<Value>,
}

impl Insight {
    /// As it is stored, or an empty one.
    pub fn read(world: &World, zone: &str) -> Insight {
        let key = Key::new(Kind::ZoneInsight, "", zone);
        let mut fields: Map<String, Value> = world
            .get(&key)
            .and_then(|r| serde_json::from_str(r.spec.text()).ok())
            .unwrap_or_default();
        let mut subscriptions: Vec<Value> = fields
            .remove("subscriptions")
            .and_then(|all| serde_json::from_value(all).ok())
            .unwrap_or_default();
        subscriptions.retain(Value::is_object);
        Insight {
            key,
            fields,
            subscriptions,
        }
    }

    /// Operations that store it, in the world that it was read from; none when it is as it was.
    /// With `appears` the Zone is made too.
    pub fn write(mut self, world: &World, appears: bool) -> Vec<Op> {
        if !self.subscriptions.is_empty() {
            self.fields
                .insert("subscriptions".to_owned(), self.subscriptions.into());
        }
        self.fields
            .retain(|_, part| part.as_object().is_none_or(|part| !part.is_empty()));
        let spec = Json::from_value(&self.fields.into());
        let stored = world.get(&self.key);
        let zone = create_zone(world, &self.key.name).filter(|_| appears);
        if zone.is_none() && stored.map_or(spec.is_empty(), |r| r.spec == spec) {
            return Vec::new();
        }
        let owner = Some(Key::new(Kind::Zone, "", &self.key.name))
            .filter(|owner| appears || world.get(owner).is_some());
        let expect = stored.map_or(Expect::Absent, |r| Expect::Version(r.version));
        zone.into_iter()
            .chain([Op::Put(Put {
                owner,
                expect,
                ..Put::new(self.key, Labels::new(), spec)
            })])
            .collect()
    }

    /// What is empty is left out.
    fn set(&mut self, part: &str, name: &str, value: Value) {
        let Some(part) = self
            .fields
            .entry(part)
            .or_insert_with(|| json!({}))
            .as_object_mut()
        else {
            return;
        };
        if value.is_null()
            || value == 0
            || value == ""
            || value.as_array().is_some_and(Vec::is_empty)
        {
            part.remove(name);
        } else {
            part.insert(name.to_owned(), value);
        }
    }

    /// Sets a field of `sync`.
    pub(crate) fn note(&mut self, name: &str, value: impl Into<Value>) {
        self.set("sync", name, value.into());
    }

    /// Adds the id of a token with which the zone has connected, so that its deletion revokes it.
    pub(crate) fn note_token(&mut self, id: &str) {
        const MAX_TOKENS: usize = 32;

        let sync = self.fields.get("sync").unwrap_or(&Value::Null);
        let mut ids: Vec<&str> = sync[TOKEN_IDS].texts().filter(|it| *it != id).collect();
        ids.push(id);
        let newest = json!(ids[ids.len().saturating_sub(MAX_TOKENS)..]);
        self.note(TOKEN_IDS, newest);
    }

    /// Sets why there is no connection, and since when that is the reason. An empty text clears
    /// both.
    pub(crate) fn note_error(&mut self, why: &str, now: Timestamp) {
        if why.is_empty()
            || self
                .fields
                .get("sync")
                .is_none_or(|sync| sync["error"] != why)
        {
            self.note("error", why);
            self.note("errorSince", json!((!why.is_empty()).then_some(now)));
        }
    }

    /// Notes that the global has rejected a call under this name. Anybody can make such a call, so
    /// a connected zone is left alone.
    pub(crate) fn note_rejection(&mut self, why: &str, now: Timestamp) {
        if !self.subscriptions.iter().any(is_open) {
            self.note_error(why, now);
        }
    }

    /// `by`: "" for this side's, `ByPeer` for the other's.
    pub(crate) fn note_report(&mut self, report: &Report, by: &str) {
        let shown = |held: &Held| {
            json!({
                "count": held.count,
                "reason": held.reason,
                "examples": held.examples,
                "frozen": held.frozen,
                "cause": held.cause,
            })
        };
        self.note(&format!("refused{by}"), report.refused.clone());
        self.note(&format!("refusedCount{by}"), report.refused_count);
        self.note(&format!("held{by}"), report.held.as_ref().map(shown));
        if by.is_empty() {
            self.note(HELD_RESOURCES, json!(report.held_resources));
        }
    }

    /// The zone has called the health check.
    pub fn checked(&mut self, now: Timestamp) {
        self.set("healthCheck", "time", json!(now));
    }

    /// This process of the global holds a stream now.
    pub(crate) fn stream(&mut self, name: &str, is_admin: bool, instance: &str, now: Timestamp) {
        self.set(
            "kdsStreams",
            name,
            json!({"globalInstanceId": instance, "connectTime": now}),
        );
        if is_admin {
            self.set(
                "envoyAdminStreams",
                &format!("{name}GlobalInstanceId"),
                instance.into(),
            );
        }
    }

    /// Refuses a cluster (Kuma: "") if the name belongs to another lineage, and notes that. While
    /// the owner is offline, `held` shows what moving the name would replace.
    pub(crate) fn check_owner(
        &mut self,
        world: &World,
        cluster: &str,
        lineage: &[String],
        address: &str,
        now: Timestamp,
    ) -> Result<(), NameConflict> {
        let zone = self.key.name.clone();
        let Some(owner) =
            Peer::read(world, Some(&zone)).filter(|owner| !owner.allows(cluster, lineage))
        else {
            return Ok(());
        };
        let claimant = if cluster.is_empty() {
            "a Kuma".to_owned()
        } else {
            format!("cluster {cluster}")
        };
        let conflict = NameConflict::Owned {
            zone: zone.to_string(),
            owner: owner.lineage.last().unwrap_or(&owner.cluster).clone(),
            claimant: claimant.clone(),
            address: address.to_owned(),
        };
        self.note_namesake(&conflict.to_string(), now);
        if !self.subscriptions.iter().any(is_open) && owner.hold.is_none() {
            let record = Key::new(Kind::Zone, "", &zone);
            let synced = || {
                world
                    .owned_by(&record)
                    .filter(|key| Direction::ToGlobal.carries(key.kind))
            };
            let examples: Vec<String> = synced().take(EXAMPLES).map(Key::to_string).collect();
            let reason = format!(
                "{claimant} at {address} asks for the name of this zone, which may have been \
                 replaced or restored"
            );
            self.note(
                "held",
                json!({
                    "count": synced().count(),
                    "reason": reason,
                    "examples": examples,
                    "cause": NAME_CLAIMED,
                    "claimant": cluster,
                }),
            );
        }
        Err(conflict)
    }

    /// Whether a cluster (Kuma: "") may have this name: nobody else is connected under it. The
    /// error is noted.
    pub(crate) fn admit(
        &mut self,
        cluster: &str,
        address: &str,
        now: Timestamp,
    ) -> Result<(), NameConflict> {
        let holder = self
            .fields
            .get("sync")
            .and_then(|sync| sync["cluster"].as_str())
            .unwrap_or_default();
        let is_contested = self
            .fields
            .get("sync")
            .is_some_and(|sync| sync.get("namesakeSeen").is_some());
        let has_just_left = |s: &Value| {
            s["disconnectTime"]
                .as_str()
                .and_then(|at| Timestamp::parse(at).ok())
                .is_some_and(|at| now.0 - at.0 < RESERVED)
        };
        let Some(open) = self
            .subscriptions
            .last()
            .filter(|s| is_open(s) || (is_contested && has_just_left(s)))
            .filter(|_| holder != cluster)
        else {
            return Ok(());
        };
        let shown = |cluster: &str| {
            if cluster.is_empty() {
                "a Kuma".to_owned()
            } else {
                format!("cluster {cluster}")
            }
        };
        let conflict = NameConflict::Connected {
            zone: self.key.name.to_string(),
            holder: shown(holder),
            instance: open["zoneInstanceId"].text().to_owned(),
            claimant: shown(cluster),
            address: address.to_owned(),
        };
        self.note_namesake(&conflict.to_string(), now);
        Err(conflict)
    }

    /// The time is cut to the minute: who tries again and again does not cause a write each time.
    pub(crate) fn note_namesake(&mut self, text: &str, now: Timestamp) {
        self.note("namesake", text);
        self.note("namesakeSeen", json!(Timestamp(now.0 - now.0 % MINUTE)));
    }

    /// Kuma names no cluster, and a cloned machine names that of its original. Two of them show by
    /// taking turns: each comes back while the other is still connected.
    pub(crate) fn rivalry(&self, instance: &str) -> Option<String> {
        let [before, last] = self.subscriptions.last_chunk()?;
        let other = last["zoneInstanceId"]
            .as_str()
            .filter(|other| *other != instance)?;
        (is_open(last)
            && before["zoneInstanceId"] == instance
            && before["disconnectTime"] == last["connectTime"])
            .then(|| {
                format!(
                    "two control planes alternate under the name {:?}: {instance} and {other}; \
                     give one another multizone.zone.name",
                    self.key.name
                )
            })
    }

    /// Adds a subscription in place of the open ones, and keeps the last `limit`. Those that have
    /// ended keep their totals alone.
    pub fn subscribe(&mut self, subscription: Value, limit: usize) {
        for earlier in self
            .subscriptions
            .iter_mut()
            .filter_map(Value::as_object_mut)
        {
            earlier
                .entry("disconnectTime")
                .or_insert_with(|| subscription["connectTime"].clone());
            earlier.remove("config");
            if let Some(status) = earlier.get_mut("status").and_then(Value::as_object_mut) {
                status.remove("stat");
            }
        }
        self.subscriptions.push(subscription);
        self.subscriptions
            .drain(..self.subscriptions.len().saturating_sub(limit.max(1)));
    }

    fn pending(&self) -> Option<PendingSync> {
        ZoneConnection::of_stored(self.subscriptions.last()?, self.fields.get("sync")?).pending
    }

    /// Notes that the next subscription has not synced yet. It continues the record of the newest
    /// one, if that has never synced.
    pub(crate) fn begin_first_sync(&mut self, id: &str, now: Timestamp) {
        let mut next = PendingSync {
            subscription: id.to_owned(),
            ..PendingSync::default()
        };
        if let Some(earlier) = self.pending() {
            next.since = earlier.since;
            if earlier.stalled {
                next.stalled_before = earlier.stalled_before.saturating_add(1);
            }
        } else {
            let last = self.subscriptions.last();
            let ended = last.and_then(|last| last["disconnectTime"].as_str());
            next.since = ended.map_or_else(|| now.to_string(), str::to_owned);
        }

        self.note("pending", json!(next));
    }

    /// Notes whether a large message of a subscription's first sync waits for its answer.
    pub(crate) fn note_stall(&mut self, id: &str, stalled: bool) {
        if let Some(pending) = self.pending().filter(|it| it.subscription == id) {
            self.note("pending", json!(PendingSync { stalled, ..pending }));
        }
    }

    /// Notes that a subscription has synced, unless a newer one has replaced it.
    pub(crate) fn end_first_sync(&mut self, id: &str) {
        if self.pending().is_some_and(|it| it.subscription == id) {
            self.note("pending", "");
        }
    }

    fn open(&mut self, id: &str) -> Option<&mut Value> {
        self.subscriptions
            .iter_mut()
            .find(|s| s["id"] == id && is_open(s))
    }

    /// False: the subscription has ended.
    pub(crate) fn count(&mut self, id: &str, counts: &Counts, now: Timestamp) -> bool {
        self.open(id)
            .map(|subscription| subscription["status"] = counts.status(now))
            .is_some()
    }

    /// Ends a subscription, unless it has ended.
    pub(crate) fn close(&mut self, id: &str, why: &str, now: Timestamp) {
        if let Some(subscription) = self.open(id) {
            subscription["disconnectTime"] = json!(now);
            self.note_error(&shortened(why), now);
        }
    }
}
