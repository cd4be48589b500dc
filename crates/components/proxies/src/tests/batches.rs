//! Proxies that load services at their first use get the endpoints that they do not use in batches.

use super::*;
use envoy_types::pb::google::protobuf::{ListValue, Value as Pb, value::Kind as PbKind};
use ikada_api_types::batch::ProxyState;
use ikada_first_use::{FEATURE, Report};
use ikada_message::message;
use session::ProxySession;
use tokio_util::sync::DropGuard;

pub(super) const NEVER: Duration = Duration::from_secs(3600);
/// Each selects its instances in another way.
const SERVICES: [&str; 3] = ["by-tag", "by-label", "by-name"];

pub(super) fn put(kind: Kind, name: &str, labels: &[(&str, &str)], spec: &Value) -> Put {
    let labels: Labels = labels
        .iter()
        .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
        .collect();
    Put::new(
        Key::new(kind, "default", name),
        labels,
        Json::from_value(spec),
    )
}

pub(super) fn cluster(service: &str) -> String {
    format!("default_{service}___msvc_80")
}

/// Whether the endpoints of a service, as published for a proxy, have this address.
pub(super) fn has(session: &ProxySession, service: &str, address: &str) -> bool {
    let snapshot = session.snapshots().borrow().clone().unwrap();
    String::from_utf8_lossy(
        &snapshot
            .typed(type_url::ENDPOINTS)
            .unwrap()
            .get(&cluster(service))
            .unwrap()
            .body(),
    )
    .contains(address)
}

pub(super) fn ack(session: &ProxySession) {
    let digest = session.snapshots().borrow().as_ref().unwrap().digest();
    session.on_synced(digest);
}

fn report(services: &[&str]) -> Report {
    let names: Vec<String> = services.iter().copied().map(cluster).collect();
    Report {
        listeners: names.clone(),
        clusters: names.clone(),
        endpoints: names,
        ..Report::default()
    }
}

impl Bench {
    /// The mesh counts as large.
    pub(super) async fn with_services(batch_interval: Duration) -> (Bench, DropGuard) {
        Bench::with_batches(batch_interval, 0).await
    }

    pub(super) async fn with_batches(
        batch_interval: Duration,
        small_mesh: usize,
    ) -> (Bench, DropGuard) {
        let b = Bench::new(NEVER).await;
        let options = ProxiesOptions {
            batch_interval,
            small_mesh,
            ..b.proxies.options.clone()
        };
        let b = Bench {
            proxies: Proxies::new(b.store.clone(), options, Arc::default()),
            ..b
        };
        b.mesh(json!({"meshServices": {"mode": "Exclusive"}})).await;
        let selectors = [
            json!({"dataplaneTags": {"kuma.io/service": "by-tag"}}),
            json!({"dataplaneLabels": {"matchLabels": {"app": "by-label"}}}),
            json!({"dataplaneRef": {"name": "by-name"}}),
        ];
        for (n, (name, selector)) in SERVICES.into_iter().zip(selectors).enumerate() {
            let spec = json!({
                "selector": selector,
                "ports": [{"port": 80, "targetPort": 8080, "appProtocol": "http"}],
            });
            let status = Some(Json::from_value(
                &json!({"vips": [{"ip": format!("241.0.0.{n}")}]}),
            ));
            b.apply(vec![Op::Put(Put {
                status,
                ..put(Kind::MeshService, name, &[], &spec)
            })])
            .await;
            b.move_instance(name, "10.1.0.1").await;
        }
        let stop = CancellationToken::new();
        tokio::spawn(b.proxies.clone().run_reconcile(stop.clone()));
        (b, stop.drop_guard())
    }

    /// Returns the revision.
    pub(super) async fn move_instance(&self, service: &str, address: &str) -> u64 {
        let spec = json!({
            "networking": {
                "address": address,
                "inbound": [{"port": 8080, "tags": {"kuma.io/service": service}}],
            },
        });
        self.apply(vec![Op::Put(put(
            Kind::Dataplane,
            service,
            &[("app", service)],
            &spec,
        ))])
        .await;
        self.store.world().index()
    }

