//! What the links of a process share.

use super::{history::begin_history, stream::AdminStreams};
use crate::{
    catalog::{Catalog, Snapshot},
    insight::Insight,
    machine::{EXAMPLES, End, Event, Introduction, LinkError},
    protocol::Protocol,
    rules::Direction,
};
use ikada_model::Kind;
pub(super) use ikada_model::now;
use ikada_request_budget::cost::MAX_RESOURCE_COST;
use ikada_trace::{SpanContext, Tracer};
use ikada_world::{Command, Op, ProposeError, Replicator, World};
use ikada_zone_state::{
    history::{self, Histories},
    zones::Incarnation,
};
use parking_lot::Mutex;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{
    sync::{broadcast::error::RecvError, watch},
    time::{Interval, MissedTickBehavior},
};

/// How often a link looks, in memory, at what is not sync itself: deadlines, revocations, an
/// operator's word.
pub(super) const TICK: Duration = Duration::from_millis(500);
/// Attempts to write what others write at the same time, and the pause between them.
pub(super) const ATTEMPTS: usize = 50;
const PAUSE: Duration = Duration::from_millis(5);

/// Counts what happens on the link of a zone.
pub type Observer = Arc<dyn Fn(&str, Event) + Send + Sync>;

/// Of either side.
#[derive(Clone)]
pub struct Options {
    /// The store.
    pub store: Arc<dyn Replicator>,
    /// Id of its cluster.
    pub cluster: String,
    /// The place of that cluster among those that have had its data.
    pub incarnation: Arc<dyn Fn() -> Option<Incarnation> + Send + Sync>,
    /// Nothing is sent until this is true, because the peer deletes what a new stream leaves out.
    pub is_store_complete: Arc<dyn Fn(&ikada_world::World) -> bool + Send + Sync>,
    /// A Kuma that this zone replaces may be connected under its name, so the zone does not dial.
    pub may_kuma_run: Arc<dyn Fn() -> bool + Send + Sync>,
    /// This process.
    pub introduction: Introduction,
    /// Bytes of a message, unpacked.
    pub max_message: usize,
    /// On a global: the bytes that all zones together may store.
    pub max_stored: Arc<dyn Fn() -> usize + Send + Sync>,
    /// The memory budget that messages share with the other services of the process.
    pub load: ikada_request_budget::Load,
    /// A link whose message has no answer for so long is ended.
    pub patience: Duration,
    /// Labels that are not sent.
    pub skip_prefixes: Vec<String>,
    /// Least time between two writes of the counters of an insight.
    pub flush_interval: Duration,
    /// Subscriptions kept in an insight.
    pub subscription_limit: usize,
    /// Metrics.
    pub observer: Observer,
    /// Continues the traces of writes.
    pub tracer: Tracer,
    /// Envoy's admin.
    pub admin: Option<Arc<dyn AdminStreams>>,
}

impl Options {
    /// The rules for incoming messages, on both sides and in both protocols.
    pub(super) fn intake(&self) -> ikada_request_budget::grpc::Intake {
        ikada_request_budget::grpc::Intake::new(self.load.clone(), self.max_message).with_gzip()
    }

    /// The same for a stream of resources. Ikada's protocol has them as JSON, which always counts.
    pub(super) fn sync_intake(&self, protocol: Protocol) -> ikada_request_budget::grpc::Intake {
        match protocol {
            Protocol::Kuma => self.intake().with_resources(),
            Protocol::Ikada => self.intake(),
        }
    }
}

pub(super) struct Node {
    pub options: Options,
    /// The way that its resources go.
    pub direction: Direction,
    catalog: Arc<Mutex<Catalog>>,
    snapshots: watch::Sender<Snapshot>,
}

