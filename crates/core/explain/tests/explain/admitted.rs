//! Permissions that name addresses: they are about no client with mTLS, and open no inbound to a
//! client that they do not name.

use crate::{policy, shop, sidecar, with};
use ikada_api_types::{explain::Verdict, protection::GapCause};
use ikada_explain::{Explainer, Question};
use ikada_model::Kind;
use ikada_world::World;
use serde_json::{Value, json};

fn for_backend(kind: &str, name: &str, conf: Value) -> Value {
    let target = json!({"kind": "Dataplane", "labels": {"app": "backend"}});
    let spec = json!({"targetRef": target, "rules": [{"default": conf}]});
    policy(kind, name, spec)
}

/// `list` is `allow` or `deny`, and also the permission's name.
fn addresses(list: &str, networks: &[&str]) -> Value {
    let items = Vec::from_iter(networks.iter().map(|it| json!({"plainTextFrom": it})));
    for_backend("MeshTrafficPermission", list, json!({list: items}))
}

fn tls(mode: &str) -> Value {
    for_backend("MeshTLS", "tls", json!({"mode": mode}))
}

/// `backend` is strict. It allows all clients but `cron`.
fn strict() -> World {
    let id = |kind, value| json!([{"spiffeID": {"type": kind, "value": value}}]);
    let conf = json!({
        "allow": id("Prefix", "spiffe://default"),
        "deny": id("Exact", "spiffe://default/cron"),
    });
    let clients = for_backend("MeshTrafficPermission", "clients", conf);
    with(&shop(true), [tls("Strict"), clients])
}

fn verdict(world: &World, client: &str) -> Verdict {
    let proxy = |name| world.find(Kind::Dataplane, "default", name).unwrap();
    let explainer = Explainer::default();
    let mut permissions = explainer.permissions(world);
    permissions.of_inbound(proxy(client), proxy("backend-1"), 0)
}

fn gaps(world: &World) -> Vec<(String, GapCause)> {
    let answer = Explainer::default().protection(world, "default");
    assert_eq!(answer.unknown, []);
    let gaps = answer.gaps.into_iter();
    gaps.map(|gap| (gap.resource.name, gap.cause)).collect()
}

fn opened(before: &World, written: Value) -> Vec<String> {
    let change = Explainer::default().protection_change(before, &with(before, [written]));
    assert_eq!(change.unknown, []);
    change.opened.iter().map(ToString::to_string).collect()
}

#[test]
fn an_address_neither_allows_nor_denies_a_client_with_mtls() {
    let everywhere = ["10.0.0.0/24"];

    for list in ["allow", "deny"] {
        let world = with(&strict(), [addresses(list, &everywhere)]);
        assert_eq!(verdict(&world, "web-1"), Verdict::Allowed);
        assert_eq!(verdict(&world, "cron-1"), Verdict::Denied);
    }

    let alone = with(&shop(true), [addresses("allow", &everywhere)]);
    assert_eq!(verdict(&alone, "web-1"), Verdict::Denied);
}

#[test]
fn why_follows_a_client_with_mtls_past_the_chains_for_addresses() {
    let world = with(&strict(), [addresses("allow", &["10.0.0.0/24"])]);

    for (client, expected) in [("web-1", Verdict::Allowed), ("cron-1", Verdict::Denied)] {
        let question = Question {
            mesh: "default".to_owned(),
            client: client.to_owned(),
            service: "backend".to_owned(),
            ..Question::default()
        };
        let why = Explainer::default().inquiry(&world).why(&question).unwrap();

        assert_eq!(why.calls[0].verdict, expected, "{why:#?}");
    }
}

#[test]
fn a_client_without_a_certificate_is_rejected_where_only_other_addresses_are_admitted() {
    let mut mesh = crate::mesh(false);
    mesh["name"] = "outside".into();
    let mut client = sidecar("job-1", "job", 7);
    client["mesh"] = "outside".into();
    let verdict = |policies: [Value; 2]| {
        let world = with(&with(&strict(), [mesh.clone(), client.clone()]), policies);
        let proxy = |mesh, name| world.find(Kind::Dataplane, mesh, name).unwrap();
        let explainer = Explainer::default();
        let mut permissions = explainer.permissions(&world);
        permissions.of_inbound(proxy("outside", "job-1"), proxy("default", "backend-1"), 0)
    };

    let admitting = [tls("Strict"), addresses("allow", &["10.0.9.1"])];
    assert_eq!(verdict(admitting), Verdict::Denied);
    let denying = [tls("Permissive"), addresses("deny", &["10.0.9.1"])];
    assert_eq!(verdict(denying), Verdict::Allowed);
}

#[test]
fn an_address_is_no_gap_of_a_strict_inbound_or_of_its_own_permission() {
    let both = [
        addresses("allow", &["10.0.9.0/24"]),
        addresses("deny", &["10.0.9.1", "fd00::1"]),
    ];
    assert_eq!(gaps(&with(&strict(), both.clone())), []);

    let permissive = with(&shop(true), [tls("Permissive")]);
    assert_eq!(gaps(&with(&permissive, both)), []);
}

#[test]
fn admitting_every_address_is_a_gap_of_a_strict_inbound() {
    let world = with(&strict(), [addresses("allow", &["0.0.0.0/0"])]);

    assert!(gaps(&world).contains(&("tls".to_owned(), GapCause::AcceptsPlainText)));
}

#[test]
fn a_denied_address_that_gets_in_is_a_gap() {
    let denial = addresses("deny", &["10.0.9.1"]);
    let without_mtls = with(&shop(false), [denial.clone()]);
    assert_eq!(
        gaps(&without_mtls),
        [("deny".to_owned(), GapCause::NoCertificate)]
    );

    let path = "/filterChains/0/filterChainMatch/sourcePrefixRanges";
    let removal = json!({"listener": {
        "operation": "Patch",
        "match": {"name": "inbound:10.0.0.4:8080"},
        "jsonPatches": [{"op": "remove", "path": path}],
    }});
    let patch = json!({"default": {"appendModifications": [removal]}});
    let patch = policy("MeshProxyPatch", "patch", patch);
    let patched = with(&shop(true), [tls("Permissive"), denial, patch]);
    assert_eq!(gaps(&patched), [("deny".to_owned(), GapCause::NoFilter)]);
}

#[test]
fn a_write_says_which_addresses_it_admits() {
    let first = addresses("allow", &["10.0.9.1"]);
    assert_eq!(
        opened(&strict(), first.clone()),
        [
            "calls without a certificate from 10.0.9.1 to \"backend\" were denied, and this change \
          allows them"
        ]
    );

    let admitting = with(&strict(), [first]);
    let second = opened(&admitting, addresses("allow", &["10.0.9.1", "10.0.8.0/24"]));
    assert_eq!(second.len(), 1);
    assert!(second[0].contains("from 10.0.8.0/24 to"), "{second:?}");

    let made_permissive = with(&admitting, [tls("Permissive")]);
    assert!(opened(&made_permissive, addresses("allow", &["10.0.7.1"])).is_empty());
}

#[test]
fn a_write_says_which_denial_of_an_address_it_lifts() {
    let denying = [
        tls("Permissive"),
        addresses("deny", &["10.0.9.1", "10.0.9.2"]),
    ];

    let lifted = opened(&with(&strict(), denying), addresses("deny", &["10.0.9.2"]));

    assert_eq!(lifted.len(), 1);
    let expected = "from 10.0.9.1 to \"backend\" were denied by MeshTrafficPermission \"deny\"";
    assert!(lifted[0].contains(expected), "{lifted:?}");
}
