mod identities;

use super::{conditions::glob, *};
use crate::users::UNAUTHENTICATED;
use ikada_model::{DecodeError, decode};
use ikada_world::{Command, EntryMeta};
use proptest::prelude::*;

/// Decodes and validates a body, as the API does.
fn resource(body: Value) -> Resource {
    let kind = Kind::by_name(body["type"].as_str().unwrap()).unwrap();
    let decoded = decode::decode(kind, &body).unwrap_or_else(|e| panic!("{body}: {e}"));
    Resource::new(
        Key::new(kind, decoded.mesh.as_deref().unwrap_or(""), &decoded.name),
        decoded.spec,
    )
}

fn role(name: &str, rules: Value) -> Resource {
    resource(json!({"type": "AccessRole", "name": name, "rules": rules}))
}

fn binding(name: &str, group: &str, role: &str) -> Resource {
    resource(json!({
        "type": "AccessRoleBinding",
        "name": name,
        "subjects": [{"type": "Group", "name": group}],
        "roles": [role],
    }))
}

fn unchecked(kind: Kind, mesh: &str, name: &str, spec: Value) -> Resource {
    Resource::new(Key::new(kind, mesh, name), Json::from_value(&spec))
}

fn put(resource: Resource) -> Op {
    Op::Put(Put::new(resource.key, Labels::new(), resource.spec))
}

fn delete(kind: Kind, name: &str) -> Op {
    Op::Delete {
        key: Key::new(kind, "", name),
        expect: Expect::Any,
    }
}

fn try_apply(world: &World, ops: Vec<Op>) -> Option<World> {
    let index = world.index() + 1;
    let (next, _, outcome) = world.apply(
        EntryMeta {
            index,
            time: Default::default(),
        },
        &Command {
            id: u128::from(index).to_be_bytes(),
            ops,
        },
    );
    outcome.is_ok().then_some(next)
}

fn with_defaults() -> World {
    try_apply(&World::empty(), Rbac::default().defaults(&World::empty())).unwrap()
}

