//! Writes the insights of proxies: their subscriptions, response counters and certificates.
//!
//! Each stream keeps its state in memory, and one command writes the insights of many proxies.

use crate::{
    CONFLICT_RETRIES, Proxies, Proxy, ProxyId,
    certificates::MtlsInsight,
    connect::{abandoned, name_conflict},
    subscriptions,
};
use ikada_api_types::loaded::FirstUseInsight;
use ikada_ca::rotation::{EGRESS_RECEIPTS, KEY_RECEIPT};
use ikada_envoy::FirstUse;
use ikada_model::{Json, JsonExt, Labels, ProxyKind, Resource, Timestamp, now, release::Release};
use ikada_world::{Change, Command, Expect, Op, ProposeError, Put, Reason, World};
use ikada_xds::type_url;
use serde_json::{Map, Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio_util::sync::CancellationToken;

/// The shortest time after which the subscriptions of a stopped control plane are closed.
const SHORTEST_IDLE: Duration = Duration::from_millis(100);
/// The most insights in one command, and the most bytes of their specs. An entry may have 2 MiB,
/// including keys and framing. A larger one would keep a slow node from its heartbeats.
const BATCH: usize = 128;
const BATCH_BYTES: usize = 3 << 19;
/// The number of insights that are built before the task yields.
const AT_ONCE: usize = 32;
/// The first write of a new stream waits this long for others to join it.
const GATHER: Duration = Duration::from_millis(50);
/// A flush looks at every connected proxy, so the wait is at least this long for each.
const GATHER_PER_PROXY: Duration = Duration::from_micros(20);

/// The most insights per flush interval in which only response counters have changed. Ten thousand
/// busy proxies would otherwise starve other writes.
const COUNTED: usize = 500;
/// A flush of more insights than this is a burst, and the next one waits for [`BURST_PAUSE`].
const BURST: usize = 64;
const BURST_PAUSE: Duration = Duration::from_secs(2);
/// During a burst, the insight of a new stream is written once the stream has been quiet for this
/// long.
const QUIET: Duration = Duration::from_secs(1);
/// During a burst, a stream that is older than this is written even if it is not quiet.
const MAX_DEFERRAL: Duration = Duration::from_secs(30);

/// The response counters of one type.
#[derive(Default, Clone, Copy)]
pub struct Counts {
    sent: u64,
    acknowledged: u64,
    rejected: u64,
}

impl Counts {
    fn to_json(self) -> Value {
        let mut m = Map::new();
        for (name, n) in [
            ("responsesSent", self.sent),
            ("responsesAcknowledged", self.acknowledged),
            ("responsesRejected", self.rejected),
        ] {
            if n > 0 {
                m.insert(name.into(), n.to_string().into());
            }
        }
        m.into()
    }
}

/// One stream as the insight shows it.
pub struct Subscription {
    id: String,
    instance: String,
    connected: Timestamp,
    disconnected: Option<Timestamp>,
    last_update: Option<Timestamp>,
    total: Counts,
    /// CDS, EDS, LDS, RDS.
    by_type: [Counts; 4],
    /// The proxy's versions, as JSON.
    version: Box<str>,
    last_nack: Option<String>,
    /// The type and the description of a response without an answer.
    unanswered: Option<(String, String)>,
    /// The proxy has said that it stops.
    pub is_stopping: bool,
    /// It has also said that it does not return.
    pub leaves: bool,
    /// The id of the server CAs that the proxy has saved.
    pub server_cas: Option<String>,
}

/// What happened to a response.
#[derive(Clone, Copy)]
pub enum Event {
    Sent,
    Acknowledged,
    Rejected,
}

impl Subscription {
    /// Starts the subscription of a new stream with this node metadata.
    pub fn new(instance: &str, metadata: &Value) -> Self {
        let mut version = metadata
            .get("version")
            .cloned()
            .unwrap_or_else(|| json!({}));
        if let Some(Value::Object(kuma_dp)) = version.get_mut("kumaDp") {
            let compatible = kuma_dp
                .get("version")
                .and_then(Value::as_str)
                .and_then(Release::known)
                .is_some();
            kuma_dp.insert("kumaCpCompatible".into(), compatible.into());
        }
        Subscription {
            id: uuid::Uuid::new_v4().to_string(),
            instance: instance.to_owned(),
            connected: now(),
            disconnected: None,
            last_update: None,
            total: Counts::default(),
            by_type: Default::default(),
            version: version.to_string().into(),
            last_nack: None,
            unanswered: None,
            is_stopping: false,
            leaves: false,
            server_cas: None,
        }
    }
    /// When the stream began.
    pub fn connected(&self) -> Timestamp {
        self.connected
    }
    /// Whether the proxy is an `ikada-dp`.
    pub fn is_of_ikada_dp(&self) -> bool {
        self.version.contains("ikada-dp-")
    }
    fn begin_after(&mut self, other: Option<Timestamp>, milliseconds: i64) {
        if let Some(other) = other {
            let later = Timestamp(other.0.saturating_add(milliseconds * 1_000_000));
            self.connected = self.connected.max(later);
        }
    }
    /// Sorts after the open subscriptions of an insight, also if their node's clock is ahead.
    pub fn begin_after_open(&mut self, insight: &Resource) {
        let open = subscriptions(insight)
            .iter()
            .filter(|s| s.disconnect_time.is_none());
        let times = open.filter_map(|s| Timestamp::parse(s.connect_time.as_deref()?).ok());
        // A millisecond later, the time differs also as text.
        self.begin_after(times.max(), 1);
    }
    /// Becomes the newest subscription of an insight, also if the clock that dated the `newest` one
    /// so far is ahead, and closes the others.
    pub fn succeed(&mut self, insight: &mut Value, newest: Option<Timestamp>) {
        // A stream that is not in the insight yet may have taken the next millisecond.
        self.begin_after(newest, 2);
        close_subscriptions(insight, now(), |_| true);
        let mut list = insight["subscriptions"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        insert_by_time(&mut list, self.to_json(), self.connected);
        insight["subscriptions"] = list.into();
    }
    /// Counts an event.
    pub fn count(&mut self, url: &str, event: Event) {
        let slot = [
            type_url::CLUSTER,
            type_url::ENDPOINTS,
            type_url::LISTENER,
            type_url::ROUTE,
        ]
        .iter()
        .position(|t| *t == url);
        let typed = slot.and_then(|i| self.by_type.get_mut(i));
        for counts in [Some(&mut self.total), typed].into_iter().flatten() {
            match event {
                Event::Sent => counts.sent += 1,
                Event::Acknowledged => counts.acknowledged += 1,
                Event::Rejected => counts.rejected += 1,
            }
        }
        self.last_update = Some(now());
    }
    /// Records the proxy's last NACK.
    pub fn rejected(&mut self, message: String) {
        self.last_nack = Some(message);
    }
    /// Records that a response has had no answer for this long.
    pub fn unanswered(&mut self, url: &str, age: Duration) {
        self.unanswered = Some((
            url.to_owned(),
            format!("{url} not answered for {} s", age.as_secs()),
        ));
    }
    /// Records an ACK of this type. Returns whether that clears a reported error.
    pub fn answered(&mut self, url: &str) -> bool {
        self.unanswered.take_if(|(late, _)| late == url).is_some()
    }
    /// Records that the proxy has acknowledged its whole snapshot. Returns whether that clears a
    /// reported NACK.
    pub fn clear_nack(&mut self) -> bool {
        self.last_nack.take().is_some()
    }
    /// Whether the stream is new and still receives its first configuration. `has_all` says that it
    /// has been in sync once.
    fn is_starting(&self, now: Timestamp, has_all: bool) -> bool {
        let within = |at: Timestamp, time: Duration| {
            u128::try_from(now.0.saturating_sub(at.0)).is_ok_and(|ago| ago < time.as_nanos())
        };
        self.disconnected.is_none()
            && within(self.connected, MAX_DEFERRAL)
            && self.last_update.map_or(!has_all, |at| within(at, QUIET))
    }
    /// The stream's last NACK, or else its unanswered response.
    fn last_error(&self) -> Option<&String> {
        self.last_nack
            .as_ref()
            .or(self.unanswered.as_ref().map(|(_, text)| text))
    }
    /// Records that the stream has closed.
    pub fn disconnect(&mut self) {
        self.disconnected.get_or_insert_with(now);
    }
    fn to_json(&self) -> Value {
        let mut status = Map::new();
        if let Some(t) = self.last_update {
            status.insert("lastUpdateTime".into(), t.to_string().into());
        }
        status.insert("total".into(), self.total.to_json());
        for (name, counts) in ["cds", "eds", "lds", "rds"].into_iter().zip(&self.by_type) {
            status.insert(name.into(), counts.to_json());
        }
        let mut m = Map::new();
        m.insert("id".into(), self.id.clone().into());
        m.insert(
            "controlPlaneInstanceId".into(),
            self.instance.clone().into(),
        );
        m.insert("connectTime".into(), self.connected.to_string().into());
        if let Some(t) = self.disconnected {
            m.insert("disconnectTime".into(), t.to_string().into());
        }
        m.insert("status".into(), status.into());
        m.insert(
            "version".into(),
            serde_json::from_str(&self.version).unwrap_or_default(),
        );
        m.into()
    }
}

fn mtls_json(mtls: &MtlsInsight) -> Value {
    let mut all =
        json!({"issuedBackend": mtls.trust.issuer, "supportedBackends": mtls.trust.accepts});
    if let (Some(end), Some(at)) = (mtls.expiration, mtls.last_regeneration) {
        all["certificateExpirationTime"] = end.to_string().into();
        all["lastCertificateRegeneration"] = at.to_string().into();
        all["certificateRegenerations"] = mtls.regenerations.into();
    }
    if let Some(id) = &mtls.trust.spiffe_id {
        // Kuma lacks this field. The proxy's clients accept this name for as long as it is here.
        all["spiffeId"] = id.clone().into();
    }
    if !mtls.trust.notices.is_empty() {
        // Kuma lacks this field. A MeshIdentity changes only after all proxies report the change
        // here.
        all["notices"] = mtls.trust.notices.clone().into();
    }
    all
}

/// Closes the open subscriptions that `which` selects. Returns whether it has closed any.
fn close_subscriptions(
    insight: &mut Value,
    at: Timestamp,
    which: impl Fn(&Map<String, Value>) -> bool,
) -> bool {
    let mut changed = false;
    for s in insight
        .get_mut("subscriptions")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
        .filter_map(Value::as_object_mut)
    {
        if !s.contains_key("disconnectTime") && which(s) {
            s.insert("disconnectTime".into(), at.to_string().into());
            changed = true;
        }
    }
    changed
}

fn connect_time(subscription: &Map<String, Value>) -> Option<Timestamp> {
    Timestamp::parse(subscription.get("connectTime")?.as_str()?).ok()
}

fn text<'v>(subscription: &'v Map<String, Value>, field: &str) -> &'v str {
    subscription
        .get(field)
        .and_then(Value::as_str)
        .unwrap_or("")
}

