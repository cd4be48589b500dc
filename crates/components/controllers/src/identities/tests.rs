use super::*;
use crate::testing::{apply, changed, labelled, put};
use ikada_model::labels;
use serde_json::{Value, json};

/// A leader with its clocks.
struct Leader {
    memory: Memory,
    clock: Instant,
}

impl Leader {
    fn new() -> Leader {
        Leader {
            memory: Memory::default(),
            clock: Instant::now(),
        }
    }
    fn look(&mut self, world: &World) -> Plan {
        let resource = world.mesh("m").unwrap();
        let mut found = Plan {
            whole: true,
            ..Plan::default()
        };
        let now = (
            Timestamp::from_millis(1_000_000 + world.index()),
            self.clock,
        );
        plan(
            world,
            (resource, resource.view().unwrap()),
            "default",
            now,
            &mut self.memory,
            &mut found,
        );
        found
    }
    /// Writes what has to be written until nothing has.
    fn settled(&mut self, mut world: World) -> World {
        for _ in 0..6 {
            let ops = self.look(&world).ops;
            if ops.is_empty() {
                return world;
            }
            world = apply(&world, ops);
        }
        panic!("no end");
    }
    fn after(&mut self, time: Duration, world: World) -> World {
        self.clock += time;
        self.settled(world)
    }
    fn ready(&mut self, world: World) -> World {
        let world = self.settled(world);
        let world = self.after(HEAD_START, world);
        is(&world, READY, Truth::True, "Ready");
        world
    }
}

fn settled(world: World) -> World {
    Leader::new().settled(world)
}

fn ready(world: World) -> World {
    Leader::new().ready(world)
}

fn status(world: &World) -> MeshIdentityStatus {
    MeshIdentityStatus::of(world.find(Kind::MeshIdentity, "m", "i").unwrap())
}

fn condition(world: &World, kind: &str) -> (Truth, String) {
    let found = status(world)
        .conditions
        .into_iter()
        .find(|c| c.kind == kind)
        .unwrap_or_default();
    (found.status, found.reason)
}

fn is(world: &World, kind: &str, status: Truth, reason: &str) {
    assert_eq!(
        condition(world, kind),
        (status, reason.to_owned()),
        "{kind}"
    );
}

fn world(bundled: Value) -> World {
    let provider = json!({"type": "Bundled", "bundled": bundled});
    let identity =
        json!({"selector": {"dataplane": {}}, "spiffeID": {"path": "/all"}, "provider": provider});
    apply(
        &World::empty(),
        vec![
            put(
                Kind::Mesh,
                "",
                "m",
                json!({"meshServices": {"mode": "Exclusive"}}),
            ),
            put(Kind::MeshIdentity, "m", "i", identity),
        ],
    )
}

fn generated() -> Value {
    json!({"autogenerate": {"enabled": true}})
}

fn insight(proxy: &str, knows: &[String]) -> Op {
    let spec = json!({"subscriptions": [{"id": "1", "connectTime": "2026-01-01T00:00:00Z"}],
        "mTLS": {"issuedBackend": "ca-1", "supportedBackends": ["ca-1"], "notices": knows}});
    put(Kind::DataplaneInsight, "m", proxy, spec)
}

/// Another spec of the identity.
fn changed_by(world: &World, change: impl FnOnce(&mut Value)) -> World {
    let mut spec = world
        .find(Kind::MeshIdentity, "m", "i")
        .unwrap()
        .spec
        .value()
        .clone();
    change(&mut spec);
    apply(world, vec![put(Kind::MeshIdentity, "m", "i", spec)])
}

fn authorities(world: &World) -> String {
    world
        .find(Kind::MeshTrust, "m", "i")
        .unwrap()
        .view::<MeshTrust>()
        .unwrap()
        .authorities()
        .to_owned()
}