/// Runs a test with the rights of a user in the group `team`, which has these rules.
fn with_rules(rules: Value, test: impl FnOnce(&Rights<'_>)) {
    let world = try_apply(
        &with_defaults(),
        vec![
            put(role("team", rules)),
            put(binding("team", "team", "team")),
        ],
    )
    .unwrap();
    let groups = ["team".to_owned()];
    test(
        &Rbac {
            restrict_reads: true,
            ..Rbac::default()
        }
        .rights(&world, "ann", &groups),
    );
}

fn create(rights: &Rights<'_>, new: &Resource) -> Result<(), Denial> {
    rights.check_write(&new.key, None, Some(new))
}

fn service(name: &str) -> Value {
    json!({"targetRef": {"kind": "MeshService", "name": name}})
}

const WRITE: [&str; 3] = ["CREATE", "UPDATE", "DELETE"];

#[test]
fn an_update_must_meet_the_conditions_before_and_after() {
    let when = json!([{"targetRef": {"kind": "Dataplane", "labels": {"app": "web"}}}]);
    with_rules(
        json!([{"mesh": "m", "access": WRITE, "when": when}]),
        |rights| {
            let policy = |mesh, labels: Value| {
                unchecked(
                    Kind::MeshTimeout,
                    mesh,
                    "t",
                    json!({"targetRef": {"kind": "Dataplane", "labels": labels}}),
                )
            };
            let web = policy("m", json!({"app": "web"}));
            let narrower = policy("m", json!({"app": "web", "v": "2"}));
            let db = policy("m", json!({"app": "db"}));
            assert_eq!(
                rights.check_write(&web.key, Some(&web), Some(&narrower)),
                Ok(())
            );
            assert_eq!(
                rights.check_write(&web.key, Some(&db), Some(&web)),
                Err(Denial::StoredResource)
            );
            assert_eq!(
                rights.check_write(&web.key, Some(&web), Some(&db)),
                Err(Denial::Request)
            );
            assert_eq!(
                rights.check_write(&web.key, Some(&db), None),
                Err(Denial::StoredResource)
            );
            assert_eq!(
                create(rights, &policy("other", json!({"app": "web"}))),
                Err(Denial::NoRule(Access::Create))
            );
            for kind in [
                Kind::MeshTimeout,
                Kind::Mesh,
                Kind::Dataplane,
                Kind::TrafficRoute,
            ] {
                assert_eq!(
                    create(rights, &unchecked(kind, "m", "m", json!({}))),
                    Err(Denial::Request),
                    "{kind} without a targetRef"
                );
            }
            assert!(
                rights.allows(Access::Read, &web)
                    && !rights.allows(Access::Read, &db)
                    && !rights.reads_everything(Some("m"))
            );
        },
    );
}

#[test]
fn each_item_of_to_and_from_needs_a_condition() {
    with_rules(
        json!([{
            "access": WRITE,
            "when": [{"to": service("a")}, {"to": service("b")}, {"from": service("c")}],
        }]),
        |rights| {
            let allows =
                |spec: Value| create(rights, &unchecked(Kind::MeshTimeout, "m", "t", spec)).is_ok();
            assert!(
                allows(json!({"to": [service("a"), service("b")]}))
                    && allows(json!({"from": [service("c")]}))
            );
            assert!(!allows(json!({"to": [service("a"), service("c")]})));
            assert!(
                !allows(json!({"from": [service("a")]}))
                    && !allows(json!({"rules": [{}]}))
                    && !allows(json!({}))
            );
            assert!(
                !allows(json!({"from": [service("c")], "rules": [{}]})),
                "rules apply to all clients"
            );
        },
    );
}

#[test]
fn a_role_for_a_destination_does_not_reach_the_machines_of_its_clients() {
    let tag = |value: &str| json!({"match": {"kuma.io/service": value}});
    let own = json!({"kind": "Dataplane", "labels": {"app": "a"}});
    let when = json!([{"to": service("a")}, {"destinations": tag("a")}, {"targetRef": own}]);
    let to = |field: &str, conf: Value| {
        let mut item = service("a");
        item[field] = conf;
        json!({"to": [item]})
    };
    let with = |mut spec: Value, field: &str, value: Value| {
        spec[field] = value;
        spec
    };
    let route = |name: &str| {
        let backend = json!({"kind": "MeshServiceSubset", "name": name, "tags": {"v": "2"}});
        to("rules", json!([{"default": {"backendRefs": [backend]}}]))
    };
    let legacy =
        |conf: Value| json!({"sources": [tag("*")], "destinations": [tag("a")], "conf": conf});
    let file = || json!({"eventLogPath": "/tmp/checks"});
    let interval = || json!({"interval": "10s"});
    let cases = [
        (Kind::MeshHealthCheck, to("default", interval()), true),
        (Kind::MeshHealthCheck, to("default", file()), false),
        (
            Kind::MeshHealthCheck,
            with(to("default", file()), "targetRef", own),
            true,
        ),
        (
            Kind::MeshAccessLog,
            with(to("default", json!({})), "rules", json!([{}])),
            false,
        ),
        (Kind::MeshTCPRoute, route("a"), true),
        (Kind::MeshTCPRoute, route("b"), false),
        (Kind::HealthCheck, legacy(interval()), true),
        (Kind::HealthCheck, legacy(file()), false),
        (
            Kind::TrafficRoute,
            legacy(json!({"destination": tag("b")["match"]})),
            false,
        ),
    ];
    with_rules(json!([{"access": WRITE, "when": when}]), |rights| {
        for (kind, spec, is_allowed) in cases {
            let policy = unchecked(kind, "m", "p", spec);
            match create(rights, &policy) {
                Ok(()) => assert!(is_allowed, "{policy:?}"),
                Err(Denial::ClientMachines(_)) => assert!(!is_allowed, "{policy:?}"),
                Err(other) => panic!("{policy:?}: {other}"),
            }
        }
    });
}

#[test]
fn legacy_selectors_are_checked_in_pairs() {
    let tag = |value: &str| json!({"match": {"kuma.io/service": value}});
    let when = json!([
        {"sources": tag("a"), "destinations": tag("*_orders_*")},
        {"sources": tag("b"), "destinations": tag("y")},
        {"selectors": tag("a")},
    ]);
    with_rules(json!([{"access": WRITE, "when": when}]), |rights| {
        let allows = |from: &[&str], to: &[&str]| {
            let tags = |names: &[&str]| names.iter().map(|name| tag(name)).collect::<Vec<_>>();
            create(
                rights,
                &unchecked(
                    Kind::TrafficPermission,
                    "m",
                    "t",
                    json!({"sources": tags(from), "destinations": tags(to)}),
                ),
            )
            .is_ok()
        };
        assert!(allows(&["a"], &["x_orders_1", "_orders_"]) && allows(&["b"], &["y"]));
        assert!(
            !allows(&["a", "b"], &["x_orders_1", "y"])
                && !allows(&["*"], &["y"])
                && !allows(&["a"], &["*"])
        );
        let dataplane = |names: &[&str]| {
            let inbound: Vec<Value> = names
                .iter()
                .map(|name| json!({"tags": {"kuma.io/service": name}}))
                .collect();
            create(
                rights,
                &unchecked(
                    Kind::Dataplane,
                    "m",
                    "d",
                    json!({"networking": {"inbound": inbound}}),
                ),
            )
            .is_ok()
        };
        assert!(dataplane(&["a"]) && !dataplane(&["a", "b"]) && !dataplane(&[]));
    });
}

#[test]
fn the_first_and_the_last_traffic_route_need_the_right_to_all_services() {
    let between = |name: &str| {
        json!({
            "sources": {"match": {"kuma.io/service": name}},
            "destinations": {"match": {"kuma.io/service": name}},
        })
    };
    let web = json!([{"match": {"kuma.io/service": "web"}}]);
    let route = |name| {
        unchecked(
            Kind::TrafficRoute,
            "m",
            name,
            json!({"sources": web, "destinations": web}),
        )
    };
    for (owned, has_another, expected) in [
        ("web", false, Err(Denial::SwitchesRouting)),
        ("web", true, Ok(())),
        ("*", false, Ok(())),
    ] {
        let mut ops = vec![
            put(role(
                "team",
                json!([{"access": WRITE, "when": [between(owned)]}]),
            )),
            put(binding("team", "team", "team")),
        ];
        ops.push(put(unchecked(Kind::Mesh, "", "m", json!({}))));
        ops.extend(has_another.then(|| put(route("other"))));
        let world = try_apply(&with_defaults(), ops).unwrap();
        let groups = ["team".to_owned()];
        let rbac = Rbac::default();
        let own = route("own");
        let rights = rbac.rights(&world, "ann", &groups);
        assert_eq!(create(&rights, &own), expected);
        assert_eq!(rights.check_write(&own.key, Some(&own), None), expected);
        assert_eq!(rights.check_write(&own.key, Some(&own), Some(&own)), Ok(()));
    }
}

#[test]
fn a_rule_with_a_mesh_reaches_nothing_outside_of_it() {
    with_rules(json!([{"mesh": "m", "access": WRITE}]), |rights| {
        assert!(
            !rights.is_administrator()
                && rights.reads_everything(Some("m"))
                && !rights.reads_everything(None)
        );
        for kind in Kind::all() {
            assert!(
                create(rights, &unchecked(kind, "other", "other", json!({}))).is_err(),
                "{kind}"
            );
            assert!(
                !rights.all(
                    Access::Read,
                    Scope {
                        kind,
                        mesh: None,
                        name: None
                    }
                ),
                "{kind}"
            );
        }
        assert!(create(rights, &unchecked(Kind::Mesh, "", "m", json!({}))).is_ok());
        assert!(create(rights, &unchecked(Kind::GlobalSecret, "", "m", json!({}))).is_err());
    });
}

#[test]
fn a_rule_for_every_mesh_reaches_no_global_kind() {
    with_rules(json!([{"mesh": "*", "access": WRITE}]), |rights| {
        assert!(!rights.is_administrator());
        for mesh in ["m", "other"] {
            assert!(
                create(rights, &unchecked(Kind::MeshRetry, mesh, "r", json!({}))).is_ok(),
                "{mesh}"
            );
            assert!(
                create(rights, &unchecked(Kind::Mesh, "", mesh, json!({}))).is_ok(),
                "{mesh}"
            );
        }
        for kind in [Kind::GlobalSecret, Kind::Zone, Kind::AccessRole] {
            assert!(
                create(rights, &unchecked(kind, "", "m", json!({}))).is_err(),
                "{kind}"
            );
        }
    });
}

#[test]
fn only_an_administrator_reaches_secrets_without_naming_them() {
    let secret = unchecked(Kind::Secret, "m", "s", json!({}));
    let global_secret = unchecked(Kind::GlobalSecret, "", "s", json!({}));
    let names_secrets = role(
        "r",
        json!([{"mesh": "m", "types": ["Secret"], "access": WRITE}]),
    );

    for rules in [
        json!([{"mesh": "m", "access": WRITE}]),
        json!([{"mesh": "*", "access": WRITE}]),
        json!([{"names": ["s", "r"], "access": WRITE}]),
        json!([{"access": ["CREATE", "UPDATE", "READ"]}]),
    ] {
        with_rules(rules.clone(), |rights| {
            for resource in [&secret, &global_secret] {
                assert!(!rights.allows(Access::Read, resource), "{rules}");
                assert!(create(rights, resource).is_err(), "{rules}");
            }
            assert!(create(rights, &names_secrets).is_err(), "{rules}");
        });
    }

    let in_parts = json!([{"access": ["CREATE", "UPDATE"]}, {"access": ["DELETE"]}]);
    with_rules(in_parts, |rights| {
        assert!(rights.allows(Access::Read, &secret));
        assert!(rights.allows(Access::Delete, &global_secret));
    });
}

#[test]
fn signing_keys_are_out_of_reach_of_lesser_roles() {
    let reads = |rights: &Rights<'_>, kind, name| {
        rights.allows(Access::Read, &unchecked(kind, "m", name, json!({})))
    };
    with_rules(json!([{"access": ["READ"]}]), |rights| {
        assert!(rights.reads_everything(None) && !reads(rights, Kind::Secret, "s"))
    });
    with_rules(
        json!([{"types": ["Secret", "GlobalSecret", "MeshExternalService"], "access": WRITE}]),
        |rights| {
            assert!(reads(rights, Kind::Secret, "s") && reads(rights, Kind::GlobalSecret, "s"));
            for name in [
                "user-token-signing-key-2",
                "admin-user-token",
                "zone-token-signing-key-1",
                "user-token-revocations",
            ] {
                assert!(!reads(rights, Kind::GlobalSecret, name), "{name}");
                assert_eq!(
                    create(rights, &unchecked(Kind::GlobalSecret, "", name, json!({}))),
                    Err(Denial::AdministratorsOnly)
                );
            }
            assert!(
                !reads(rights, Kind::Secret, "dataplane-token-signing-key-m-1")
                    && !reads(rights, Kind::Secret, "m.ca-builtin-key-ca-1")
            );
            assert!(!rights.all(
                Access::Read,
                Scope {
                    kind: Kind::GlobalSecret,
                    mesh: None,
                    name: None
                }
            ));
            let sends_key = json!({
                "tls": {
                    "verification": {"clientKey": {"secret": "dataplane-token-signing-key-m-1"}},
                },
            });
            assert_eq!(
                create(
                    rights,
                    &unchecked(Kind::MeshExternalService, "m", "x", sends_key)
                ),
                Err(Denial::SigningKey)
            );
        },
    );
}