pub(super) fn ticks() -> Interval {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Works on a state machine beside the threads that serve.
pub(super) async fn blocking<M: Send + 'static, T: Send + 'static>(
    machine: &Arc<Mutex<M>>,
    work: impl FnOnce(&mut M) -> T + Send + 'static,
) -> Result<T, LinkError> {
    let machine = machine.clone();
    tokio::task::spawn_blocking(move || work(&mut machine.lock()))
        .await
        .map_err(|e| LinkError(format!("sync has failed: {e}")))
}

impl From<ProposeError> for LinkError {
    fn from(e: ProposeError) -> Self {
        LinkError(e.to_string())
    }
}

/// Counts a stream for as long as it is open.
pub(super) struct Counted<'a>(&'a Node, &'a End);

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0
            .observe(&self.1.zone, Event::Closed(self.1.direction));
    }
}

impl Node {
    pub fn new(options: Options, direction: Direction, zone: &str) -> Node {
        let catalog = Arc::new(Mutex::new(Catalog::new(
            direction,
            zone,
            options.skip_prefixes.clone(),
        )));
        Node {
            options,
            direction,
            catalog,
            snapshots: watch::Sender::default(),
        }
    }

    pub fn end(&self, direction: Direction, zone: &str) -> End {
        let Options {
            cluster,
            introduction,
            max_message,
            ..
        } = self.options.clone();
        let own = (self.direction == Direction::ToGlobal)
            .then(|| Histories::read(&self.options.store.world()))
            .flatten();
        let lineage = own.map(|histories| histories.lineage).unwrap_or_default();
        let session = uuid::Uuid::new_v4().to_string();
        let capabilities = self.options.store.member_capabilities().common();
        End {
            direction,
            zone: zone.to_owned(),
            cluster,
            lineage,
            incarnation: None,
            session,
            introduction,
            max_message,
            // A small node takes whatever may be written, and a large one also what an earlier
            // release has stored.
            max_resource_cost: self.options.load.budget().max(MAX_RESOURCE_COST),
            capabilities,
        }
    }

    pub fn observe(&self, zone: &str, event: Event) {
        (self.options.observer)(zone, event);
    }

    pub fn counted<'a>(&'a self, end: &'a End) -> Counted<'a> {
        self.observe(&end.zone, Event::Opened(end.direction));
        Counted(self, end)
    }

    /// Raises the alarm for a link without progress, which the error then ends.
    pub fn stalled(&self, zone: &str, what: &str) -> LinkError {
        let why = format!(
            "sync has stalled: no answer to {what} for {:?}; reconnecting",
            self.options.patience
        );
        tracing::error!(zone, "{why}");
        self.observe(zone, Event::Stalled);
        LinkError(why)
    }

    async fn refresh(&self) -> Result<(), LinkError> {
        for _ in 0..ATTEMPTS {
            let store = self.options.store.clone();
            let snapshots = self.snapshots.clone();
            let began = Instant::now();
            let global =
                (self.direction == Direction::ToZone).then(|| self.options.cluster.clone());
            let advance = move |catalog: &mut Catalog| {
                let world = store.world();
                // A position must not name the history of an earlier term.
                if global.is_some_and(|cluster| {
                    !history::is_current(&world, &cluster, |term| store.newer_term(term))
                }) {
                    return None;
                }
                let is_changed = catalog.advance(&world);
                Some(snapshots.send_if_modified(|snapshot| {
                    snapshot.clone_from(catalog.snapshot());
                    is_changed
                }))
            };
            if let Some(is_changed) = blocking(&self.catalog, advance).await? {
                if is_changed {
                    self.observe("", Event::Generated(began.elapsed()));
                }
                return Ok(());
            }
            begin_history(&*self.options.store, &self.options.cluster).await?;
        }
        Err("the leader of this cluster changes again and again".into())
    }

    pub fn is_store_complete(&self) -> bool {
        (self.options.is_store_complete)(&self.options.store.world())
    }

    /// Snapshots that have every write that was acknowledged before the call.
    pub async fn snapshots(&self) -> Result<watch::Receiver<Snapshot>, LinkError> {
        self.options.store.linearizable().await?;
        self.refresh().await?;
        Ok(self.snapshots.subscribe())
    }

