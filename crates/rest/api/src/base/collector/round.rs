//! One round of readings, within limits of time, concurrency and size.

use super::{
    MeshScope, ProxyReadings, ScopedProxy, TrafficCollector,
    cache::{ProxySlot, SlotState, WatchedPath},
    in_time,
};
use crate::base::backends::EnvoyQuestion;
use futures::{StreamExt, stream::FuturesUnordered};
use ikada_shares::{Holder, spawn_blocking};
use ikada_traffic::{
    Endpoints, Meter,
    diagnosis::{CallingProxy, ProxyReading},
    hop_id,
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep_until, timeout_at};

/// A round reads for this long. Reads that have begun go on, for the next round.
const READING_TIME: Duration = Duration::from_millis(1600);
/// The least time between two readings of a proxy.
pub(super) const MIN_INTERVAL: Duration = Duration::from_millis(900);
/// A later first reading would not be followed by its second in time.
const FIRST_READINGS_TIME: Duration = Duration::from_millis(600);
/// `/clusters` has no filter, so a round reads it from few of the proxies that fail to connect.
const MAX_ENDPOINT_PAGES: usize = 32;
/// A proxy that only watches a path has that page read this often.
const WATCH_INTERVAL: Duration = Duration::from_secs(4);

/// How fresh a caller needs its rates.
#[derive(Clone, Copy)]
pub struct ReadPace {
    /// The time between two readings of a proxy grows by this for each proxy of the round.
    interval_per_proxy: Duration,
    /// Rates over a longer time are not current, unless the interval is long itself.
    max_window: Duration,
}

impl ReadPace {
    /// At most 250 reads a second.
    pub const LIVE: ReadPace = ReadPace {
        interval_per_proxy: Duration::from_millis(4),
        max_window: Duration::from_secs(18),
    };
    /// At most 125.
    pub const MAP: ReadPace = ReadPace {
        interval_per_proxy: Duration::from_millis(8),
        ..ReadPace::LIVE
    };
    /// The rates may cover all the time since the last scrape.
    pub const SCRAPE: ReadPace = ReadPace {
        max_window: Duration::from_secs(75),
        ..ReadPace::LIVE
    };
}

struct ReadRound {
    collector: Arc<TrafficCollector>,
    scope: Arc<MeshScope>,
    started: Instant,
    interval: Duration,
    max_window: Duration,
    endpoint_pages: AtomicUsize,
}

/// One proxy of a round.
#[derive(Clone)]
struct ProxyRead {
    round: Arc<ReadRound>,
    /// Its position in the scope.
    position: usize,
    slot: Arc<ProxySlot>,
}

impl TrafficCollector {
    /// Reads the proxies at these positions of a scope, and returns what is known about each.
    pub(crate) async fn read(
        self: &Arc<Self>,
        scope: &Arc<MeshScope>,
        positions: &[usize],
        pace: ReadPace,
    ) -> ProxyReadings {
        let count = u32::try_from(positions.len()).unwrap_or(u32::MAX);
        let interval = MIN_INTERVAL.max(pace.interval_per_proxy * count);
        let round = Arc::new(ReadRound {
            collector: self.clone(),
            scope: scope.clone(),
            started: Instant::now(),
            interval,
            max_window: pace.max_window.max(3 * interval),
            endpoint_pages: 0.into(),
        });

        let mut reads = Vec::new();
        for position in positions {
            let slot = self.slot(&scope.proxies[*position].resource);
            reads.push(ProxyRead {
                round: round.clone(),
                position: *position,
                slot,
            });
        }
        reads.sort_by_cached_key(|read| {
            let state = read.slot.state.lock();
            (!round.needs_second_reading(&state), state.read_at)
        });

        let running: FuturesUnordered<_> = reads.iter().map(ProxyRead::run).collect();
        let _ = timeout_at(round.started + READING_TIME, running.count()).await;

        let known = |read: &ProxyRead| {
            (
                read.proxy().resource.key.clone(),
                read.slot.state.lock().current(round.max_window),
            )
        };
        reads.iter().map(known).collect()
    }
}

impl ReadRound {
    fn needs_second_reading(&self, state: &SlotState) -> bool {
        let reading = &state.reading;
        reading.meter.as_ref().is_some_and(|meter| {
            !meter.has_rates()
                || meter.seconds() > self.max_window.as_secs_f64()
                || reading.connections.needs_second_reading()
                || reading.has_pending_probe()
        })
    }
}

impl ProxyRead {
    fn proxy(&self) -> &ScopedProxy {
        &self.round.scope.proxies[self.position]
    }

    fn is_due(&self) -> bool {
        let state = self.slot.state.lock();
        let interval = if self.round.needs_second_reading(&state) {
            MIN_INTERVAL
        } else {
            self.round.interval
        };

        state.read_at.is_none_or(|at| at.elapsed() >= interval)
    }