#[test]
fn the_ca_of_a_mesh_or_an_identity_is_out_of_reach_under_any_name() {
    let backend = json!({
        "name": "ca",
        "type": "provided",
        "conf": {"cert": {"secret": "root"}, "key": {"secret": "root-key"}},
    });
    let mesh = || {
        unchecked(
            Kind::Mesh,
            "",
            "m",
            json!({"mtls": {"enabledBackend": "ca", "backends": [backend]}}),
        )
    };
    let identity = unchecked(
        Kind::MeshIdentity,
        "m",
        "id",
        json!({"provider": {"type": "Bundled", "bundled": {"autogenerate": {"enabled": true}}}}),
    );
    let team = role(
        "team",
        json!([{"mesh": "m", "types": ["Secret", "ExternalService", "Mesh"], "access": WRITE}]),
    );
    let world = try_apply(
        &with_defaults(),
        [mesh(), identity, team, binding("team", "team", "team")]
            .map(put)
            .into(),
    )
    .unwrap();
    let groups = ["team".to_owned()];
    let rights = Rbac::default().rights(&world, "ann", &groups);
    for (names, expected) in [
        (
            &[
                "root-key",
                "id-private-key",
                "m.ca-provided-key-ca-2",
                "m.ca-rotation",
            ][..],
            [false, false, false],
        ),
        (
            &["root", "id-root-ca", "m.ca-builtin-cert-ca-1"][..],
            [true, true, false],
        ),
        (&["web-private-key"][..], [true, true, true]),
    ] {
        for name in names {
            let secret = unchecked(Kind::Secret, "m", name, json!({}));
            let user = unchecked(
                Kind::ExternalService,
                "m",
                "x",
                json!({"networking": {"tls": {"clientKey": {"secret": name}}}}),
            );
            assert_eq!(
                [
                    rights.allows(Access::Read, &secret),
                    create(&rights, &user).is_ok(),
                    create(&rights, &secret).is_ok()
                ],
                expected,
                "{name}"
            );
        }
    }
    assert_eq!(
        rights.check_write(&mesh().key, Some(&mesh()), Some(&mesh())),
        Ok(())
    );
}