/// Inserts a subscription by its connect time, so that the last one is the newest, whichever node
/// serves it.
fn insert_by_time(list: &mut Vec<Value>, mine: Value, connected: Timestamp) {
    list.retain(|s| s.get("id") != mine.get("id"));
    let newer = |s: &Value| {
        s.as_object()
            .and_then(connect_time)
            .is_some_and(|t| t > connected)
    };
    let at = list
        .iter()
        .rposition(|s| !newer(s))
        .map_or(0, |last| last + 1);
    list.insert(at, mine);
}

/// Splits writes into groups that fit into one entry each.
fn by_size<T>(puts: Vec<(Op, T)>) -> Vec<Vec<(Op, T)>> {
    let mut groups = vec![Vec::new()];
    let mut bytes = 0;
    for put in puts {
        let size = if let Op::Put(p) = &put.0 {
            p.spec.text().len()
        } else {
            0
        };
        bytes += size;
        match groups.last_mut() {
            Some(group) if group.is_empty() || bytes <= BATCH_BYTES => group.push(put),
            _ => {
                bytes = size;
                groups.push(vec![put]);
            }
        }
    }
    groups
}

impl Proxies {
    /// Builds the insight of a proxy from the stored subscriptions and those of `streams`, oldest
    /// first. The newest subscription supplies the other fields, and an open one closes the earlier
    /// ones. Both rules hold across nodes, so that nodes do not undo each other's writes.
    fn insight_spec(&self, world: &World, id: &ProxyId, streams: &[Arc<Proxy>]) -> Value {
        let stored = world
            .get(&id.insight())
            .map(|r| r.spec.parsed())
            .unwrap_or_else(|| json!({}));
        let mut spec = json!({
            "subscriptions": stored.get("subscriptions").cloned().unwrap_or_else(|| json!([])),
        });
        let mut newest = Value::Null;
        for proxy in streams {
            let state = proxy.state.lock();
            let mine = &state.subscription;
            let connected = state.subscription.connected;
            if mine.disconnected.is_none() {
                close_subscriptions(&mut spec, now(), |s| {
                    text(s, "id") != mine.id && connect_time(s).is_none_or(|t| t <= connected)
                });
            }
            if let Some(list) = spec.get_mut("subscriptions").and_then(Value::as_array_mut) {
                if mine.disconnected.is_none() {
                    // A clock that was ahead must not keep a closed subscription the newest one.
                    let latest = Some(now().max(connected));
                    list.retain(|s| {
                        s.get("disconnectTime").is_none()
                            || s.as_object().and_then(connect_time) <= latest
                    });
                }
                insert_by_time(list, mine.to_json(), connected);
                let surplus = list
                    .len()
                    .saturating_sub(self.options.insights.subscription_limit);
                list.drain(..surplus);
                newest = list
                    .last()
                    .and_then(|s| s.get("id").cloned())
                    .unwrap_or_default();
            }
        }
        let Some(last) = streams.last() else {
            return spec;
        };
        let acked_revision = last.sync.lock().acked_revision();
        let state = last.state.lock();
        if newest != *state.subscription.id {
            // Another node serves the proxy now, so its fields stay.
            let mut rest = stored;
            if let Some(subscriptions) = spec.get_mut("subscriptions") {
                rest["subscriptions"] = subscriptions.take();
            }
            return rest;
        }
        // A stock proxy whose node has stopped may be connected to Kuma, during a migration.
        let has_left =
            state.subscription.disconnected.is_some() && !self.stopping.load(Ordering::Relaxed);
        if last.registered && (has_left || state.subscription.is_of_ikada_dp()) {
            spec[abandoned::SELF_REGISTERED] = true.into();
        }
        if state.subscription.is_stopping {
            spec[abandoned::STOPPED] = true.into();
        }
        let mut metadata = state.node_metadata.to_json();
        match &last.certificates.insight() {
            Some(mtls) if id.kind == ProxyKind::Dataplane => spec["mTLS"] = mtls_json(mtls),
            Some(mtls) if !mtls.trust.accepts.is_empty() => {
                metadata[EGRESS_RECEIPTS] = mtls.trust.accepts.clone().into()
            }
            _ => {}
        }
        metadata[KEY_RECEIPT] = json!(last.key_receipt(&state.subscription));
        spec["metadata"] = metadata;
        if let Some(source) = last.peer {
            let registered = || {
                world
                    .get(&id.key())?
                    .spec
                    .parsed()
                    .pointer("/networking/address")?
                    .as_str()?
                    .parse()
                    .ok()
            };
            let earlier = super::source::earlier(&stored)
                .or_else(|| self.progress.departed.address(&id.insight()));
            super::source::record(&mut spec, earlier, source, registered);
        }
        if let Some(conflict) = &state.name_conflict {
            spec[name_conflict::FIELD] = json!(conflict);
        }
        let conflict = state
            .name_conflict
            .as_ref()
            .map(|conflict| conflict.text(id));
        if let Some(error) = state
            .error
            .as_ref()
            .or(state.subscription.last_error())
            .or(conflict.as_ref())
        {
            // Kuma lacks this field. Readers of an insight ignore unknown fields.
            spec["lastError"] = error.clone().into();
            if let Some(revision) = acked_revision {
                spec["ackedRevision"] = revision.into();
            }
        }
        if !state.omissions.is_empty() {
            spec["leftOut"] = json!(state.omissions);
        }
        if !state.warnings.is_empty() {
            spec["warnings"] = state.warnings.clone().into();
        }
        if let Some(FirstUse {
            listeners: known,
            obstacle,
        }) = &state.first_use
        {
            // The names stay out of the log. The API reads them from Envoy.
            let loaded = state
                .loaded
                .as_ref()
                .map_or(0, |loaded| loaded.listeners.min(*known));
            // Without first use, the obstacle says it all.
            let no_catalogue = match obstacle {
                Some(_) => None,
                None => state.no_catalogue.as_ref().map(ToString::to_string),
            };
            spec["firstUse"] = json!(FirstUseInsight {
                known: *known,
                loaded,
                reason: obstacle.clone(),
                no_catalogue,
            });
        }
        let reported = &state.node_metadata.shared().metadata.dynamic;
        if let Some(reason) = reported[ikada_first_use::OBSTACLE_KEY].as_str()
            && id.kind == ProxyKind::Dataplane
        {
            const MAX_REASON_CHARS: usize = 400;
            spec["firstUse"] = json!(FirstUseInsight {
                reason: Some(reason.chars().take(MAX_REASON_CHARS).collect()),
                ..FirstUseInsight::default()
            });
        }
        spec
    }

