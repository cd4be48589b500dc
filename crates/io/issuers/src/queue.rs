//! Orders certificates from one external CA: the most urgent first, a few at a time, and with one
//! pause for all while the CA fails.

use crate::{IssueError, Leaf, LeafRequest, client::Client};
use ikada_net::backoff::Backoff;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime},
};
use tokio::{sync::Notify, task::JoinSet, time::Instant};

/// The most calls to one CA at a time.
const CONCURRENCY: usize = 8;
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
const LONGEST_PAUSE_AFTER_WASTE: Duration = Duration::from_secs(600);
/// After this many refusals in a row the CA probably refuses everything, and is asked only once in
/// [`REFUSAL_PAUSE`].
const MANY_REFUSALS: u32 = 8;
const REFUSAL_PAUSE: Duration = Duration::from_secs(1);

/// The pause after this many failures in a row. It doubles, and up to a quarter is taken off at
/// random, so that nodes do not call together.
pub(crate) fn backoff(failures: u32) -> Duration {
    doubled(failures, LONGEST_PAUSE)
}

/// Returns the pause before a request that failed with this error is repeated.
pub(crate) fn backoff_after(error: &IssueError, failures: u32) -> Duration {
    doubled(
        failures,
        if matches!(error, IssueError::Unusable(_)) {
            LONGEST_PAUSE_AFTER_WASTE
        } else {
            LONGEST_PAUSE
        },
    )
}

fn doubled(failures: u32, longest: Duration) -> Duration {
    Backoff::new(FIRST_PAUSE, longest)
        .with_jitter(0.75..=1.0)
        .nth_delay(failures.saturating_sub(1))
}

/// A certificate that a proxy waits for.
pub struct Order {
    pub request: LeafRequest,
    /// The root that the certificate must lead to.
    pub root: String,
    /// When the proxy's present certificate expires. Earlier orders go first.
    pub needed_by: SystemTime,
    /// It is called when the certificate is ready, and when the CA has first refused it.
    pub notify: Box<dyn Fn() + Send + Sync>,
}

/// The place of an order. One that the CA has refused comes after all others.
type Rank = (bool, SystemTime, u64);

struct Entry {
    order: Arc<Order>,
    failures: u32,
    refusal: Option<String>,
    /// The certificate, and when it arrived.
    issued: Option<(Leaf, SystemTime)>,
    /// Its key in `deferred`.
    deferred_until: Option<Instant>,
}

impl Entry {
    fn rank(&self, id: u64) -> Rank {
        (self.refusal.is_some(), self.order.needed_by, id)
    }
}

#[derive(Default)]
struct State {
    last_id: u64,
    entries: BTreeMap<u64, Entry>,
    waiting: std::collections::BTreeSet<Rank>,
    /// The orders that have failed, by the time of their next attempt.
    deferred: std::collections::BTreeSet<(Instant, u64)>,
    /// The failures in a row, and the last one. Calls that overlap count once.
    outage: Option<(u32, String)>,
    refusals: u32,
    paused_until: Option<Instant>,
    /// The last call has succeeded. Until then there is only one at a time.
    is_working: bool,
}

impl State {
    /// Takes the next order, if a call may begin now.
    fn take(&mut self, running: usize, now: Instant) -> Option<(u64, Arc<Order>)> {
        while let Some((_, id)) = self.deferred.first().copied().filter(|(at, _)| *at <= now) {
            self.deferred.pop_first();
            self.waiting
                .extend(self.entries.get(&id).map(|entry| entry.rank(id)));
        }
        self.paused_until.take_if(|until| *until <= now);
        if self.paused_until.is_some() || running >= if self.is_working { CONCURRENCY } else { 1 } {
            return None;
        }
        let (_, _, id) = self.waiting.pop_first()?;
        Some((id, self.entries.get(&id)?.order.clone()))
    }

    /// Records an answer. Returns the order whose proxy has to be told.
    fn finish(
        &mut self,
        id: u64,
        answer: Result<Leaf, IssueError>,
        now: Instant,
    ) -> Option<Arc<Order>> {
        match &answer {
            Ok(_) => {
                self.outage = None;
                self.refusals = 0;
                self.paused_until = None;
                self.is_working = true;
            }
            Err(error @ (IssueError::Refused(_) | IssueError::Unusable(_))) => {
                self.outage = None;
                self.refusals = self.refusals.saturating_add(1);
                if self.refusals >= MANY_REFUSALS {
                    let pause = if matches!(error, IssueError::Refused(_)) {
                        REFUSAL_PAUSE
                    } else {
                        backoff(self.refusals - MANY_REFUSALS)
                    };
                    self.paused_until = Some(now + pause);
                    self.is_working = false;
                }
            }
            Err(IssueError::Unavailable(_))
                if self.outage.is_some() && self.paused_until.is_some() => {}
            Err(IssueError::Unavailable(why)) => {
                let failures = self
                    .outage
                    .as_ref()
                    .map_or(1, |(failures, _)| failures.saturating_add(1));
                self.outage = Some((failures, why.clone()));
                self.paused_until = Some(now + backoff(failures));
                self.is_working = false;
            }
        }
        let entry = self.entries.get_mut(&id)?;
        let is_news = match answer {
            Ok(leaf) => {
                entry.issued = Some((leaf, SystemTime::now()));
                entry.refusal = None;
                true
            }
            Err(error) => {
                // Its own pause lets other orders pass one on which the CA always fails.
                entry.failures = entry.failures.saturating_add(1);
                self.deferred.insert((
                    *entry
                        .deferred_until
                        .insert(now + backoff_after(&error, entry.failures)),
                    id,
                ));
                !matches!(error, IssueError::Unavailable(_))
                    && entry.refusal.replace(error.to_string()).is_none()
            }
        };
        is_news.then(|| entry.order.clone())
    }
}

