use crate::{mesh, permission, policy, shop, sidecar, two_zones, with};
use ikada_api_types::explain::{EnvoyOutcome, Impact, PermissionsOutcome, Verdict};
use ikada_explain::{Explainer, Scope};
use ikada_world::World;
use serde_json::{Value, json};
use std::time::Duration;

const ALL: Scope<'_> = Scope {
    includes: &|_| true,
    shows_content: &|_| true,
};

fn pairs(impact: &Impact) -> Vec<(&str, &str, Verdict)> {
    impact
        .permissions
        .iter()
        .map(|p| (p.client.as_str(), p.service.as_str(), p.after))
        .collect()
}

fn names(impact: &Impact) -> Vec<&str> {
    impact
        .proxies
        .iter()
        .map(|proxy| proxy.id.name.as_str())
        .collect()
}

fn timeout() -> Value {
    let to =
        json!([{"targetRef": {"kind": "Mesh"}, "default": {"http": {"requestTimeout": "3s"}}}]);
    policy(
        "MeshTimeout",
        "fast",
        json!({"targetRef": {"kind": "Dataplane", "labels": {"app": "web"}}, "to": to}),
    )
}

#[test]
fn a_timeout_changes_one_field_of_the_selected_proxy() {
    let before = shop(false);
    let impact = Explainer::default().impact(&before, &with(&before, [timeout()]), &ALL);
    assert_eq!(
        (
            impact.checked,
            names(&impact),
            pairs(&impact),
            impact.incomplete.len()
        ),
        (4, vec!["web-1"], vec![], 0)
    );
    let listener = impact
        .changes
        .iter()
        .find(|change| change.kind == "Listener")
        .unwrap();
    let field = listener
        .fields
        .iter()
        .flatten()
        .find(|field| field.path.ends_with("/route/timeout"))
        .unwrap();
    assert_eq!(
        (listener.outcome, &field.after),
        (EnvoyOutcome::Changed, &Some(json!("3s")))
    );
    assert_eq!(
        Explainer::default()
            .impact(&before, &before, &ALL)
            .permissions_outcome,
        PermissionsOutcome::Unchanged
    );
}

#[test]
fn only_the_pairs_whose_permission_changes_are_listed() {
    let before = with(&shop(true), [permission("backend", &[("web", "Allow")])]);
    let after = with(&before, [permission("backend", &[("cron", "Allow")])]);
    let impact = Explainer::default().impact(&before, &after, &ALL);
    assert_eq!(
        pairs(&impact),
        [
            ("cron", "backend", Verdict::Allowed),
            ("web", "backend", Verdict::Denied)
        ]
    );
    assert_eq!(names(&impact), ["backend-1", "backend-2"]);
}

#[test]
fn adopting_newer_defaults_changes_every_proxy_and_no_permission() {
    let before = with(&shop(true), [permission("backend", &[("web", "Allow")])]);
    let mut adopted = mesh(true);
    adopted["labels"] = json!({"ikada.io/defaults": "0.5.0"});

    let impact = Explainer::default().impact(&before, &with(&before, [adopted]), &ALL);

    assert_eq!(impact.proxies.len(), impact.checked);
    assert_eq!(impact.permissions_outcome, PermissionsOutcome::Unchanged);
    let changes = impact.changes.iter();
    let mut fields = changes.flat_map(|change| change.fields.iter().flatten());
    assert!(fields.any(|field| field.path.ends_with("/maxConnections")));
}

#[test]
fn enabling_mtls_without_permissions_denies_every_pair() {
    let before = shop(false);
    let impact = Explainer::default().impact(&before, &with(&before, [mesh(true)]), &ALL);
    assert_eq!(impact.permissions.len(), 9);
    assert!(
        impact
            .permissions
            .iter()
            .all(|p| (p.before, p.after) == (Verdict::Allowed, Verdict::Denied))
    );
    assert!(
        impact
            .changes
            .iter()
            .filter(|change| change.kind == "Secret")
            .all(|change| change.fields.is_none())
    );
}

