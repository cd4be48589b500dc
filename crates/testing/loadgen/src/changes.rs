//! A change that was made, by what it can be recognised, and when each proxy that it concerns
//! acknowledged it.

use crate::{names::Type, wire::Message};
use memchr::memmem::Finder;
use parking_lot::Mutex;
use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::sync::Notify;

/// How a resource shows a change.
#[derive(Debug)]
enum Sign {
    /// It contains these bytes.
    Appears(Finder<'static>),
    /// It is the one with the second, and the first are gone.
    Gone(Finder<'static>, Box<Finder<'static>>),
}

/// A change.
#[derive(Debug)]
pub struct Change {
    /// Type of the resources that show it.
    pub kind: Type,
    sign: Sign,
    /// Resources that must show it, for one proxy.
    needed: u32,
    started: OnceLock<Instant>,
    answered: OnceLock<Instant>,
    concerned: Vec<usize>,
    left: AtomicUsize,
    acks: Mutex<Vec<(usize, Instant)>>,
    done: Notify,
}

/// Bytes of an endpoint's address in an assignment: field 2 of a SocketAddress, with its length, so
/// that no other address has them.
fn address(text: &str) -> Vec<u8> {
    let mut m = Message::default();
    m.text(2, text);
    m.0
}

/// Bytes of a cluster's connection timeout, field 4 of a Cluster.
pub fn connect_timeout(time: Duration) -> Vec<u8> {
    let mut m = Message::default();
    m.message(4, |d| {
        d.number(1, time.as_secs());
        d.number(2, u64::from(time.subsec_nanos()));
    });
    m.0
}

impl Change {
    fn new(kind: Type, sign: Sign, needed: u32, concerned: Vec<usize>) -> Arc<Change> {
        let left = AtomicUsize::new(concerned.len());
        Arc::new(Change {
            kind,
            sign,
            needed,
            started: OnceLock::new(),
            answered: OnceLock::new(),
            concerned,
            left,
            acks: Mutex::default(),
            done: Notify::new(),
        })
    }

    /// An endpoint with this address is added.
    pub fn endpoint_added(text: &str, concerned: Vec<usize>) -> Arc<Change> {
        Self::new(
            Type::Endpoints,
            Sign::Appears(Finder::new(&address(text)).into_owned()),
            1,
            concerned,
        )
    }

    /// An endpoint is removed from an assignment that keeps another one.
    pub fn endpoint_removed(text: &str, other: &str, concerned: Vec<usize>) -> Arc<Change> {
        let sign = Sign::Gone(
            Finder::new(&address(text)).into_owned(),
            Box::new(Finder::new(&address(other)).into_owned()),
        );
        Self::new(Type::Endpoints, sign, 1, concerned)
    }

    /// The connection timeout of this many clusters of each proxy changes.
    pub fn timeout(time: Duration, clusters: usize, concerned: Vec<usize>) -> Arc<Change> {
        let needed = u32::try_from(clusters).unwrap_or(u32::MAX);
        Self::new(
            Type::Cluster,
            Sign::Appears(Finder::new(&connect_timeout(time)).into_owned()),
            needed,
            concerned,
        )
    }

    /// Whom it concerns.
    pub fn concerned(&self) -> &[usize] {
        &self.concerned
    }

    /// The write is about to be sent.
    pub fn start(&self) {
        self.started.set(Instant::now()).ok();
    }

    /// The write was answered: it is committed.
    pub fn answer(&self) {
        self.answered.set(Instant::now()).ok();
    }

    /// The same for a write that was answered at another time.
    pub fn answer_at(&self, at: Instant) {
        self.answered.set(at).ok();
    }

    fn shown_by(&self, resource: &[u8]) -> bool {
        match &self.sign {
            Sign::Appears(bytes) => bytes.find(resource).is_some(),
            Sign::Gone(bytes, other) => {
                other.find(resource).is_some() && bytes.find(resource).is_none()
            }
        }
    }

    fn acknowledged(&self, proxy: usize, at: Instant) {
        self.acks.lock().push((proxy, at));
        if self.left.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.done.notify_one();
        }
    }

    /// Waits until all have acknowledged it. Gives those that have not.
    pub async fn wait(&self, limit: Duration) -> Vec<usize> {
        if self.left.load(Ordering::Acquire) > 0 {
            tokio::time::timeout(limit, self.done.notified()).await.ok();
        }
        if self.left.load(Ordering::Acquire) == 0 {
            return Vec::new();
        }
        let mut acks: Vec<usize> = self.acks.lock().iter().map(|(p, _)| *p).collect();
        acks.sort_unstable();
        self.concerned
            .iter()
            .copied()
            .filter(|p| acks.binary_search(p).is_err())
            .collect()
    }

