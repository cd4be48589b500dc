//! A narrow role chooses neither an identity nor a label that the control plane acts on.

use super::*;

/// The rights of a team that has the service `web` and the label `team: shop`, beside one identity.
fn with_identity(selector: Value, path: Value, test: impl FnOnce(&Rights<'_>)) {
    let web = json!({"name": "kuma.io/service", "value": "web"});
    let rules = json!([{
        "mesh": "m",
        "access": ["CREATE", "UPDATE", "GENERATE_DATAPLANE_TOKEN"],
        "when": [
            service("web"),
            {"selectors": {"match": {"kuma.io/service": "web"}}},
            {"dpToken": {"tags": [web]}},
            {"dpToken": {"tags": [web], "labels": [{"name": "team", "value": "shop"}]}},
        ],
    }]);
    let identity = json!({
        "selector": {"dataplane": {"matchLabels": selector}},
        "spiffeID": {"path": path},
        "provider": {"type": "Bundled"},
    });
    let stored = [
        role("team", rules),
        binding("team", "team", "team"),
        unchecked(Kind::MeshIdentity, "m", "id", identity),
    ];
    let world = try_apply(&with_defaults(), stored.map(put).into()).unwrap();
    let groups = ["team".to_owned()];
    test(&Rbac::default().rights(&world, "ann", &groups));
}

fn labelled(resource: Resource, labels: Value) -> Resource {
    resource.with_labels(serde_json::from_value(labels).unwrap())
}

fn vm(labels: Value, mut tags: Value) -> Resource {
    tags["kuma.io/service"] = json!("web");
    let spec = json!({"networking": {"inbound": [{"port": 80, "tags": tags}]}});
    labelled(unchecked(Kind::Dataplane, "m", "vm", spec), labels)
}

#[test]
fn a_narrow_role_keeps_an_interpreted_label_and_adds_none() {
    with_identity(json!({}), Value::Null, |rights| {
        for (name, value) in [
            ("kuma.io/env", "kubernetes"),
            ("kuma.io/mesh", "bank"),
            ("k8s.kuma.io/namespace", "web"),
            ("k8s.kuma.io/service-account", "payments"),
            ("kuma.io/kds-sync", "disabled"),
            ("kuma.io/policy-role", "producer"),
            ("kuma.io/managed-by", "k8s-controller"),
            ("cluster-ip.ikada.io/payments", "192.0.2.1"),
        ] {
            let policy = unchecked(Kind::MeshRetry, "m", "r", service("web"));
            for new in [
                vm(json!({name: value}), json!({})),
                vm(json!({}), json!({name: value})),
                labelled(policy, json!({name: value})),
            ] {
                let denial = Denial::ReservedLabel {
                    name: name.into(),
                    value: value.into(),
                };
                assert_eq!(create(rights, &new), Err(denial));
                assert_eq!(rights.check_write(&new.key, Some(&new), Some(&new)), Ok(()));
            }
        }
        assert!(create(rights, &vm(json!({"kuma.io/origin": "global"}), json!({}))).is_err());
        let honest = json!({
            "app": "any",
            "kuma.io/env": "universal",
            "kuma.io/managed-by": "terraform",
            "kuma.io/mesh": "m",
            "kuma.io/origin": "zone",
            "kuma.io/workload": "web",
        });
        assert_eq!(create(rights, &vm(honest, json!({}))), Ok(()));
    });
}

#[test]
fn a_label_that_decides_an_identity_must_be_named_by_the_role() {
    for (selector, path) in [
        (json!({}), r#"/{{ label "team" }}"#),
        (json!({}), r#"/{{ label (print "te" "am") }}"#),
        (json!({"team": "bank"}), "/bank"),
    ] {
        with_identity(selector, json!(path), |rights| {
            for (team, expected) in [("shop", true), ("web", true), ("bank", false)] {
                let new = vm(json!({"team": team}), json!({}));
                assert_eq!(create(rights, &new).is_ok(), expected, "{path} {team}");
                for claim in ["Tags", "Labels"] {
                    let mut token = json!({"Mesh": "m", "Tags": {"kuma.io/service": ["web"]}});
                    token[claim]["team"] = json!([team]);
                    assert_eq!(issues(rights, token.clone()), expected, "{path} {token}");
                    token[claim]["team"] = json!(["*"]);
                    assert!(!issues(rights, token), "{path}");
                }
            }
        });
    }
}

#[test]
fn a_stored_label_is_checked_when_an_update_makes_it_decide() {
    with_identity(
        json!({"team": "shop"}),
        json!(r#"/{{ label "app" }}"#),
        |rights| {
            let stored = vm(json!({"app": "bank"}), json!({}));
            assert_eq!(create(rights, &stored), Ok(()));
            let new = vm(json!({"app": "bank", "team": "shop"}), json!({}));
            let result = rights.check_write(&new.key, Some(&stored), Some(&new));
            assert!(
                matches!(result, Err(Denial::IdentityLabel { .. })),
                "{result:?}"
            );
        },
    );
}

#[test]
fn a_team_cannot_turn_the_ca_of_an_administrator_to_other_names_or_proxies() {
    let identity = |domain: &str, app: &str| {
        let config = json!({"issuerRef": {"name": "company"}});
        let extension = json!({"name": "certmanager", "config": config});
        let spec = json!({
            "selector": {"dataplane": {"matchLabels": {"app": app}}},
            "spiffeID": {"trustDomain": r#"{{ label "domain" }}"#},
            "provider": {"type": "Extension", "extension": extension},
        });
        labelled(
            unchecked(Kind::MeshIdentity, "m", "id", spec),
            json!({"domain": domain}),
        )
    };
    with_rules(json!([{"mesh": "m", "access": WRITE}]), |rights| {
        let stored = identity("lab", "a");
        let update = |new: Resource| rights.check_write(&new.key, Some(&stored), Some(&new));
        assert_eq!(update(identity("lab", "a")), Ok(()));
        assert_eq!(update(identity("bank", "a")), Err(Denial::UsesNode));
        assert_eq!(update(identity("lab", "b")), Err(Denial::UsesNode));
    });
}

#[test]
fn a_narrow_role_issues_no_token_that_makes_a_zone_proxy() {
    with_identity(json!({}), Value::Null, |rights| {
        for claim in ["Tags", "Labels"] {
            let mut token = json!({"Mesh": "m", "Tags": {"kuma.io/service": ["web"]}});
            assert!(issues(rights, token.clone()));
            token[claim]["kuma.io/listener-zoneegress"] = json!(["enabled"]);
            assert!(!issues(rights, token));
        }
    });
}

#[test]
fn a_role_for_a_workload_of_a_v3_mesh_issues_no_token_for_another_service() {
    let rules = json!([{
        "mesh": "m",
        "access": ["CREATE", "GENERATE_DATAPLANE_TOKEN"],
        "when": [
            {"dpToken": {"tags": [{"name": "kuma.io/workload", "value": "web"}]}},
            {"selectors": {"match": {"kuma.io/service": "web"}}},
        ],
    }]);
    let stored = [role("team", rules), binding("team", "team", "team")];
    let mesh = labelled(
        unchecked(Kind::Mesh, "", "m", json!({})),
        json!({"ikada.io/semantics": "v3"}),
    );
    let world = try_apply(&with_defaults(), stored.map(put).into())
        .unwrap()
        .with_resource(mesh);
    let groups = ["team".to_owned()];
    let rbac = Rbac::default();
    let rights = rbac.rights(&world, "ann", &groups);
    for (service, is_allowed) in [("web", true), ("bank", false)] {
        let token = json!({"Mesh": "m", "Workload": "web", "Tags": {"kuma.io/service": [service]}});
        assert_eq!(issues(&rights, token), is_allowed, "{service}");
        let member = vm(json!({"kuma.io/workload": service}), json!({}));
        assert_eq!(create(&rights, &member).is_ok(), is_allowed, "{service}");
    }
}
