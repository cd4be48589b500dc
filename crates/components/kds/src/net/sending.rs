//! Drives a sender, and keeps its subscription in the ZoneInsight.

use super::{
    activity::transfer_time,
    node::{Node, TICK, blocking, now, ticks},
    stream::Wire,
    traces::SentTraces,
};
use crate::{
    hold::CHOOSE,
    insight::{self, Counts, Insight},
    machine::{End, Event, Introduction, LinkError, Progress, Report, Sender},
    protocol::Protocol,
    rules::Direction,
};
use ikada_model::Timestamp;
use ikada_net::backoff::Backoff;
use ikada_world::Capabilities;
use parking_lot::Mutex;
use serde_json::json;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::watch;

const WITHHELD: &str = "this global was restored or recovered, and sends nothing to Kuma of its \
                        meshes, keys and policies: Kuma would delete what is missing here. When \
                        all is here again, run `ikadactl zone confirm ZONE` here";

/// The pause before NACKed resources are sent again. It doubles from the first value to the second
/// while the peer keeps rejecting them.
const RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));

/// A longer message may need a packet of the full size.
const LARGE_MESSAGE_BYTES: usize = 1400;
/// A large message counts as stalled after this long, which is before its peer gives up.
const STALL: Duration = Duration::from_secs(3);
/// How long a global waits for the stream from a zone. A zone whose store is incomplete opens none,
/// and a load balancer may give it to another node.
const RECEIVER_OPENING: Duration = Duration::from_secs(2);

/// On a global: how far the stream in the other direction is with the zone's first batch.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum ReceiverState {
    #[default]
    Unopened,
    Receiving,
    Complete,
}

/// The zone of a stream.
#[derive(Clone, Default)]
pub(super) struct Caller {
    /// Empty for Kuma.
    pub cluster: String,
    /// Empty for Kuma.
    pub lineage: Vec<String>,
    pub address: String,
    pub has_token: bool,
}

#[derive(Clone, Default)]
struct Ledger {
    counts: Counts,
    progress: Progress,
    /// Since when the oldest message waits for its answer.
    since: Option<(Instant, Timestamp)>,
    /// When a piece of it last got through.
    stepped: Option<Instant>,
    /// The size of the largest message since everything was last answered.
    largest: usize,
}

/// What an insight tells at once.
#[derive(Default, PartialEq)]
struct SyncStatus {
    behind: Option<(usize, Timestamp)>,
    report: Report,
    /// The number of resources that are not sent, and examples.
    not_sent: (usize, Vec<String>),
    is_withheld: bool,
    /// A large message of the first sync has no answer.
    is_stalled: bool,
}

pub(super) struct Sending<'a> {
    node: &'a Node,
    end: End,
    protocol: Protocol,
    caller: Caller,
    ledger: Mutex<Ledger>,
    is_peer_supported: watch::Sender<bool>,
    /// The peer has answered all that there was to send at the start.
    has_synced: watch::Sender<bool>,
    receiver: Option<watch::Receiver<ReceiverState>>,
}

impl<'a> Sending<'a> {
    pub fn new(node: &'a Node, zone: &str, protocol: Protocol, caller: Caller) -> Self {
        Sending {
            node,
            end: node.end(node.direction, zone),
            protocol,
            caller,
            ledger: Mutex::default(),
            is_peer_supported: watch::Sender::default(),
            has_synced: watch::Sender::default(),
            receiver: None,
        }
    }

    /// Makes the first sync include the other direction.
    pub fn with_receiver(self, receiver: watch::Receiver<ReceiverState>) -> Self {
        Sending {
            receiver: Some(receiver),
            ..self
        }
    }

    /// Becomes true when the peer has subscribed with a supported release.
    pub fn is_peer_supported(&self) -> watch::Receiver<bool> {
        self.is_peer_supported.subscribe()
    }

    pub fn id(&self) -> &str {
        &self.end.session
    }

