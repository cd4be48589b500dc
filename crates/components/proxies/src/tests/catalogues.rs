//! Sidecars that ask for the catalogue.

use super::{
    batches::{NEVER, ack, cluster, has, put},
    *,
};
use crate::connect::arrivals::Arrival;
use envoy_types::pb::google::protobuf::{ListValue, Value as Pb, value::Kind as PbKind};
use ikada_api_types::batch::{ProxyDigest, ProxyState};
use ikada_envoy::catalogue::GENERATOR;
use ikada_first_use::{
    FEATURE, Report,
    catalogue::{Page, Table, Update},
};
use ikada_message::message;
use prost::Message;
use session::ProxySession;
use std::cell::RefCell;
use tokio::sync::oneshot;

/// The streams of many arriving proxies.
type Crowd = Vec<(Arrival, oneshot::Receiver<()>)>;

fn report(services: &[&str]) -> Report {
    Report {
        services: services.iter().map(|name| (*name).to_owned()).collect(),
        ..Report::default()
    }
}

fn snapshot(session: &ProxySession) -> Arc<Snapshot> {
    session.snapshots().borrow().clone().unwrap()
}

fn page(session: &ProxySession, table: Table, service: &str) -> Option<Arc<Page>> {
    snapshot(session)
        .catalogue()?
        .page(&table.page_of(service).into())
}

/// Whether any row of the proxy's pages contains this text.
fn knows(session: &ProxySession, text: &str) -> bool {
    let snapshot = snapshot(session);
    let catalogue = snapshot.catalogue().unwrap();
    let pages = catalogue
        .iter()
        .filter_map(|entry| catalogue.page(entry.name()));
    pages
        .flat_map(|page| {
            Update::decode(page.whole().clone())
                .unwrap()
                .rows()
                .unwrap()
        })
        .any(|row| String::from_utf8_lossy(&row.value.unwrap()).contains(text))
}

fn has_cluster(session: &ProxySession, service: &str) -> bool {
    snapshot(session)
        .typed(type_url::CLUSTER)
        .unwrap()
        .get(&cluster(service))
        .is_some()
}

/// Writes an instance of the service `by-tag`.
fn instance(address: &str) -> Op {
    let mut spec = json!({"networking": resource("by-tag")["networking"]});
    spec["networking"]["address"] = address.into();
    Op::Put(put(Kind::Dataplane, &address.replace('.', "-"), &[], &spec))
}

async fn ask(session: &ProxySession, report: Report) {
    let outdated = session.on_report(report).expect("the answer waits");
    tokio::time::timeout(LIMIT, outdated).await.unwrap().ok();
}

impl Bench {
    async fn sidecar(&self, name: &str, services: &[&str]) -> ProxySession {
        self.sidecar_of("default", GENERATOR, name, services).await
    }

