//! Certificates from an external CA, which signs in this process. The suite `external_ca` has the
//! real ones.

use super::*;
use ikada_ca::{external::External, mesh_ca};
use ikada_issuers::{ChainSource, ExternalCa, IntermediateRequest, IssueError, LeafRequest, Link};
use ikada_pki::{Ca, PemPair};
use ikada_xds::Encoded;
use std::collections::HashMap;

const IDENTITY: &str = "identity_cert:secret:default";

struct Remote {
    root: Mutex<PemPair>,
    is_sealed: AtomicBool,
    /// It cuts every lifetime to this.
    longest: Duration,
    signatures: AtomicUsize,
    /// What it shows in place of the root that signs, as a mount of Vault may.
    default_issuer: Mutex<Option<String>>,
}

impl Remote {
    fn open(&self) -> Result<PemPair, IssueError> {
        if self.is_sealed.load(Ordering::Relaxed) {
            Err(IssueError::Unavailable("it is sealed".to_owned()))
        } else {
            Ok(self.root.lock().clone())
        }
    }
    fn signer(&self) -> Result<Ca, IssueError> {
        self.open()
            .map(|root| Ca::from_pair(&root).unwrap())
            .inspect(|_| _ = self.signatures.fetch_add(1, Ordering::Relaxed))
    }
}

#[async_trait::async_trait]
impl ExternalCa for Remote {
    async fn chain(&self) -> Result<String, IssueError> {
        let own = self.open()?.cert_pem;
        Ok(self.default_issuer.lock().clone().unwrap_or(own))
    }
    fn chain_source(&self) -> ChainSource {
        match *self.default_issuer.lock() {
            Some(_) => ChainSource::DefaultIssuer,
            None => ChainSource::Signer,
        }
    }
    async fn issue(&self, request: &LeafRequest) -> Result<PemPair, IssueError> {
        let leaf = self
            .signer()?
            .certificate_of(
                &request.uris,
                request.lifetime.min(self.longest),
                SystemTime::now(),
            )
            .unwrap();
        // As in Vault, the answer has the chain up to the root.
        Ok(PemPair {
            cert_pem: leaf.chain_pem + &self.open()?.cert_pem,
            key_pem: leaf.key_pem,
        })
    }
    async fn sign_intermediate(&self, request: &IntermediateRequest) -> Result<String, IssueError> {
        let now = SystemTime::now();
        Ok(self
            .signer()?
            .sign_intermediate(
                &request.csr_pem,
                0,
                now + request.lifetime.min(self.longest),
                now,
            )
            .unwrap())
    }
}

fn root() -> PemPair {
    ikada_pki::identity_ca("default", SystemTime::now()).unwrap()
}

fn with_vault(intermediate: Value) -> Value {
    let vault = json!({
        "address": "http://vault.test",
        "pki": "pki",
        "role": "dp",
        "auth": {"token": {"inlineString": "token"}},
    });
    let mut spec = rotating("20s");
    spec["mtls"]["backends"][0]["type"] = "vault".into();
    spec["mtls"]["backends"][0]["conf"] = json!({"fromCp": vault, "intermediate": intermediate});
    spec
}

/// A mesh with this `conf.intermediate`, whose certificates live for 20 s unless the CA cuts that.
async fn bench(intermediate: Value, longest: u64) -> (Bench, Arc<Remote>) {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(with_vault(intermediate)).await;
    let (is_sealed, signatures) = Default::default();
    (
        b,
        Arc::new(Remote {
            root: Mutex::new(root()),
            is_sealed,
            longest: Duration::from_secs(longest),
            signatures,
            default_issuer: Mutex::default(),
        }),
    )
}

/// A node that runs until the test ends.
fn node(b: &Bench, remote: &Arc<Remote>) -> Arc<Proxies> {
    let proxies = Proxies::new(b.store.clone(), b.proxies.options.clone(), Arc::default());
    tokio::spawn(proxies.clone().run_reconcile(CancellationToken::new()));
    let own = proxies.clone();
    let remote = remote.clone();
    tokio::spawn(async move {
        own.run_links(|world, external| Link::with_client(world, external, Ok(remote.clone())))
            .await
    });
    proxies
}

