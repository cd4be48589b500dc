//! The catalogue on a stream, with a simulated clock and a sidecar's real replica.

use super::*;
use crate::{
    resource::{Interner, Resource, content_hash, version_text},
    snapshot::SnapshotBuilder,
};
use ikada_first_use::catalogue::{Page, Replica, Row};
use std::collections::HashMap;

const PAGE: &str = "destinations/0";

fn changed(page: &Page, services: std::ops::Range<u64>) -> Arc<Page> {
    let rows = services.map(|n| Row {
        service: content_hash([&n.to_le_bytes()[..]]).to_string(),
        id: String::new(),
        value: Some("value".into()),
    });
    let mut page = page.clone();
    page.change(rows.collect()).unwrap();
    Arc::new(page)
}

fn first_page() -> Arc<Page> {
    changed(&Page::empty(PAGE), 0..200)
}

struct Sidecar {
    machine: Machine,
    now: Instant,
    replica: Replica,
}

impl Sidecar {
    fn subscribed(types: &[&str]) -> Sidecar {
        let mut sidecar = Sidecar {
            machine: Machine::new(Variant::Delta, Arc::default()),
            now: Instant::now(),
            replica: Replica::default(),
        };
        types.iter().for_each(|url| sidecar.subscribe(url, "*"));
        sidecar
    }

    fn synced(names: &[&str], page: Option<&Arc<Page>>) -> Sidecar {
        let mut sidecar = Sidecar::subscribed(&[CLUSTER, LISTENER, CATALOGUE]);
        sidecar.publish(names, page);
        sidecar.accept_all();
        assert!(sidecar.machine.synced().is_some());
        sidecar
    }

    /// Publishes a listener and a cluster for each name, and with a page also a manifest.
    fn publish(&mut self, names: &[&str], page: Option<&Arc<Page>>) {
        let interner = Interner::default();
        let mut builder = SnapshotBuilder::new(&interner);
        let own = names
            .iter()
            .flat_map(|name| [(CLUSTER, *name), (LISTENER, *name)]);
        for (type_url, name) in own.chain(page.map(|_| (CATALOGUE, MANIFEST))) {
            builder.insert(Resource {
                name: name.into(),
                type_url,
                version: 1,
                body: "body".into(),
            });
        }
        let snapshot = builder.build().unwrap();
        let paged = snapshot.with_pages(&interner, page.into_iter().cloned().collect());
        self.machine
            .on_snapshot(Arc::new(paged.unwrap_or(snapshot)));
    }

    fn subscribe(&mut self, type_url: &str, name: &str) {
        let held = self.replica.versions().filter(|_| type_url == CATALOGUE);
        let initial = held.map(|(name, version)| (name.to_owned(), version_text(version)));
        let request = Request {
            type_url: type_url.into(),
            response_nonce: String::new(),
            error: None,
            update: Update::Difference {
                subscribe: vec![name.to_owned()],
                unsubscribe: Vec::new(),
                initial: initial.collect(),
            },
        };
        self.machine.on_request(request, self.now).unwrap();
    }

    fn answer(&mut self, out: &Outgoing, error: Option<&str>) {
        let request = Request {
            type_url: out.type_url.clone(),
            response_nonce: out.nonce.to_string(),
            error: error.map(str::to_owned),
            update: Update::Difference {
                subscribe: Vec::new(),
                unsubscribe: Vec::new(),
                initial: HashMap::new(),
            },
        };
        self.machine.on_request(request, self.now).unwrap();
    }

    fn receive(&mut self) -> Option<Outgoing> {
        let mut out = self.machine.next(self.now)?;
        self.machine.fill_pages(&mut out).unwrap();
        for page in out.resources.iter().filter(|e| &**e.name() == PAGE) {
            self.replica
                .apply(PAGE, page.version(), &page.body())
                .unwrap();
        }
        Some(out)
    }

    fn expect(&mut self, type_url: &str) -> Outgoing {
        let out = self.receive().expect("a response is due");
        assert_eq!(&*out.type_url, type_url);
        out
    }

    /// Returns the types of the responses.
    fn accept_all(&mut self) -> Vec<String> {
        let mut types = Vec::new();
        while let Some(out) = self.receive() {
            self.answer(&out, None);
            types.push(out.type_url.to_string());
        }
        types
    }
}

#[test]
fn a_known_page_is_sent_as_its_changes_also_on_a_new_stream() {
    let first = first_page();
    let mut sidecar = Sidecar::synced(&["in"], Some(&first));
    let second = changed(&first, 200..201);
    sidecar.publish(&["in"], Some(&second));
    let out = sidecar.expect(CATALOGUE);
    assert_eq!(out.resources.len(), 1);
    assert_eq!(
        out.resources[0].body(),
        second.since(first.version()).unwrap()
    );

    let third = changed(&second, 201..202);
    let mut moved = Sidecar::subscribed(&[]);
    moved.replica = sidecar.replica;
    moved.subscribe(CATALOGUE, "*");
    moved.publish(&["in"], Some(&third));
    let out = moved.expect(CATALOGUE);
    assert_eq!(
        out.resources[0].body(),
        third.since(second.version()).unwrap()
    );
    assert_eq!(moved.replica.content(PAGE).unwrap().len(), 202);
}

#[test]
fn an_acked_page_is_not_kept_and_asking_for_it_again_ends_the_stream() {
    let page = first_page();
    let mut sidecar = Sidecar::synced(&["in"], Some(&page));
    assert_eq!(Arc::strong_count(&page), 1);
    sidecar.subscribe(CATALOGUE, PAGE);
    let mut out = sidecar.machine.next(sidecar.now).unwrap();
    assert_eq!(
        sidecar.machine.fill_pages(&mut out),
        Err(Refusal::ReleasedPage)
    );
}

