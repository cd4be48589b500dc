use super::*;
use ikada_world::{Command, EntryMeta};
use std::time::Duration;

const NOW: Timestamp = Timestamp(1_700_000_000_000_000_000);

/// A global with a mesh and one proxy.
struct Global(World);

impl Global {
    async fn new() -> Global {
        let spec = json!({
            "mtls": {
                "enabledBackend": "ca",
                "backends": [{"name": "ca", "type": "builtin", "mode": "PERMISSIVE"}],
            },
        });
        let mut global = Global(World::empty());
        global.put(Kind::Mesh, "", "m", spec);
        let pair = mesh_ca::builtin_pair("m", 0, global.mesh().issuer, NOW)
            .await
            .unwrap();
        for (name, pem) in [
            ("m.ca-builtin-cert-ca", pair.cert_pem),
            ("m.ca-builtin-key-ca", pair.key_pem),
        ] {
            global.put(
                Kind::Secret,
                "m",
                name,
                secrets::spec(pem.as_bytes()).parsed(),
            );
        }
        global.put(Kind::Dataplane, "m", "web", json!({}));
        global
    }
    fn apply(&mut self, ops: Vec<Op>) {
        let index = self.0.index() + 1;
        let (next, _, outcome) = self.0.apply(
            EntryMeta { index, time: NOW },
            &Command {
                id: u128::from(index).to_le_bytes(),
                ops,
            },
        );
        outcome.unwrap();
        self.0 = next;
    }
    fn put(&mut self, kind: Kind, mesh: &str, name: &str, spec: Value) {
        self.apply(vec![Op::Put(Put::new(
            Key::new(kind, mesh, name),
            Labels::new(),
            Json::from_value(&spec),
        ))]);
    }
    fn mesh(&self) -> SecuredMesh<'_> {
        SecuredMesh::of(&self.0, Mode::Global, self.0.mesh("m").unwrap()).unwrap()
    }
    async fn ask(&mut self, request: Value) -> Result<(), String> {
        let ops = self
            .mesh()
            .step(&serde_json::from_value(request).unwrap(), NOW, |_, _| {
                Vec::new()
            })
            .await
            .map_err(|e| e.to_string())?;
        self.apply(ops);
        Ok(())
    }
    async fn step(&mut self, step: &str) -> Result<(), String> {
        self.ask(json!({ "step": step })).await
    }
    fn acknowledge(&mut self) {
        let issuer = self.mesh().issuer.name.clone();
        let receipt = Rotation::of(&self.0, "m", &issuer)
            .unwrap()
            .receipt(&issuer);
        let insight = json!({
            "subscriptions": [{"connectTime": "2026-01-01T00:00:00Z"}],
            "mTLS": {"supportedBackends": [receipt]},
        });
        self.put(Kind::DataplaneInsight, "m", "web", insight);
    }
    fn secrets(&self) -> Vec<&str> {
        self.0
            .list_in(Kind::Secret, "m")
            .filter_map(|r| r.name().strip_prefix("m.ca-"))
            .collect()
    }
}

#[tokio::test]
async fn the_old_ca_stays_if_the_new_one_can_no_longer_issue() {
    let mut global = Global::new().await;
    global.step("start").await.unwrap();
    global.acknowledge();
    global.step("switch").await.unwrap();
    global.acknowledge();
    let damaged = secrets::spec(b"no key").parsed();
    global.put(Kind::Secret, "m", "m.ca-builtin-key-ca-2", damaged);
    let why = global.step("finish").await.unwrap_err();
    assert!(why.contains("the other CA stays"), "{why}");
    global.step("switchBack").await.unwrap();
}

#[tokio::test]
async fn every_step_waits_for_the_one_before() {
    let mut global = Global::new().await;
    assert!(
        global
            .step("switch")
            .await
            .unwrap_err()
            .contains("no rotation")
    );
    global.step("start").await.unwrap();
    assert!(Rotation::of(&global.0, "m", "ca").unwrap().is_at_hand(
        &global.0,
        "m",
        global.mesh().issuer
    ));
    assert!(
        global
            .step("start")
            .await
            .unwrap_err()
            .contains("from ca to ca-2 is under way")
    );
    assert!(
        global
            .step("finish")
            .await
            .unwrap_err()
            .contains("switch first")
    );
    assert!(
        global
            .step("switch")
            .await
            .unwrap_err()
            .contains("1 offline")
    );
    global.acknowledge();
    global.step("switch").await.unwrap();
    assert!(
        global
            .ask(json!({"step": "finish", "skip": "offline"}))
            .await
            .unwrap_err()
            .contains("1 connected")
    );
    global.acknowledge();
    global.put(Kind::Zone, "", "west", json!({}));
    assert!(
        global
            .step("finish")
            .await
            .unwrap_err()
            .contains("zone west")
    );
    global
        .ask(json!({"step": "finish", "skip": "offline"}))
        .await
        .unwrap();
    assert_eq!(global.secrets(), ["builtin-cert-ca-2", "builtin-key-ca-2"]);
    assert_eq!(
        global.mesh().resource.spec.value()["mtls"]["backends"],
        json!([{"name": "ca-2", "type": "builtin", "mode": "PERMISSIVE"}])
    );
}