    fn subscribe(
        &self,
        insight: &mut Insight,
        peer: &Introduction,
        announced: &[String],
        features: &[&str],
    ) -> Result<(), insight::NameConflict> {
        let End {
            direction,
            introduction,
            zone,
            ..
        } = &self.end;
        if !self.caller.address.is_empty() {
            insight.admit(&self.caller.cluster, &self.caller.address, now())?;
        }
        match insight
            .rivalry(&peer.instance)
            .filter(|_| !self.caller.address.is_empty())
        {
            Some(text) => {
                tracing::warn!(zone, "{text}");
                insight.note_namesake(&text, now());
            }
            None => insight.note("namesake", ""),
        }
        let mut subscription =
            insight::subscription(self.id(), *direction, introduction, peer, now());
        if self.caller.has_token {
            subscription["authTokenProvided"] = true.into();
        }
        insight.begin_first_sync(self.id(), now());
        insight.subscribe(subscription, self.node.options.subscription_limit);
        insight.note("protocol", self.protocol.name());
        insight.note("capabilities", announced);
        insight.note("features", features);
        insight.note("cluster", self.caller.cluster.as_str());
        insight.note_error("", now());
        Ok(())
    }

    fn record(&self, progress: Progress, events: Vec<Event>, sent_bytes: usize) {
        let mut ledger = self.ledger.lock();
        ledger.largest = if progress.waiting.is_some() {
            ledger.largest.max(sent_bytes)
        } else {
            0
        };
        for event in events {
            ledger.counts.add(event);
            self.node.observe(&self.end.zone, event);
        }
        // What cannot or may not be sent is behind too, and waits for no answer.
        let is_behind = |progress: &Progress| progress.waiting.is_some() || progress.behind > 0;
        if progress.waiting != ledger.progress.waiting
            || is_behind(&progress) != is_behind(&ledger.progress)
        {
            if let Some((since, _)) = ledger.since.filter(|_| ledger.progress.waiting.is_some()) {
                self.node
                    .observe(&self.end.zone, Event::Delivered(since.elapsed()));
            }
            ledger.since = is_behind(&progress).then(|| (Instant::now(), now()));
        }
        if progress.steps != ledger.progress.steps {
            ledger.stepped = Some(Instant::now());
        }
        if progress.is_withheld && !ledger.progress.is_withheld {
            tracing::warn!(zone = self.end.zone, "{WITHHELD}");
        }
        let is_frozen = |progress: &Progress| {
            progress
                .report
                .held
                .as_ref()
                .is_some_and(|held| held.frozen)
        };
        if is_frozen(&progress) && !is_frozen(&ledger.progress) {
            tracing::warn!(
                zone = self.end.zone,
                "zone is frozen because this global has lost data; it gets no meshes, keys or \
                 policies. {CHOOSE}"
            );
        }
        if progress.has_synced && !ledger.progress.has_synced {
            self.has_synced.send_replace(true);
        }
        ledger.progress = progress;
    }