    async fn sidecar_of(
        &self,
        mesh: &str,
        generator: &str,
        name: &str,
        services: &[&str],
    ) -> ProxySession {
        let mut dataplane = resource(name);
        dataplane["mesh"] = mesh.into();
        dataplane["networking"]["transparentProxying"] =
            json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001});
        let metadata = json!({"dataplane.resource": dataplane.to_string()});
        let mut open = self.opening(name, &metadata, false);
        let values = vec![message!(Pb {
            kind: Some(PbKind::StringValue(FEATURE.into())),
        })];
        let features = message!(Pb {
            kind: Some(PbKind::ListValue(message!(ListValue { values }))),
        });
        open.node
            .metadata
            .as_mut()
            .unwrap()
            .fields
            .insert("features".into(), features);
        open.node.id = format!("{mesh}.{name}");
        open.report = Some(Report {
            generator: generator.into(),
            ..report(services)
        });
        let session = ProxySource(self.proxies.clone()).open(open).await.unwrap();
        // The second answer comes after any generation that repeats the first one.
        for _ in 0..2 {
            ask(&session, report(services)).await;
        }
        ack(&session);
        session
    }

    /// Writes an outbound policy for a service or for all of them, and returns the revision.
    async fn outbound_policy(&self, kind: Kind, service: Option<&str>, conf: Value) -> u64 {
        let target = match service {
            Some(name) => json!({"kind": "MeshService", "name": name}),
            None => json!({"kind": "Mesh"}),
        };
        let spec = json!({"to": [{"targetRef": target, "default": conf}]});
        self.apply(vec![Op::Put(put(
            kind,
            service.unwrap_or("all"),
            &[],
            &spec,
        ))])
        .await;
        self.store.world().index()
    }

    /// Adds an instance to the service `by-tag`, and returns the revision.
    async fn add_instance(&self, address: &str) -> u64 {
        self.apply(vec![instance(address)]).await;
        self.store.world().index()
    }

    /// Streams that take all permits, and others that wait, until the result is dropped.
    fn crowd(&self) -> Crowd {
        let client = ([192, 0, 2, 1], 40_000).into();
        Vec::from_iter((0..300).map(|_| self.proxies.connect.arrivals.enter(client)))
    }

    /// A crowd that has waited for so long that further instances come only once a minute.
    async fn overload(&self) -> Crowd {
        let crowd = self.crowd();
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(30)).await;
        tokio::time::resume();
        crowd
    }

    /// Connects a user of `by-tag` to an overloaded node, and begins the pauses of its pushes.
    async fn paused_user(&self) -> (ProxySession, Crowd) {
        let user = self.sidecar("user", &["by-tag"]).await;
        let crowd = self.overload().await;
        self.add_instance("10.5.0.1").await;
        eventually("the push before the pause", LIMIT, || {
            knows(&user, "10.5.0.1")
        })
        .await;
        ack(&user);
        (user, crowd)
    }

    /// Waits for a text in the proxy's pages. The crowd lasts, but nobody waits long in it.
    async fn until_known_in_short_crowd(
        &self,
        crowd: &RefCell<Crowd>,
        session: &ProxySession,
        text: &str,
    ) {
        eventually(text, LIMIT, || {
            crowd.replace(self.crowd());
            knows(session, text)
        })
        .await;
    }

    fn pending_states(&self, revision: u64) -> Vec<ProxyState> {
        let rollout = self.proxies.rollout(revision, &["default".into()], "here");
        rollout.proxies.iter().map(|proxy| proxy.state).collect()
    }

    async fn until_followed(&self, revision: u64) {
        let deferred = &self.proxies.configure.deferred_pages;
        eventually("the catalogue", LIMIT, || {
            deferred.last("default") >= revision
        })
        .await;
    }

    fn before_follow(&self, hook: impl Fn(&str) + Send + Sync + 'static) {
        *self.proxies.configure.before_follow.lock() = Some(Arc::new(hook));
    }
}

#[tokio::test]
async fn a_changed_service_is_pushed_to_its_users_and_to_others_when_they_report() {
    let (b, _running) = Bench::with_services(NEVER).await;
    let user = b.sidecar("user", &["by-tag"]).await;
    let idle = b.sidecar("idle", &["by-name"]).await;
    let greedy = b.sidecar("greedy", &["other"; 1001]).await;
    assert!(!has_cluster(&user, "by-tag"));
    let generation = b.proxy("user").state.lock().took;

    b.move_instance("by-tag", "10.2.0.2").await;
    eventually("the push", LIMIT, || {
        knows(&user, "10.2.0.2") && knows(&greedy, "10.2.0.2")
    })
    .await;
    assert!(!knows(&idle, "10.2.0.2"));
    assert_eq!(b.proxy("user").state.lock().took, generation);

    ask(&idle, report(&["by-tag"])).await;
    let pages = [&user, &idle].map(|session| page(session, Table::Destinations, "by-tag").unwrap());
    assert!(Arc::ptr_eq(&pages[0], &pages[1]));
    ask(&user, report(&[])).await;
    b.move_instance("by-tag", "10.3.0.3").await;
    eventually("the new user", LIMIT, || knows(&idle, "10.3.0.3")).await;
    assert!(!knows(&user, "10.3.0.3"));
}

