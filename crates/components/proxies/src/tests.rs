//! Streams that come, go and come back.

mod addresses;
mod authenticator;
mod batches;
mod budget;
mod catalogues;
mod certificate_changes;
mod completeness;
mod evacuation;
mod external;
mod grants;
mod health_reports;
mod identities;
mod insight_writes;
mod join_stages;
mod last_error;
mod listed;
mod liveness;
mod moving;
mod name_conflicts;
mod plain_text;
mod pods;
mod rejections;
mod semantics;
mod storm;
mod tunnels;

use super::{connect::session, *};
use ikada_fake_store::FakeStore;
use ikada_message::message;
use ikada_model::{Json, Key, Kind, Labels, Resource};
use ikada_world::{Change, Command, Expect, Op, Put};
use ikada_xds::{CloseReason, Session, Source, StreamOpen, type_url};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicUsize, Ordering},
    time::SystemTime,
};
use tokio_util::sync::CancellationToken;

struct Bench {
    store: Arc<FakeStore>,
    proxies: Arc<Proxies>,
    streams: AtomicUsize,
}

fn resource(name: &str) -> Value {
    json!({
        "type": "Dataplane",
        "mesh": "default",
        "name": name,
        "networking": {
            "address": "127.0.0.1",
            "inbound": [{"port": 8080, "servicePort": 80, "tags": {"kuma.io/service": name}}],
        },
    })
}

impl Bench {
    async fn new(deregistration_delay: Duration) -> Bench {
        let store = FakeStore::new();
        let insights = ikada_config::Insights {
            deregistration_delay,
            ..ikada_config::Config::load(None, [], &ikada_config::Flags::default())
                .unwrap()
                .0
                .insights
        };
        let options = ProxiesOptions {
            health: ikada_config::Config::load(None, [], &ikada_config::Flags::default())
                .unwrap()
                .0
                .health,
            mode: Mode::Zone { federated: false },
            zone: "default".into(),
            instance_id: "here".into(),
            require_token: false,
            zone_proxies: ikada_config::ZoneProxies::default(),
            token_keys: ikada_config::TokenKeys::default(),
            settings: Settings::default(),
            refresh_interval: Duration::ZERO,
            batch_interval: BATCH_INTERVAL,
            small_mesh: SMALL_MESH,
            insights,
            load: Default::default(),
        };
        let proxies = Proxies::new(store.clone(), options, Arc::new(Metrics::default()));
        let bench = Bench {
            store,
            proxies,
            streams: AtomicUsize::new(0),
        };
        bench
            .apply(vec![ikada_ca::version_key::create().unwrap()])
            .await;
        bench
    }
    async fn apply(&self, ops: Vec<Op>) {
        self.store
            .propose(Command {
                id: self.store.new_id(),
                ops,
            })
            .await
            .unwrap();
    }
    async fn mesh(&self, spec: Value) {
        let put = Put {
            expect: Expect::Absent,
            ..Put::new(
                Key::new(Kind::Mesh, "", "default"),
                Labels::new(),
                Json::from_value(&spec),
            )
        };
        let settings = ikada_admission::Settings::default();
        let ops = ikada_admission::create_mesh(&settings, &self.store.world(), put, now())
            .await
            .unwrap();
        self.apply(ops).await;
    }
    async fn connect(&self, name: &str) -> session::ProxySession {
        self.connect_with(
            name,
            &json!({
                "dataplane.type": "dataplane",
                "dataplane.resource": resource(name).to_string(),
            }),
        )
        .await
    }
    async fn connect_with(&self, name: &str, metadata: &Value) -> session::ProxySession {
        self.connect_to_with(&self.proxies, name, metadata).await
    }
    async fn connect_to(&self, proxies: &Arc<Proxies>, name: &str) -> session::ProxySession {
        self.connect_to_with(
            proxies,
            name,
            &json!({
                "dataplane.type": "dataplane",
                "dataplane.resource": resource(name).to_string(),
            }),
        )
        .await
    }
    async fn connect_to_with(
        &self,
        proxies: &Arc<Proxies>,
        name: &str,
        metadata: &Value,
    ) -> session::ProxySession {
        self.connect_as(proxies, name, metadata, false).await
    }
    async fn connect_as(
        &self,
        proxies: &Arc<Proxies>,
        name: &str,
        metadata: &Value,
        resumes: bool,
    ) -> session::ProxySession {
        self.try_connect(proxies, name, metadata, resumes)
            .await
            .unwrap()
    }
    async fn try_connect(
        &self,
        proxies: &Arc<Proxies>,
        name: &str,
        metadata: &Value,
        resumes: bool,
    ) -> Result<session::ProxySession, Status> {
        ProxySource(proxies.clone())
            .open(self.opening(name, metadata, resumes))
            .await
    }
    fn opening(&self, name: &str, metadata: &Value, resumes: bool) -> StreamOpen {
        use envoy_types::pb::google::protobuf::{Struct, Value as Pb, value::Kind};
        let fields = metadata.as_object().unwrap().iter().map(|(k, v)| {
            (
                k.clone(),
                message!(Pb {
                    kind: Some(Kind::StringValue(v.as_str().unwrap().into())),
                }),
            )
        });
        let node = message!(envoy_types::pb::envoy::config::core::v3::Node {
            id: format!("default.{name}"),
            metadata: Some(message!(Struct {
                fields: fields.collect(),
            })),
        });
        let stream_id = self.streams.fetch_add(1, Ordering::Relaxed) as u64 + 1;
        StreamOpen {
            stream_id,
            node,
            extensions: ikada_xds::Extensions::default(),
            credential: None,
            delta: true,
            resumes,
            returns: resumes,
            report: None,
            peer: None,
            revision: None,
            stage: None,
            handle: StreamHandle::default(),
            permit: None,
        }
    }
    fn proxy(&self, name: &str) -> Arc<Proxy> {
        self.proxies.connected(&self.id(name)).unwrap()
    }
    /// Waits until the planner knows what a proxy with a snapshot depends on. It learns that only
    /// at the end of the proxy's first round, which precedes the next generation.
    async fn end_first_round(&self, name: &str) {
        const UNMEASURED: Option<Duration> = Some(Duration::MAX);

        let proxy = self.proxy(name);
        proxy.state.lock().took = UNMEASURED;
        self.proxies.mark([proxy.id.clone()]);

        let is_generated = || proxy.state.lock().took != UNMEASURED;
        eventually("a second generation", LIMIT, is_generated).await;
    }
    fn id(&self, name: &str) -> ProxyId {
        ProxyId::dataplane("default", name)
    }
    fn dataplane(&self, name: &str) -> Option<Arc<Resource>> {
        self.store.world().get(&self.id(name).key()).cloned()
    }
    fn secrets(&self, name: &str) -> Result<(), certificates::CertificateError> {
        self.proxies
            .certificates
            .secrets(
                &self.store.world(),
                &self.proxy(name).certificates,
                &self.dataplane(name).unwrap(),
                false,
            )
            .map(drop)
    }
    fn subscriptions(&self, name: &str) -> Vec<Value> {
        let world = self.store.world();
        let insight = world
            .get(&self.id(name).insight())
            .map(|i| i.spec.value().clone())
            .unwrap_or_default();
        insight["subscriptions"]
            .as_array()
            .cloned()
            .unwrap_or_default()
    }
}