    /// Until the stream has to end. Then call [`Sending::close`].
    pub async fn run(&self, mut wire: Wire) -> Result<!, LinkError> {
        let node = self.node;
        let zone = &self.end.zone;
        let options = &self.node.options;
        let _counted = node.counted(&self.end);
        let first = tokio::time::timeout(options.patience, wire.message())
            .await
            .map_err(|_| node.stalled(zone, "a new stream"))??;
        let was_complete = node.is_store_complete();
        let mut snapshots = node.snapshots().await?;
        let sender = Arc::new(Mutex::new(self.protocol.sender(self.end.clone())));
        let world = options.store.world();
        let introduced = blocking(&sender, move |s| {
            s.receive(first.clone(), &world)
                .map(|()| s.peer().cloned().unwrap_or_default())
        })
        .await?;
        // The stream has no subscription yet that could show the reason. A zone notes why its links
        // end by itself.
        if let Err(why) = &introduced
            && self.end.direction == Direction::ToZone
        {
            let note = |insight: &mut Insight| insight.note_rejection(&why.0, now());
            node.edit_insight(zone, false, note).await?;
        }
        let peer = introduced?;
        self.is_peer_supported.send_replace(true);

        let announced = sender
            .lock()
            .announcement()
            .map(Capabilities::names)
            .unwrap_or_default();
        let features = sender.lock().listed_features().to_vec();
        node.edit_insight(zone, false, |insight| {
            self.subscribe(insight, &peer, &announced, &features)
        })
        .await?
        .map_err(|conflict| LinkError(conflict.to_string()))?;
        let exchange = async {
            if !was_complete {
                // Nothing is due yet.
                self.has_synced.send_replace(true);
                self.read_until_store_is_complete(&mut wire, &sender)
                    .await?;
                snapshots = node.snapshots().await?;
            }

            let mut incoming = None::<bytes::Bytes>;
            let mut backoff = RETRY;
            let mut retry_at = tokio::time::Instant::now() + backoff.next_delay();
            let mut traces = SentTraces::new(
                &options.tracer,
                &self.end,
                self.protocol,
                node.peer_name(zone),
            );
            let mut offered = None;
            let mut was_idle = false;
            let mut has_news = false;
            loop {
                let snapshot = snapshots.borrow_and_update().clone();
                let world = options.store.world();
                let received = incoming.take();
                let index = snapshot.index();
                let (message, took, progress, events) = blocking(&sender, move |s| {
                    let began = Instant::now();
                    let taken = received
                        .as_ref()
                        .map_or(Ok(()), |message| s.receive(message.clone(), &world));
                    taken.map(|()| (s.poll(&snapshot), began.elapsed(), s.progress(), s.events()))
                })
                .await??;
                let is_changed = events.iter().any(|event| matches!(event, Event::Sent(..)));
                let is_idle = progress.waiting.is_none() && progress.behind == 0;
                let is_first_batch = self.protocol == Protocol::Ikada
                    && progress
                        .waiting
                        .as_ref()
                        .is_some_and(|(batch, _)| *batch <= 1);
                let is_resync = is_first_batch || (self.protocol == Protocol::Kuma && !was_idle);
                was_idle |= is_idle;
                if is_changed || (has_news && is_idle) {
                    node.observe(
                        zone,
                        Event::Compared {
                            is_resync,
                            is_changed,
                            took,
                        },
                    );
                    has_news = false;
                }
                // The first batch leads to the state that was offered, and not to the latest one.
                let message = traces.polled(
                    if is_first_batch {
                        *offered.get_or_insert(index)
                    } else {
                        index
                    },
                    &events,
                    is_idle,
                    message,
                );
                self.record(
                    progress,
                    events,
                    message.as_ref().map_or(0, |message| message.len()),
                );
                match message {
                    Some(message) => wire.send(message, options.patience).await?,
                    None => tokio::select! {
                        message = wire.message() => incoming = Some(message?),
                        Ok(()) = snapshots.changed() => has_news = true,
                        () = tokio::time::sleep_until(retry_at) => {
                            if !sender.lock().retry() {
                                backoff.reset();
                            }
                            retry_at = tokio::time::Instant::now() + backoff.next_delay();
                        }
                    },
                }
            }
        };
        tokio::select! {
            ended = exchange => ended,
            ended = self.watch() => ended,
            ended = self.note_first_sync() => ended,
        }
    }

    /// Makes the zone count as connected as soon as this connection has synced.
    async fn note_first_sync(&self) -> Result<!, LinkError> {
        self.has_synced.subscribe().wait_for(|it| *it).await.ok();
        if let Some(mut receiver) = self.receiver.clone() {
            let opened = receiver.wait_for(|it| *it != ReceiverState::Unopened);
            tokio::time::timeout(RECEIVER_OPENING, opened).await.ok();
            let received = receiver.wait_for(|it| *it != ReceiverState::Receiving);
            received.await.ok();
        }

        let end = |insight: &mut Insight| insight.end_first_sync(self.id());
        self.node.edit_insight(&self.end.zone, false, end).await?;
        std::future::pending().await
    }

