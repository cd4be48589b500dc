//! The listed addresses reach every sidecar at once, and a rollout waits for them.

use super::{
    batches::{NEVER, ack, put},
    *,
};
use envoy_types::pb::google::protobuf::{ListValue, Value as Pb, value::Kind as PbKind};
use ikada_first_use::{
    catalogue::Update,
    listed::{FEATURE, ListedPages, TEMPLATE_TYPE},
};
use ikada_message::message;
use ikada_model::{dataplane::addresses::AddressRecord, labels::DEFAULTS};
use ikada_xds::ListedFeed;
use prost::Message;
use session::ProxySession;
use tokio_util::sync::DropGuard;

impl Bench {
    async fn with_calls_by_address() -> (Bench, DropGuard) {
        let b = Bench::new(NEVER).await;
        b.mesh(rotating("1h")).await;
        let labels = Labels::from([(DEFAULTS.to_owned(), "0.5.0".to_owned())]);
        let key = Key::new(Kind::Mesh, "", "default");
        let mesh = Put::new(key, labels, Json::from_value(&rotating("1h")));
        b.apply(vec![Op::Put(mesh)]).await;

        let stop = CancellationToken::new();
        tokio::spawn(b.proxies.clone().run_reconcile(stop.clone()));
        (b, stop.drop_guard())
    }

    /// A transparent sidecar that loads all services, and reaches none by name.
    async fn caller(&self, name: &str, feature: &str) -> ProxySession {
        let mut dataplane = resource(name);
        dataplane["networking"]["transparentProxying"] = json!({
            "redirectPortInbound": 15006,
            "redirectPortOutbound": 15001,
            "reachableServices": ["none"],
        });
        let metadata = json!({"dataplane.resource": dataplane.to_string()});
        let mut open = self.opening(name, &metadata, false);
        let values = vec![message!(Pb {
            kind: Some(PbKind::StringValue(feature.into())),
        })];
        let features = message!(Pb {
            kind: Some(PbKind::ListValue(message!(ListValue { values }))),
        });
        let fields = &mut open.node.metadata.as_mut().unwrap().fields;
        fields.insert("features".into(), features);

        let session = ProxySource(self.proxies.clone()).open(open).await.unwrap();
        let is_in_sync = || {
            let has_snapshot = session.snapshots().borrow().is_some();
            has_snapshot && {
                ack(&session);
                self.proxies.sync_report(self.store.world().index()).synced
            }
        };
        eventually("its configuration", LIMIT, is_in_sync).await;
        self.end_first_round(name).await;
        session
    }

    /// Stores an instance whose address is proven, and returns the revision.
    async fn list(&self, address: &str) -> u64 {
        let mut spec = json!({"networking": resource("web")["networking"]});
        spec["networking"]["address"] = address.into();
        let mut instance = put(Kind::Dataplane, &address.replace('.', "-"), &[], &spec);
        AddressRecord::of([(address.parse().unwrap(), true)]).write(&mut instance.labels);

        self.apply(vec![Op::Put(instance)]).await;
        self.store.world().index()
    }
}

fn addresses(listed: &ListedPages) -> BTreeSet<String> {
    let updates = listed.pages.iter();
    let updates = updates.map(|page| Update::decode(page.whole().clone()).unwrap());
    let rows = updates.flat_map(|update| update.rows().unwrap());
    rows.map(|row| row.service).collect()
}

/// Waits for the notification after which the pages have this address.
async fn notified_of(feed: &mut ListedFeed, address: &str) -> Arc<ListedPages> {
    loop {
        let notification = tokio::time::timeout(LIMIT, feed.changed()).await;
        notification.unwrap().unwrap();

        let listed = feed.borrow_and_update().clone().unwrap();
        if addresses(&listed).contains(address) {
            return listed;
        }
    }
}

fn has_template(session: &ProxySession) -> bool {
    let snapshot = session.snapshots().borrow().clone().unwrap();
    snapshot.typed(TEMPLATE_TYPE).is_some()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_address_regenerates_no_caller_and_its_rollout_waits_for_the_ack() {
    let (b, _stop) = Bench::with_calls_by_address().await;
    let caller = b.caller("caller", FEATURE).await;
    let mut feed = caller.listed_addresses().unwrap();
    assert!(has_template(&caller));

    let revision = b.list("192.0.2.1").await;
    let listed = notified_of(&mut feed, "192.0.2.1:8080").await;
    assert!(b.proxy("caller").sync.lock().generated_from() < revision);
    assert!(!b.proxies.sync_report(revision).synced);

    // A later version of the instance changes no row, and needs the same ACK.
    let stored = b.dataplane("192-0-2-1").unwrap();
    let mut relabelled = Put::replacing(&stored, stored.spec.clone());
    relabelled.labels.insert("team".to_owned(), "a".to_owned());
    b.apply(vec![Op::Put(relabelled)]).await;
    let version = b.store.world().index();
    let pending = || b.proxies.rollout(version, &[], "here").pending;
    assert_eq!(pending(), 1);

    caller.on_listed_ack(listed.revision);
    assert!(b.proxies.wait_synced(revision, LIMIT).await.synced);
    eventually("the later version", LIMIT, || pending() == 0).await;

    // A revision that lists nothing waits for no further ACK.
    let secret = json!({"data": "YQ=="});
    b.apply(vec![Op::Put(put(Kind::Secret, "any", &[], &secret))])
        .await;
    let later = b.store.world().index();
    assert!(b.proxies.wait_synced(later, LIMIT).await.synced);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mesh_that_has_lost_its_last_stream_is_listed_again_for_the_next() {
    let (b, _stop) = Bench::with_calls_by_address().await;
    let caller = b.caller("caller", FEATURE).await;
    let mut feed = caller.listed_addresses().unwrap();
    b.list("192.0.2.1").await;
    let first = Arc::downgrade(&notified_of(&mut feed, "192.0.2.1:8080").await);

    drop(feed);
    b.list("192.0.2.2").await;
    eventually("the pages are freed", LIMIT, || first.upgrade().is_none()).await;

    let mut feed = caller.listed_addresses().unwrap();
    b.list("192.0.2.3").await;
    let listed = notified_of(&mut feed, "192.0.2.3:8080").await;
    assert_eq!(addresses(&listed).len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sidecar_without_the_feature_gets_nothing_and_delays_no_rollout() {
    let (b, _stop) = Bench::with_calls_by_address().await;
    let caller = b.caller("caller", "feature-of-0.6.0").await;

    assert!(caller.listed_addresses().is_none());
    assert!(!has_template(&caller));
    let revision = b.list("192.0.2.1").await;
    assert!(b.proxies.wait_synced(revision, LIMIT).await.synced);
}
