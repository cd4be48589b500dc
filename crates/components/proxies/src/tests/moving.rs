//! Proxies that come back, to the same node or another, keep their certificates, and nobody else's.

use super::*;
use ikada_xds::Encoded;
use std::collections::HashMap;

const IDENTITY: &str = "identity_cert:secret:default";
const ADMIN: &str = "kuma:envoy:admin";

/// A mesh with mTLS, and the CA of admin listeners.
async fn bench(expiration: &str) -> Bench {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(rotating(expiration)).await;
    let settings = ikada_admission::Settings::default();
    let options = ikada_admission::DefaultsOptions {
        settings,
        skip_tenant_resources: false,
        skip_mesh_creation: true,
        resources: Vec::new(),
        skip_hostname_generators: true,
        user_tokens: false,
        bootstrap_admin_token: false,
    };
    for missing in ikada_admission::ensure_defaults(&options, &b.store.world(), now())
        .await
        .unwrap()
    {
        b.apply(missing.ops).await;
    }
    b
}

/// A node beside the bench's, over the same store, that makes configurations.
struct Node {
    proxies: Arc<Proxies>,
    stop: CancellationToken,
    task: tokio::task::JoinHandle<()>,
}

impl Node {
    fn start(b: &Bench, instance: &str) -> Node {
        let options = ProxiesOptions {
            instance_id: instance.into(),
            ..b.proxies.options.clone()
        };
        let proxies = Proxies::new(b.store.clone(), options, Arc::new(Metrics::default()));
        let stop = CancellationToken::new();
        let task = tokio::spawn(proxies.clone().run_reconcile(stop.clone()));
        Node {
            proxies,
            stop,
            task,
        }
    }
    /// Certificates issued, and kept.
    fn counts(&self) -> (u64, u64) {
        let text = self.proxies.metrics.encode();
        let count = |name: &str| {
            let line = text
                .lines()
                .find(|l| l.starts_with(name))
                .and_then(|l| l.rsplit(' ').next()?.parse().ok());
            line.unwrap_or(0)
        };
        (count("cert_generation{"), count("cert_kept{"))
    }
    async fn end(self) {
        self.stop.cancel();
        self.task.await.unwrap();
    }
}

fn metadata(name: &str) -> Value {
    let mut dataplane = resource(name);
    dataplane["networking"]["address"] = "10.1.2.3".into();
    json!({
        "dataplane.type": "dataplane",
        "dataplane.resource": dataplane.to_string(),
        "dataplane.admin.port": "9901",
        "dataplane.readinessReporter.port": "9902",
    })
}

fn find(session: &session::ProxySession, url: &str, name: &str) -> Option<Arc<Encoded>> {
    session
        .snapshots()
        .borrow()
        .clone()?
        .typed(url)?
        .get(name)
        .cloned()
}

/// Identity and admin listener, when they are decided.
async fn own(session: &session::ProxySession) -> (Arc<Encoded>, Arc<Encoded>) {
    let identity = || find(session, type_url::SECRET, IDENTITY).filter(|e| !e.is_undecided());
    eventually("an identity", LIMIT, || identity().is_some()).await;
    (
        identity().unwrap(),
        find(session, type_url::LISTENER, ADMIN).unwrap(),
    )
}