    /// Has the insight of a proxy written soon.
    pub(crate) fn insight_changed(&self, proxy: &Proxy) {
        proxy.state.lock().insight_dirty = true;
        self.progress.insight_wake.notify_one();
    }

    /// Puts a changed issuer or trust bundle into the insight, if the proxy has acknowledged it.
    pub(crate) fn report_trust(&self, proxy: &Proxy) {
        let acknowledged = proxy.sync.lock().acknowledged();
        if acknowledged.is_some_and(|digest| proxy.certificates.acknowledged(digest)) {
            self.insight_changed(proxy);
        }
    }

    /// Whether the stored insight counts a rejected response on the stream that the proxy had
    /// before this one.
    pub(crate) fn rejected_before(&self, proxy: &Proxy) -> bool {
        let world = self.store.world();
        let Some(insight) = world
            .get(&proxy.id.insight())
            .filter(|r| r.spec.text().contains("responsesRejected"))
        else {
            return false;
        };
        let spec = insight.spec.parsed();
        let own = proxy.state.lock().subscription.id.clone();
        let previous = spec["subscriptions"]
            .items()
            .iter()
            .rfind(|s| s["id"] != own);
        previous.is_some_and(|s| !s["status"]["total"]["responsesRejected"].is_null())
    }

    /// Counts a response or its answer. The counters are written at the flush interval.
    pub(crate) fn counted(&self, proxy: &Proxy, url: &str, event: Event) {
        proxy.state.lock().subscription.count(url, event);
        self.count_changed(proxy);
    }