fn secret(session: &session::ProxySession, name: &str) -> Option<Arc<Encoded>> {
    session
        .snapshots()
        .borrow()
        .clone()?
        .typed(type_url::SECRET)?
        .get(name)
        .cloned()
}

fn pems(session: &session::ProxySession, name: &str) -> String {
    secret(session, name)
        .map(|secret| ikada_model::pem::certificates(&String::from_utf8_lossy(&secret.body())))
        .unwrap_or_default()
}

fn is_under(session: &session::ProxySession, root: &str) -> bool {
    ikada_pki::tls::check_member(root, &pems(session, IDENTITY), SystemTime::now()).is_ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_an_outage_a_proxy_keeps_its_certificate_and_gets_other_changes() {
    let (b, remote) = bench(Value::Null, 8).await;
    let one = node(&b, &remote);
    let root = remote.root.lock().cert_pem.clone();
    let web = b.connect_to(&one, "web").await;
    eventually("a certificate", LIMIT, || is_under(&web, &root)).await;
    let version = secret(&web, IDENTITY).unwrap().version_text().to_owned();
    remote.is_sealed.store(true, Ordering::Relaxed);

    let two = node(&b, &remote);
    let moved = b
        .connect_as(
            &two,
            "web",
            &json!({
                "dataplane.type": "dataplane",
                "dataplane.resource": resource("web").to_string(),
            }),
            true,
        )
        .await;
    moved.on_first(
        type_url::SECRET,
        &HashMap::from([(IDENTITY.to_owned(), version.clone())]),
    );
    eventually("it is kept", LIMIT, || {
        secret(&moved, IDENTITY).is_some_and(|kept| kept.is_held())
    })
    .await;

    let metadata =
        json!({"dataplane.type": "dataplane", "dataplane.resource": resource("other").to_string()});
    let other = b.connect_as(&two, "other", &metadata, true).await;
    other.on_first(
        type_url::SECRET,
        &HashMap::from([(IDENTITY.to_owned(), version.clone())]),
    );
    let has_configuration = || {
        two.connected(&b.id("other"))
            .unwrap()
            .certificates
            .is_retrying()
            && secret(&other, IDENTITY).is_some()
    };
    eventually(
        "one with an outdated certificate is configured",
        LIMIT,
        has_configuration,
    )
    .await;

    let new = b.connect_to(&one, "new").await;
    let error = || {
        one.connected(&b.id("new"))
            .unwrap()
            .state
            .lock()
            .error
            .clone()
            .unwrap_or_default()
    };
    eventually("the reason", LIMIT, || error().contains("it is sealed")).await;
    assert!(new.snapshots().borrow().is_none());
    eventually(
        "the renewal is due by the certificate's own dates",
        LIMIT,
        || {
            one.connected(&b.id("web"))
                .unwrap()
                .certificates
                .is_retrying()
        },
    )
    .await;
    let state = one.external_cas().remove(0);
    assert_eq!(
        (state.failure.as_deref(), state.deadline),
        (
            Some("it is sealed"),
            one.connected(&b.id("web"))
                .unwrap()
                .certificates
                .expiration()
        )
    );

    let digest = || web.snapshots().borrow().as_ref().unwrap().digest();
    let before = digest();
    let mut spec = b.dataplane("web").unwrap().spec.parsed();
    spec["networking"]["inbound"][0]["servicePort"] = 81.into();
    b.apply(vec![Op::Put(Put::new(
        b.id("web").key(),
        b.dataplane("web").unwrap().labels.clone(),
        spec.into(),
    ))])
    .await;
    eventually("another change", LIMIT, || digest() != before).await;
    assert_eq!(secret(&web, IDENTITY).unwrap().version_text(), version);

    assert!(
        secret(&other, IDENTITY).unwrap().is_undecided()
            && two
                .connected(&b.id("other"))
                .unwrap()
                .state
                .lock()
                .error
                .is_none()
    );

    remote.is_sealed.store(false, Ordering::Relaxed);
    eventually("certificates", LIMIT, || {
        is_under(&new, &root) && secret(&web, IDENTITY).unwrap().version_text() != version
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_intermediate_is_signed_once_and_serves_all_nodes() {
    let (b, remote) = bench(json!({}), 3600).await;
    let one = node(&b, &remote);
    let root = remote.root.lock().cert_pem.clone();
    let web = b.connect_to(&one, "web").await;
    eventually("a certificate", LIMIT, || is_under(&web, &root)).await;
    remote.is_sealed.store(true, Ordering::Relaxed);
    let api = b.connect_to(&node(&b, &remote), "api").await;
    eventually("a certificate in the outage", LIMIT, || {
        is_under(&api, &root)
    })
    .await;
    assert_eq!(remote.signatures.load(Ordering::Relaxed), 1);

    let stored = || {
        b.store
            .world()
            .iter()
            .filter(|(_, r)| r.name().contains("external"))
            .count()
    };
    assert_eq!(stored(), 3);
    b.apply(vec![Op::Put(Put::new(
        Key::new(Kind::Mesh, "", "default"),
        Labels::new(),
        json!({}).into(),
    ))])
    .await;
    eventually("its key, its chain and its root are deleted", LIMIT, || {
        stored() == 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_root_is_trusted_before_it_is_used() {
    for intermediate in [Value::Null, json!({})] {
        let (b, remote) = bench(intermediate, 3600).await;
        let one = node(&b, &remote);
        let old = remote.root.lock().cert_pem.clone();
        let new = root();
        let web = b.connect_to(&one, "web").await;
        eventually("a certificate", LIMIT, || is_under(&web, &old)).await;
        let insight = |accepts: Vec<String>| {
            let spec = json!({"mTLS": {"issuedBackend": "ca-1", "supportedBackends": accepts}});
            vec![Op::Put(Put::new(
                b.id("web").insight(),
                Labels::new(),
                spec.into(),
            ))]
        };
        b.apply(insight(Vec::new())).await;

        *remote.root.lock() = new.clone();
        eventually("the new root is sent", LIMIT, || {
            pems(&web, "mesh_ca:secret:default").contains(&new.cert_pem)
        })
        .await;
        let late = b.connect_to(&one, "late").await;
        eventually("an answer of the CA", LIMIT, || {
            is_under(&late, &old) || one.external_cas()[0].failure.is_some()
        })
        .await;
        let world = b.store.world();
        let external = External::of_mesh(
            "default",
            mesh_ca::enabled_backend(&world, "default").unwrap(),
        )
        .unwrap();
        assert!(
            external.usable_root(&world).unwrap() == old
                && is_under(&web, &old)
                && !is_under(&late, &new.cert_pem)
        );

        let receipt = external.roots(&world).unwrap().receipt().unwrap();
        let proxy = one.connected(&b.id("web")).unwrap();
        let accepts = || {
            let digest = web.snapshots().borrow().as_ref().unwrap().digest();
            web.on_synced(digest);
            proxy.certificates.insight().unwrap().trust.accepts
        };
        eventually("the receipt", LIMIT, || accepts().contains(&receipt)).await;
        b.apply(insight(accepts())).await;
        eventually("certificates under the new root", LIMIT, || {
            is_under(&web, &new.cert_pem) && is_under(&late, &new.cert_pem)
        })
        .await;
        assert!(
            pems(&web, "mesh_ca:secret:default").contains(&old),
            "other proxies may still have certificates under it"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_root_is_that_of_the_issuer_that_signs_and_not_of_the_default_one() {
    let (b, remote) = bench(Value::Null, 3600).await;
    let unused = root().cert_pem;
    *remote.default_issuer.lock() = Some(unused.clone());
    let one = node(&b, &remote);
    let web = b.connect_to(&one, "web").await;
    let first = remote.open().unwrap();
    eventually("a certificate", LIMIT, || is_under(&web, &first.cert_pem)).await;

    let next = root();
    *remote.root.lock() = next.clone();
    let trusted = || pems(&web, "mesh_ca:secret:default");
    eventually("the next root", LIMIT, || {
        trusted().contains(&next.cert_pem)
    })
    .await;
    assert!(trusted().contains(&first.cert_pem) && !trusted().contains(&unused));
}

/// It shows its chain to a global, but issues nothing to it.
struct OnlyForZones {
    shown: Mutex<String>,
    source: ChainSource,
}

#[async_trait::async_trait]
impl ExternalCa for OnlyForZones {
    async fn chain(&self) -> Result<String, IssueError> {
        Ok(self.shown.lock().clone())
    }
    fn chain_source(&self) -> ChainSource {
        self.source
    }
    async fn issue(&self, _: &LeafRequest) -> Result<PemPair, IssueError> {
        Err(IssueError::Refused("the role forbids this name".to_owned()))
    }
    async fn sign_intermediate(&self, _: &IntermediateRequest) -> Result<String, IssueError> {
        Err(IssueError::Refused("it signs no intermediates".to_owned()))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_global_that_gets_no_certificate_follows_what_the_ca_shows() {
    for source in [ChainSource::DefaultIssuer, ChainSource::Configuration] {
        let b = Bench::new(Duration::from_secs(3600)).await;
        let mut spec = with_vault(Value::Null);
        spec["mtls"]["skipValidation"] = true.into();
        b.mesh(spec).await;
        let world = b.store.world();
        let backend = mesh_ca::enabled_backend(&world, "default").unwrap();
        let external = External::of_mesh("default", backend).unwrap();
        let remote = Arc::new(OnlyForZones {
            shown: Mutex::new(root().cert_pem),
            source,
        });
        let link = Link::with_client(&world, external.clone(), Ok(remote.clone()));
        let global = ikada_issuers::Node {
            store: b.store.clone(),
            mode: ikada_model::Mode::Global,
            zone: String::new(),
            changed: Default::default(),
        };
        tokio::spawn(async move { link.run(&global).await });
        for _ in 0..2 {
            let shown = remote.shown.lock().clone();
            eventually("the chain that the CA shows", LIMIT, || {
                external.signer(&b.store.world()).as_ref() == Some(&shown)
            })
            .await;
            *remote.shown.lock() = root().cert_pem;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_egress_that_reconnects_in_an_outage_keeps_its_configuration() {
    let (b, remote) = bench(Value::Null, 3600).await;
    let put = |kind, mesh, name, spec: Value| {
        Op::Put(Put::new(
            Key::new(kind, mesh, name),
            Labels::new(),
            spec.into(),
        ))
    };
    let egress = put(
        Kind::ZoneEgress,
        "",
        "egress",
        json!({"networking": {"address": "127.0.0.1", "port": 10002}}),
    );
    b.apply(vec![
        egress,
        put(Kind::ExternalService, "default", "db", json!({})),
    ])
    .await;
    let one = node(&b, &remote);
    eventually("the root", LIMIT, || {
        b.store
            .world()
            .iter()
            .any(|(_, r)| r.name().contains("ca-external"))
    })
    .await;
    remote.is_sealed.store(true, Ordering::Relaxed);

    let world = b.store.world();
    let key = Key::new(Kind::ZoneEgress, "", "egress");
    let id = ProxyId {
        kind: ikada_model::ProxyKind::Egress,
        mesh: "".into(),
        name: "egress".into(),
    };
    let holder = certificates::Holder::new(
        id,
        100,
        true,
        crate::authentication::Proof::Everything,
        true,
    );
    let resource = world.get(&key).unwrap();
    let of_mesh = || {
        one.certificates
            .secrets(&world, &holder, resource, false)
            .unwrap()
            .meshes
            .remove("default")
            .unwrap()
    };
    let generated = ikada_xds::Resource {
        name: IDENTITY.into(),
        type_url: type_url::SECRET,
        version: 1,
        body: Default::default(),
    };
    let own = || {
        one.certificates
            .encode(&world, &holder, resource, &generated)
            .unwrap()
    };
    assert!(of_mesh().mesh_ca.is_some() && own().unwrap().is_undecided());
    remote.is_sealed.store(false, Ordering::Relaxed);
    eventually("a certificate", LIMIT, || {
        !of_mesh().identity.unwrap().0.is_empty()
    })
    .await;
    assert!(own().is_none());
}