    /// The bytes that all zones together may still add on a global, as of its latest state.
    pub async fn room(&self) -> Result<usize, LinkError> {
        if self.direction == Direction::ToGlobal {
            return Ok(usize::MAX);
        }
        if self.snapshots.borrow().position().index < self.options.store.world().index() {
            self.refresh().await?;
        }
        Ok((self.options.max_stored)().saturating_sub(self.snapshots.borrow().zone_bytes()))
    }

    /// What is not sent on the link of this zone: the number of resources, and examples with their
    /// reasons. `adapted` is the stream's own part.
    pub fn not_sent(&self, zone: &str, adapted: (usize, Vec<String>)) -> (usize, Vec<String>) {
        let snapshot = self.snapshots.borrow().clone();
        (
            adapted.0 + snapshot.not_sent(zone).count(),
            adapted
                .1
                .into_iter()
                .chain(snapshot.not_sent(zone))
                .take(EXAMPLES)
                .collect(),
        )
    }

    /// Keeps the catalog up to date, until the store ends.
    pub async fn follow(&self) {
        let mut changes = self.options.store.subscribe();
        loop {
            changes = changes.resubscribe();
            if let Err(error) = self.refresh().await {
                tracing::debug!(%error, "changes cannot be prepared for sync, trying again");
                self.observe("", Event::GenerationFailed);
                tokio::time::sleep(TICK).await;
                continue;
            }
            if matches!(changes.recv().await, Err(RecvError::Closed)) {
                return;
            }
        }
    }

    /// False: somebody else was faster.
    pub async fn propose(&self, ops: Vec<Op>) -> Result<bool, LinkError> {
        let store = &self.options.store;
        Self::was_applied(store.propose_ops(ops).await).await
    }

    /// [`Node::propose`] for what was received on the connection with a zone. The sender becomes
    /// the author.
    pub async fn propose_received(
        &self,
        zone: &str,
        ops: Vec<Op>,
        traces: &[SpanContext],
    ) -> Result<bool, LinkError> {
        let store = &*self.options.store;
        let author = ikada_world::Author::peer(self.peer_name(zone));
        Self::was_applied(
            self.options
                .tracer
                .propose(
                    store,
                    Command {
                        id: store.new_id(),
                        ops,
                    },
                    author,
                    traces,
                )
                .await,
        )
        .await
    }

    /// The other end of the connection with a zone, as the author of what it sends.
    pub fn peer_name(&self, zone: &str) -> String {
        if self.direction == Direction::ToZone {
            format!("zone {zone}")
        } else {
            "global".to_owned()
        }
    }

    async fn was_applied(
        outcome: Result<ikada_world::Applied, ProposeError>,
    ) -> Result<bool, LinkError> {
        match outcome {
            Ok(_) => Ok(true),
            Err(ProposeError::Rejected(_)) => {
                tokio::time::sleep(PAUSE).await;
                Ok(false)
            }
            Err(e) => Err(e.into()),
        }
    }

    /// Fails on a global that has deleted the zone. Only a new call, whose token is checked, may
    /// create it again.
    pub fn require_zone(&self, world: &World, zone: &str) -> Result<(), LinkError> {
        if self.direction == Direction::ToZone && world.find(Kind::Zone, "", zone).is_none() {
            return Err("the zone was deleted".into());
        }
        Ok(())
    }

    /// Changes the insight of a zone. With `appears` the global makes the Zone; without, one that
    /// was deleted stays so.
    pub async fn edit_insight<T>(
        &self,
        zone: &str,
        appears: bool,
        edit: impl Fn(&mut Insight) -> T,
    ) -> Result<T, LinkError> {
        for _ in 0..ATTEMPTS {
            let world = self.options.store.world();
            if !appears {
                self.require_zone(&world, zone)?;
            }
            let mut insight = Insight::read(&world, zone);
            let result = edit(&mut insight);
            let ops = insight.write(&world, appears);
            if ops.is_empty() || self.propose(ops).await? {
                return Ok(result);
            }
        }
        Err("others write the ZoneInsight at the same time".into())
    }
}