    /// Has an insight written at the flush interval, because one of its numbers has changed.
    pub(crate) fn count_changed(&self, proxy: &Proxy) {
        if !std::mem::replace(&mut proxy.state.lock().insight_counted, true) {
            self.progress.counted.lock().push_back(proxy.me.clone());
        }
    }

    /// Marks up to `most` insights with unwritten counters as dirty, oldest first.
    fn mark_counted(&self, most: usize) {
        let mut marked = 0;
        while marked < most
            && let Some(next) = { self.progress.counted.lock().pop_front() }
        {
            let Some(proxy) = next.upgrade() else {
                continue;
            };
            let mut state = proxy.state.lock();
            // The flag is clear if the insight was written meanwhile.
            if std::mem::take(&mut state.insight_counted) {
                state.insight_dirty = true;
                marked += 1;
            }
        }
    }

    /// Takes the dirty insights as the streams of each proxy, with a closed one before the open
    /// one. It also returns how many were deferred: during a burst, a new proxy is written once it
    /// is in sync, unless it comes from another node.
    pub(crate) fn take_dirty_insights(&self) -> (Vec<Vec<Arc<Proxy>>>, usize) {
        let table = self.table.lock();
        let mut dirty = table.values().filter(|p| p.state.lock().insight_dirty);
        let is_burst = self.connect.arrivals.is_crowded() || dirty.nth(BURST).is_some();
        let now = now();
        let world = self.store.world();
        let mut later = 0;
        let mut all: BTreeMap<ProxyId, Vec<Arc<Proxy>>> =
            std::mem::take(&mut *self.connect.disconnected.lock())
                .into_iter()
                .map(|(id, p)| (id, vec![p]))
                .collect();
        for (id, proxy) in &*table {
            let has_all = is_burst && proxy.sync.lock().was_in_sync();
            let mut state = proxy.state.lock();
            let disconnected = all.contains_key(id);
            if is_burst
                && state.insight_dirty
                && !disconnected
                && state.subscription.is_starting(now, has_all)
                && !self.is_elsewhere(&world, id)
            {
                later += 1;
            } else if std::mem::take(&mut state.insight_dirty) || disconnected {
                state.insight_counted = false;
                all.entry(id.clone()).or_default().push(proxy.clone());
            }
        }
        (all.into_values().collect(), later)
    }

