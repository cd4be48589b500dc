//! Rejected responses, reconnects, and clusters that warm or drain for long, in both variants and
//! with a simulated clock.

use super::*;
use crate::{
    resource::{Interner, Resource, content_hash},
    snapshot::SnapshotBuilder,
};
use std::collections::HashMap;

const VARIANTS: [Variant; 2] = [Variant::Delta, Variant::StateOfTheWorld];

/// A client that applies every response to `has`, except for the resources that a test has it
/// reject.
struct Client {
    machine: Machine,
    now: Instant,
    has: BTreeMap<(Arc<str>, Arc<str>), Vec<u8>>,
}

/// Type, name and content. The content of a listener names a cluster when it has the length of the
/// name before it.
type Entry = (&'static str, &'static str, &'static str);

impl Client {
    fn subscribed(variant: Variant, version: &str) -> Client {
        let mut client = Client {
            machine: Machine::new(variant, Arc::default()),
            now: Instant::now(),
            has: BTreeMap::new(),
        };
        client.request(CLUSTER, String::new(), None, "");
        client.request(LISTENER, String::new(), None, version);
        client
    }

    fn synced(variant: Variant, entries: &[Entry]) -> Client {
        let mut client = Client::subscribed(variant, "");
        client.publish(entries);
        client.accept_all();
        client
    }

    fn publish(&mut self, entries: &[Entry]) {
        let interner = Interner::default();
        let mut builder = SnapshotBuilder::new(&interner);
        for &(type_url, name, content) in entries {
            builder.insert(Resource {
                name: name.into(),
                type_url,
                version: content_hash([content.as_bytes()]),
                body: content.as_bytes().into(),
            });
        }
        self.machine.on_snapshot(Arc::new(builder.build().unwrap()));
    }

    fn request(
        &mut self,
        type_url: &str,
        response_nonce: String,
        error: Option<&str>,
        version: &str,
    ) -> Option<Verdict> {
        let update = match self.machine.variant() {
            Variant::Delta => Update::Difference {
                subscribe: vec![],
                unsubscribe: vec![],
                initial: HashMap::new(),
            },
            Variant::StateOfTheWorld => Update::Full {
                names: vec![],
                version_info: version.to_owned(),
            },
        };
        self.machine
            .on_request(
                Request {
                    type_url: type_url.into(),
                    response_nonce,
                    error: error.map(str::to_owned),
                    update,
                },
                self.now,
            )
            .unwrap()
    }

    /// Applies the next response but for the resource `invalid`, and does not answer it.
    fn receive(&mut self, invalid: &str) -> Option<Outgoing> {
        let out = self.machine.next(self.now)?;
        let is_whole = self.machine.variant() == Variant::StateOfTheWorld;
        let is_removed = |name: &Arc<str>| {
            out.removed.contains(name)
                || (is_whole && out.resources.iter().all(|e| e.name() != name))
        };
        self.has
            .retain(|(type_url, name), _| *type_url != out.type_url || !is_removed(name));
        let valid = out.resources.iter().filter(|e| **e.name() != *invalid);
        self.has
            .extend(valid.map(|e| ((out.type_url.clone(), e.name().clone()), e.body().to_vec())));
        Some(out)
    }

    fn answer(&mut self, out: &Outgoing, error: Option<&str>) -> Option<Verdict> {
        self.request(&out.type_url, out.nonce.to_string(), error, "")
    }

    fn reject(&mut self, invalid: &str, message: &str) -> Option<Verdict> {
        let out = self.receive(invalid).expect("a response is due");
        self.answer(&out, Some(message))
    }

    fn accept_all(&mut self) {
        while let Some(out) = self.receive("") {
            self.answer(&out, None);
        }
    }

    /// Moves the clock to the machine's next timer, as the stream does.
    fn sleep(&mut self) -> Duration {
        assert!(self.machine.next(self.now).is_none());
        let before = self.now;
        self.now = self.machine.wake_at(before).expect("a timer is set");
        self.now - before
    }

    /// Accepts everything until no timer is left.
    fn settle(&mut self) {
        self.accept_all();
        while self.machine.wake_at(self.now).is_some() {
            self.sleep();
            self.accept_all();
        }
    }

    fn contents(&self, type_url: &str) -> Vec<String> {
        self.has
            .iter()
            .filter(|((t, _), _)| **t == *type_url)
            .map(|(_, body)| String::from_utf8_lossy(body).into_owned())
            .collect()
    }
}

#[test]
fn a_reverted_change_undoes_the_applied_part_of_a_rejected_response() {
    for (variant, type_url) in VARIANTS
        .into_iter()
        .flat_map(|v| [(v, LISTENER), (v, CLUSTER)])
    {
        for message in ["bad: invalid", "no resource is named"] {
            let before = [(type_url, "changed", "c1"), (type_url, "removed", "r1")];
            let mut client = Client::synced(variant, &before);
            client.publish(&[
                (type_url, "added", "a1"),
                (type_url, "bad", "b1"),
                (type_url, "changed", "c2"),
            ]);
            client.reject("bad", message);
            assert_eq!(client.contents(type_url), ["a1", "c2"]);
            client.publish(&before);
            client.settle();
            assert_eq!(
                client.contents(type_url),
                ["c1", "r1"],
                "{variant:?} {type_url} {message}"
            );
            assert!(client.machine.synced().is_some());
        }
    }
}

#[test]
fn a_rejected_listener_is_retried_until_its_port_is_free() {
    for variant in VARIANTS {
        let mut client = Client::synced(variant, &[]);
        client.publish(&[(LISTENER, "web", "w1")]);
        assert!(matches!(
            client.reject("web", "web: cannot bind"),
            Some(Verdict::Nack {
                is_retry: false,
                ..
            })
        ));
        let rejected_at = client.now;
        while client.now - rejected_at < Duration::from_secs(15) {
            client.sleep();
        }
        assert!(matches!(
            client.reject("web", "web: cannot bind"),
            Some(Verdict::Nack { is_retry: true, .. })
        ));
        assert_eq!(client.machine.synced(), None);
        // A change after a failed retry goes out at once, without the rejected listener.
        client.publish(&[(LISTENER, "other", "o1"), (LISTENER, "web", "w1")]);
        client.accept_all();
        assert_eq!(client.contents(LISTENER), ["o1"]);
        client.settle();
        assert_eq!(client.contents(LISTENER), ["o1", "w1"]);
        assert!(client.machine.synced().is_some());
    }
}

#[test]
fn a_new_proxy_gets_nothing_to_ack_while_it_rejects_one_of_its_listeners() {
    for variant in VARIANTS {
        let mut client = Client::subscribed(variant, "");
        client.publish(&[(LISTENER, "inbound", "i1"), (LISTENER, "outbound", "o1")]);
        let clusters = client.receive("").unwrap();
        client.answer(&clusters, None);
        client.reject("inbound", "inbound: cannot bind");
        client.publish(&[(LISTENER, "inbound", "i1"), (LISTENER, "outbound", "o2")]);
        for _ in 0..8 {
            client.sleep();
            if let Some(out) = client.receive("inbound") {
                assert!(
                    out.resources.iter().any(|e| &**e.name() == "inbound"),
                    "{variant:?}"
                );
                client.answer(&out, Some("inbound: cannot bind"));
            }
        }
        assert_eq!(client.contents(LISTENER), ["o2"]);
        client.settle();
        assert_eq!(client.contents(LISTENER), ["i1", "o2"]);
    }
}

#[test]
fn a_valid_resource_of_a_response_that_was_dropped_whole_arrives_after_the_fix() {
    for variant in VARIANTS {
        let mut client = Client::synced(
            variant,
            &[(LISTENER, "inbound", "allow"), (LISTENER, "other", "o1")],
        );
        client.publish(&[(LISTENER, "inbound", "deny"), (LISTENER, "other", "o2")]);
        let dropped = client.machine.next(client.now).unwrap();
        client.answer(&dropped, Some("cannot decode"));
        client.publish(&[(LISTENER, "inbound", "deny"), (LISTENER, "other", "o1")]);
        client.settle();
        assert_eq!(client.contents(LISTENER), ["deny", "o1"]);
    }
}

#[test]
fn a_rejection_after_a_reconnect_does_not_delete_the_running_listener() {
    let mut client = Client::subscribed(Variant::StateOfTheWorld, "of-an-earlier-stream");
    client
        .has
        .insert((LISTENER.into(), "web".into()), b"w1".to_vec());
    client.publish(&[(LISTENER, "other", "o1"), (LISTENER, "web", "w2")]);
    let clusters = client.receive("").unwrap();
    client.answer(&clusters, None);
    client.reject("web", "web: invalid");
    for _ in 0..5 {
        client.sleep();
        if let Some(out) = client.receive("web") {
            client.answer(&out, Some("web: invalid"));
        }
        assert_eq!(client.contents(LISTENER), ["o1", "w1"]);
    }
}

#[test]
fn a_warming_cluster_holds_back_only_its_own_listeners_and_not_for_long() {
    for variant in VARIANTS {
        let mut client = Client::synced(
            variant,
            &[
                (CLUSTER, "app", "app"),
                (LISTENER, "inbound", "allow \x03app"),
            ],
        );
        client.settle();
        client.publish(&[
            (CLUSTER, "app", "app"),
            (CLUSTER, "db", "db"),
            (LISTENER, "inbound", "deny \x03app"),
            (LISTENER, "outbound", "\x02db"),
        ]);
        assert_eq!(&*client.receive("").unwrap().type_url, CLUSTER);
        assert_eq!(client.sleep(), Duration::from_secs(1));
        client.accept_all();
        assert_eq!(client.contents(LISTENER), ["deny \x03app"]);
        assert_eq!(client.sleep(), Duration::from_secs(2));
        client.accept_all();
        assert_eq!(client.contents(LISTENER), ["deny \x03app", "\x02db"]);
        assert_eq!(client.machine.synced(), None);
    }
}

#[test]
fn a_warming_cluster_does_not_hold_back_other_clusters() {
    for variant in VARIANTS {
        let mut client = Client::synced(variant, &[(CLUSTER, "web", "tls1.2")]);
        client.settle();
        client.publish(&[(CLUSTER, "db", "db"), (CLUSTER, "web", "tls1.2")]);
        let warming = client.receive("").unwrap();
        let first_sent = client.now;
        client.publish(&[(CLUSTER, "db", "db"), (CLUSTER, "web", "tls1.3")]);
        assert_eq!(client.sleep(), Duration::from_secs(1));
        let newer = client.receive("").unwrap();
        assert_eq!(client.contents(CLUSTER), ["db", "tls1.3"]);
        assert_eq!(client.machine.unanswered_since(), Some(first_sent));
        assert_eq!(client.answer(&warming, None), None);
        client.answer(&newer, None);
        client.settle();
        assert!(client.machine.synced().is_some());
    }
}

const DRAIN_TIME: Duration = Duration::from_secs(30);
const NEW_ROUTE: [Entry; 2] = [(CLUSTER, "new", "new"), (LISTENER, "out", "\x03new")];

impl Client {
    /// An Envoy that has the cluster `old` from another control plane.
    fn reconnected(variant: Variant) -> Client {
        let machine = Machine::new(variant, Arc::default());
        let mut client = Client {
            machine: machine.with_drain_time(Some(DRAIN_TIME)),
            now: Instant::now(),
            has: BTreeMap::from([((CLUSTER.into(), "old".into()), Vec::new())]),
        };
        client.resume(CLUSTER, &[]);
        client.request(LISTENER, String::new(), None, "foreign");
        client
    }

    fn resume(&mut self, type_url: &str, names: &[&str]) {
        let names = names.iter().map(ToString::to_string).collect();
        let update = match self.machine.variant() {
            Variant::Delta => Update::Difference {
                subscribe: names,
                unsubscribe: vec![],
                initial: HashMap::from([("old".into(), "foreign".into())]),
            },
            Variant::StateOfTheWorld => Update::Full {
                names,
                version_info: "foreign".into(),
            },
        };
        let request = Request {
            type_url: type_url.into(),
            response_nonce: String::new(),
            error: None,
            update,
        };
        self.machine.on_request(request, self.now).unwrap();
    }

    fn has_cluster(&self, name: &str) -> bool {
        self.has.contains_key(&(CLUSTER.into(), name.into()))
    }

    fn time_until_removal(&mut self, cluster: &str) -> Duration {
        let start = self.now;
        self.accept_all();
        while self.has_cluster(cluster) {
            self.sleep();
            self.accept_all();
        }
        self.now - start
    }
}

#[test]
fn a_cluster_of_an_earlier_stream_stays_until_its_listeners_have_drained() {
    for variant in VARIANTS {
        let mut client = Client::reconnected(variant);

        client.publish(&NEW_ROUTE);
        client.accept_all();
        client.resume(ENDPOINTS, &["old"]);
        client.accept_all();

        assert!(client.machine.synced().is_some());
        assert_eq!(client.time_until_removal("old"), DRAIN_TIME);
    }
}

#[test]
fn a_cluster_of_an_earlier_stream_stays_while_the_new_listener_is_rejected() {
    for variant in VARIANTS {
        let mut client = Client::reconnected(variant);
        client.resume(ENDPOINTS, &["old"]);
        client.publish(&NEW_ROUTE);
        let clusters = client.receive("").unwrap();
        client.answer(&clusters, None);

        for _ in 0..3 {
            client.reject("out", "out: invalid");
            client.now += DRAIN_TIME;
        }

        assert!(client.has_cluster("old"));
    }
}

#[test]
fn the_listeners_of_an_earlier_stream_stay_while_a_busy_envoy_builds_its_clusters() {
    for variant in VARIANTS {
        let mut client = Client::reconnected(variant);
        client.resume(ENDPOINTS, &["old"]);
        client.publish(&NEW_ROUTE);
        client.receive("").unwrap();

        let waited = client.sleep() + client.sleep();

        assert_eq!(waited, Duration::from_secs(20));
        assert_eq!(&*client.receive("").unwrap().type_url, LISTENER);
    }
}

#[test]
fn an_envoy_that_asks_for_no_endpoints_gets_its_clusters() {
    let mut client = Client::reconnected(Variant::StateOfTheWorld);

    client.publish(&NEW_ROUTE);
    client.settle();

    assert_eq!(client.contents(CLUSTER), ["new"]);
}

#[test]
fn only_the_clusters_of_a_changed_listener_stay_while_it_drains() {
    for variant in VARIANTS {
        let mut client = Client::reconnected(variant);
        client.publish(&[
            (CLUSTER, "unused", "unused"),
            (CLUSTER, "web", "web"),
            (LISTENER, "out", "\x03web"),
        ]);
        client.settle();

        client.publish(&NEW_ROUTE);

        assert_eq!(client.time_until_removal("unused"), Duration::ZERO);
        assert_eq!(client.time_until_removal("web"), DRAIN_TIME);
    }
}