    /// Connects a transparent proxy. With `loaded` it has the feature, reports those services, and
    /// gets batches.
    pub(super) async fn client(&self, name: &str, loaded: Option<&[&str]>) -> ProxySession {
        let mut dataplane = resource(name);
        dataplane["networking"]["transparentProxying"] =
            json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001});
        let mut open = self.opening(
            name,
            &json!({"dataplane.resource": dataplane.to_string()}),
            false,
        );
        let values = loaded
            .map(|_| {
                message!(Pb {
                    kind: Some(PbKind::StringValue(FEATURE.into())),
                })
            })
            .into_iter()
            .collect();
        open.node.metadata.as_mut().unwrap().fields.insert(
            "features".into(),
            message!(Pb {
                kind: Some(PbKind::ListValue(message!(ListValue { values }))),
            }),
        );
        let session = ProxySource(self.proxies.clone()).open(open).await.unwrap();
        // The report of a proxy without the feature is ignored.
        session.on_report(report(loaded.unwrap_or_default()));
        let is_ready = || {
            session.snapshots().borrow().is_some()
                && self.proxy(name).sync.lock().is_batched == loaded.is_some()
        };
        eventually("its configuration", LIMIT, is_ready).await;
        ack(&session);
        session
    }

    /// The number of proxies that a revision has regenerated at once.
    pub(super) async fn affected_by(&self, revision: u64) -> usize {
        let find = || {
            self.proxies
                .propagation_report(None)
                .changes
                .into_iter()
                .find(|change| change.revision == revision)
        };
        eventually("the plan", LIMIT, || find().is_some()).await;
        find().unwrap().woken
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_those_who_use_a_service_are_regenerated_for_its_instances() {
    let (b, _running) = Bench::with_services(NEVER).await;
    // A service that a route leads to is not in use for that alone.
    let backends = SERVICES.map(|name| json!({"kind": "MeshService", "name": name, "port": 80}));
    let rules = json!([{
        "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
        "default": {"backendRefs": backends},
    }]);
    let route =
        json!({"to": [{"targetRef": {"kind": "MeshService", "name": "by-tag"}, "rules": rules}]});
    b.apply(vec![Op::Put(put(
        Kind::MeshHTTPRoute,
        "split",
        &[],
        &route,
    ))])
    .await;
    let mut users = Vec::new();
    for service in SERVICES {
        users.push(b.client(&format!("uses-{service}"), Some(&[service])).await);
    }
    let all = b.client("all", None).await;
    let idle = b.client("idle", Some(&[])).await;
    for (service, user) in SERVICES.into_iter().zip(&users) {
        let revision = b.move_instance(service, "10.2.0.2").await;
        assert_eq!(b.affected_by(revision).await, 2, "{service}");
        eventually("the new address", LIMIT, || {
            has(user, service, "10.2.0.2") && has(&all, service, "10.2.0.2")
        })
        .await;
        assert!(has(&idle, service, "10.1.0.1"), "{service}");
    }

    // A first use is answered only with current endpoints, and the removal of an instance is not
    // deferred from then on.
    let outdated = idle
        .on_report(report(&["by-label"]))
        .expect("its endpoints are out of date");
    tokio::time::timeout(LIMIT, outdated).await.unwrap().ok();
    assert!(has(&idle, "by-label", "10.2.0.2"));
    assert!(idle.on_report(report(&["by-label"])).is_none());
    b.apply(vec![Op::Delete {
        key: b.id("by-label").key(),
        expect: Expect::Any,
    }])
    .await;
    eventually("the removal", LIMIT, || !has(&idle, "by-label", "10.2.0.2")).await;

    // A report that is too large is not kept, and ends the batches.
    for endpoints in [vec![String::new(); 2000], vec!["x".repeat(1 << 20)]] {
        idle.on_report(report(&[]));
        eventually("batches", LIMIT, || b.proxy("idle").sync.lock().is_batched).await;
        let address = format!("10.3.{}.3", endpoints.len() % 7);
        b.affected_by(b.move_instance("by-tag", &address).await)
            .await;
        idle.on_report(Report {
            endpoints,
            listeners: vec![String::new(); 99],
            ..Report::default()
        });
        eventually("the deferred change", LIMIT, || {
            has(&idle, "by-tag", &address) && !b.proxy("idle").sync.lock().is_batched
        })
        .await;
    }
    b.proxies.flush_insights().await;
    let first_use = |name: &str| {
        b.store
            .world()
            .get(&b.id(name).insight())
            .unwrap()
            .spec
            .parsed()["firstUse"]
            .clone()
    };
    assert_eq!(
        ["uses-by-tag", "idle", "all"].map(first_use),
        [
            json!({"known": 3, "loaded": 1}),
            json!({"known": 3, "loaded": 3}),
            Value::Null
        ]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_comes_by_itself_to_more_proxies_than_one_round_has() {
    let (b, _running) = Bench::with_services(Duration::from_millis(50)).await;
    let mut idle = Vec::new();
    for n in 0..20 {
        idle.push(b.client(&format!("idle-{n}"), Some(&[])).await);
    }
    for address in ["10.2.0.2", "10.3.0.3"] {
        assert_eq!(
            b.affected_by(b.move_instance("by-tag", address).await)
                .await,
            0
        );
        eventually("the batch", LIMIT, || {
            idle.iter().all(|session| has(session, "by-tag", address))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollout_starts_its_batch_and_waits_for_the_ack() {
    let (b, _running) = Bench::with_services(NEVER).await;
    let idle = b.client("idle", Some(&[])).await;
    let states = |revision| {
        b.proxies
            .rollout(revision, &[], "here")
            .proxies
            .iter()
            .map(|proxy| proxy.state)
            .collect::<Vec<_>>()
    };
    let moved = b.move_instance("by-tag", "10.2.0.2").await;
    b.apply(vec![Op::Put(Put::new(
        Key::new(Kind::GlobalSecret, "", "other"),
        Labels::new(),
        Json::from_value(&json!({"data": "YQ=="})),
    ))])
    .await;
    let unrelated = b.store.world().index();
    eventually("another change does not wait for the batch", LIMIT, || {
        states(unrelated).is_empty()
    })
    .await;
    assert!(has(&idle, "by-tag", "10.1.0.1"));

    assert!(!states(moved).is_empty());
    eventually("the batch", LIMIT, || {
        states(moved) == [ProxyState::Unacknowledged] && has(&idle, "by-tag", "10.2.0.2")
    })
    .await;
    assert!(!b.proxies.sync_report(unrelated).synced);
    ack(&idle);
    assert!(states(moved).is_empty() && b.proxies.sync_report(unrelated).synced);

    // Envoy rejects a listener at its first use, after the rollout was complete.
    idle.on_nack(&ikada_xds::Nack {
        type_url: type_url::LISTENER,
        nonce: "9",
        message: "no such file",
        rejected: &[],
        is_retry: false,
    });
    assert_eq!(
        (states(unrelated), b.proxies.observed().waiting["rejected"]),
        (vec![ProxyState::Rejected], 1)
    );
    ack(&idle);
    assert_eq!(
        (states(unrelated), b.proxies.observed().waiting["rejected"]),
        (vec![], 0)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxies_share_their_lists_again_whichever_worlds_each_has_skipped() {
    let (b, _running) = Bench::with_services(NEVER).await;
    let user = b.client("user", Some(&["by-tag"])).await;
    let idle = b.client("idle", Some(&[])).await;
    let is_shared = || {
        let [one, other] = [&user, &idle].map(|session| {
            session
                .snapshots()
                .borrow()
                .as_ref()
                .unwrap()
                .typed(type_url::ENDPOINTS)
                .unwrap()
                .clone()
        });
        let proxies = [b.proxy("user"), b.proxy("idle")];
        let states = [proxies[0].state.lock(), proxies[1].state.lock()];
        let has_one_list = states[0]
            .assignments
            .as_ref()
            .zip(states[1].assignments.as_ref())
            .is_some_and(|(x, y)| x.is_shared_with(y));
        (has_one_list, Arc::ptr_eq(&one, &other))
    };
    assert_eq!(is_shared(), (true, true));
    b.move_instance("by-label", "10.2.0.2").await;
    for address in ["10.3.0.3", "10.4.0.4"] {
        b.move_instance("by-tag", address).await;
        eventually("the new address", LIMIT, || has(&user, "by-tag", address)).await;
    }
    assert_eq!(is_shared(), (false, false));

    // The second proxy catches up in a later world than the first.
    b.apply(vec![Op::Put(Put::new(
        Key::new(Kind::GlobalSecret, "", "other"),
        Labels::new(),
        Json::from_value(&json!({"data": "YQ=="})),
    ))])
    .await;
    idle.on_report(report(&["by-name"]));
    eventually("both changes", LIMIT, || {
        has(&idle, "by-tag", "10.4.0.4") && has(&idle, "by-label", "10.2.0.2")
    })
    .await;
    assert_eq!(is_shared(), (true, true));
}

/// The planner shares the test's thread, so it empties its inbox only at an await.
#[tokio::test]
async fn a_report_reaches_the_planner_only_with_news_or_a_question() {
    let (b, _running) = Bench::with_services(NEVER).await;
    let user = b.client("user", Some(&["by-tag", "by-label"])).await;
    let reaches_planner = |services: &[&str]| {
        b.proxies.configure.inbox.lock().reported.clear();
        user.on_report(report(services));
        !b.proxies.configure.inbox.lock().reported.is_empty()
    };
    assert!(!reaches_planner(&["by-label", "by-tag", "by-label"]));
    assert!(reaches_planner(&["by-tag"]));
    assert!(!reaches_planner(&["by-tag"]));
    b.affected_by(b.move_instance("by-name", "10.2.0.2").await)
        .await;
    assert!(reaches_planner(&["by-tag"]));
    eventually("the deferred change", LIMIT, || {
        has(&user, "by-name", "10.2.0.2")
    })
    .await;

    // The lookups end at the limit.
    let names = SERVICES.map(cluster);
    let proxy = b.proxy("user");
    let state = proxy.state.lock();
    let assignments = state.assignments.as_ref().unwrap();
    let most = assignments
        .instances(names.iter().take(1).map(String::as_str), 1000)
        .unwrap()
        .len();
    let mut rest = names.iter().map(String::as_str);
    assert!(assignments.instances(&mut rest, most).is_none());
    assert_eq!(rest.len(), 1);
}