#[test]
fn an_external_ca_needs_the_secrets_of_its_mesh_or_an_administrator() {
    let inline = json!({"inlineString": "t"});
    let keys = json!({"awsCredentials": {"accessKey": inline, "accessKeySecret": inline}});
    let vault =
        |field: &str| json!({"fromCp": {field: "https://ca.test", "auth": {"token": inline}}});
    let writes_meshes = json!({"types": ["Mesh"], "access": WRITE});
    let reads_keys =
        json!({"mesh": "m", "types": ["Secret"], "access": ["READ", "GENERATE_DATAPLANE_TOKEN"]});
    for (kind, conf, uses_node) in [
        ("vault", vault("address"), true),
        ("vault", vault("agentAddress"), true),
        ("vault", vault("unknown"), true),
        ("certmanager", json!({}), true),
        ("acmpca", json!({}), true),
        (
            "acmpca",
            json!({"auth": keys, "endpoint": "https://ca.test"}),
            true,
        ),
        (
            "acmpca",
            json!({"auth": keys, "caCert": {"file": "/ca"}}),
            true,
        ),
        ("acmpca", json!({"auth": keys}), false),
    ] {
        let spec = json!({"mtls": {"backends": [{"name": "ca", "type": kind, "conf": conf}]}});
        let mesh = unchecked(Kind::Mesh, "", "m", spec);
        for (rules, otherwise) in [
            (json!([writes_meshes]), Err(Denial::ExternalCa)),
            (json!([writes_meshes, reads_keys]), Ok(())),
        ] {
            let expected = if uses_node {
                Err(Denial::UsesNode)
            } else {
                otherwise
            };
            with_rules(rules, |rights| {
                assert_eq!(create(rights, &mesh), expected, "{conf}");
                assert_eq!(
                    rights.check_write(&mesh.key, Some(&mesh), Some(&mesh)),
                    Ok(())
                );
            });
        }
    }
}