    /// Marks unwritten insights as dirty again, for the next flush.
    fn requeue_insights(&self, unwritten: impl IntoIterator<Item = Vec<Arc<Proxy>>>) {
        let table = self.table.lock();
        let mut disconnected = self.connect.disconnected.lock();
        for proxy in unwritten.into_iter().flatten() {
            if table.get(&proxy.id).is_some_and(|p| Arc::ptr_eq(p, &proxy)) {
                proxy.state.lock().insight_dirty = true;
            } else {
                // One that ended later is in there already.
                disconnected.entry(proxy.id.clone()).or_insert(proxy);
            }
        }
    }

    /// Writes all changed insights, and returns their number.
    pub(crate) async fn flush_insights(&self) -> usize {
        self.flush(usize::MAX).await
    }

    /// Writes the dirty insights and up to `counted` with changed counters, and returns their
    /// number. This is the node's only writer, so its writes never conflict with each other. What
    /// the store rejects is retried with the next flush.
    async fn flush(&self, counted: usize) -> usize {
        self.mark_counted(counted);
        let (dirty, later) = self.take_dirty_insights();
        if self.options.insights.subscription_limit == 0 {
            return 0;
        }
        if later > 0 {
            self.progress.insight_wake.notify_one();
        }
        let mut unwritten = Vec::new();
        // A node that stops has no heartbeats to keep, and little time.
        let is_stopping = self.stopping.load(Ordering::Relaxed);
        for batch in dirty.chunks(if is_stopping { 8 * BATCH } else { BATCH }) {
            if !unwritten.is_empty() {
                unwritten.extend_from_slice(batch);
                continue;
            }
            if dirty.len() > BATCH && !is_stopping {
                self.connect.arrivals.until_resumed().await;
            }
            let world = self.store.world();
            // The insight of a deleted Dataplane would never be removed.
            let alive = batch.iter().filter(|streams| {
                streams
                    .first()
                    .is_some_and(|p| world.get(&p.id.key()).is_some())
            });
            let mut puts = Vec::with_capacity(batch.len());
            for (n, streams) in alive.enumerate() {
                // Streams are served by the same threads.
                if n % AT_ONCE == AT_ONCE - 1 {
                    tokio::task::yield_now().await;
                }
                if let Some(proxy) = streams.first() {
                    puts.push((
                        self.insight_put(&world, &proxy.id, streams),
                        streams.clone(),
                    ));
                }
            }
            unwritten.extend(self.write_insights(puts).await);
        }
        if !unwritten.is_empty() {
            self.requeue_insights(unwritten);
        }
        dirty.len() + later
    }