#[tokio::test]
async fn a_new_address_and_a_mesh_wide_policy_reach_everybody_without_an_insight() {
    let (b, _running) = Bench::with_services(NEVER).await;
    let idle = b.sidecar("idle", &[]).await;
    b.proxies.flush_insights().await;
    let spec = json!({"ports": [{"port": 80, "appProtocol": "tcp"}]});
    let status = Some(Json::from_value(&json!({"vips": [{"ip": "241.0.0.77"}]})));
    b.apply(vec![Op::Put(Put {
        status,
        ..put(Kind::MeshService, "new", &[], &spec)
    })])
    .await;
    eventually("the address", LIMIT, || knows(&idle, "241.0.0.77")).await;
    b.outbound_policy(Kind::MeshTimeout, None, json!({"connectionTimeout": "47s"}))
        .await;
    eventually("the policy", LIMIT, || knows(&idle, "47s")).await;
    idle.on_ack(type_url::CATALOGUE, "1");
    ack(&idle);
    assert_eq!(b.proxies.flush_insights().await, 0);
    assert_eq!(b.proxy("idle").sync.lock().waits().count(), 0);

    let listeners = vec!["outbound".to_owned()];
    ask(
        &idle,
        Report {
            listeners,
            ..report(&["new"])
        },
    )
    .await;
    b.proxies.flush_insights().await;
    let insight = b
        .store
        .world()
        .get(&b.id("idle").insight())
        .unwrap()
        .spec
        .parsed();
    assert_eq!(insight["firstUse"], json!({"known": 4, "loaded": 1}));
}

#[tokio::test]
async fn a_batch_of_pages_comes_by_itself_to_more_proxies_than_one_round_has() {
    let (b, _running) = Bench::with_services(Duration::from_millis(50)).await;
    let mut idle = Vec::new();
    for n in 0..50 {
        idle.push(b.sidecar(&format!("idle-{n}"), &[]).await);
    }
    for address in ["10.2.0.2", "10.3.0.3"] {
        let revision = b.move_instance("by-tag", address).await;
        eventually("the batch", LIMIT, || {
            idle.iter().all(|session| knows(session, address))
        })
        .await;
        assert_eq!(b.affected_by(revision).await, 0);
    }
}

#[tokio::test]
async fn a_rollout_waits_for_the_ack_of_pages_and_shows_their_rejection() {
    let (b, _running) = Bench::with_services(NEVER).await;
    let user = b.sidecar("user", &["by-tag"]).await;
    let idle = b.sidecar("idle", &[]).await;
    let revision = b
        .outbound_policy(
            Kind::MeshTimeout,
            Some("by-tag"),
            json!({"connectionTimeout": "47s"}),
        )
        .await;
    eventually("both pushes", LIMIT, || {
        assert_eq!(b.pending_states(revision).len(), 2);
        knows(&user, "47s") && knows(&idle, "47s")
    })
    .await;
    ack(&idle);
    assert_eq!(b.pending_states(revision), [ProxyState::Unacknowledged]);

    user.on_nack(&ikada_xds::Nack {
        type_url: type_url::CATALOGUE,
        nonce: "2",
        message: "manifest: invalid",
        rejected: &[],
        is_retry: false,
    });
    b.move_instance("by-name", "10.2.0.2").await;
    ask(&user, report(&["by-tag"])).await;
    assert!(knows(&user, "10.2.0.2"));
    assert_eq!(b.pending_states(revision), [ProxyState::Rejected]);
    assert!(!b.proxies.sync_report(revision).synced);

    ack(&user);
    assert!(b.pending_states(revision).is_empty());
    assert!(b.proxies.sync_report(revision).synced);
    assert!(b.proxies.rollout(revision, &[], "here").acknowledged > 0);
}