    /// Accepts subscriptions, and answers none. Unread ones would use up the flow-control window of
    /// the connection, on which the meshes arrive too.
    async fn read_until_store_is_complete(
        &self,
        wire: &mut Wire,
        sender: &Arc<Mutex<Box<dyn Sender>>>,
    ) -> Result<(), LinkError> {
        tracing::info!("nothing is sent to the global until the store is complete");
        while !self.node.is_store_complete() {
            if let Ok(message) = tokio::time::timeout(TICK, wire.message()).await {
                let message = message?;
                let world = self.node.options.store.world();
                blocking(sender, move |s| s.receive(message, &world)).await??;
            }
        }
        Ok(())
    }

    /// Tells how far the other side is, and ends a stream that does not get on.
    async fn watch(&self) -> Result<!, LinkError> {
        let node = self.node;
        let zone = &self.end.zone;
        let mut ticks = ticks();
        let mut written = None::<(Instant, Counts, SyncStatus)>;
        ticks.reset();
        loop {
            ticks.tick().await;
            if insight::open_subscription(&node.options.store.world(), zone)
                .is_none_or(|open| open["id"] != self.id())
            {
                return Err(
                    "a newer connection of this zone has taken over, or the zone was deleted"
                        .into(),
                );
            }
            let Ledger {
                counts,
                progress,
                since,
                stepped,
                largest,
            } = self.ledger.lock().clone();
            let lag = since.map_or(Duration::ZERO, |(since, _)| since.elapsed());
            node.observe(zone, Event::Behind(progress.behind, lag));
            let limit = node.options.patience + transfer_time(largest);
            let unanswered = stepped.map_or(lag, |at| at.elapsed().min(lag));
            if let Some((_, what)) = &progress.waiting
                && unanswered > limit
            {
                return Err(node.stalled(zone, what));
            }
            let sync_status = SyncStatus {
                behind: since
                    .filter(|_| lag > TICK)
                    .map(|(_, at)| (progress.behind, at)),
                report: progress.report,
                not_sent: node.not_sent(zone, progress.adapted),
                is_withheld: progress.is_withheld,
                is_stalled: !progress.has_synced
                    && largest > LARGE_MESSAGE_BYTES
                    && unanswered > STALL,
            };
            if written.as_ref().is_some_and(|(at, c, t)| {
                *t == sync_status && (*c == counts || at.elapsed() < node.options.flush_interval)
            }) {
                continue;
            }
            for refusal in sync_status.report.refused.iter().filter(|text| {
                written
                    .as_ref()
                    .is_none_or(|(.., t)| !t.report.refused.contains(text))
            }) {
                tracing::warn!(zone, "the other side does not have {refusal}");
            }
            node.edit_insight(zone, false, |insight| {
                self.tell(insight, &counts, &sync_status)
            })
            .await?;
            written = Some((Instant::now(), counts, sync_status));
        }
    }

    fn tell(&self, insight: &mut Insight, counts: &Counts, sync_status: &SyncStatus) {
        if insight.count(self.id(), counts, now()) {
            insight.note_stall(self.id(), sync_status.is_stalled);
            insight.note("behind", sync_status.behind.map(|(count, _)| count));
            insight.note(
                "behindSince",
                json!(sync_status.behind.map(|(_, since)| since)),
            );
            insight.note("withheld", sync_status.is_withheld.then_some(WITHHELD));
            insight.note("notSentCount", sync_status.not_sent.0);
            insight.note("notSent", sync_status.not_sent.1.clone());
            insight.note_report(&sync_status.report, "ByPeer");
        }
    }

    /// Notes the end. Where the store does not take that soon, it is noted later.
    pub async fn close(&self, why: &LinkError) {
        let counts = self.ledger.lock().counts.clone();
        let close = |insight: &mut Insight| {
            insight.count(self.id(), &counts, now());
            insight.close(self.id(), &why.0, now());
        };
        tokio::time::timeout(
            2 * TICK,
            self.node.edit_insight(&self.end.zone, false, close),
        )
        .await
        .ok();
    }
}