#[tokio::test]
async fn the_secrets_of_a_ca_that_the_operator_has_provided_outlive_its_rotation() {
    let mut global = Global::new().await;
    let pair = ikada_pki::builtin_ca("m", 0, Duration::from_secs(3600), NOW.system_time()).unwrap();
    // The names look like those that a rotation chooses.
    let [cert, key] = ["m.ca-provided-cert-ours", "m.ca-provided-key-ours"];
    for (name, pem) in [(cert, pair.cert_pem), (key, pair.key_pem)] {
        let spec = secrets::spec(pem.as_bytes()).parsed();
        global.put(Kind::Secret, "m", name, spec);
    }
    let conf = json!({"cert": {"secret": cert}, "key": {"secret": key}});
    let backend = json!({"name": "ours", "type": "provided", "conf": conf});
    let spec = json!({"mtls": {"enabledBackend": "ours", "backends": [backend]}});
    global.put(Kind::Mesh, "", "m", spec);
    assert!(global.mesh().status().authorities[0].own_secrets.is_empty());

    global.step("start").await.unwrap();
    for step in ["switch", "finish"] {
        global.acknowledge();
        global.step(step).await.unwrap();
    }

    assert_ne!(global.mesh().issuer.name, "ours");
    for name in [cert, key, "m.ca-builtin-key-ca"] {
        assert!(global.0.find(Kind::Secret, "m", name).is_some(), "{name}");
    }
}

#[tokio::test]
async fn a_rotation_deletes_the_secrets_that_the_status_lists_for_the_old_ca() {
    let mut global = Global::new().await;
    let pair = ikada_pki::builtin_ca("m", 0, Duration::from_secs(3600), NOW.system_time()).unwrap();
    let provided = json!({"cert": pair.cert_pem, "key": pair.key_pem});

    for (start, old) in [
        (
            json!({"step": "start", "provided": provided}),
            ["builtin-cert-ca", "builtin-key-ca"],
        ),
        (
            json!({"step": "start"}),
            ["provided-cert-ca-2", "provided-key-ca-2"],
        ),
    ] {
        let listed = global.mesh().status().authorities.remove(0).own_secrets;
        assert_eq!(listed, old.map(|name| format!("m.ca-{name}")));

        global.ask(start).await.unwrap();
        for step in ["switch", "finish"] {
            global.acknowledge();
            global.step(step).await.unwrap();
        }

        assert!(old.iter().all(|name| !global.secrets().contains(name)));
        assert_eq!(global.secrets().len(), 2);
    }
}

#[tokio::test]
async fn a_step_skips_only_the_named_proxies_and_zones() {
    let mut global = Global::new().await;
    global.put(Kind::Zone, "", "west", json!({}));
    global.step("start").await.unwrap();
    let switch = |names: &[&str]| json!({"step": "switch", "skipNames": names});

    let why = global.ask(switch(&["/w*", "west"])).await.unwrap_err();
    assert!(why.ends_with("1 offline (zone west)"), "{why}");

    global.ask(switch(&["/web", "zone west"])).await.unwrap();
}

#[tokio::test]
async fn on_the_way_back_earlier_acknowledgements_do_not_count() {
    let mut global = Global::new().await;
    for step in ["start", "abort", "start"] {
        global.step(step).await.unwrap();
    }
    global.acknowledge();
    global.step("switch").await.unwrap();
    global.step("switchBack").await.unwrap();
    assert!(
        global
            .step("abort")
            .await
            .unwrap_err()
            .contains("1 connected")
    );
    global.acknowledge();
    global.step("abort").await.unwrap();
    assert_eq!(global.secrets(), ["builtin-cert-ca", "builtin-key-ca"]);
}

#[tokio::test]
async fn a_ca_that_nobody_would_accept_never_issues() {
    let mut global = Global::new().await;
    let hour = Duration::from_secs(3600);
    let [good, ended] = [0, 2]
        .map(|age| ikada_pki::builtin_ca("m", 0, hour, NOW.system_time() - hour * age).unwrap());
    let start =
        |cert: &str, key: &str| json!({"step": "start", "provided": {"cert": cert, "key": key}});
    assert!(
        global
            .ask(start(&ended.cert_pem, &ended.key_pem))
            .await
            .unwrap_err()
            .contains("has expired")
    );
    assert!(
        global
            .ask(start(&good.cert_pem, &ended.key_pem))
            .await
            .unwrap_err()
            .contains("does not match")
    );
    for name in ["ca", "", "a/b"] {
        assert!(
            global
                .ask(json!({"step": "start", "name": name}))
                .await
                .unwrap_err()
                .starts_with("name"),
            "{name}"
        );
    }
    global
        .ask(start(&good.bundle(), &good.key_pem))
        .await
        .unwrap();
    assert_eq!(
        Rotation::of(&global.0, "m", "ca").unwrap().new.certificates,
        good.cert_pem,
        "without the key that stood beside it"
    );
    global.put(
        Kind::Secret,
        "m",
        "m.ca-provided-cert-ca-2",
        secrets::spec(ended.cert_pem.as_bytes()).parsed(),
    );
    assert!(
        global
            .ask(json!({"step": "switch", "skip": "all"}))
            .await
            .unwrap_err()
            .contains("another CA")
    );
    assert!(!Rotation::of(&global.0, "m", "ca").unwrap().is_at_hand(
        &global.0,
        "m",
        global.mesh().issuer
    ));
}