    async fn run(&self) {
        let round = &self.round;
        let is_new = self
            .slot
            .state
            .lock()
            .read_at
            .is_none_or(|at| at.elapsed() > round.max_window);
        let time = if is_new {
            FIRST_READINGS_TIME
        } else {
            READING_TIME
        };
        self.read_if_due(round.started + time).await;

        let state = self.slot.state.lock().clone();
        if let Some(at) = state.read_at
            && round.needs_second_reading(&state)
        {
            sleep_until(at + MIN_INTERVAL).await;
            self.read_if_due(round.started + READING_TIME).await;
        }
    }

    async fn read_if_due(&self, latest_start: Instant) {
        if !self.is_due() {
            return;
        }

        let has_failed = self.slot.state.lock().reading.error.is_some();
        let lanes = if has_failed || !self.proxy().health.is_connected() {
            &self.slot.lanes.failed
        } else {
            &self.slot.lanes.working
        };
        let holder = Holder::current();
        let Ok(lane) = timeout_at(latest_start, lanes.acquire(holder.clone())).await else {
            return;
        };

        let Ok(turn) = self.slot.turn.clone().try_lock_owned() else {
            drop(lane);
            if !has_failed {
                drop(self.slot.turn.lock().await);
            }
            return;
        };

        if self.is_due() {
            let own = self.clone();
            let read = async move {
                own.read().await;
                drop((lane, turn));
            };
            let _ = tokio::spawn(holder.scope(read)).await;
        }
    }

    async fn read(&self) {
        let collector = &self.round.collector;
        let proxy = &self.proxy().resource;
        let mut state = self.slot.state.lock().clone();
        self.slot.state.lock().asked_at = Some(Instant::now());

        let page = collector.fetch(proxy, &state.reading.ingresses).await;
        state.record(&page, collector.max_clusters(proxy));
        drop(page);

        if let Some(meter) = state.reading.meter.clone()
            && self.round.scope.views_endpoints
        {
            self.read_endpoints(meter, &mut state.reading).await;
        }
        *self.slot.state.lock() = state;
    }

    fn caller<'a>(&'a self, meter: &'a Meter) -> CallingProxy<'a> {
        let proxy = self.proxy();
        CallingProxy {
            directory: &self.round.scope.directory,
            resource: &proxy.resource,
            zone: &proxy.zone,
            index: proxy.index,
            meter,
        }
    }

    /// Whether it is one of the few proxies whose endpoints and probes stand for a path.
    fn watches_a_path(&self, caller: CallingProxy<'_>) -> bool {
        let mut watches = false;
        for (hop, has_calls) in caller.hops() {
            let path = WatchedPath {
                mesh: self.round.scope.mesh.clone(),
                from: caller.zone.to_owned(),
                hop: hop_id(hop),
                has_calls,
                can_probe: caller.meter.report().is_some(),
            };
            watches |= self
                .round
                .collector
                .try_to_watch(path, &caller.resource.key);
        }
        watches
    }

    async fn read_endpoints(&self, meter: Arc<Meter>, reading: &mut ProxyReading) {
        let round = &self.round;
        let caller = self.caller(&meter);
        let log = std::mem::take(&mut reading.connections);
        let ingresses = std::mem::take(&mut reading.ingresses);

        // Half of the pages are left for second readings.
        let limit = MAX_ENDPOINT_PAGES / if log.read_at().is_none() { 2 } else { 1 };
        let sent = round.scope.sent.as_ref();
        let may_fail =
            caller.may_fail_to_connect() || sent.is_some_and(|it| it.needs_endpoints_of(caller));
        let is_failing = may_fail && round.endpoint_pages.fetch_add(1, Relaxed) < limit;
        let is_recent = log
            .read_at()
            .is_some_and(|at| at + WATCH_INTERVAL > meter.read_at());
        // A zone proxy serves other meshes too, whose rounds may need its endpoints.
        let is_shared = caller.index.is_none() && is_recent;
        if !self.watches_a_path(caller) && !is_failing && !is_shared {
            return;
        }

        if is_recent && !is_failing && !log.needs_second_reading() {
            reading.connections = log;
            reading.ingresses = ingresses;
            return;
        }

        let page = round
            .collector
            .envoys
            .ask(caller.resource, EnvoyQuestion::ENDPOINTS);
        let Ok(page) = in_time(page).await else {
            return;
        };
        let own = self.clone();
        let parse = move || {
            let directory = &own.round.scope.directory;
            let endpoints = Endpoints::parse(
                &String::from_utf8_lossy(&page),
                &directory.zone_proxy_filter(),
            );
            let log = log.with_reading(endpoints, &meter);
            (own.caller(&meter).ingresses(&log), Arc::new(log))
        };
        (reading.ingresses, reading.connections) = spawn_blocking(parse).await.unwrap_or_default();
    }
}