#[test]
fn referring_to_a_secret_needs_the_right_to_read_it() {
    let kinds = ["MeshExternalService", "MeshGateway", "MeshIdentity"];
    with_rules(
        json!([
            {"types": kinds, "access": WRITE},
            {"types": ["Secret"], "names": ["own"], "access": ["READ"]},
        ]),
        |rights| {
            for (name, expected) in [
                ("own", Ok(())),
                ("theirs", Err(Denial::Secret("theirs".into()))),
            ] {
                for (kind, spec) in [
                    (
                        Kind::MeshExternalService,
                        json!({"tls": {"verification": {"clientKey": {"secret": name}}}}),
                    ),
                    (
                        Kind::MeshGateway,
                        json!({
                            "conf": {
                                "listeners": [{
                                    "tls": {"certificates": [{"secret": "own"}, {"secret": name}]},
                                    "tags": {"secret": "true"},
                                }],
                            },
                        }),
                    ),
                    (
                        Kind::MeshIdentity,
                        json!({
                            "provider": {
                                "bundled": {"ca": {"privateKey": {"secretRef": {"name": name}}}},
                            },
                        }),
                    ),
                ] {
                    assert_eq!(
                        create(rights, &unchecked(kind, "m", "x", spec)),
                        expected,
                        "{kind}"
                    );
                }
            }
        },
    );
}