#[test]
fn certificates_come_when_everybody_knows_their_ca_and_names() {
    let mut leader = Leader::new();
    let w = leader.settled(apply(
        &world(generated()),
        vec![insight("a", &[]), insight("b", &[])],
    ));
    let trust = w.find(Kind::MeshTrust, "m", "i").unwrap();
    assert_eq!(
        trust.view::<MeshTrust>().unwrap().trust_domain,
        "m.default.mesh.local"
    );
    let ca = w.find(Kind::Secret, "m", "i-root-ca").unwrap();
    assert_eq!(
        authorities(&w),
        String::from_utf8(secrets::data(ca).unwrap()).unwrap()
    );
    assert_eq!(trust.status.value()["origin"]["kri"], "kri_mid_m___i_");
    is(&w, "SpiffeIDProvider", Truth::True, "SpiffeIDProvided");
    is(&w, "Provider", Truth::True, "ProviderInitialized");
    is(&w, "MeshTrustCreated", Truth::True, "MeshTrustCreated");
    is(&w, READY, Truth::False, "PartiallyReady");

    let next = status(&w).next.unwrap();
    assert_eq!(next.ca, authorities(&w));
    // One does not know yet: that is no news for anybody. A MeshTrust of the same name with another
    // CA would not do either.
    leader.clock += HEAD_START;
    let one = apply(
        &w,
        vec![
            insight("a", &[notice(&next)]),
            insight("b", &["another".to_owned()]),
        ],
    );
    let waits = leader.look(&one);
    assert!(waits.ops.is_empty() && waits.next.is_some());
    let both = leader.settled(apply(&one, vec![insight("b", &[notice(&next)])]));
    is(&both, READY, Truth::True, "Ready");
    assert!(leader.look(&both).ops.is_empty());
    // Or it has had its time, by the clock of who leads.
    let mut other = Leader::new();
    is(
        &other.settled(one.clone()),
        READY,
        Truth::False,
        "PartiallyReady",
    );
    let late = other.after(TRUST_TIMEOUT, one);
    is(&late, READY, Truth::True, "Ready");
}

#[test]
fn what_is_in_use_stays_until_the_next_is_known() {
    let mut leader = Leader::new();
    let w = leader.ready(world(generated()));
    let first = status(&w).in_use.unwrap();
    let longer = leader.settled(changed_by(&w, |spec| {
        spec["provider"]["bundled"]["certificateParameters"] = json!({"expiry": "1h"})
    }));
    is(&longer, READY, Truth::True, "Ready");
    let changes: [fn(&World) -> World; 5] = [
        |w| changed_by(w, |spec| spec["spiffeID"]["path"] = "/others".into()),
        |w| {
            changed_by(w, |spec| {
                spec["selector"] = json!({"dataplane": {"matchLabels": {"a": "1"}}})
            })
        },
        |w| {
            changed_by(w, |spec| {
                spec["provider"] = json!({"type": "Spire", "spire": {}})
            })
        },
        |w| changed_by(w, |spec| spec["spiffeID"]["trustDomain"] = "other".into()),
        |w| {
            apply(
                w,
                vec![Op::Delete {
                    key: Key::new(Kind::Secret, "m", "i-private-key"),
                    expect: Expect::Any,
                }],
            )
        },
    ];
    for (i, change) in changes.iter().enumerate() {
        let mut leader = Leader::new();
        let w = change(&w);
        assert_eq!(
            in_use(w.find(Kind::MeshIdentity, "m", "i").unwrap()).as_ref(),
            Some(&first),
            "{i}: before anybody has looked"
        );
        let w = leader.settled(w);
        is(&w, READY, Truth::False, "PartiallyReady");
        assert_eq!(status(&w).in_use.as_ref(), Some(&first), "{i}");
        let next = status(&w).next.unwrap();
        assert_ne!(next, first, "{i}");
        let w = leader.after(HEAD_START, w);
        assert_eq!(status(&w).in_use, Some(next), "{i}");
    }
    // A MeshTrust that is gone comes back, and nothing else happens.
    let w = leader.settled(apply(
        &w,
        vec![Op::Delete {
            key: Key::new(Kind::MeshTrust, "m", "i"),
            expect: Expect::Any,
        }],
    ));
    assert_eq!(
        (authorities(&w), status(&w).in_use),
        (first.ca.clone(), Some(first.clone()))
    );
    is(&w, READY, Truth::True, "Ready");

    let broken = put(Kind::Secret, "m", "i-root-ca", json!({"data": "eA=="}));
    let (w, changes) = changed(&longer, vec![broken]);
    assert!(changes.policy.iter().any(|c| has_ca(&w, c.key().unwrap())));
    let w = leader.settled(w);
    is(&w, "Provider", Truth::False, "ProviderValidationError");
    is(&w, READY, Truth::False, FAILURE);
    assert_eq!(status(&w).in_use, Some(first));
}

#[test]
fn the_trust_outlives_the_identity_and_has_both_cas() {
    let w = ready(world(generated()));
    let identity = w
        .find(Kind::MeshIdentity, "m", "i")
        .unwrap()
        .spec
        .value()
        .clone();
    let w = apply(
        &w,
        vec![Op::Delete {
            key: Key::new(Kind::MeshIdentity, "m", "i"),
            expect: Expect::Any,
        }],
    );
    assert!(
        w.find(Kind::Secret, "m", "i-private-key").is_none()
            && w.find(Kind::MeshTrust, "m", "i").is_some()
    );
    let w = settled(apply(&w, vec![put(Kind::MeshIdentity, "m", "i", identity)]));
    assert_eq!(authorities(&w).matches("BEGIN").count(), 2);
}

