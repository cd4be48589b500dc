//! A change that was made, by what it can be recognised, and when each proxy that it concerns
//! acknowledged it.

use crate::{installed::sidecar::PageUpdate, names::Type, topology::Topology, wire::Message};
use ikada_first_use::catalogue::{Table, Update};
use memchr::memmem::Finder;
use parking_lot::Mutex;
use prost::Message as _;
use std::{
    collections::HashMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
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

/// How the catalogue shows a change.
#[derive(Debug)]
enum InCatalogue {
    /// A row of the page with this name has the [`Sign`].
    Page(String),
    /// A row of policies has this duration, as it was written or in seconds.
    Policy(Duration),
}

impl InCatalogue {
    fn page(table: Table, service: usize) -> Self {
        InCatalogue::Page(table.page_of(&Topology::service_name(service)))
    }
}

/// A change.
#[derive(Debug)]
pub struct Change {
    /// Type of the resources that show it.
    pub kind: Type,
    sign: Sign,
    in_catalogue: InCatalogue,
    /// Whether each update of a page shows it, by the update's version and size. So an update is
    /// decompressed once for all proxies.
    updates: Mutex<HashMap<(u64, usize), bool>>,
    /// The proxies use the service that it changes.
    is_in_use: AtomicBool,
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
    fn new(
        kind: Type,
        sign: Sign,
        in_catalogue: InCatalogue,
        needed: u32,
        concerned: Vec<usize>,
    ) -> Arc<Change> {
        let left = AtomicUsize::new(concerned.len());
        Arc::new(Change {
            kind,
            sign,
            in_catalogue,
            updates: Mutex::default(),
            is_in_use: AtomicBool::new(true),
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
    pub fn endpoint_added(service: usize, text: &str, concerned: Vec<usize>) -> Arc<Change> {
        Self::new(
            Type::Endpoints,
            Sign::Appears(Finder::new(&address(text)).into_owned()),
            InCatalogue::page(Table::Destinations, service),
            1,
            concerned,
        )
    }

    /// An endpoint is removed from an assignment that keeps another one.
    pub fn endpoint_removed(
        service: usize,
        text: &str,
        other: &str,
        concerned: Vec<usize>,
    ) -> Arc<Change> {
        let sign = Sign::Gone(
            Finder::new(&address(text)).into_owned(),
            Box::new(Finder::new(&address(other)).into_owned()),
        );
        Self::new(
            Type::Endpoints,
            sign,
            InCatalogue::page(Table::Destinations, service),
            1,
            concerned,
        )
    }

    /// The connection timeout of this many clusters of each proxy changes.
    pub fn timeout(time: Duration, clusters: usize, concerned: Vec<usize>) -> Arc<Change> {
        let needed = u32::try_from(clusters).unwrap_or(u32::MAX);
        Self::new(
            Type::Cluster,
            Sign::Appears(Finder::new(&connect_timeout(time)).into_owned()),
            InCatalogue::Policy(time),
            needed,
            concerned,
        )
    }

    /// A service gets its host name. Without a catalogue, a listener has the names.
    pub fn service_added(service: usize, concerned: Vec<usize>) -> Arc<Change> {
        let host = format!("{}.svc.", Topology::service_name(service));
        let sign = Sign::Appears(Finder::new(&host).into_owned());
        let page = InCatalogue::page(Table::Addresses, service);
        Self::new(Type::Listener, sign, page, 1, concerned).of_unused_service()
    }

    /// Says that no proxy has loaded the service, so that a page always completes the change.
    pub fn of_unused_service(self: Arc<Self>) -> Arc<Change> {
        self.is_in_use.store(false, Ordering::Relaxed);
        self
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

    fn may_be_on(&self, page: &str) -> bool {
        match &self.in_catalogue {
            InCatalogue::Page(name) => name == page,
            InCatalogue::Policy(_) => matches!(Table::of_page(page), Some(Table::Policies(_))),
        }
    }

    fn in_rows(&self, update: &[u8]) -> bool {
        let rows = Update::decode(update)
            .ok()
            .and_then(|update| update.rows().ok());
        let mut values = rows.into_iter().flatten().filter_map(|row| row.value);
        match self.in_catalogue {
            InCatalogue::Page(_) => values.any(|value| self.shown_by(&value)),
            InCatalogue::Policy(time) => {
                let texts = [
                    format!("\"{}ms\"", time.as_millis()),
                    format!("\"{time:?}\""),
                ];
                let texts = texts.each_ref().map(Finder::new);
                values.any(|value| texts.iter().any(|text| text.find(&value).is_some()))
            }
        }
    }

    fn is_on(&self, page: &PageUpdate<'_>) -> bool {
        let key = (page.version, page.body.len());
        self.may_be_on(page.name)
            && *self
                .updates
                .lock()
                .entry(key)
                .or_insert_with(|| self.in_rows(page.body))
    }

    fn acknowledged(&self, proxy: usize, at: Instant) {
        self.acks.lock().push((proxy, at));
        if self.left.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.done.notify_one();
        }
    }

    /// How many proxies have not acknowledged it.
    pub fn left(&self) -> usize {
        self.left.load(Ordering::Acquire)
    }

    /// Waits until all have acknowledged it.
    pub async fn completed(&self) {
        if self.left() > 0 {
            self.done.notified().await;
        }
    }

    /// The proxies that have not acknowledged it.
    pub fn missing(&self) -> Vec<usize> {
        if self.left() == 0 {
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

    /// Whether a page may show a change that the proxy has to see.
    pub(crate) fn awaits_page(&self, name: &str) -> bool {
        self.0.lock().iter().any(|p| p.change.may_be_on(name))
    }

    /// Completes the changes that a page shows. If the node generates the services in use
    /// (`is_pinned`), their changes are complete only with its resources.
    pub(crate) fn acknowledge_page(&self, page: &PageUpdate<'_>, is_pinned: bool, proxy: usize) {
        let completes = |p: &mut Pending| {
            let needs_resources = is_pinned && p.change.is_in_use.load(Ordering::Relaxed);
            !needs_resources && p.change.is_on(page)
        };
        for seen in self.0.lock().extract_if(.., completes) {
            seen.change.acknowledged(proxy, Instant::now());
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
    use ikada_first_use::catalogue::{Page, Row};

    fn assignment(addresses: &[&str]) -> Vec<u8> {
        addresses.iter().flat_map(|a| address(a)).collect()
    }

    /// Whether a change is complete after one more response and its acknowledgement.
    fn completes(pendings: &Pendings, change: &Change, kind: Type, resources: &[&[u8]]) -> bool {
        pendings.look(kind, resources.iter().copied());
        pendings.acknowledge(&[kind], 7);
        change.missing().is_empty()
    }

    #[test]
    fn a_change_is_recognised_where_it_is() {
        let pendings = Pendings::default();
        let added = Change::endpoint_added(0, "10.128.0.1", vec![7]);
        let removed = Change::endpoint_removed(0, "10.128.0.1", "10.0.0.1", vec![7]);
        pendings.expect(&added);
        pendings.expect(&removed);
        assert!(
            !completes(
                &pendings,
                &added,
                Type::Endpoints,
                &[&assignment(&["10.128.0.10"])]
            ),
            "another address, and another service"
        );
        let with = assignment(&["10.0.0.1", "10.128.0.1"]);
        assert!(
            !completes(&pendings, &added, Type::Cluster, &[&with]),
            "another type"
        );
        assert!(completes(&pendings, &added, Type::Endpoints, &[&with]));
        assert_eq!(removed.missing(), [7]);
        assert!(completes(
            &pendings,
            &removed,
            Type::Endpoints,
            &[&assignment(&["10.0.0.1"])]
        ));
    }

    #[test]
    fn all_clusters_must_show_a_policy_and_be_acknowledged() {
        let pendings = Pendings::default();
        let change = Change::timeout(Duration::from_millis(5007), 2, vec![7]);
        pendings.expect(&change);
        let new = connect_timeout(Duration::from_millis(5007));
        let old = connect_timeout(Duration::from_millis(5006));
        assert!(!completes(&pendings, &change, Type::Cluster, &[&old, &new]));
        pendings.look(Type::Cluster, [&*new].into_iter());
        assert!(
            !completes(&pendings, &change, Type::Endpoints, &[]),
            "seen is not acknowledged"
        );
        assert!(completes(&pendings, &change, Type::Cluster, &[]));
    }

    #[test]
    fn a_page_completes_only_the_change_that_it_has() {
        let change = Change::endpoint_added(0, "10.128.0.1", vec![7]);
        let pendings = Pendings::default();
        pendings.expect(&change);
        let mut page = Page::empty(&Table::Destinations.page_of("svc-0"));
        assert!(pendings.awaits_page(page.name()));
        assert!(!pendings.awaits_page("addresses/0"));
        for (ip, is_pinned, left) in [
            ("10.128.0.10", false, 1),
            ("10.128.0.1", true, 1),
            ("10.128.0.1", false, 0),
        ] {
            let row = Row {
                service: "svc-0".into(),
                id: String::new(),
                value: Some(address(ip).into()),
            };
            page.change(vec![row]).unwrap();
            let update = PageUpdate {
                name: page.name(),
                version: page.version(),
                body: page.whole(),
            };
            pendings.acknowledge_page(&update, is_pinned, 7);
            assert_eq!(change.left(), left, "{ip}, pinned: {is_pinned}");
        }
    }
}