#[test]
fn the_scope_and_the_time_limit_are_kept() {
    let before = shop(false);
    let after = with(&before, [timeout()]);
    let hidden = Explainer::default().impact(
        &before,
        &after,
        &Scope {
            shows_content: &|_| false,
            ..ALL
        },
    );
    assert!(
        !hidden.changes.is_empty() && hidden.changes.iter().all(|change| change.fields.is_none())
    );
    let narrow = Explainer::default().impact(
        &before,
        &after,
        &Scope {
            includes: &|key| key.name.starts_with("backend"),
            ..ALL
        },
    );
    assert_eq!((narrow.checked, narrow.proxies.len()), (2, 0));
    let late = Explainer {
        time_limit: Duration::ZERO,
        ..Explainer::default()
    }
    .impact(&before, &after, &ALL);
    assert_eq!(
        (
            late.checked,
            late.incomplete.len(),
            late.permissions_outcome
        ),
        (0, 1, PermissionsOutcome::Unknown)
    );
}

#[test]
fn a_global_compares_the_proxies_of_each_zone() {
    let before = two_zones();
    let after = with(&before, [permission("backend", &[("web", "Allow")])]);
    let impact = Explainer {
        is_global: true,
        ..Explainer::default()
    }
    .impact(&before, &after, &ALL);
    assert_eq!(
        (names(&impact), impact.proxies[0].zone.as_str()),
        (vec!["backend-1"], "west")
    );
    assert_eq!(pairs(&impact), [("web", "backend", Verdict::Allowed)]);
}

fn impact(before: &World, change: impl IntoIterator<Item = Value>) -> Impact {
    Explainer::default().impact(before, &with(before, change), &ALL)
}

/// A permission for `backend` whose items are about `web`.
fn rules(name: &str, allow: &[Value], deny: &[Value]) -> Value {
    let of_web = |conditions: &Value| {
        let mut item = conditions.clone();
        item["spiffeID"] = json!({"type": "Exact", "value": "spiffe://default/web"});
        item
    };
    let conf = json!({
        "allow": allow.iter().map(of_web).collect::<Value>(),
        "deny": deny.iter().map(of_web).collect::<Value>(),
    });
    policy(
        "MeshTrafficPermission",
        name,
        json!({
            "targetRef": {"kind": "Dataplane", "labels": {"app": "backend"}},
            "rules": [{"default": conf}],
        }),
    )
}

fn under(path: &str) -> Value {
    json!({"path": {"type": "PathPrefix", "value": path}})
}

#[test]
fn a_change_of_paths_or_methods_is_listed_with_a_request_that_shows_it() {
    let everything = json!({});
    let get = json!({"method": "GET"});
    let put = json!({"method": "PUT"});
    for (old, new, expected) in [
        (
            rules("p", &[under("/public")], &[]),
            rules("p", &[under("/public"), under("/admin")], &[]),
            ("GET", "/admin", true),
        ),
        (
            rules("p", &[under("/")], &[under("/b")]),
            rules("p", &[everything], &[under("/a")]),
            ("GET", "/a", false),
        ),
        (
            rules("p", std::slice::from_ref(&get), &[]),
            rules("p", &[get.clone(), put], &[]),
            ("PUT", "/", true),
        ),
    ] {
        let found = impact(&with(&shop(true), [old]), [new]);
        assert_eq!(
            (pairs(&found), found.permissions_outcome),
            (
                vec![("web", "backend", Verdict::Depends)],
                PermissionsOutcome::Changed
            )
        );
        let example = found.permissions[0].example.as_ref().unwrap();
        assert_eq!(
            (
                example.method.as_str(),
                example.path.as_str(),
                example.allowed
            ),
            expected
        );
    }
    let before = with(&shop(true), [rules("p", &[under("/a"), under("/b")], &[])]);
    let regrouped = impact(
        &before,
        [
            rules("p", &[under("/b")], &[]),
            rules("q", &[under("/a")], &[]),
        ],
    );
    assert_eq!(
        (names(&regrouped).len(), regrouped.permissions_outcome),
        (2, PermissionsOutcome::Unchanged)
    );
}