/// A proxy that says it has this identity comes to a node.
async fn comes(b: &Bench, node: &Node, mark: &str) -> session::ProxySession {
    let session = b
        .connect_as(&node.proxies, "web", &metadata("web"), true)
        .await;
    session.on_first(
        type_url::SECRET,
        &HashMap::from([
            (IDENTITY.to_owned(), mark.to_owned()),
            ("mesh_ca:secret:default".to_owned(), "x".to_owned()),
        ]),
    );
    session
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_that_moves_keeps_its_certificates() {
    let b = bench("1h").await;
    let one = Node::start(&b, "one");
    let two = Node::start(&b, "two");
    let first = b
        .connect_as(&one.proxies, "web", &metadata("web"), false)
        .await;
    let (identity, admin) = own(&first).await;
    assert!(!identity.is_held() && !identity.body().is_empty() && !admin.is_held());
    assert!(String::from_utf8_lossy(&admin.body()).contains("BEGIN CERTIFICATE"));
    let mark = identity.version_text().to_owned();

    let moved = comes(&b, &two, &mark).await;
    let (kept, kept_admin) = own(&moved).await;
    assert!(kept.is_held() && kept.version_text() == mark, "{kept:?}");
    assert!(kept_admin.is_held() && kept_admin.version() == admin.version());
    assert_eq!((one.counts(), two.counts()), ((1, 0), (0, 1)));
    let insight = |node: &Node| {
        node.proxies
            .connected(&b.id("web"))
            .unwrap()
            .certificates
            .insight()
            .map(|m| {
                (
                    m.expiration.unwrap(),
                    m.last_regeneration.unwrap(),
                    m.regenerations,
                )
            })
    };
    let there = insight(&one).unwrap();
    let here = insight(&two).unwrap();
    // To the millisecond that the version carries.
    assert!(
        there.0 == here.0 && (there.1.0 - here.1.0).abs() < 1_000_000,
        "{there:?} {here:?}"
    );

    // It turns out not to have them. One report at a time leaves no generation pending, which would
    // issue a certificate for this stream after the next one has taken over.
    for (type_url, name) in [(type_url::SECRET, IDENTITY), (type_url::LISTENER, ADMIN)] {
        moved.on_missing(type_url, &[name.into()]);
        eventually(name, LIMIT, || {
            find(&moved, type_url, name).is_some_and(|e| !e.is_held())
        })
        .await;
    }
    let (identity, admin_again) = own(&moved).await;
    assert!(identity.version_text() != mark && admin_again.version() == admin.version());
    assert_eq!(two.counts(), (1, 1));

    // A newer stream on the same node takes over what the old one had.
    let newer = comes(&b, &two, identity.version_text()).await;
    assert!(Arc::ptr_eq(&own(&newer).await.0, &identity));
    assert_eq!(two.counts(), (1, 1));
    one.end().await;
    two.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_is_released_three_times_and_only_while_its_token_is_valid() {
    use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
    let b = bench("1h").await;
    let node = Node::start(&b, "one");
    let now = SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap()
        .as_secs();
    let address = |port: u16| std::net::SocketAddr::from(([10, 1, 2, 3], port));
    let mut sessions = Vec::new();
    for (name, port, end) in [
        ("expired", 1, now - 1),
        ("expiring", 2, now + 60),
        ("valid", 3, now + 3600),
    ] {
        // This node requires no token, so it reads only the claims.
        let token = format!(
            "header.{}.signature",
            URL_SAFE_NO_PAD.encode(json!({ "exp": end }).to_string())
        );
        let open = StreamOpen {
            credential: Some(token),
            peer: Some(address(port)),
            ..b.opening(name, &metadata(name), false)
        };
        let session = ProxySource(node.proxies.clone()).open(open).await.unwrap();
        own(&session).await;
        sessions.push(session);
    }
    for _ in 0..3 {
        assert_eq!(node.proxies.release(10), [address(3)]);
        node.proxies.end_release();
    }
    assert!(node.proxies.release(10).is_empty());
    node.proxies.forget_releases();
    assert_eq!(node.proxies.release(10), [address(3)]);
    node.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_claim_causes_a_generation_only_if_one_has_waited_for_it() {
    let b = bench("1h").await;
    let claim = HashMap::from([(IDENTITY.to_owned(), "unknown".to_owned())]);
    let marked = || std::mem::take(&mut b.proxies.configure.inbox.lock().marked);

    let early = b
        .connect_as(&b.proxies, "web", &metadata("web"), true)
        .await;
    assert_eq!(marked(), [b.id("web")]);
    early.on_first(type_url::SECRET, &claim);
    assert_eq!(
        marked(),
        [],
        "the first generation is still to come and reads the claim"
    );

    let late = b
        .connect_as(&b.proxies, "api", &metadata("api"), true)
        .await;
    assert_eq!(marked(), [b.id("api")]);
    b.proxy("api")
        .certificates
        .wait_for_claim_until(SystemTime::now() + Duration::from_secs(3600));
    b.secrets("api").unwrap();
    late.on_first(type_url::SECRET, &claim);
    assert_eq!(marked(), [b.id("api")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_not_issued_for_just_this_is_replaced() {
    let b = bench("1h").await;
    let one = Node::start(&b, "one");
    let first = b
        .connect_as(&one.proxies, "web", &metadata("web"), false)
        .await;
    let mark = own(&first).await.0.version_text().to_owned();
    let other = b
        .connect_as(&one.proxies, "api", &metadata("api"), false)
        .await;
    let foreign = own(&other).await.0.version_text().to_owned();
    let mut parts: Vec<String> = mark.split('-').map(str::to_owned).collect();
    // An hour longer.
    parts[2] = format!(
        "{:x}",
        u64::from_str_radix(&parts[2], 16).unwrap() + 3_600_000
    );
    let longer = parts.join("-");
    let cut = mark[..mark.len() - 1].to_owned();
    let upper = mark.to_uppercase().replace("IDENTITY1", "identity1");
    let old = "0123456789abcdef".to_owned();
    for (i, claim) in [
        foreign,
        longer,
        cut,
        upper,
        format!("{mark}-"),
        "identity1---".into(),
        "identity1-+1-1-x".into(),
        String::new(),
        old,
    ]
    .into_iter()
    .enumerate()
    {
        let node = Node::start(&b, &format!("n{i}"));
        let session = comes(&b, &node, &claim).await;
        let identity = own(&session).await.0;
        assert!(
            !identity.is_held() && identity.version_text() != claim,
            "{claim}"
        );
        assert_eq!(node.counts(), (1, 0), "{claim}");
        node.end().await;
    }
    // Nothing is claimed at all: the wait for it ends.
    let node = Node::start(&b, "silent");
    let session = b
        .connect_as(&node.proxies, "web", &metadata("web"), true)
        .await;
    assert!(!own(&session).await.0.is_held());
    node.end().await;
    // Genuine, and then the proxy's tags are others.
    let stored = b.dataplane("web").unwrap();
    let mut spec = stored.spec.value().clone();
    spec["networking"]["inbound"][0]["tags"]["version"] = "2".into();
    let mut changed = resource("web");
    changed["networking"]["address"] = "10.1.2.3".into();
    changed["networking"]["inbound"][0]["tags"]["version"] = "2".into();
    b.apply(vec![Op::Put(Put::new(
        stored.key.clone(),
        stored.labels.clone(),
        Json::from_value(&spec),
    ))])
    .await;
    let node = Node::start(&b, "tags");
    let metadata =
        json!({"dataplane.type": "dataplane", "dataplane.resource": changed.to_string()});
    let session = b.connect_as(&node.proxies, "web", &metadata, true).await;
    session.on_first(
        type_url::SECRET,
        &HashMap::from([(IDENTITY.to_owned(), mark.clone())]),
    );
    let identity = || find(&session, type_url::SECRET, IDENTITY).filter(|e| !e.is_undecided());
    eventually("an identity", LIMIT, || identity().is_some()).await;
    assert!(!identity().unwrap().is_held());
    node.end().await;
    one.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_kept_certificate_is_renewed_in_time_and_an_expired_one_is_not_kept() {
    let b = bench("4s").await;
    let one = Node::start(&b, "one");
    let two = Node::start(&b, "two");
    let first = b
        .connect_as(&one.proxies, "web", &metadata("web"), false)
        .await;
    let mark = own(&first).await.0.version_text().to_owned();
    one.end().await;
    let moved = comes(&b, &two, &mark).await;
    assert!(own(&moved).await.0.is_held());
    eventually("a renewal", LIMIT, || {
        find(&moved, type_url::SECRET, IDENTITY).is_some_and(|e| !e.is_held())
    })
    .await;
    two.end().await;
    let three = Node::start(&b, "three");
    let late = comes(&b, &three, &mark).await;
    assert!(!own(&late).await.0.is_held());
    assert_eq!(three.counts(), (1, 0));
    three.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoints_that_are_made_alone_are_those_of_a_whole_generation() {
    let b = bench("1h").await;
    let one = Node::start(&b, "one");
    let mut client = resource("client");
    client["networking"]["outbound"] =
        json!([{"port": 10_000, "tags": {"kuma.io/service": "web"}}]);
    let client = json!({"dataplane.type": "dataplane", "dataplane.resource": client.to_string()});
    let session = b.connect_as(&one.proxies, "client", &client, false).await;
    let digests = |session: &session::ProxySession| {
        let snapshot = session.snapshots().borrow().clone()?;
        Some(
            [type_url::CLUSTER, type_url::ENDPOINTS, type_url::LISTENER]
                .map(|url| snapshot.typed(url).map(|typed| typed.digest())),
        )
    };
    let instance = |name: &str, address: &str| {
        let mut spec = resource("web");
        spec["networking"]["address"] = address.into();
        Op::Put(Put::new(
            Key::new(Kind::Dataplane, "default", name),
            Labels::new(),
            Json::from_value(&json!({"networking": spec["networking"]})),
        ))
    };
    eventually("a configuration", LIMIT, || digests(&session).is_some()).await;
    let mut seen = digests(&session);
    for (name, address) in [
        ("web-1", "10.0.0.1"),
        ("web-2", "10.0.0.2"),
        ("web-1", "10.0.0.3"),
    ] {
        b.apply(vec![instance(name, address)]).await;
        eventually("other endpoints", LIMIT, || digests(&session) != seen).await;
        seen = digests(&session);
        // A node that has made nothing yet.
        let other = Node::start(&b, &format!("beside-{address}"));
        let whole = b.connect_as(&other.proxies, "client", &client, false).await;
        eventually("a configuration there", LIMIT, || digests(&whole).is_some()).await;
        eventually("the same", LIMIT, || digests(&whole) == digests(&session)).await;
        other.end().await;
    }
    one.end().await;
}

const YEAR: Duration = Duration::from_secs(365 * 86_400);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiet_mesh_gets_new_certificates_after_each_step_of_the_clock() {
    let b = bench("1h").await;
    let node = Node::start(&b, "one");
    let session = b
        .connect_as(&node.proxies, "web", &metadata("web"), false)
        .await;
    own(&session).await;
    let proxy = node.proxies.connected(&b.id("web")).unwrap();
    let clock = &node.proxies.certificates.clock;

    for ahead in [YEAR, Duration::ZERO] {
        clock.set_ahead(ahead);

        eventually("a valid certificate", LIMIT, || {
            let (issued, end) = proxy.certificates.validity().unwrap();
            (issued..end).contains(&ikada_model::Timestamp::from(clock.now()).seconds())
        })
        .await;
    }
    assert_eq!(node.counts().0, 3);
    node.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_doubtful_clock_withholds_certificates_but_no_changes() {
    let b = bench("1h").await;
    let node = Node::start(&b, "one");
    let web = b
        .connect_as(&node.proxies, "web", &metadata("web"), false)
        .await;
    let (identity, _) = own(&web).await;
    let digest = || web.snapshots().borrow().clone().unwrap().digest();
    let before = digest();

    b.store.set_fitness(ikada_world::Fitness {
        doubtful_clock: Some("a year ahead".to_owned()),
        ..Default::default()
    });
    node.proxies.certificates.clock.set_ahead(YEAR);
    let key = Key::new(Kind::MeshTrafficPermission, "default", "all");
    let spec = json!({"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}}]});
    b.apply(vec![Op::Put(Put::new(
        key,
        Labels::new(),
        Json::from_value(&spec),
    ))])
    .await;
    let waiting = node.proxies.connected(&b.id("web")).unwrap();
    eventually("the change", LIMIT, || digest() != before).await;
    eventually("a wait", LIMIT, || waiting.certificates.is_retrying()).await;
    assert_eq!(node.counts().0, 1);
    assert!(Arc::ptr_eq(&own(&web).await.0, &identity));

    b.store.set_fitness(ikada_world::Fitness::default());
    eventually("the renewal", LIMIT, || node.counts().0 == 2).await;
    node.end().await;
}

#[tokio::test]
async fn only_a_long_enrollment_makes_a_proxy_one_of_a_group() {
    let b = bench("1h").await;
    let (config, _) = ikada_config::Config::load(None, [], &Default::default()).unwrap();
    b.proxies.require(&config);

    for (name, valid_for, is_of_group) in [("db", YEAR / 365, false), ("web", YEAR / 4, true)] {
        let claims = json!({"Mesh": "default"});
        let token = b.proxies.enroll(claims, valid_for, YEAR).await.unwrap();
        let own = b.proxies.renew(&token, name, Default::default(), None);
        let open = StreamOpen {
            credential: Some(own.unwrap()),
            ..b.opening(name, &metadata(name), false)
        };
        let _session = ProxySource(b.proxies.clone()).open(open).await.unwrap();

        let proxy = b.proxy(name);
        let receipt = proxy.key_receipt(&proxy.state.lock().subscription);
        assert_eq!(receipt.is_of_group, is_of_group, "{name}");
        assert!(receipt.renews);
        assert!(!receipt.logs_in);
        assert!(receipt.token_expiry > Some(ikada_model::now()));
    }
}

#[tokio::test]
async fn the_expiry_of_a_renewable_token_is_reported_and_follows_its_renewals() {
    let b = bench("1h").await;
    let (config, _) = ikada_config::Config::load(None, [], &Default::default()).unwrap();
    b.proxies.require(&config);
    let claims = json!({"Mesh": "default"});
    let token = b.proxies.enroll(claims, YEAR / 365, YEAR).await.unwrap();
    let open = StreamOpen {
        credential: Some(token.clone()),
        ..b.opening("web", &metadata("web"), false)
    };
    let _session = ProxySource(b.proxies.clone()).open(open).await.unwrap();
    let days = || {
        let (_, (issued, end)) = b.proxies.token_validities().remove(0);
        (end - issued) / 86_400
    };
    assert_eq!(days(), 1);

    b.proxies
        .renew(&token, "web", Default::default(), None)
        .unwrap();

    assert_eq!(days(), 365);
}
