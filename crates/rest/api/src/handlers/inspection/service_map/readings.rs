//! Reads the statistics of a sample of a mesh's proxies, within limits of concurrency, time and
//! size.

use crate::base::backends::{EnvoyError, EnvoyQuestion, Envoys};
use futures::{StreamExt, future::join_all, stream};
use ikada_api_types::service_map::ZoneCoverage;
use ikada_model::{Key, Resource};
use ikada_traffic::{Directory, Meter, Proxy, ProxyStats, ZoneProxy, sample};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, HashMap, HashSet, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, timeout};

/// The proxies that one round reads. A mesh with more is sampled, and one with more services takes
/// several rounds.
const READS_PER_ROUND: usize = 500;
/// New and failed proxies get at least this many reads in a round, so that they get a turn in a
/// large mesh.
const MIN_TRIES_PER_ROUND: usize = 100;
const MAX_SAMPLE: usize = 5000;
const MAX_ZONE_PROXIES: usize = 64;
/// A round starts no further read after this time, or after this many bytes. A zone that does not
/// filter sends whole pages.
const ROUND_TIME: Duration = Duration::from_secs(4);
const ROUND_BYTES: usize = 64 << 20;
const READ_TIMEOUT: Duration = Duration::from_secs(4);
/// A zone of an earlier release makes four calls to Envoys at a time. One is left for people who
/// open a proxy's pages.
const READS_PER_ZONE: usize = 3;
const ZONES_AT_A_TIME: usize = 8;
/// The clusters that are kept of all proxies together.
const MAX_CLUSTERS: usize = 250_000;
/// How long a failed proxy is left alone, and how long its last rates are still shown.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(12);
/// The age at which a reading or a failure is forgotten.
const MAX_AGE: Duration = Duration::from_secs(180);

/// What is known about one proxy that was asked.
struct Reading {
    asked_at: Instant,
    meter: Option<Meter>,
    /// Why the last attempt failed.
    error: Option<String>,
}

/// The proxies of one zone that a round reads.
#[derive(Default)]
struct Queue {
    working: VecDeque<Arc<Resource>>,
    /// Proxies that were never read, or that have failed. Each may take the whole timeout.
    unproven: VecDeque<Arc<Resource>>,
}

/// Why a proxy gave no statistics.
#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Envoy(#[from] EnvoyError),
    #[error("the Envoy of {0:?} did not answer within {READ_TIMEOUT:?}")]
    Timeout(String),
    #[error(transparent)]
    Parser(#[from] tokio::task::JoinError),
}

type Outcome = (Key, Instant, Result<ProxyStats, ReadError>);

/// The recent statistics of a mesh's proxies.
#[derive(Default)]
pub(super) struct Readings {
    /// The proxies that were chosen, with their zones.
    sample: HashMap<Key, (Arc<Resource>, String)>,
    by_proxy: HashMap<Key, Reading>,
    rounds: usize,
}

impl Readings {
    /// How often the sample was read.
    pub(super) fn rounds(&self) -> usize {
        self.rounds
    }

    pub(super) fn meter(&self, proxy: &Key) -> Option<&Meter> {
        self.by_proxy.get(proxy)?.meter.as_ref()
    }

    /// Adds a proxy to the coverage of its zone.
    pub(super) fn count(&self, proxy: &Key, zone: &mut ZoneCoverage) {
        zone.sampled += usize::from(self.sample.contains_key(proxy));
        let Some(reading) = self.by_proxy.get(proxy) else {
            return;
        };
        zone.read += usize::from(reading.meter.is_some());
        zone.truncated += usize::from(reading.meter.as_ref().is_some_and(Meter::is_truncated));
        zone.failed += usize::from(reading.error.is_some());
        if zone.error.is_none() {
            zone.error.clone_from(&reading.error);
        }
    }