#[test]
fn a_display_name_needs_the_right_to_that_name_and_to_whatever_has_it() {
    let by_name = json!({"types": ["MeshService"], "names": ["web", "www"], "access": WRITE});
    let team = role(
        "team",
        json!([by_name, {"types": ["MeshRetry"], "access": WRITE, "when": [service("web")]}]),
    );
    let retry = |name, target| unchecked(Kind::MeshRetry, "m", name, service(target));
    let stored = [
        team,
        binding("team", "team", "team"),
        retry("of-db", "db"),
        retry("of-web", "web"),
    ];
    let world = try_apply(&with_defaults(), stored.map(put).into()).unwrap();
    let groups = ["team".to_owned()];
    let rights = Rbac::default().rights(&world, "ann", &groups);
    let allows = |new: Resource, shown: &str| {
        create(
            &rights,
            &new.with_labels(Labels::from([(
                "kuma.io/display-name".to_owned(),
                shown.to_owned(),
            )])),
        )
        .is_ok()
    };
    assert_eq!(
        ["of-db", "of-web", "free"].map(|shown| allows(retry("a", "web"), shown)),
        [false, true, true]
    );
    assert_eq!(
        ["payments", "www"]
            .map(|shown| allows(unchecked(Kind::MeshService, "m", "web", json!({})), shown)),
        [false, true]
    );
}

#[test]
fn the_owner_of_one_service_cannot_run_a_zone_egress() {
    let when = json!([
        {"dpToken": {"tags": [{"name": "service", "value": "web"}]}},
        {"selectors": {"match": {"service": "web"}}},
    ]);
    let own = json!({"mesh": "m", "access": ["GENERATE_DATAPLANE_TOKEN", "CREATE"], "when": when});
    with_rules(json!([own]), |rights| {
        assert_eq!(
            ["", "dataplane", "ingress", "egress"]
                .map(|kind| rights.check_proxy_type("m", kind).is_ok()),
            [true, true, false, false]
        );
        let dataplane = |listeners: Value| {
            unchecked(
                Kind::Dataplane,
                "m",
                "d",
                json!({
                    "networking": {
                        "inbound": [{"tags": {"service": "web"}}],
                        "listeners": listeners,
                    },
                }),
            )
        };
        assert_eq!(create(rights, &dataplane(json!([]))), Ok(()));
        assert_eq!(
            create(rights, &dataplane(json!([{"type": "ZoneEgress"}]))),
            Err(Denial::Request)
        );
    });
    for more in ["GENERATE_ZONE_TOKEN", "GENERATE_DATAPLANE_TOKEN"] {
        with_rules(json!([own, {"access": [more]}]), |rights| {
            assert_eq!(rights.check_proxy_type("m", "egress"), Ok(()))
        });
    }
}

fn issues(rights: &Rights<'_>, claims: Value) -> bool {
    rights
        .check_dataplane_token(&serde_json::from_value(claims).unwrap())
        .is_ok()
}

#[test]
fn only_a_rule_without_conditions_allows_a_token_that_names_addresses() {
    let when = json!([{"dpToken": {"tags": [{"name": "service", "value": "web"}]}}]);
    let claims = json!({"Tags": {"service": ["web"]}, "Addresses": ["192.0.2.0/24"]});

    with_rules(
        json!([{"access": ["GENERATE_DATAPLANE_TOKEN"], "when": when}]),
        |rights| assert!(!issues(rights, claims.clone())),
    );
    with_rules(
        json!([{"access": ["GENERATE_DATAPLANE_TOKEN"]}]),
        |rights| assert!(issues(rights, claims.clone())),
    );
}