#[tokio::test]
async fn a_proxy_that_leaves_without_an_ack_has_not_confirmed_a_revision() {
    let (b, _running) = Bench::with_services(NEVER).await;
    let staying = b.sidecar("staying", &["by-tag"]).await;
    let leaving = b.sidecar("leaving", &["by-tag"]).await;
    let conf = json!({"connectionTimeout": "47s"});
    let revision = b
        .outbound_policy(Kind::MeshTimeout, Some("by-tag"), conf)
        .await;
    eventually("both pushes", LIMIT, || {
        knows(&staying, "47s") && knows(&leaving, "47s")
    })
    .await;
    let confirmed = || b.proxies.confirmed(revision, &[]);
    assert!(confirmed().is_empty());

    leaving.closed(&client_left());
    eventually("the confirmation", LIMIT, || {
        ack(&staying);
        !confirmed().is_empty()
    })
    .await;

    let confirmed = Vec::from_iter(confirmed());
    assert_eq!(confirmed, [ProxyDigest::in_zone("default", "staying")]);
}

#[tokio::test]
async fn in_a_storm_urgent_changes_go_first_then_new_proxies_and_then_new_instances() {
    let (b, _running) = Bench::with_services(NEVER).await;
    let (user, crowd) = b.paused_user().await;

    for n in 10..30 {
        let revision = b.add_instance(&format!("10.2.0.{n}")).await;
        b.until_followed(revision).await;
    }
    assert!(knows(&b.sidecar("new", &["by-name"]).await, "10.2.0.29"));
    assert!(!knows(&user, "10.2.0."));

    b.move_instance("by-tag", "10.3.0.1").await;
    eventually("the removal", LIMIT, || knows(&user, "10.3.0.1")).await;

    let digest = snapshot(&user).digest();
    let conf = json!({"connectionTimeout": "7s"});
    b.outbound_policy(Kind::MeshTimeout, None, conf).await;
    eventually("the policy", LIMIT, || snapshot(&user).digest() != digest).await;

    b.add_instance("10.6.0.1").await;
    drop(crowd);
    eventually("the end of the pause", LIMIT, || knows(&user, "10.6.0.1")).await;
}

#[tokio::test]
async fn in_a_storm_a_user_soon_gets_a_further_instance_and_nothing_else() {
    let (b, _running) = Bench::with_services(NEVER).await;
    let idle = b.sidecar("idle", &[]).await;
    let (user, crowd) = b.paused_user().await;
    let crowd = RefCell::new(crowd);

    b.move_instance("by-name", "10.7.0.1").await;
    let revision = b.add_instance("10.6.0.1").await;
    b.until_known_in_short_crowd(&crowd, &user, "10.6.0.1")
        .await;
    ack(&user);

    assert!(!knows(&user, "10.7.0.1"));
    assert!(!knows(&idle, "10.6.0.1"));
    assert!(b.proxy("user").sync.lock().generated_from() < revision);

    drop(crowd);
    eventually("the other pages", LIMIT, || knows(&user, "10.7.0.1")).await;
}

#[tokio::test]
async fn a_further_instance_does_not_go_ahead_of_a_policy() {
    let (b, _running) = Bench::with_services(NEVER).await;
    let (user, crowd) = b.paused_user().await;
    let conf = json!({"connectionTimeout": "47s"});
    b.outbound_policy(Kind::MeshTimeout, Some("by-name"), conf)
        .await;

    b.add_instance("10.6.0.1").await;
    b.until_known_in_short_crowd(&RefCell::new(crowd), &user, "10.6.0.1")
        .await;

    assert!(knows(&user, "47s"));
}