/// The orders of one node with one CA.
#[derive(Default)]
pub struct Queue {
    state: Mutex<State>,
    wake: Notify,
}

/// Stands for an order. Dropping it cancels the order.
pub struct Ticket {
    queue: Arc<Queue>,
    id: u64,
}

impl Ticket {
    /// Takes the certificate and the time of its arrival, if it is ready and has begun.
    pub fn take(&self) -> Option<(Leaf, SystemTime)> {
        self.queue
            .state
            .lock()
            .entries
            .get_mut(&self.id)?
            .issued
            .take_if(|(leaf, _)| leaf.not_before <= SystemTime::now())
    }

    /// Why the certificate is late, unless the order only waits for its turn.
    pub fn failure(&self) -> Option<String> {
        let state = self.queue.state.lock();
        state
            .entries
            .get(&self.id)?
            .refusal
            .clone()
            .or_else(|| Some(state.outage.as_ref()?.1.clone()))
    }

    /// Whether it is of this queue.
    pub fn is_of(&self, queue: &Arc<Queue>) -> bool {
        Arc::ptr_eq(&self.queue, queue)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut state = self.queue.state.lock();
        if let Some(entry) = state.entries.remove(&self.id) {
            state.waiting.remove(&entry.rank(self.id));
            if let Some(until) = entry.deferred_until {
                state.deferred.remove(&(until, self.id));
            }
        }
    }
}

impl Queue {
    /// Adds an order. It is retried until it succeeds or is cancelled.
    pub fn order(self: &Arc<Self>, order: Order) -> Ticket {
        let mut state = self.state.lock();
        state.last_id += 1;
        let id = state.last_id;
        let entry = Entry {
            order: Arc::new(order),
            failures: 0,
            refusal: None,
            issued: None,
            deferred_until: None,
        };
        state.waiting.insert(entry.rank(id));
        state.entries.insert(id, entry);
        self.wake.notify_one();
        Ticket {
            queue: self.clone(),
            id,
        }
    }

    /// Why an open order has failed, if one has.
    pub fn failure(&self) -> Option<String> {
        let state = self.state.lock();
        let mut open = state
            .entries
            .values()
            .filter(|entry| entry.issued.is_none())
            .peekable();
        open.peek()?;
        state
            .outage
            .as_ref()
            .map(|(_, why)| why.clone())
            .or_else(|| open.find_map(|entry| entry.refusal.clone()))
    }

    /// Ends the pause, because the cause of the failures may be gone.
    pub(crate) fn resume(&self) {
        self.state.lock().paused_until = None;
        self.wake.notify_one();
    }

    /// Makes the calls, until the future is dropped.
    pub(crate) async fn run(&self, client: Arc<Client>) {
        let mut running = JoinSet::new();
        let mut announcements = JoinSet::new();
        loop {
            let next = {
                let mut state = self.state.lock();
                while let Some((id, order)) = state.take(running.len(), Instant::now()) {
                    let client = client.clone();
                    running.spawn(async move {
                        (id, client.leaf(&order.request, Some(&order.root)).await)
                    });
                }
                state
                    .paused_until
                    .or(state.deferred.first().map(|(at, _)| *at))
            };
            tokio::select! {
                () = self.wake.notified() => {}
                () = tokio::time::sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {}
                Some(Ok((id, answer))) = running.join_next() => {
                    let begins = answer.as_ref().ok().map(|leaf| leaf.not_before);
                    if let Some(order) = self.state.lock().finish(id, answer, Instant::now()) {
                        announcements.spawn(announce(order, begins));
                    }
                }
                Some(_) = announcements.join_next() => {}
            }
        }
    }
}