    /// Chooses the sample. A proxy stays in it while it answers, because a rate needs two readings.
    /// One that fails gives way to another.
    pub(super) fn choose<'d>(
        &mut self,
        directory: &Directory,
        is_readable: &[bool],
        zone_proxies: impl Iterator<Item = &'d ZoneProxy>,
    ) {
        let rank = |proxy: &Proxy| {
            self.by_proxy
                .get(&proxy.resource.key)
                .map_or(1, |reading| if reading.meter.is_some() { 0 } else { 2 })
        };
        let chosen = sample(directory, is_readable, rank, READS_PER_ROUND, MAX_SAMPLE)
            .into_iter()
            .map(|index| &directory.proxies[index]);
        self.sample = chosen
            .map(|proxy| {
                (
                    proxy.resource.key.clone(),
                    (
                        proxy.resource.clone(),
                        directory.nodes[proxy.node].zone.clone(),
                    ),
                )
            })
            .collect();
        let mut readable: HashSet<&Key> = directory
            .proxies
            .iter()
            .zip(is_readable)
            .filter(|(_, is)| **is)
            .map(|(p, _)| &p.resource.key)
            .collect();
        for proxy in zone_proxies.take(MAX_ZONE_PROXIES) {
            let chosen = (proxy.resource.clone(), proxy.zone.clone());
            self.sample.insert(proxy.resource.key.clone(), chosen);
            readable.insert(&proxy.resource.key);
        }
        self.by_proxy.retain(|key, reading| {
            let is_wanted = if reading.meter.is_some() {
                self.sample.contains_key(key)
            } else {
                readable.contains(key)
            };
            is_wanted && reading.asked_at.elapsed() < MAX_AGE
        });
    }

    /// The proxies that have waited longest, by zone. The zone with the first of them comes first.
    fn queues(&self) -> Vec<Queue> {
        let mut waiting: Vec<_> = self
            .sample
            .iter()
            .map(|(key, chosen)| (self.by_proxy.get(key), key, chosen))
            .collect();
        waiting.retain(|(reading, ..)| {
            reading.is_none_or(|reading| {
                reading.meter.is_some() || reading.asked_at.elapsed() >= FAILURE_TIMEOUT
            })
        });
        waiting.sort_by_key(|(reading, key, _)| (reading.map(|reading| reading.asked_at), *key));
        let is_working =
            |reading: Option<&Reading>| reading.is_some_and(|reading| reading.error.is_none());
        let mut working = waiting
            .iter()
            .filter(|(reading, ..)| is_working(*reading))
            .count()
            .min(READS_PER_ROUND);
        let mut unproven = (READS_PER_ROUND - working).max(MIN_TRIES_PER_ROUND);
        let mut queues = Vec::<Queue>::new();
        let mut positions = BTreeMap::<&str, usize>::new();
        for (reading, _, (proxy, zone)) in waiting {
            let position = *positions.entry(zone.as_str()).or_insert_with(|| {
                queues.push(Queue::default());
                queues.len() - 1
            });
            let queue = &mut queues[position];
            let (left, list) = if is_working(reading) {
                (&mut working, &mut queue.working)
            } else {
                (&mut unproven, &mut queue.unproven)
            };
            if *left > 0 {
                *left -= 1;
                list.push_back(proxy.clone());
            }
        }
        queues
    }

    /// Reads one round.
    pub(super) async fn read(&mut self, envoys: Option<Arc<dyn Envoys>>) {
        self.rounds += 1;
        let Some(envoys) = envoys else { return };
        let round = Arc::new(Round {
            envoys,
            deadline: Instant::now() + ROUND_TIME,
            bytes: AtomicUsize::new(0),
        });
        let zones: Vec<_> = self
            .queues()
            .into_iter()
            .map(|queue| round.clone().read_zone(queue))
            .collect();
        let outcomes: Vec<Vec<Outcome>> = stream::iter(zones)
            .buffer_unordered(ZONES_AT_A_TIME)
            .collect()
            .await;
        for outcome in outcomes.into_iter().flatten() {
            self.record(outcome);
        }
    }

    fn record(&mut self, (key, at, result): Outcome) {
        let max_clusters = MAX_CLUSTERS / self.sample.len().max(1);
        let reading = self.by_proxy.entry(key).or_insert(Reading {
            asked_at: at,
            meter: None,
            error: None,
        });
        reading.asked_at = at;
        reading.error = result.as_ref().err().map(ToString::to_string);
        match (result, &mut reading.meter) {
            (Ok(stats), Some(meter)) => meter.add(stats, at.into_std(), max_clusters),
            (Ok(stats), meter) => *meter = Some(Meter::new(stats, at.into_std(), max_clusters)),
            (Err(_), meter) => {
                *meter = meter.take().filter(|meter| {
                    at.into_std().saturating_duration_since(meter.read_at()) < FAILURE_TIMEOUT
                })
            }
        }
    }
}

struct Round {
    envoys: Arc<dyn Envoys>,
    deadline: Instant,
    bytes: AtomicUsize,
}

impl Round {
    async fn read_zone(self: Arc<Self>, queue: Queue) -> Vec<Outcome> {
        let queue = Arc::new(Mutex::new(queue));
        let lanes: Vec<_> = (0..READS_PER_ZONE)
            .map(|lane| self.clone().read_lane(queue.clone(), lane == 0))
            .collect();
        join_all(lanes).await.into_iter().flatten().collect()
    }

    /// Only one lane begins with the unproven proxies, so that those that hang cannot use up the
    /// round.
    async fn read_lane(
        self: Arc<Self>,
        queue: Arc<Mutex<Queue>>,
        prefers_unproven: bool,
    ) -> Vec<Outcome> {
        let mut outcomes = Vec::new();
        while Instant::now() < self.deadline && self.bytes.load(Ordering::Relaxed) < ROUND_BYTES {
            let next = queue.lock().pop(prefers_unproven);
            let Some(proxy) = next else { break };
            let (at, result) = self.read_proxy(&proxy).await;
            outcomes.push((proxy.key.clone(), at, result));
        }
        outcomes
    }

    async fn read_proxy(&self, proxy: &Resource) -> (Instant, Result<ProxyStats, ReadError>) {
        let page = timeout(READ_TIMEOUT, self.envoys.ask(proxy, EnvoyQuestion::TRAFFIC)).await;
        let at = Instant::now();
        let page = match page {
            Ok(Ok(page)) => page,
            Ok(Err(error)) => return (at, Err(error.into())),
            Err(_) => return (at, Err(ReadError::Timeout(proxy.display_name().to_owned()))),
        };
        self.bytes.fetch_add(page.len(), Ordering::Relaxed);
        let stats = ikada_shares::spawn_blocking(move || {
            ProxyStats::parse(&String::from_utf8_lossy(&page))
        })
        .await;
        (at, stats.map_err(ReadError::from))
    }
}

impl Queue {
    fn pop(&mut self, prefers_unproven: bool) -> Option<Arc<Resource>> {
        let [first, second] = if prefers_unproven {
            [&mut self.unproven, &mut self.working]
        } else {
            [&mut self.working, &mut self.unproven]
        };
        first.pop_front().or_else(|| second.pop_front())
    }
}