#[test]
fn a_condition_with_labels_allows_only_tokens_that_bind_them() {
    let labels = json!([{"name": "app", "value": "web"}, {"name": "version", "value": "*"}]);
    let when =
        json!([{"dpToken": {"tags": [{"name": "service", "value": "web"}], "labels": labels}}]);
    with_rules(
        json!([{"access": ["GENERATE_DATAPLANE_TOKEN"], "when": when}]),
        |rights| {
            let allows = |tag: &str, labels: Value| {
                issues(
                    rights,
                    json!({"Tags": {"service": ["web"], tag: ["web"]}, "Labels": labels}),
                )
            };
            assert!(
                allows("app", json!({}))
                    && allows("version", json!({"app": ["web"], "version": ["*"]}))
            );
            assert!(!allows("app", Value::Null) && !allows("tier", json!({})));
            assert!(
                !allows("app", json!({"app": ["*"]}))
                    && !allows("app", json!({"app": ["web", "pay"]}))
                    && !allows("app", json!({"team": ["a"]}))
            );
        },
    );
}

#[test]
fn tokens_are_limited_to_the_tags_and_the_identity_of_the_user() {
    let when = json!([{"dpToken": {"tags": [{"name": "service", "value": "web"}]}}]);
    with_rules(
        json!([
            {"mesh": "m", "access": ["GENERATE_DATAPLANE_TOKEN"], "when": when},
            {"access": ["GENERATE_USER_TOKEN"]},
        ]),
        |rights| {
            let allows =
                |mesh: &str, tags: Value| issues(rights, json!({"Mesh": mesh, "Tags": tags}));
            assert!(
                allows("m", json!({"service": ["web"], "v": ["1"]}))
                    && !allows("other", json!({"service": ["web"]}))
            );
            assert!(
                !allows("m", json!({}))
                    && !allows("m", json!({"service": []}))
                    && !allows("m", json!({"service": ["web", "db"]}))
            );
            assert_eq!(rights.check_user_token("ann", &["team".into()]), Ok(()));
            assert_eq!(
                rights.check_user_token("ann", &[ADMIN.into()]),
                Err(Denial::OtherIdentity)
            );
            assert_eq!(
                rights.check_user_token("bob", &[]),
                Err(Denial::OtherIdentity)
            );
        },
    );
}

#[test]
fn a_token_claims_no_identity_that_its_condition_does_not_name() {
    let tag =
        |name: &str, value: &str| json!({"dpToken": {"tags": [{"name": name, "value": value}]}});
    with_rules(
        json!([{
            "access": ["GENERATE_DATAPLANE_TOKEN"],
            "when": [tag("kuma.io/service", "web"), tag("kuma.io/workload", "jobs")],
        }]),
        |rights| {
            let allows = |tags: Value, workload: &str| {
                issues(
                    rights,
                    json!({"Mesh": "m", "Tags": tags, "Workload": workload}),
                )
            };
            assert!(
                allows(json!({"kuma.io/service": ["web"]}), "web") && allows(json!({}), "jobs")
            );
            assert!(
                !allows(json!({"kuma.io/service": ["web"]}), "db")
                    && !allows(json!({}), "web")
                    && !allows(json!({}), "")
            );
            assert!(!allows(
                json!({"kuma.io/service": ["web"], "k8s.kuma.io/service-account": ["db"]}),
                ""
            ));
        },
    );
}

#[test]
fn a_user_hands_on_only_what_the_user_has() {
    let own = json!([
        {"types": ["AccessRole", "AccessRoleBinding"], "access": WRITE},
        {"types": ["MeshRetry", "MeshTimeout"], "mesh": "m", "access": WRITE},
    ]);
    with_rules(own, |rights| {
        let grants = |rule: Value| create(rights, &role("new", json!([rule]))).is_ok();
        assert!(grants(json!({
            "types": ["MeshRetry"],
            "mesh": "m",
            "names": ["r"],
            "access": ["UPDATE", "READ"],
        })));
        assert!(
            !grants(json!({"types": ["MeshRetry"], "access": ["UPDATE"]}))
                && !grants(json!({"mesh": "m", "access": ["UPDATE"]}))
        );
        assert!(!grants(json!({"access": ["VIEW_STATS"]})) && !grants(json!({"access": WRITE})));
        assert_eq!(create(rights, &binding("b", "friends", "team")), Ok(()));
        assert_eq!(
            create(rights, &binding("b", "team", "admin")),
            Err(Denial::Escalation("admin".into()))
        );
        assert_eq!(
            create(rights, &binding("b", "team", "later")),
            Err(Denial::UnknownRole("later".into()))
        );
        let default = binding("default", ADMIN, "admin");
        assert_eq!(
            rights.check_write(&default.key, Some(&default), None),
            Err(Denial::Escalation("admin".into()))
        );
    });
}