#[tokio::test]
async fn an_overloaded_node_does_not_postpone_the_first_instance_of_a_service() {
    let (b, _running) = Bench::with_services(NEVER).await;
    let (user, _crowd) = b.paused_user().await;
    let deletions = ["by-tag", "10-5-0-1"].map(|name| Op::Delete {
        key: b.id(name).key(),
        expect: Expect::Any,
    });
    b.apply(deletions.into()).await;
    eventually("the removal", LIMIT, || !knows(&user, "10.5.0.1")).await;

    b.add_instance("10.6.0.1").await;

    eventually("the push", LIMIT, || knows(&user, "10.6.0.1")).await;
}

#[tokio::test]
async fn a_policy_or_an_address_does_not_wait_for_an_instance_that_comes_with_it() {
    let (b, _running) = Bench::with_services(NEVER).await;
    let (user, _crowd) = b.paused_user().await;
    let item = json!({"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": "47s"}});
    let policy = put(Kind::MeshTimeout, "all", &[], &json!({"to": [item]}));
    let spec = json!({"ports": [{"port": 80, "appProtocol": "tcp"}]});
    let service = Put {
        status: Some(Json::from_value(&json!({"vips": [{"ip": "241.0.0.77"}]}))),
        ..put(Kind::MeshService, "new", &[], &spec)
    };

    for (address, change, text) in [
        ("10.6.0.1", policy, "47s"),
        ("10.6.0.2", service, "241.0.0.77"),
    ] {
        b.apply(vec![instance(address), Op::Put(change)]).await;
        eventually(text, LIMIT, || knows(&user, text)).await;
    }
}

#[tokio::test]
async fn a_storm_postpones_new_instances_but_no_other_change_of_endpoints() {
    let (b, _running) = Bench::with_services(NEVER).await;
    let all = b.client("all", None).await;
    b.move_instance("by-name", "10.4.0.4").await;
    eventually("its last generation", LIMIT, || {
        has(&all, "by-name", "10.4.0.4")
    })
    .await;
    // This proxy is generated in a later round, so the other one's has ended.
    let later = b.client("first", None).await;
    let _crowd = b.crowd();
    b.proxy("all").state.lock().pushed = Some(Instant::now() + NEVER);
    b.add_instance("10.2.0.2").await;
    eventually("the end of a delay", LIMIT, || {
        has(&later, "by-tag", "10.2.0.2")
    })
    .await;
    assert!(!has(&all, "by-tag", "10.2.0.2"));

    b.apply(vec![Op::Delete {
        key: b.id("by-tag").key(),
        expect: Expect::Any,
    }])
    .await;
    eventually("the removal", LIMIT, || !has(&all, "by-tag", "10.1.0.1")).await;
    assert!(has(&all, "by-tag", "10.2.0.2"));
}

#[tokio::test]
async fn the_node_generates_the_reported_services_for_another_generator() {
    let (b, _running) = Bench::with_services(NEVER).await;
    let other = b.sidecar_of("default", "other", "old", &["by-tag"]).await;
    assert!(has_cluster(&other, "by-tag") && !has_cluster(&other, "by-name"));
    ask(&other, report(&["by-name"])).await;
    assert!(has_cluster(&other, "by-name") && !has_cluster(&other, "by-tag"));

    b.move_instance("by-name", "10.2.0.2").await;
    eventually("its endpoints", LIMIT, || {
        has(&other, "by-name", "10.2.0.2")
    })
    .await;
    assert!(knows(&other, "10.2.0.2"));
    let clusters = || snapshot(&other).typed(type_url::CLUSTER).unwrap().digest();
    let before = clusters();
    let random = json!({"loadBalancer": {"type": "Random"}});
    b.outbound_policy(Kind::MeshLoadBalancingStrategy, Some("by-name"), random)
        .await;
    eventually("its cluster", LIMIT, || clusters() != before).await;
}