#[test]
fn secrets_of_others_are_not_touched() {
    let key = put(Kind::Secret, "m", "i-private-key", json!({"data": "eA=="}));
    let w = settled(apply(&world(generated()), vec![key]));
    is(&w, "Provider", Truth::False, "ProviderInitializationError");
    assert!(
        status(&w)
            .conditions
            .iter()
            .any(|c| c.message.contains("i-private-key"))
    );
    assert_eq!(
        w.find(Kind::Secret, "m", "i-private-key")
            .unwrap()
            .spec
            .value()["data"],
        "eA=="
    );
}

#[test]
fn keys_are_not_published() {
    let pair = identity_ca("m", Timestamp::from_millis(1_000_000).system_time()).unwrap();
    let both = put(
        Kind::Secret,
        "m",
        "both",
        secrets::spec(pair.bundle().as_bytes()).value().clone(),
    );
    let source = json!({"type": "Secret", "secretRef": {"kind": "Secret", "name": "both"}});
    let given = json!({
        "ca": {"certificate": source, "privateKey": source},
        "insecureAllowSelfSigned": true,
    });
    // Nor does one stay that was.
    let leaked = json!({
        "trustDomain": "m.default.mesh.local",
        "caBundles": [{"type": "Pem", "pem": {"value": pair.bundle()}}],
    });
    for trust in [None, Some(put(Kind::MeshTrust, "m", "i", leaked))] {
        let w = ready(apply(
            &world(given.clone()),
            [both.clone()].into_iter().chain(trust).collect(),
        ));
        assert_eq!(authorities(&w), pair.cert_pem);
        for kind in [Kind::MeshTrust, Kind::MeshIdentity] {
            let r = w.find(kind, "m", "i").unwrap();
            assert!(
                !r.spec.text().contains("PRIVATE") && !r.status.text().contains("PRIVATE"),
                "{kind:?}"
            );
        }
    }
}

#[test]
fn given_cas() {
    let pair = identity_ca("m", Timestamp::from_millis(1_000_000).system_time()).unwrap();
    let inline = |pem: &str| json!({"type": "InsecureInline", "insecureInline": {"value": pem}});
    let secret = json!({"type": "Secret", "secretRef": {"kind": "Secret", "name": "key"}});
    let with = |self_signed: bool| {
        let ca = json!({"certificate": inline(&pair.cert_pem), "privateKey": secret});
        world(json!({
            "ca": ca,
            "insecureAllowSelfSigned": self_signed,
            "meshTrustCreation": "Disabled",
        }))
    };
    is(
        &settled(with(true)),
        "Provider",
        Truth::False,
        "ProviderInitializationError",
    );
    let key = put(
        Kind::Secret,
        "m",
        "key",
        secrets::spec(pair.key_pem.as_bytes()).value().clone(),
    );
    is(
        &settled(apply(&with(false), vec![key.clone()])),
        "Provider",
        Truth::False,
        "ProviderValidationError",
    );
    let w = settled(apply(&with(true), vec![key]));
    is(&w, "Provider", Truth::True, "ProviderInitialized");
    is(&w, READY, Truth::False, "PartiallyReady");
    let trust = |pem: &str| {
        let spec = json!({
            "trustDomain": "m.default.mesh.local",
            "caBundles": [{"type": "Pem", "pem": {"value": pem}}],
        });
        apply(&w, vec![put(Kind::MeshTrust, "m", "mine", spec)])
    };
    // One of the domain does not do, if it has another CA.
    let mut leader = Leader::new();
    let other = leader.settled(trust(
        &identity_ca("m", Timestamp::from_millis(1_000_000).system_time())
            .unwrap()
            .cert_pem,
    ));
    is(
        &leader.after(TRUST_TIMEOUT, other),
        READY,
        Truth::False,
        "PartiallyReady",
    );
    ready(trust(&pair.cert_pem));
}

#[test]
fn where_identities_do_not_work() {
    let w = apply(
        &world(generated()),
        vec![put(Kind::Mesh, "", "m", json!({}))],
    );
    let w = settled(w);
    is(
        &w,
        "DependenciesReady",
        Truth::False,
        "MeshServicesDisabled",
    );
    assert!(w.find(Kind::MeshTrust, "m", "i").is_none());
    let taken = json!({"trustDomain": "another", "caBundles": []});
    let w = settled(apply(
        &world(generated()),
        vec![put(Kind::MeshTrust, "m", "i", taken)],
    ));
    is(
        &w,
        "MeshTrustCreated",
        Truth::False,
        "MeshTrustCreationError",
    );
}