#[test]
fn no_write_and_no_race_removes_the_last_administrator() {
    let rbac = Rbac::default();
    let world = with_defaults();
    let checked =
        |world: &World, mut ops: Vec<Op>| rbac.keep_an_administrator(world, &mut ops).map(|()| ops);
    let weaker = put(role("admin", json!([{"mesh": "m", "access": WRITE}])));
    for op in [
        delete(Kind::AccessRole, "admin"),
        delete(Kind::AccessRoleBinding, "default"),
        weaker,
        put(binding("default", "ops", "typo")),
    ] {
        assert_eq!(checked(&world, vec![op]), Err(LockOut));
    }
    let replaced = checked(
        &world,
        vec![
            delete(Kind::AccessRoleBinding, "default"),
            put(binding("ops", "ops", "admin")),
        ],
    )
    .unwrap();
    let replaced = try_apply(&world, replaced).unwrap();
    assert!(
        rbac.defaults(&replaced).is_empty()
            && !rbac
                .rights(&replaced, ADMIN, &[ADMIN.into()])
                .is_administrator()
    );

    let two = try_apply(&world, vec![put(binding("ops", "ops", "admin"))]).unwrap();
    let [first, second] = ["default", "ops"]
        .map(|name| checked(&two, vec![delete(Kind::AccessRoleBinding, name)]).unwrap());
    assert!(try_apply(&try_apply(&two, first).unwrap(), second).is_none());

    let closed = Rbac {
        anonymous_writes: false,
        ..Rbac::default()
    };
    assert_eq!(
        closed.keep_an_administrator(
            &world,
            &mut vec![put(binding("default", UNAUTHENTICATED, "admin"))]
        ),
        Err(LockOut)
    );
}

#[test]
fn without_an_administrator_the_default_subjects_are_administrators() {
    let rbac = Rbac::default();
    let world = World::empty();
    assert!(
        rbac.rights(&world, "x", &[ADMIN.into()]).is_administrator()
            && !rbac
                .rights(&world, "x", &[UNAUTHENTICATED.into()])
                .is_administrator()
    );
}

#[test]
fn the_index_is_rebuilt_only_when_access_control_changes() {
    let world = with_defaults();
    let later = try_apply(&world, vec![put(unchecked(Kind::Mesh, "", "m", json!({})))]).unwrap();
    assert!(std::ptr::eq(Index::of(&world), Index::of(&later)));
    let deleted = try_apply(&later, vec![delete(Kind::AccessRole, "admin")]).unwrap();
    assert!(
        Index::of(&deleted).role("admin").is_none() && Index::of(&later).role("admin").is_some()
    );
}

#[test]
fn rules_that_would_allow_more_than_they_say_are_invalid() {
    for rule in [
        json!({"access": WRITE, "meshes": ["m"]}),
        json!({"access": WRITE, "when": [{}]}),
        json!({"access": WRITE, "when": [{"targetRef": {"name": "web"}}]}),
        json!({"access": WRITE, "when": [{"sources": {}}]}),
        json!({"access": WRITE, "when": [{"to": {}}]}),
        json!({"types": ["Mesh"]}),
    ] {
        let result = decode::decode(
            Kind::AccessRole,
            &json!({"type": "AccessRole", "name": "r", "rules": [rule]}),
        );
        assert!(
            matches!(result, Err(DecodeError::Invalid(_))),
            "{rule}: {result:?}"
        );
    }
}

fn slow_glob(pattern: &[u8], text: &[u8]) -> bool {
    match pattern.split_first() {
        None => text.is_empty(),
        Some((b'*', rest)) => (0..=text.len()).any(|skip| slow_glob(rest, &text[skip..])),
        Some((first, rest)) => text.first() == Some(first) && slow_glob(rest, &text[1..]),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::with_cases(1000) })]

    #[test]
    fn wildcards_match_as_their_definition_says(pattern in "[ab*]{0,6}", text in "[ab]{0,6}") {
        prop_assert_eq!(glob(&pattern, &text), slow_glob(pattern.as_bytes(), text.as_bytes()));
    }
}