    pub(crate) fn insight_put(&self, world: &World, id: &ProxyId, streams: &[Arc<Proxy>]) -> Op {
        let spec = Json::from_value(&self.insight_spec(world, id, streams));
        // Another node may write it too, for an earlier or later stream of the proxy.
        let expect = world
            .get(&id.insight())
            .map_or(Expect::Absent, |stored| Expect::Version(stored.version));
        // With the owner a deletion between here and the entry rejects the command instead of
        // leaving an insight behind.
        Op::Put(Put {
            owner: Some(id.key()),
            expect,
            ..Put::new(id.insight(), Labels::new(), spec)
        })
    }

    /// Writes insights in as few commands as their size allows, and returns the unwritten ones. A
    /// command is halved if it is too large, if one of its Dataplanes is deleted, or if another
    /// node has written one of its insights.
    pub(crate) async fn write_insights(
        &self,
        puts: Vec<(Op, Vec<Arc<Proxy>>)>,
    ) -> Vec<Vec<Arc<Proxy>>> {
        let mut todo = by_size(puts);
        let mut overtaken = Vec::new();
        while let Some(mut puts) = todo.pop() {
            if puts.is_empty() {
                continue;
            }
            let ops = puts.iter().map(|(op, _)| op.clone()).collect();
            match self
                .store
                .propose(Command {
                    id: self.store.new_id(),
                    ops,
                })
                .await
            {
                Ok(_) => {}
                Err(ProposeError::Rejected(_) | ProposeError::TooLarge { .. })
                    if puts.len() > 1 =>
                {
                    let half = puts.split_off(puts.len() / 2);
                    todo.extend([half, puts]);
                }
                Err(error @ ProposeError::TooLarge { .. }) => {
                    let proxy = puts
                        .first()
                        .and_then(|(_, s)| s.first())
                        .map(|p| p.id.to_string());
                    tracing::warn!(
                        proxy,
                        %error,
                        "an insight is not written: the metadata of the proxy's node is too large"
                    );
                }
                // The next attempt builds on what the other node has written.
                Err(ProposeError::Rejected(r))
                    if matches!(r.reason, Reason::Conflict | Reason::AlreadyExists) =>
                {
                    overtaken.extend(puts.into_iter().map(|(_, streams)| streams));
                    self.progress.insight_wake.notify_one();
                }
                // Its Dataplane is deleted.
                Err(ProposeError::Rejected(_)) => {}
                Err(error) => {
                    todo.push(puts);
                    overtaken.extend(todo.into_iter().flatten().map(|(_, streams)| streams));
                    tracing::warn!(
                        %error,
                        proxies = overtaken.len(),
                        "cannot write insights; retrying later"
                    );
                    return overtaken;
                }
            }
        }
        overtaken
    }