#[test]
fn a_rule_about_paths_stops_escaped_slashes_of_other_clients_only_if_it_normalizes_them() {
    let before = with(&shop(true), [rules("all", &[json!({})], &[])]);
    let by_default = rules("redundant", &[under("/a")], &[]);
    let mut normalizing = by_default.clone();
    normalizing["spec"]["rules"][0]["default"]["ambiguousSlashes"] = "Normalize".into();

    // An escaped slash is the example wherever it is stopped.
    for (written, stopped) in [(by_default, "/a%00"), (normalizing, "/a%2Fb")] {
        let found = impact(&before, [written]);

        assert_eq!(
            pairs(&found),
            [("(any allowed client)", "backend", Verdict::Depends)]
        );
        let example = found.permissions[0].example.as_ref().unwrap();
        assert_eq!((example.path.as_str(), example.allowed), (stopped, false));
    }
}

#[test]
fn clients_without_a_dataplane_count() {
    let before = with(&shop(true), [permission("backend", &[("web", "Allow")])]);
    let found = impact(
        &before,
        [permission(
            "backend",
            &[("web", "Allow"), ("billing", "Allow")],
        )],
    );
    assert_eq!(
        pairs(&found),
        [("spiffe://default/billing", "backend", Verdict::Allowed)]
    );
    let target = json!({"kind": "Dataplane", "labels": {"app": "backend"}});
    let found = impact(
        &before,
        [policy(
            "MeshTLS",
            "open",
            json!({"targetRef": target, "rules": [{"default": {"mode": "Permissive"}}]}),
        )],
    );
    assert_eq!(
        pairs(&found),
        [(
            "(a client without a certificate)",
            "backend",
            Verdict::Allowed
        )]
    );
}

#[test]
fn the_permission_to_call_an_external_service_counts() {
    let any = json!([{"match": {"kuma.io/service": "*"}}]);
    let route = json!({
        "type": "TrafficRoute",
        "name": "all",
        "sources": any,
        "destinations": any,
        "conf": {"destination": any[0]["match"]},
    });
    let service = json!({
        "type": "ExternalService",
        "name": "pay",
        "tags": {"kuma.io/service": "pay"},
        "networking": {"address": "192.0.2.9:80"},
    });
    let mut web = sidecar("web-1", "web", 1);
    web["networking"]["outbound"][0]["tags"]["kuma.io/service"] = "pay".into();
    let allow = json!({
        "type": "TrafficPermission",
        "name": "pay",
        "sources": any,
        "destinations": [{"match": {"kuma.io/service": "pay"}}],
    });
    assert_eq!(
        pairs(&impact(&with(&shop(true), [route, service, web]), [allow])),
        [("web", "pay", Verdict::Allowed)]
    );
}

#[test]
fn lua_and_patches_make_the_permissions_unknown() {
    let patch = |modification: Value| {
        policy(
            "MeshProxyPatch",
            "patch",
            json!({"default": {"appendModifications": [modification]}}),
        )
    };
    let filter = json!({
        "name": "envoy.filters.http.lua",
        "typedConfig": {
            "@type": "type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua",
            "defaultSourceCode": {"inlineString": "function envoy_on_request(r) end"},
        },
    });
    let lua = patch(json!({"httpFilter": {"operation": "AddFirst", "value": filter.to_string()}}));
    let of_clusters =
        |value: &str| patch(json!({"cluster": {"operation": "Patch", "value": value}}));
    let plain = shop(true);
    let scripted = with(&shop(true), [lua.clone()]);
    for (before, change, expected) in [
        (&plain, lua, PermissionsOutcome::Unknown),
        (
            &plain,
            of_clusters("type: ORIGINAL_DST"),
            PermissionsOutcome::Unknown,
        ),
        (
            &plain,
            of_clusters("connectTimeout: 1s"),
            PermissionsOutcome::Unchanged,
        ),
        (
            &scripted,
            permission("backend", &[("web", "Allow")]),
            PermissionsOutcome::Unknown,
        ),
        (&scripted, timeout(), PermissionsOutcome::Unchanged),
    ] {
        let found = impact(before, [change]);
        assert_eq!(
            (found.proxies.is_empty(), found.permissions_outcome),
            (false, expected),
            "{:?}",
            found.incomplete
        );
    }
}