fn of_global(op: Op) -> Op {
    let Op::Put(put) = op else {
        panic!("it is put")
    };
    Op::Put(Put {
        labels: [(labels::ORIGIN.to_owned(), "global".to_owned())].into(),
        ..put
    })
}

#[test]
fn with_other_zones_a_ca_waits_until_the_global_has_passed_it_on() {
    let mut leader = Leader::new();
    let w = leader.settled(apply(
        &world(generated()),
        vec![
            put(
                Kind::Config,
                "",
                "ikada-sync-global",
                json!({"cluster": "g"}),
            ),
            insight("a", &[]),
            of_global(put(Kind::MeshService, "m", "far", json!({}))),
        ],
    ));
    let w = leader.after(
        TRUST_TIMEOUT,
        apply(
            &w,
            vec![insight("a", &ikada_policy::identity::notices(&w, "m"))],
        ),
    );
    let own = w.find(Kind::MeshTrust, "m", "i").unwrap();
    let w = leader.settled(apply(
        &w,
        vec![of_global(put(
            Kind::MeshTrust,
            "m",
            "copy",
            own.spec.parsed(),
        ))],
    ));
    is(&w, READY, Truth::False, "PartiallyReady");
    is(
        &leader.after(HEAD_START_OF_ZONES, w),
        READY,
        Truth::True,
        "Ready",
    );
}

#[test]
fn a_ca_that_ends_is_not_ready_any_more() {
    let mut leader = Leader::new();
    let w = leader.ready(world(generated()));
    let end = leader.look(&w).next.unwrap();
    let mesh = w.mesh("m").unwrap();
    let mut found = Plan::default();
    plan(
        &w,
        (mesh, mesh.view().unwrap()),
        "default",
        (later(end, HEAD_START), leader.clock),
        &mut leader.memory,
        &mut found,
    );
    is(&apply(&w, found.ops), READY, Truth::False, FAILURE);
}

/// A world whose identity has the display name `main`.
fn world_with_display_name() -> World {
    let w = world(generated());
    let spec = w.find(Kind::MeshIdentity, "m", "i").unwrap().spec.parsed();
    let identity = put(Kind::MeshIdentity, "m", "i", spec);
    apply(
        &w,
        vec![labelled(identity, &[(labels::DISPLAY_NAME, "main")])],
    )
}

/// The certificate of a new CA, and the writes of its Secrets under Kuma's names.
fn kumas_secrets(labels: &[(&str, &str)]) -> (String, Vec<Op>) {
    let created = Timestamp::from_millis(1_000_000).system_time();
    let pair = identity_ca("m.default.mesh.local", created).unwrap();
    let parts = [
        ("main-root-ca", &pair.cert_pem),
        ("main-private-key", &pair.key_pem),
    ];
    let ops = parts.map(|(name, pem)| {
        let spec = secrets::spec(pem.as_bytes()).parsed();
        labelled(put(Kind::Secret, "m", name, spec), labels)
    });
    (certificates(&pair.cert_pem), ops.into())
}

const OF_KUBERNETES: &[(&str, &str)] = &[(labels::KUBERNETES_UID, "1")];

#[test]
fn an_identity_that_is_stored_before_kumas_secrets_gets_kumas_ca() {
    let mut leader = Leader::new();
    leader.memory.is_store_incomplete = true;
    let w = leader.settled(world_with_display_name());
    assert_eq!(w.list(Kind::Secret).count(), 0);
    assert!(leader.look(&w).next.is_some());

    let (ca, secrets) = kumas_secrets(OF_KUBERNETES);
    assert!(has_ca(&w, secrets[0].key()));
    let w = leader.ready(apply(&w, secrets));

    assert_eq!(authorities(&w), ca);
}

#[test]
fn half_of_kumas_ca_is_not_replaced_with_a_new_one() {
    let (_, mut secrets) = kumas_secrets(OF_KUBERNETES);
    secrets.pop();

    let w = settled(apply(&world_with_display_name(), secrets));

    is(&w, "Provider", Truth::False, "ProviderInitializationError");
    assert_eq!(w.list(Kind::Secret).count(), 1);
}

#[test]
fn a_display_name_gives_no_access_to_a_ca_from_outside_kubernetes() {
    let (ca, secrets) = kumas_secrets(&[]);

    let w = ready(apply(&world_with_display_name(), secrets));

    assert_ne!(authorities(&w), ca);
}
