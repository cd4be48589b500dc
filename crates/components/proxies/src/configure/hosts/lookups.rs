//! Repeats the lookup of each name, so that a name which resolves does not wait for dead ones.
//!
//! A lookup holds a thread for as long as the system's resolver waits, so their number is limited.
//! Three rules share them out:
//!
//! - Names that were answered, new names and unanswered names each have a lane of their own.
//! - Each lane reserves a lookup for every domain, because dead names share their name server.
//! - A lookup that turns out to be slow makes room in its lane.

use super::known::KnownHosts;
use ikada_topology::HostAddresses;
use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::{
    sync::{AcquireError, OwnedSemaphorePermit, Semaphore, mpsc},
    time::{Instant, sleep},
};
use tokio_util::task::AbortOnDropHandle;

/// The lookups of a lane that any names can take.
const SHARED_LOOKUPS: usize = 16;
/// Its further lookups, of which a domain can take one.
const RESERVED_LOOKUPS: usize = 16;
/// The lookups that have left their lane.
const SLOW_LOOKUPS: usize = 256;
const SLOW_LOOKUP: Duration = Duration::from_millis(250);
const MIN_TTL: Duration = Duration::from_millis(100);
const QUEUED_ANSWERS: usize = 256;

/// It is `None` if the lookup has failed, or has found no address.
type Answer = Option<HostAddresses>;
type Resolver = Arc<dyn Fn(String) -> Pin<Box<dyn Future<Output = Answer> + Send>> + Send + Sync>;
/// The one reserved lookup that a domain has in each lane.
type DomainPermits = [Arc<Semaphore>; 3];

/// What the last lookup of a name says about the next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lane {
    /// It has found addresses, or has failed quickly.
    Answered,
    New,
    Unanswered,
}

fn for_each_lane(permits: usize) -> [Arc<Semaphore>; 3] {
    std::array::from_fn(|_| Arc::new(Semaphore::new(permits)))
}

/// What the tasks of all names share.
struct LookupPool {
    resolver: Resolver,
    ttl: Duration,
    shared: [Arc<Semaphore>; 3],
    reserved: [Arc<Semaphore>; 3],
    slow: Semaphore,
    answers: mpsc::Sender<(String, Answer)>,
}

impl LookupPool {
    async fn repeat(self: Arc<Self>, name: String, domain: Arc<DomainPermits>, mut lane: Lane) {
        while let Ok(permits) = self.acquire(lane, &domain).await {
            let began = Instant::now();
            // The permits stay with the thread if the name is deleted meanwhile.
            let lookup = tokio::spawn(self.clone().look_up(name.clone(), lane, permits));
            let answer = lookup.await.ok().flatten();

            lane = if answer.is_some() || began.elapsed() < SLOW_LOOKUP {
                Lane::Answered
            } else {
                Lane::Unanswered
            };
            self.answers.send((name.clone(), answer)).await.ok();
            sleep(self.ttl).await;
        }
    }

    async fn acquire(
        &self,
        lane: Lane,
        domain: &DomainPermits,
    ) -> Result<Vec<OwnedSemaphorePermit>, AcquireError> {
        let acquire = |of: &[Arc<Semaphore>; 3]| of[lane as usize].clone().acquire_owned();
        let reserved = async {
            let of_domain = acquire(domain).await?;
            Ok(vec![of_domain, acquire(&self.reserved).await?])
        };

        tokio::select! {
            biased;
            permit = acquire(&self.shared) => Ok(vec![permit?]),
            permits = reserved => permits,
        }
    }

    async fn look_up(
        self: Arc<Self>,
        name: String,
        lane: Lane,
        permits: Vec<OwnedSemaphorePermit>,
    ) -> Answer {
        let mut lookup = (self.resolver)(name);
        let slow_permit = async {
            sleep(SLOW_LOOKUP).await;
            self.slow.acquire().await
        };

        tokio::select! {
            answer = &mut lookup => answer,
            _permit = slow_permit, if lane != Lane::Unanswered => {
                drop(permits);
                lookup.await
            }
        }
    }
}

/// One task for each name.
pub(super) struct Lookups {
    pool: Arc<LookupPool>,
    answers: mpsc::Receiver<(String, Answer)>,
    tasks: BTreeMap<String, AbortOnDropHandle<()>>,
    domains: BTreeMap<String, Weak<DomainPermits>>,
}

impl Lookups {
    pub(super) fn new(ttl: Duration, resolver: Resolver) -> Lookups {
        let (sender, answers) = mpsc::channel(QUEUED_ANSWERS);
        let pool = LookupPool {
            resolver,
            ttl: ttl.max(MIN_TTL),
            shared: for_each_lane(SHARED_LOOKUPS),
            reserved: for_each_lane(RESERVED_LOOKUPS),
            slow: Semaphore::new(SLOW_LOOKUPS),
            answers: sender,
        };

        Lookups {
            pool: Arc::new(pool),
            answers,
            tasks: BTreeMap::new(),
            domains: BTreeMap::new(),
        }
    }