#[test]
fn a_proxy_over_its_budget_makes_the_permissions_unknown() {
    let settings = ikada_explain::Settings {
        budget: ikada_envoy::Budget {
            bytes: 1,
            ..ikada_envoy::Budget::PROXY
        },
        ..Default::default()
    };
    let before = shop(true);
    let after = with(&before, [permission("backend", &[("web", "Allow")])]);
    let found = Explainer {
        settings: settings.into(),
        ..Explainer::default()
    }
    .impact(&before, &after, &ALL);
    assert_eq!(found.permissions_outcome, PermissionsOutcome::Unknown);
}

/// 12 services of 3 equal instances. Each calls the next one, and a route leads the calls of `s6`
/// to `s0`.
fn ring() -> World {
    let instance = |n: usize| {
        let service = format!("s{}", n % 12);
        let next = format!("s{}", (n + 1) % 12);
        json!({
            "type": "Dataplane",
            "name": format!("{service}-{}", n / 12),
            "labels": {"app": service},
            "networking": {
                "address": format!("10.0.0.{}", n + 1),
                "inbound": [{
                    "port": 8080,
                    "tags": {"kuma.io/service": service, "kuma.io/protocol": "http"},
                }],
                "outbound": [{"port": 10001, "tags": {"kuma.io/service": next}}],
            },
        })
    };
    let rule = json!({
        "matches": [{}],
        "default": {"backendRefs": [{"kind": "MeshService", "name": "s0"}]},
    });
    let route = policy(
        "MeshHTTPRoute",
        "moved",
        json!({"to": [{"targetRef": {"kind": "MeshService", "name": "s6"}, "rules": [rule]}]}),
    );
    with(
        &World::empty(),
        (0..36).map(instance).chain([mesh(true), route]),
    )
}

#[test]
fn one_proxy_of_each_affected_group_is_generated() {
    let to = |service: &str| {
        json!([{
            "targetRef": {"kind": "MeshService", "name": service},
            "default": {"connectionTimeout": "3s"},
        }])
    };
    let from = json!([{"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}}]);
    let before = ring();
    for (change, evaluated, affected) in [
        (policy("MeshTimeout", "t", json!({"to": to("s3")})), 1, 3),
        (policy("MeshTimeout", "t", json!({"to": to("s0")})), 2, 6),
        (
            policy(
                "MeshTimeout",
                "t",
                json!({"targetRef": {"kind": "Dataplane", "name": "s2-1"}, "to": to("s3")}),
            ),
            1,
            1,
        ),
        (
            policy(
                "MeshTrafficPermission",
                "p",
                json!({"targetRef": {"kind": "Dataplane", "labels": {"app": "s4"}}, "from": from}),
            ),
            1,
            3,
        ),
    ] {
        let found = impact(&before, [change.clone()]);
        assert_eq!(
            (found.checked, found.evaluated, found.proxies.len()),
            (36, evaluated, affected),
            "{change}"
        );
        // With another mesh in the change, no group is left out.
        let of_all = impact(&before, [change, json!({"type": "Mesh", "name": "other"})]);
        assert_eq!(
            (of_all.evaluated >= 12, names(&of_all), pairs(&of_all)),
            (true, names(&found), pairs(&found))
        );
    }
}