#[test]
fn the_first_listeners_wait_until_a_catalogue_is_sent_but_not_for_its_ack() {
    let page = first_page();
    let mut sidecar = Sidecar::subscribed(&[CLUSTER]);
    sidecar.publish(&["in"], Some(&page));
    assert_eq!(sidecar.accept_all(), [CLUSTER]);
    assert_eq!(sidecar.machine.synced(), None);
    sidecar.subscribe(LISTENER, "*");
    assert!(sidecar.receive().is_none());

    sidecar.subscribe(CATALOGUE, "*");
    let unanswered = sidecar.expect(CATALOGUE);
    sidecar.publish(&["in"], Some(&changed(&page, 200..201)));
    assert_eq!(sidecar.accept_all(), [LISTENER]);
    assert!(!sidecar.machine.can_answer_report());
    sidecar.answer(&unanswered, None);
    sidecar.expect(CATALOGUE);
    assert!(sidecar.machine.can_answer_report());
}

#[test]
fn an_outbound_gets_its_new_form_before_it_loses_the_old_one() {
    let mut sidecar = Sidecar::synced(&["in", "out"], None);
    sidecar.publish(&["in"], Some(&first_page()));
    let unanswered = sidecar.expect(CATALOGUE);
    assert_eq!(sidecar.accept_all(), [LISTENER, CLUSTER]);
    sidecar.answer(&unanswered, None);

    sidecar.publish(&["in", "out"], None);
    for type_url in [CLUSTER, LISTENER] {
        let out = sidecar.expect(type_url);
        assert!(sidecar.receive().is_none());
        sidecar.answer(&out, None);
    }
    assert_eq!(sidecar.expect(CATALOGUE).removed.len(), 2);
}

#[test]
fn unanswered_pages_delay_the_removal_of_a_listener_for_a_bounded_time() {
    let first = first_page();
    let mut sidecar = Sidecar::synced(&["in", "out"], Some(&first));
    sidecar.publish(&["in", "out"], Some(&changed(&first, 200..201)));
    sidecar.expect(CATALOGUE);
    sidecar.publish(&["in"], Some(&changed(&first, 200..202)));
    assert!(sidecar.receive().is_none());
    sidecar.now += Options::default().warming_limit;
    assert_eq!(sidecar.accept_all(), [LISTENER]);
}

#[test]
fn a_rejected_manifest_neither_delays_nor_repeats_pages() {
    let first = first_page();
    let mut sidecar = Sidecar::synced(&["in"], Some(&first));
    let second = changed(&first, 200..201);
    sidecar.subscribe(CATALOGUE, MANIFEST);
    sidecar.publish(&["in"], Some(&second));
    let out = sidecar.expect(CATALOGUE);
    sidecar.answer(&out, Some("manifest: destinations/0 has an invalid route"));
    assert!(sidecar.receive().is_none());

    let third = changed(&second, 201..202);
    sidecar.publish(&["in"], Some(&third));
    let out = sidecar.expect(CATALOGUE);
    assert_eq!(out.resources.len(), 1);
    assert_eq!(
        out.resources[0].body(),
        third.since(second.version()).unwrap()
    );
    sidecar.answer(&out, None);
    assert!(sidecar.receive().is_none());
    assert_eq!(sidecar.machine.synced(), None);

    sidecar.subscribe(CATALOGUE, MANIFEST);
    assert_eq!(sidecar.accept_all(), [CATALOGUE]);
    assert!(sidecar.machine.synced().is_some());
}

#[test]
fn a_rejected_listener_keeps_no_cluster_from_moving_to_the_catalogue() {
    let page = first_page();
    let mut sidecar = Sidecar::synced(&["moving"], Some(&page));
    sidecar.publish(&["bad"], Some(&page));
    let clusters = sidecar.expect(CLUSTER);
    sidecar.answer(&clusters, None);
    let listeners = sidecar.expect(LISTENER);
    sidecar.answer(&listeners, Some("bad: the port is taken"));
    sidecar.now += Options::default().nack_backoff;
    let removal = sidecar.expect(LISTENER);
    sidecar.answer(&removal, None);
    assert_eq!(sidecar.expect(CLUSTER).removed, ["moving".into()]);
}

#[test]
fn a_later_page_is_sent_with_just_the_others_that_the_client_lacks() {
    for is_synced in [false, true] {
        let first = first_page();
        let other = changed(&Page::empty("destinations/1"), 0..1);
        let interner = Interner::default();
        let mut sidecar = Sidecar::subscribed(&[CLUSTER, LISTENER, CATALOGUE]);
        sidecar.publish(&["in"], Some(&first));
        let snapshot = sidecar.machine.snapshot.clone().unwrap();
        let pages = vec![first.clone(), other];
        let snapshot = Arc::new(snapshot.with_pages(&interner, pages).unwrap());
        sidecar.machine.on_snapshot(snapshot.clone());
        if is_synced {
            sidecar.accept_all();
            assert!(sidecar.machine.synced().is_some());
        }

        let second = changed(&first, 200..201);
        let later = snapshot.with_later_pages(&interner, std::slice::from_ref(&second));
        sidecar.machine.on_snapshot(Arc::new(later.unwrap()));
        let mut sent = 0;
        while let Some(out) = sidecar.receive() {
            sidecar.answer(&out, None);
            let names = out.resources.iter().map(|entry| entry.name());
            sent += names
                .filter(|name| name.starts_with("destinations"))
                .count();
        }

        assert_eq!(sent, if is_synced { 1 } else { 2 });
        let versions = Vec::from_iter(sidecar.replica.versions());
        assert_eq!(versions, [(PAGE, second.version())]);
    }
}