fn client_left() -> CloseReason {
    CloseReason::Client(String::new())
}

async fn eventually(what: &str, limit: Duration, check: impl Fn() -> bool) {
    let end = std::time::Instant::now() + limit;
    while !check() {
        assert!(
            std::time::Instant::now() < end,
            "{what}: not within {limit:?}"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

const LIMIT: Duration = Duration::from_secs(20);

fn rotating(expiration: &str) -> Value {
    json!({
        "mtls": {
            "enabledBackend": "ca-1",
            "backends": [{
                "name": "ca-1",
                "type": "builtin",
                "dpCert": {"rotation": {"expiration": expiration}},
            }],
        },
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_way_of_a_change_is_reported() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(rotating("1h")).await;
    let stop = CancellationToken::new();
    let reconcile = tokio::spawn(b.proxies.clone().run_reconcile(stop.clone()));
    let web = b.connect("web").await;
    let api = b.connect("api").await;
    let digest =
        |session: &session::ProxySession| session.snapshots().borrow().as_ref().map(|s| s.digest());
    let settled = || {
        [&web, &api].iter().all(|s| digest(s).is_some())
            && b.proxies
                .propagation_report(None)
                .changes
                .iter()
                .all(|c| c.waiting.generate == 0)
    };
    eventually("configurations", LIMIT, settled).await;
    for session in [&web, &api] {
        session.on_synced(digest(session).unwrap());
    }
    let before = b.store.world().index();
    let of_web = digest(&web);
    let of_api = digest(&api);
    b.apply(vec![Op::Put(Put::new(
        Key::new(Kind::Mesh, "", "default"),
        Labels::new(),
        Json::from_value(&json!({})),
    ))])
    .await;
    let revision = b.store.world().index();
    eventually("neither has secrets", LIMIT, || {
        digest(&web) != of_web && digest(&api) != of_api
    })
    .await;
    assert!(b.proxies.sync_report(before).synced && !b.proxies.sync_report(revision).synced);

    let sent = |session: &session::ProxySession| {
        let type_url = type_url::SECRET;
        let snapshot = digest(session).unwrap();
        session.on_sent(&ikada_xds::Sent {
            type_url,
            nonce: "1",
            resources: 2,
            removed: 0,
            bytes: 1000,
            snapshot,
        });
    };
    sent(&web);
    web.on_ack(type_url::SECRET, "1");
    web.on_synced(digest(&web).unwrap());
    sent(&api);
    api.on_nack(&ikada_xds::Nack {
        type_url: type_url::SECRET,
        nonce: "1",
        message: "no room",
        rejected: &[("ca".into(), 1)],
        is_retry: false,
    });
    let report = b.proxies.propagation_report(Some(1));
    let [change] = report.changes.as_slice() else {
        panic!("{report:?}")
    };
    assert_eq!(
        (
            change.revision,
            change.woken,
            change.acknowledged,
            change.unchanged,
            change.left,
            change.pending
        ),
        (revision, 2, 1, 0, 0, 1)
    );
    assert_eq!(
        (
            &*change.resources[0].change,
            &*change.resources[0].kind,
            &*change.resources[0].name
        ),
        ("updated", "Mesh", "default")
    );
    assert!(
        change.slowest.iter().map(|p| &*p.name).eq(["web"])
            && change.stages.ack.is_some()
            && change.stages.total.is_some(),
        "{change:?}"
    );
    let waiting = &change.waiting.proxies[0];
    assert_eq!((&*waiting.name, change.waiting.rejected), ("api", 1));
    assert!(
        waiting
            .reason
            .as_deref()
            .is_some_and(|r| r.contains("no room")),
        "{waiting:?}"
    );
    assert_eq!(
        b.proxies
            .sync_report(revision)
            .proxies
            .iter()
            .map(|p| p.synced)
            .collect::<Vec<_>>(),
        [false, true]
    );

    // A change that affects no proxy regenerates none, and they are in sync with it.
    b.apply(vec![Op::Put(Put::new(
        Key::new(Kind::GlobalSecret, "", "anything"),
        Labels::new(),
        Json::from_value(&json!({"data": "YQ=="})),
    ))])
    .await;
    let other = b.store.world().index();
    eventually("it was looked at", LIMIT, || {
        b.proxies.propagation_report(Some(1)).changes[0].revision == other
    })
    .await;
    assert_eq!(b.proxies.propagation_report(Some(1)).changes[0].woken, 0);
    eventually("who had everything has this too", LIMIT, || {
        b.proxies
            .sync_report(other)
            .proxies
            .iter()
            .map(|p| p.synced)
            .eq([false, true])
    })
    .await;
    api.closed(&client_left());
    let change = &b.proxies.propagation_report(Some(2)).changes[1];
    assert_eq!(
        (
            change.revision,
            change.acknowledged,
            change.left,
            change.pending
        ),
        (revision, 1, 1, 0)
    );
    let metrics = b.proxies.metrics.encode();
    for line in [
        "ikada_propagation_seconds_count{zone=\"default\",stage=\"total\"} 1\n",
        "xds_requests_received{zone=\"default\",type_url=\"type.googleapis.com/envoy.extensions.\
         transport_sockets.tls.v3.Secret\",confirmation=\"NACK\",error_type=\"other\"} 1\n",
        "xds_dataplane_config_regenerated_total{zone=\"default\",mesh=\"default\"} ",
        "cert_generation{zone=\"default\",mesh=\"default\"} 2\n",
    ] {
        assert!(metrics.contains(line), "{line}\n{metrics}");
    }
    stop.cancel();
    reconcile.await.unwrap();
}

#[tokio::test]
async fn a_registration_is_validated_like_any_other_write() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(json!({})).await;
    let with = |name: &str, change: &dyn Fn(&mut Value)| {
        let mut dataplane = resource(name);
        change(&mut dataplane);
        json!({"dataplane.type": "dataplane", "dataplane.resource": dataplane.to_string()})
    };
    // An inbound without tags is valid over REST, too.
    b.connect_with(
        "plain",
        &with("plain", &|d| {
            drop(
                d["networking"]["inbound"][0]
                    .as_object_mut()
                    .unwrap()
                    .remove("tags"),
            )
        }),
    )
    .await;
    assert_eq!(
        b.dataplane("plain")
            .unwrap()
            .owner
            .as_ref()
            .map(|o| o.name.to_string())
            .as_deref(),
        Some("default")
    );
    // A label that REST rejects is rejected here too.
    let odd = b
        .try_connect(
            &b.proxies,
            "odd",
            &with("odd", &|d| {
                d["labels"] = json!({"kuma.io/workload": "1 app"})
            }),
            false,
        )
        .await
        .err()
        .unwrap();
    assert!(
        odd.message().contains("labels[\"kuma.io/workload\"]"),
        "{}",
        odd.message()
    );
    let rules = json!({"dataplaneProxy": {"requirements": [{"tags": {"env": "prod"}}]}});
    b.apply(vec![Op::Put(Put::new(
        Key::new(Kind::Mesh, "", "default"),
        Labels::new(),
        Json::from_value(&json!({"constraints": rules})),
    ))])
    .await;
    let refused = b
        .try_connect(&b.proxies, "dev", &with("dev", &|_| {}), false)
        .await
        .err()
        .unwrap();
    assert!(
        refused.message().contains("could not register proxy")
            && refused.message().contains("cannot be a member"),
        "{}",
        refused.message()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_that_left_is_deregistered_also_when_the_store_refuses_at_first() {
    let b = Bench::new(Duration::from_millis(10)).await;
    b.mesh(json!({})).await;
    let session = b.connect("web").await;
    b.proxies.flush_insights().await;
    b.store.conditions().refuses_writes = true;
    session.closed(&client_left());
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(b.dataplane("web").is_some());
    b.store.conditions().refuses_writes = false;
    eventually("deregistered", LIMIT, || b.dataplane("web").is_none()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_that_comes_back_during_its_deregistration_registers_again() {
    // Time for the third stream to come before the second is taken for gone.
    let b = Bench::new(Duration::from_secs(1)).await;
    b.mesh(json!({})).await;
    let stop = CancellationToken::new();
    let _stopped = stop.clone().drop_guard();
    tokio::spawn(b.proxies.clone().run_reconcile(stop));
    let session = b.connect("web").await;
    let closed = b.store.stall().await;
    let waiting = b.store.proposals();
    session.closed(&client_left());
    eventually("the deletion is on its way", LIMIT, || {
        b.store.proposals() > waiting
    })
    .await;
    // Its dataplane is still there and as it should be: nothing to register.
    let back = b.connect("web").await;
    let proxy = b.proxy("web");
    assert!(!proxy.handle.is_ended());
    drop(closed);
    eventually("the stream ends", LIMIT, || proxy.handle.is_ended()).await;
    back.closed(&client_left());
    let _third = b.connect("web").await;
    assert!(b.dataplane("web").is_some() && !b.proxy("web").handle.is_ended());
    // Another node that does not know better deletes it.
    b.apply(vec![Op::Delete {
        key: b.id("web").key(),
        expect: Expect::Exists,
    }])
    .await;
    eventually("the stream ends again", LIMIT, || {
        b.proxy("web").handle.is_ended()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_registration_that_nobody_waits_for_is_undone() {
    let b = Bench::new(Duration::ZERO).await;
    b.mesh(json!({})).await;
    let closed = b.store.stall().await;
    // The client goes away while its dataplane is being written.
    assert!(
        tokio::time::timeout(Duration::from_millis(50), b.connect("web"))
            .await
            .is_err()
    );
    drop(closed);
    eventually("written all the same", LIMIT, || {
        b.dataplane("web").is_some()
    })
    .await;
    eventually("undone", LIMIT, || b.dataplane("web").is_none()).await;
}

#[tokio::test]
async fn a_stop_closes_every_subscription_and_deregisters_nobody() {
    let b = Bench::new(Duration::ZERO).await;
    b.mesh(json!({})).await;
    let one = b.connect("one").await;
    let _two = b.connect("two").await;
    let stop = CancellationToken::new();
    stop.cancel();
    b.proxies.begin_stop();
    one.closed(&client_left());
    let late = b.connect("late").await;
    assert!(
        b.proxy("late").handle.is_ended(),
        "a stream that begins during the stop ends"
    );
    // The stream of "two" has not come to its end yet.
    b.proxies.clone().run_insights(stop).await;
    for name in ["one", "two", "late"] {
        assert!(
            b.subscriptions(name)[0].get("disconnectTime").is_some(),
            "{name}"
        );
        assert!(b.dataplane(name).is_some(), "{name}");
    }
    drop(late);
}

#[tokio::test]
async fn meshes_that_do_not_exist_leave_nothing_in_the_key_cache() {
    let b = grants::bench().await;
    for n in 0..100 {
        assert!(
            b.proxies
                .authenticate(&ProxyId::dataplane(format!("m{n}"), "web"), Some("x"))
                .await
                .is_err()
        );
    }
    assert_eq!(b.proxies.authentication.cached_meshes(), 0);
    assert!(
        b.proxies
            .authenticate(&b.id("web"), Some("x"))
            .await
            .is_err()
    );
    assert_eq!(b.proxies.authentication.cached_meshes(), 1);
}