    /// Writes an insight again after another node has taken this one for dead and closed its
    /// subscription. If the insight has an open subscription, that one is newer or is closed soon.
    pub(crate) fn reopen_insight(self: &Arc<Self>, change: &Change) {
        let Some(after) = change.after.as_ref() else {
            return;
        };
        let Some(id) = ProxyId::of(&after.key) else {
            return;
        };
        let Some(proxy) = self.connected(&id) else {
            return;
        };
        self.follow_name(&proxy, after);
        if subscriptions(after)
            .iter()
            .any(|s| s.disconnect_time.is_none())
        {
            return;
        }
        self.insight_changed(&proxy);
    }

    /// Writes the insight again when the Dataplane of a connected proxy is recreated. It was
    /// deleted with the Dataplane.
    pub(crate) fn recreate_insight(&self, change: &Change) {
        let created = change.before.is_none().then(|| change.key()).flatten();
        let proxy = created.and_then(|k| self.connected(&ProxyId::of(k)?));
        if let Some(proxy) = proxy {
            self.insight_changed(&proxy);
        }
    }

    /// Writes changed insights: soon after a connect or a certificate, else at most once per flush
    /// interval. Idle when nothing changes.
    pub async fn run_insights(self: Arc<Self>, stop: CancellationToken) {
        let interval = self
            .options
            .insights
            .flush_interval
            .max(Duration::from_millis(100));
        let mut next = tokio::time::Instant::now() + interval;
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                () = self.progress.insight_wake.notified() => tokio::time::sleep(GATHER_PER_PROXY.mul_f64(self.count() as f64).clamp(GATHER, BURST_PAUSE)).await,
                () = tokio::time::sleep_until(next) => {}
            }
            let now = tokio::time::Instant::now();
            let due = now >= next;
            if due {
                next = now + interval;
            }
            let written = self.flush(if due { COUNTED } else { 0 }).await;
            if written > BURST || self.connect.arrivals.is_crowded() {
                // Without a pause, thousands of connecting proxies would each be written at every
                // step.
                tokio::select! {
                    () = stop.cancelled() => break,
                    () = tokio::time::sleep(interval.min(BURST_PAUSE)) => {}
                }
            }
        }
        // A planned stop loses nothing, and what is still open ends with it.
        for proxy in self.all() {
            let mut state = proxy.state.lock();
            state.subscription.disconnect();
            state.insight_dirty = true;
        }
        // The proxies move to other nodes now, whose writes can conflict with this one.
        for _ in 0..CONFLICT_RETRIES {
            // Without a quorum, each attempt would delay the stop by the deadline of a write.
            if self.store.fitness().stale.is_some() {
                return;
            }
            self.flush_insights().await;
        }
    }

    /// On the leader, closes the subscriptions of stopped processes at each idle timeout. That
    /// leaves a process time to restart, and its proxies time to reconnect. `living` returns the
    /// ids of the running processes.
    pub async fn run_finalizer(
        self: Arc<Self>,
        living: impl Fn(&World, Duration) -> BTreeSet<String> + Send,
        stop: CancellationToken,
    ) {
        let interval = self.options.insights.idle_timeout.max(SHORTEST_IDLE);
        let leads = self.store.leadership();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(interval) => {}
            }
            if *leads.borrow() && self.store.fitness().is_fit() {
                let world = self.store.world();
                self.finalize(&world, &living(&world, interval), &stop)
                    .await;
            }
        }
    }

    /// Closes the subscriptions that were left open by this process, and by processes that are not
    /// in `living`.
    pub(crate) async fn finalize(
        &self,
        world: &World,
        living: &BTreeSet<String>,
        stop: &CancellationToken,
    ) {
        for r in ProxyKind::ALL
            .map(|kind| world.list(kind.insight()))
            .into_iter()
            .flatten()
        {
            if stop.is_cancelled() {
                return;
            }
            let Some(id) = ProxyId::of(&r.key) else {
                continue;
            };
            if self.connected(&id).is_some() {
                continue;
            }
            if subscriptions(r).iter().all(|s| s.disconnect_time.is_some()) {
                continue;
            }
            let mine = self.options.instance_id.as_str();
            let mut spec = r.spec.parsed();
            let gone = |s: &Map<String, Value>| match text(s, "controlPlaneInstanceId") {
                instance if instance == mine => true,
                instance => !living.contains(instance),
            };
            if !close_subscriptions(&mut spec, now(), gone) {
                continue;
            }
            let op = Op::Put(Put {
                expect: Expect::Version(r.version),
                ..Put::new(r.key.clone(), r.labels.clone(), Json::from_value(&spec))
            });
            match self
                .store
                .propose(Command {
                    id: self.store.new_id(),
                    ops: vec![op],
                })
                .await
            {
                // A rejection means that another node has just written the insight.
                Ok(_) | Err(ProposeError::Rejected(_)) => {}
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "cannot close the subscriptions of a stopped control plane; retrying later"
                    );
                    break;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