/// Tells the proxy of an answer. If the CA's clock is ahead, the certificate has to begin first.
async fn announce(order: Arc<Order>, begins: Option<SystemTime>) {
    while let Some(wait) = begins.and_then(|at| at.duration_since(SystemTime::now()).ok()) {
        tokio::time::sleep(wait.min(ikada_pki::RENEWAL_CHECK_INTERVAL)).await;
    }
    (order.notify)();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ExternalCa, IntermediateRequest};
    use ikada_pki::{Ca, PemPair};
    use tokio::time::sleep;

    const CALL: Duration = Duration::from_millis(100);

    /// It takes a while for each call, and answers by the SPIFFE ID.
    struct Remote {
        root: PemPair,
        error: Mutex<Option<IssueError>>,
        calls: Mutex<Vec<(String, Instant)>>,
    }

    #[async_trait::async_trait]
    impl ExternalCa for Remote {
        async fn chain(&self) -> Result<String, IssueError> {
            Ok(self.root.cert_pem.clone())
        }
        async fn issue(&self, request: &LeafRequest) -> Result<PemPair, IssueError> {
            let name = request.uris[0].trim_start_matches("spiffe://m/");
            self.calls.lock().push((name.to_owned(), Instant::now()));
            sleep(if name == "hangs" {
                Duration::from_secs(3600)
            } else {
                CALL
            })
            .await;
            self.error.lock().clone().map_or(Ok(()), Err)?;
            let uris = if name == "renamed" {
                vec!["spiffe://m/other".to_owned()]
            } else {
                request.uris.clone()
            };
            let leaf = Ca::from_pair(&self.root)
                .unwrap()
                .certificate_of(&uris, request.lifetime, SystemTime::now())
                .unwrap();
            Ok(PemPair {
                cert_pem: leaf.chain_pem,
                key_pem: leaf.key_pem,
            })
        }
        async fn sign_intermediate(&self, _: &IntermediateRequest) -> Result<String, IssueError> {
            Err(IssueError::Refused("it signs no intermediates".to_owned()))
        }
    }

    /// Orders the names, with the seconds at which they are needed, and starts the queue.
    fn start(
        error: Option<IssueError>,
        orders: impl Iterator<Item = (String, u64)>,
    ) -> (Arc<Remote>, Arc<Queue>, Vec<Ticket>) {
        let root = ikada_pki::identity_ca("m", SystemTime::now()).unwrap();
        let remote = Arc::new(Remote {
            root,
            error: Mutex::new(error),
            calls: Mutex::default(),
        });
        let queue = Arc::<Queue>::default();
        let order = |(name, at): (String, u64)| {
            let request = LeafRequest {
                uris: vec![format!("spiffe://m/{name}")],
                lifetime: Duration::from_secs(3600),
                ..LeafRequest::default()
            };
            let needed_by = SystemTime::UNIX_EPOCH + Duration::from_secs(at);
            queue.order(Order {
                request,
                root: remote.root.cert_pem.clone(),
                needed_by,
                notify: Box::new(|| ()),
            })
        };
        let tickets = orders.map(order).collect();
        let client = Client::new(remote.clone(), Some(Duration::from_secs(10)));
        let running = queue.clone();
        tokio::spawn(async move { running.run(Arc::new(client)).await });
        (remote, queue, tickets)
    }

    #[tokio::test(start_paused = true)]
    async fn the_most_urgent_go_first_and_only_a_few_at_a_time() {
        let (remote, _, mut tickets) = start(None, (0..30).rev().map(|n| (n.to_string(), n)));
        drop(tickets.remove(0));
        sleep(Duration::from_secs(1)).await;
        let calls = remote.calls.lock();
        assert!(
            calls
                .iter()
                .map(|(name, _)| name.parse::<u64>().unwrap())
                .eq(0..29),
            "{calls:?}"
        );
        assert!(
            calls
                .windows(CONCURRENCY + 1)
                .all(|w| w[CONCURRENCY].1 >= w[0].1 + CALL)
                && calls[1].1 == calls[CONCURRENCY].1
        );
        assert!(tickets.iter().all(|ticket| ticket.take().is_some()));
    }

    #[tokio::test(start_paused = true)]
    async fn failures_cost_few_calls_however_many_proxies_wait() {
        let no = || "no".to_owned();
        for (error, most) in [
            (IssueError::Unavailable(no()), 10),
            (IssueError::Refused(no()), 70),
            (IssueError::Unusable(no()), 20),
        ] {
            let (remote, queue, mut tickets) =
                start(Some(error), (0..10_000).map(|n| (n.to_string(), n)));
            sleep(Duration::from_secs(60)).await;
            assert!(
                (5..=most).contains(&remote.calls.lock().len()),
                "{}",
                remote.calls.lock().len()
            );
            assert_eq!(
                [queue.failure(), tickets[0].failure()],
                [Some("no".to_owned()), Some("no".to_owned())]
            );
            tickets.truncate(20);
            *remote.error.lock() = None;
            sleep(LONGEST_PAUSE * 2).await;
            assert!(
                queue.failure().is_none() && tickets.iter().all(|ticket| ticket.take().is_some())
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_bad_order_holds_up_no_other_and_a_bad_answer_reaches_no_proxy() {
        let (_, _, tickets) = start(
            None,
            ["hangs", "renamed", "good"]
                .into_iter()
                .map(str::to_owned)
                .zip(0..),
        );
        sleep(Duration::from_secs(120)).await;
        assert_eq!(
            tickets
                .iter()
                .map(|ticket| ticket.take().is_some())
                .collect::<Vec<_>>(),
            [false, false, true]
        );
        assert!(tickets[1].failure().unwrap().contains("SPIFFE IDs"));
    }
}