    /// Starts the lookups of new names, and ends those of forgotten ones.
    pub(super) fn follow(&mut self, known: &KnownHosts) {
        self.tasks.retain(|name, _| known.contains(name));
        self.domains.retain(|_, permits| permits.strong_count() > 0);

        for (name, has_addresses) in known.names() {
            if self.tasks.contains_key(name) {
                continue;
            }
            let lane = if has_addresses {
                Lane::Answered
            } else {
                Lane::New
            };
            let domain = self.domain_of(name);
            let task = tokio::spawn(self.pool.clone().repeat(name.clone(), domain, lane));
            self.tasks
                .insert(name.clone(), AbortOnDropHandle::new(task));
        }
    }

    fn domain_of(&mut self, name: &str) -> Arc<DomainPermits> {
        let (_, domain) = name.split_once('.').unwrap_or_default();
        let known = self.domains.entry(domain.to_owned()).or_default();

        let permits = known
            .upgrade()
            .unwrap_or_else(|| Arc::new(for_each_lane(1)));
        *known = Arc::downgrade(&permits);
        permits
    }

    /// The next lookup that ends.
    pub(super) async fn next(&mut self) -> Option<(String, Answer)> {
        self.answers.recv().await
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Names, *};
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    const TTL: Duration = Duration::from_secs(10);
    const MAX_LOOKUPS: usize = 3 * (SHARED_LOOKUPS + RESERVED_LOOKUPS) + SLOW_LOOKUPS;

    /// The first label of a name says what its name servers do. The clock is Tokio's paused one.
    struct Bench {
        names: Names,
        known: KnownHosts,
        lookups: Lookups,
        most_running: Arc<AtomicUsize>,
    }

    impl Bench {
        fn new() -> Bench {
            let running = Arc::new(AtomicUsize::new(0));
            let most_running = Arc::new(AtomicUsize::new(0));
            let most = most_running.clone();
            let resolver: Resolver = Arc::new(move |name: String| {
                most.fetch_max(running.fetch_add(1, Relaxed) + 1, Relaxed);
                let running = running.clone();
                Box::pin(async move {
                    let is_dead = name.starts_with("dead");
                    if is_dead || name.starts_with("slow") {
                        sleep(Duration::from_secs(10)).await;
                    }
                    running.fetch_sub(1, Relaxed);
                    HostAddresses::of((!is_dead).then(|| [192, 0, 2, 1].into()))
                })
            });

            Bench {
                names: Names::default(),
                known: KnownHosts::new(BTreeMap::new()),
                lookups: Lookups::new(TTL, resolver),
                most_running,
            }
        }

        fn add(&mut self, names: impl IntoIterator<Item = String>) {
            for name in names {
                self.names.add(&name);
            }
            self.known.follow(&self.names);
            self.lookups.follow(&self.known);
        }

        async fn time_to_resolve(&mut self, wanted: &str) -> Duration {
            let began = Instant::now();
            self.add([wanted.to_owned()]);
            loop {
                let (name, answer) = self.lookups.next().await.unwrap();
                if name == wanted {
                    assert!(answer.is_some());
                    return began.elapsed();
                }
            }
        }
    }

    fn dead(count: usize, domain: &str) -> impl Iterator<Item = String> {
        (0..count).map(move |n| format!("dead-{n}.{domain}"))
    }

    #[tokio::test(start_paused = true)]
    async fn a_lookup_takes_as_long_as_the_resolver_needs() {
        let time = Bench::new().time_to_resolve("slow.example.org").await;

        assert_eq!(time.as_secs(), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn thousands_of_dead_names_delay_no_other_domain_and_hold_a_bounded_number_of_threads() {
        let mut bench = Bench::new();
        bench.add(dead(2000, "lab.example.org").chain(dead(2000, "test.example.org")));

        for round in 0..30 {
            let name = format!("web-{round}.example.org");
            assert_eq!(bench.time_to_resolve(&name).await.as_secs(), 0);
            assert_eq!(bench.time_to_resolve(&name).await.as_secs(), TTL.as_secs());
        }
        assert!(bench.most_running.load(Relaxed) <= MAX_LOOKUPS);
    }

    #[tokio::test(start_paused = true)]
    async fn a_known_name_does_not_wait_for_dead_ones_of_its_own_domain() {
        let mut bench = Bench::new();
        bench.time_to_resolve("web.example.org").await;
        bench.add(dead(2000, "example.org"));

        for _ in 0..20 {
            let time = bench.time_to_resolve("web.example.org").await;
            assert_eq!(time.as_secs(), TTL.as_secs());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_name_passes_hundreds_of_dead_ones_of_its_own_domain() {
        let mut bench = Bench::new();
        bench.add(dead(200, "example.org"));

        assert!(bench.time_to_resolve("web.example.org").await.as_secs() < 4);
    }
}