#[tokio::test]
async fn the_insight_says_why_a_proxy_has_no_catalogue() {
    let (b, _running) = Bench::with_services(NEVER).await;
    let _idle = b.sidecar("idle", &[]).await;
    let until_reason = async |is_expected: fn(Option<&str>) -> bool| {
        let poll = async {
            loop {
                b.proxies.flush_insights().await;
                let world = b.store.world();
                let insight = world.get(&b.id("idle").insight()).unwrap().spec.parsed();
                if is_expected(insight["firstUse"]["noCatalogue"].as_str()) {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(LIMIT, poll).await.unwrap();
    };

    let all = json!({"kuma.io/service": "*"});
    let selectors = json!([{"match": all}]);
    let spec = json!({
        "sources": selectors,
        "destinations": selectors,
        "conf": {"destination": all},
    });
    b.apply(vec![Op::Put(put(Kind::TrafficRoute, "old", &[], &spec))])
        .await;
    until_reason(|it| it == Some(r#"the mesh has the TrafficRoute "old""#)).await;

    b.apply(vec![Op::Delete {
        key: Key::new(Kind::TrafficRoute, "default", "old"),
        expect: Expect::Any,
    }])
    .await;
    until_reason(|it| it.is_none()).await;

    b.outbound_policy(Kind::MeshHealthCheck, None, json!({"tcp": {}}))
        .await;
    until_reason(|it| it.is_some_and(|text| text.contains("MeshHealthCheck"))).await;
}

#[tokio::test]
async fn health_checks_move_services_to_the_node_and_back() {
    let (b, _running) = Bench::with_services(NEVER).await;
    let idle = b.sidecar("idle", &[]).await;
    let check = || json!({"tcp": {}});
    b.outbound_policy(Kind::MeshHealthCheck, Some("by-tag"), check())
        .await;
    eventually("its cluster", LIMIT, || has_cluster(&idle, "by-tag")).await;
    b.move_instance("by-tag", "10.2.0.2").await;
    eventually("its endpoints", LIMIT, || has(&idle, "by-tag", "10.2.0.2")).await;

    b.outbound_policy(Kind::MeshHealthCheck, None, check())
        .await;
    eventually("the fallback", LIMIT, || {
        snapshot(&idle).catalogue().is_none()
    })
    .await;
    assert!(has_cluster(&idle, "by-name"));
    b.apply(vec![Op::Delete {
        key: Key::new(Kind::MeshHealthCheck, "default", "all"),
        expect: Expect::Any,
    }])
    .await;
    eventually("the return", LIMIT, || !has_cluster(&idle, "by-name")).await;
    assert!(page(&idle, Table::Destinations, "by-name").is_some());
}

#[tokio::test]
async fn a_catalogue_stays_current_for_some_minutes_after_its_last_stream() {
    let (b, _running) = Bench::with_services(NEVER).await;
    let replaced = b.sidecar("web", &["by-tag"]).await;
    let current = b.sidecar("web", &["by-tag"]).await;
    replaced.closed(&client_left());
    b.move_instance("by-tag", "10.2.0.2").await;
    eventually("the push", LIMIT, || knows(&current, "10.2.0.2")).await;
    assert!(b.proxies.observed().catalogue_bytes > 0);
    current.closed(&client_left());
    b.move_instance("by-tag", "10.2.0.3").await;
    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(200)).await;
    assert!(b.proxies.observed().catalogue_bytes > 0);

    let back = b.sidecar("web", &["by-tag"]).await;
    assert!(knows(&back, "10.2.0.3"));
    back.closed(&client_left());
    tokio::time::sleep(Duration::from_secs(900)).await;
    assert_eq!(b.proxies.observed().catalogue_bytes, 0);
}

#[tokio::test]
async fn the_size_of_a_catalogue_follows_its_pages() {
    let (b, _running) = Bench::with_services(NEVER).await;
    let user = b.sidecar("user", &["by-tag"]).await;
    let bytes_of_other_audiences = || {
        let snapshot = snapshot(&user);
        let catalogue = snapshot.catalogue().unwrap();
        let pages = catalogue.iter().filter_map(|it| catalogue.page(it.name()));
        b.proxies.observed().catalogue_bytes - pages.map(|page| page.size()).sum::<usize>()
    };
    let before = bytes_of_other_audiences();

    let conf = json!({"connectionTimeout": "47s"});
    b.outbound_policy(Kind::MeshTimeout, Some("by-tag"), conf)
        .await;
    b.move_instance("by-tag", "10.2.0.2").await;
    eventually("the push", LIMIT, || knows(&user, "10.2.0.2")).await;
    assert_eq!(bytes_of_other_audiences(), before);

    b.apply(vec![Op::Delete {
        key: Key::new(Kind::MeshTimeout, "default", "by-tag"),
        expect: Expect::Any,
    }])
    .await;
    eventually("the deletion", LIMIT, || !knows(&user, "47s")).await;
    assert_eq!(bytes_of_other_audiences(), before);
}

/// The planner shares the test's only thread, so a builder on it would stall the test.
#[tokio::test]
async fn a_stalled_builder_delays_its_rollout_and_no_other_mesh() {
    let (b, _running) = Bench::with_services(NEVER).await;
    let mesh = Json::from_value(&json!({"meshServices": {"mode": "Exclusive"}}));
    b.apply(vec![Op::Put(Put::new(
        Key::new(Kind::Mesh, "", "other"),
        Labels::new(),
        mesh,
    ))])
    .await;
    let user = b.sidecar("user", &["by-tag"]).await;
    let (release, stalled) = std::sync::mpsc::channel::<()>();
    let stalled = Mutex::new(stalled);
    b.before_follow(move |mesh| {
        if mesh == "default" {
            stalled.lock().recv().ok();
        }
    });
    let revision = b.move_instance("by-tag", "10.2.0.2").await;
    let other = b.sidecar_of("other", GENERATOR, "web", &[]).await;
    assert!(snapshot(&other).catalogue().is_some());
    assert_eq!(b.pending_states(revision), [ProxyState::Generating]);
    assert!(!b.proxies.sync_report(revision).synced);
    drop(release);
    eventually("the push", LIMIT, || knows(&user, "10.2.0.2")).await;
}

#[tokio::test]
async fn proxies_keep_their_configuration_while_the_builder_panics() {
    let (b, _running) = Bench::with_services(NEVER).await;
    let user = b.sidecar("user", &["by-tag"]).await;
    let before = snapshot(&user).digest();
    b.before_follow(|_| panic!("a defect"));
    let revision = b.move_instance("by-tag", "10.2.0.2").await;
    eventually("the failure", LIMIT, || {
        b.pending_states(revision) == [ProxyState::Failed]
    })
    .await;
    assert_eq!(snapshot(&user).digest(), before);

    b.before_follow(|_| {});
    eventually("the retry", LIMIT, || knows(&user, "10.2.0.2")).await;
    ack(&user);
    assert!(b.pending_states(revision).is_empty());
    assert_eq!(b.proxy("user").state.lock().error, None);
}

#[tokio::test]
async fn only_a_small_mesh_gets_the_removal_of_an_unused_instance_at_once() {
    let (b, _running) = Bench::with_batches(NEVER, 1).await;
    b.move_instance("by-tag", "10.2.0.2").await;
    let with_pages = b.sidecar("with-pages", &[]).await;
    let with_marks = b.client("with-marks", Some(&[])).await;
    assert!(knows(&with_pages, "10.2.0.2") && has(&with_marks, "by-tag", "10.2.0.2"));
    b.apply(vec![Op::Delete {
        key: b.id("by-tag").key(),
        expect: Expect::Any,
    }])
    .await;
    eventually("the removal", LIMIT, || {
        !knows(&with_pages, "10.2.0.2") && !has(&with_marks, "by-tag", "10.2.0.2")
    })
    .await;

    let user = b.sidecar("user", &["by-name"]).await;
    b.move_instance("by-name", "10.3.0.3").await;
    eventually("the push", LIMIT, || knows(&user, "10.3.0.3")).await;
    assert!(!knows(&with_pages, "10.3.0.3"));
}