    /// Milliseconds until each acknowledgement so far: from the answer to the write, and from
    /// before its request.
    pub fn times(&self) -> (Vec<f64>, Vec<f64>) {
        let acks = self.acks.lock();
        let since = |from: &OnceLock<Instant>| {
            let from = from.get();
            acks.iter()
                .filter_map(|(_, at)| {
                    Some(at.saturating_duration_since(*from?).as_secs_f64() * 1000.0)
                })
                .collect()
        };
        (since(&self.answered), since(&self.started))
    }
}

/// What a proxy still has to see of a change.
#[derive(Debug)]
pub struct Pending {
    change: Arc<Change>,
    /// At 0 the proxy has seen the change, and has yet to acknowledge it.
    left: u32,
}

/// What a proxy has to see and to acknowledge. It outlives a stream, as the proxy's configuration
/// does.
#[derive(Debug, Default)]
pub struct Pendings(Mutex<Vec<Pending>>);

impl Pendings {
    /// Expects a change from now on.
    pub fn expect(&self, change: &Arc<Change>) {
        self.0.lock().push(Pending {
            change: change.clone(),
            left: change.needed,
        });
    }

    /// Forgets a change.
    pub fn forget(&self, change: &Arc<Change>) {
        self.0.lock().retain(|p| !Arc::ptr_eq(&p.change, change));
    }

    /// Looks at the resources of one response.
    pub fn look<'a>(&self, kind: Type, resources: impl Iterator<Item = &'a [u8]>) {
        let mut pendings = self.0.lock();
        if !pendings.iter().any(|p| p.change.kind == kind && p.left > 0) {
            return;
        }
        for resource in resources {
            for p in pendings
                .iter_mut()
                .filter(|p| p.change.kind == kind && p.left > 0)
            {
                p.left -= u32::from(p.change.shown_by(resource));
            }
        }
    }

    /// Completes the changes of these types that the proxy has seen.
    pub fn acknowledge(&self, kinds: &[Type], proxy: usize) {
        for seen in self
            .0
            .lock()
            .extract_if(.., |p| p.left == 0 && kinds.contains(&p.change.kind))
        {
            seen.change.acknowledged(proxy, Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assignment(addresses: &[&str]) -> Vec<u8> {
        addresses.iter().flat_map(|a| address(a)).collect()
    }

    /// Whether a change is complete after one more response and its acknowledgement.
    async fn completes(
        pendings: &Pendings,
        change: &Change,
        kind: Type,
        resources: &[&[u8]],
    ) -> bool {
        pendings.look(kind, resources.iter().copied());
        pendings.acknowledge(&[kind], 7);
        change.wait(Duration::ZERO).await.is_empty()
    }

    #[tokio::test]
    async fn a_change_is_recognised_where_it_is() {
        let pendings = Pendings::default();
        let added = Change::endpoint_added("10.128.0.1", vec![7]);
        let removed = Change::endpoint_removed("10.128.0.1", "10.0.0.1", vec![7]);
        pendings.expect(&added);
        pendings.expect(&removed);
        assert!(
            !completes(
                &pendings,
                &added,
                Type::Endpoints,
                &[&assignment(&["10.128.0.10"])]
            )
            .await,
            "another address, and another service"
        );
        let with = assignment(&["10.0.0.1", "10.128.0.1"]);
        assert!(
            !completes(&pendings, &added, Type::Cluster, &[&with]).await,
            "another type"
        );
        assert!(completes(&pendings, &added, Type::Endpoints, &[&with]).await);
        assert_eq!(removed.wait(Duration::ZERO).await, [7]);
        assert!(
            completes(
                &pendings,
                &removed,
                Type::Endpoints,
                &[&assignment(&["10.0.0.1"])]
            )
            .await
        );
    }

    #[tokio::test]
    async fn all_clusters_must_show_a_policy_and_be_acknowledged() {
        let pendings = Pendings::default();
        let change = Change::timeout(Duration::from_millis(5007), 2, vec![7]);
        pendings.expect(&change);
        let new = connect_timeout(Duration::from_millis(5007));
        let old = connect_timeout(Duration::from_millis(5006));
        assert!(!completes(&pendings, &change, Type::Cluster, &[&old, &new]).await);
        pendings.look(Type::Cluster, [&*new].into_iter());
        assert!(
            !completes(&pendings, &change, Type::Endpoints, &[]).await,
            "seen is not acknowledged"
        );
        assert!(completes(&pendings, &change, Type::Cluster, &[]).await);
    }
}
