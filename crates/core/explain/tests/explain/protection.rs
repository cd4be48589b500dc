//! Protective resources that do not protect, and writes that take a protection away.

use crate::{mesh, permission, policy, shop, sidecar, synced, two_zones, with};
use ikada_api_types::protection::{Gap, GapCause, GapCause::*, ProtectionChange};
use ikada_controllers::{ServiceOptions, settle};
use ikada_explain::Explainer;
use ikada_world::World;
use serde_json::{Value, json};
use std::time::{Duration, SystemTime};

fn causes(gaps: &[Gap]) -> Vec<(&str, GapCause)> {
    let mut all = Vec::from_iter(gaps.iter().map(|gap| (&*gap.resource.name, gap.cause)));
    all.sort();
    all
}

fn gaps_for(explainer: &Explainer, world: &World) -> Vec<Gap> {
    let answer = explainer.protection(world, "default");
    assert_eq!(answer.unknown, []);
    answer.gaps
}

#[track_caller]
fn expect(world: &World, resources: &[Value], expected: &[(&str, GapCause)]) {
    let gaps = gaps_for(
        &Explainer::default(),
        &with(world, resources.iter().cloned()),
    );
    assert_eq!(causes(&gaps), expected, "{gaps:#?}");
}

fn write(world: &World, resource: Value) -> ProtectionChange {
    let change = Explainer::default().protection_change(world, &with(world, [resource]));
    assert_eq!(change.unknown, []);
    change
}

fn opened(change: &ProtectionChange) -> Vec<String> {
    change.opened.iter().map(ToString::to_string).collect()
}

/// The resource with one field set, or removed if the value is null.
fn edited(mut resource: Value, parent: &str, field: &str, value: Value) -> Value {
    let fields = resource
        .pointer_mut(parent)
        .unwrap()
        .as_object_mut()
        .unwrap();
    fields.insert(field.to_owned(), value);
    fields.retain(|_, value| !value.is_null());
    resource
}

fn exclusive(mtls: bool) -> Value {
    edited(mesh(mtls), "", "meshServices", json!({"mode": "Exclusive"}))
}

fn identity(labels: Value) -> Value {
    let bundled = json!({"autogenerate": {"enabled": true}, "insecureAllowSelfSigned": true});
    let spec = json!({
        "selector": {"dataplane": {"matchLabels": labels}},
        "spiffeID": {"trustDomain": "apps", "path": "/{{ label \"app\" }}"},
        "provider": {"type": "Bundled", "bundled": bundled},
    });
    policy("MeshIdentity", "apps", spec)
}

fn rule(kind: &str, name: &str, conf: Value) -> Value {
    policy(kind, name, json!({"rules": [{"default": conf}]}))
}

fn on_backend(policy: Value) -> Value {
    let target = json!({"kind": "Dataplane", "labels": {"app": "backend"}});
    edited(policy, "/spec", "targetRef", target)
}

fn tls(name: &str, mode: &str) -> Value {
    rule("MeshTLS", name, json!({"mode": mode}))
}

fn allow(domain: &str) -> Value {
    let item = json!({"spiffeID": {"type": "Prefix", "value": format!("spiffe://{domain}")}});
    rule("MeshTrafficPermission", domain, json!({"allow": [item]}))
}

fn deny(id: &str) -> Value {
    let item = json!({"spiffeID": {"type": "Exact", "value": format!("spiffe://{id}")}});
    on_backend(rule(
        "MeshTrafficPermission",
        "deny",
        json!({"deny": [item]}),
    ))
}

fn opa(name: &str, module: &str) -> Value {
    let conf = json!({"appendPolicies": [{"rego": {"inlineString": module}}]});
    policy("MeshOPA", name, json!({"default": conf}))
}

fn closed() -> Value {
    opa("opa", "package closed\ndefault allow := false")
}

fn rate(num: u32) -> Value {
    json!({"requestRate": {"num": num, "interval": "1s"}})
}

fn limit(name: &str, http: Value) -> Value {
    let policy = rule("MeshRateLimit", name, json!({"local": {"http": http}}));
    edited(policy, "/spec", "targetRef", json!({"kind": "Dataplane"}))
}

fn with_protocol(proxy: Value, protocol: Value) -> Value {
    edited(
        proxy,
        "/networking/inbound/0/tags",
        "kuma.io/protocol",
        protocol,
    )
}

fn patch(modification: Value) -> Value {
    let conf = json!({"appendModifications": [modification]});
    policy("MeshProxyPatch", "patch", json!({"default": conf}))
}

/// A mesh with mTLS that allows its clients under their old and their new IDs.
fn open() -> World {
    with(
        &shop(true),
        [exclusive(true), allow("default"), allow("apps")],
    )
}

#[test]
fn sound_resources_and_deliberate_exceptions_have_no_gaps() {
    let database = with_protocol(sidecar("db-1", "db", 9), json!("tcp"));
    let sound = [
        database,
        tls("strict", "Strict"),
        closed(),
        limit("limit", rate(5)),
    ];
    let world = with(&open(), sound);
    expect(&world, &[deny("default/cron")], &[]);
    expect(&world, &[identity(json!({})), deny("apps/cron")], &[]);
    expect(&world, &[on_backend(tls("lax", "Permissive"))], &[]);
    expect(
        &world,
        &[on_backend(limit("off", json!({"disabled": true})))],
        &[],
    );
    let by_tags = permission("by-tags", &[("cron", "Deny")]);
    assert!(
        write(
            &with(&world, [by_tags, deny("apps/cron")]),
            identity(json!({}))
        )
        .is_empty()
    );
    let shadow = json!({"kuma.io/effect": "shadow"});
    expect(
        &world,
        &[edited(deny("default/typo"), "", "labels", shadow)],
        &[],
    );
    let exemption = json!({"selector": {"dataplane": {"matchLabels": {"app": "db"}}}});
    expect(
        &world,
        &[identity(json!({})), policy("MeshIdentity", "db", exemption)],
        &[],
    );
    expect(
        &shop(true),
        &[permission("only-web", &[("", "Deny"), ("web", "Allow")])],
        &[],
    );
    assert!(write(&world, identity(json!({}))).is_empty());
}

#[test]
fn an_identity_that_issues_nothing_leaves_tls_and_denials_without_effect() {
    let world = with(
        &shop(false),
        [tls("strict", "Strict"), permission("deny", &[("", "Deny")])],
    );
    let all = || identity(json!({}));
    for (mesh, identity, cause) in [
        (mesh(false), all(), NoCertificate),
        (
            exclusive(false),
            edited(all(), "/spec", "selector", Value::Null),
            Incomplete,
        ),
        (
            exclusive(false),
            edited(all(), "/spec", "selector", json!({})),
            Incomplete,
        ),
        (
            exclusive(false),
            edited(all(), "/spec", "provider", Value::Null),
            Incomplete,
        ),
        (
            exclusive(false),
            identity(json!({"app": "typo"})),
            SelectsNoProxy,
        ),
    ] {
        let expected = [
            ("apps", cause),
            ("deny", NoCertificate),
            ("strict", NoCertificate),
        ];
        expect(&world, &[mesh, identity], &expected);
    }
    let world = with(&world, [exclusive(false)]);
    expect(&world, &[all()], &[]);
    let only_web = identity(json!({"app": "web"}));
    expect(
        &world,
        &[only_web],
        &[("deny", NoCertificate), ("strict", NoCertificate)],
    );

    let stuck = [
        ("apps", NoCertificate),
        ("deny", NotDelivered),
        ("strict", NotDelivered),
    ];
    let by_team = edited(
        all(),
        "/spec/spiffeID",
        "path",
        json!("/{{ label \"team\" }}"),
    );
    expect(&world, &[by_team], &stuck);
    let untrusted = edited(
        all(),
        "/spec/provider/bundled",
        "meshTrustCreation",
        json!("Disabled"),
    );
    expect(
        &settle(with(&world, [untrusted]), &ServiceOptions::default()),
        &[],
        &stuck,
    );
}

#[test]
fn the_write_of_an_identity_names_the_denial_and_the_call_that_it_opens() {
    for denial in [
        permission("deny", &[("cron", "Deny")]),
        deny("default/cron"),
    ] {
        for labels in [json!({}), json!({"app": "cron"})] {
            let world = with(&open(), [denial.clone()]);
            let change = write(&world, identity(labels.clone()));
            assert_eq!(causes(&change.gaps), [("deny", MatchesNothing)]);
            assert_eq!(change.gaps[0].proxies, ["backend-1", "backend-2"]);
            let call = "calls from \"cron\" to \"backend\" were denied by MeshTrafficPermission \
                        \"deny\", and this change allows them";
            assert_eq!(opened(&change), [call]);
            let settled = settle(with(&world, [identity(labels)]), &ServiceOptions::default());
            assert_eq!(gaps_for(&Explainer::default(), &settled), change.gaps);
        }
    }
}

#[test]
fn one_new_client_can_escape_a_denial_that_still_matches_others() {
    let world = with(
        &open(),
        [deny("default/cron"), identity(json!({"canary": "yes"}))],
    );
    let cron = sidecar("cron-2", "cron", 9);
    assert!(write(&world, cron.clone()).is_empty());
    let change = write(&world, edited(cron, "/labels", "canary", json!("yes")));
    assert_eq!(causes(&change.gaps), [("deny", MatchesNothing)]);
}

#[test]
fn a_denial_must_match_a_client_and_reach_it() {
    let world = open();
    expect(&world, &[deny("default/corn")], &[("deny", MatchesNothing)]);
    expect(&world, &[deny("partner/cron")], &[("deny", MatchesNothing)]);
    let ca = ikada_pki::identity_ca("partner", SystemTime::now()).unwrap();
    let bundle = json!({"type": "Pem", "pem": {"value": ca.cert_pem}});
    let trust = json!({"trustDomain": "partner", "caBundles": [bundle]});
    expect(
        &world,
        &[deny("partner/cron"), policy("MeshTrust", "partner", trust)],
        &[],
    );
    expect(
        &world,
        &[deny("default/cron"), tls("lax", "Permissive")],
        &[("deny", AcceptsPlainText)],
    );
    let wrong_order = permission("deny", &[("cron", "Deny"), ("", "Allow")]);
    expect(&shop(true), &[wrong_order], &[("deny", Overridden)]);
    let path = json!({"type": "PathPrefix", "value": "/orders/{id}"});
    let by_path = edited(
        deny("default/cron"),
        "/spec/rules/0/default/deny/0",
        "path",
        path,
    );
    let world = with(&world, [by_path]);
    expect(&world, &[], &[]);
    expect(&world, &[identity(json!({}))], &[("deny", MatchesNothing)]);
}

#[test]
fn a_proxy_without_a_protocol_takes_http_protections_away() {
    let world = with(&open(), [closed(), limit("limit", rate(5))].map(on_backend));
    for name in ["backend-2", "backend-3"] {
        let proxy = with_protocol(sidecar(name, "backend", 9), Value::Null);
        let change = write(&world, proxy.clone());
        assert_eq!(causes(&change.gaps), [("limit", NotHttp), ("opa", NotHttp)]);
        assert_eq!(change.gaps[0].proxies, [name]);
        let later = with(&world, [proxy]);
        assert_eq!(gaps_for(&Explainer::default(), &later), change.gaps);
        assert!(
            write(&later, deny("default/cron")).is_empty(),
            "old gaps are not repeated"
        );
    }
}

#[test]
fn a_patch_that_removes_a_filter_or_tls_is_a_gap() {
    let world = with(
        &open(),
        [deny("default/cron"), closed(), limit("limit", rate(5))],
    );
    for (filter, name) in [
        ("rbac", "deny"),
        ("ext_authz", "opa"),
        ("local_ratelimit", "limit"),
    ] {
        let matcher = json!({"name": format!("envoy.filters.http.{filter}")});
        let removal = json!({"httpFilter": {"operation": "Remove", "match": matcher}});
        let change = write(&world, patch(removal));
        assert_eq!(causes(&change.gaps), [(name, NoFilter)]);
        assert_eq!(change.opened.len(), usize::from(filter == "rbac"));
    }
    let plain = patch(json!({"listener": {
        "operation": "Patch",
        "match": {"name": "inbound:10.0.0.4:8080"},
        "jsonPatches": [{"op": "remove", "path": "/filterChains/0/transportSocket"}],
    }}));
    let change = write(&open(), plain);
    assert_eq!(causes(&change.gaps), [("default", NoCertificate)]);
    assert_eq!(change.gaps[0].proxies, ["backend-2"]);
    assert_eq!(change.opened[0].client, "");
}

#[test]
fn rego_modules_must_compile_and_keep_their_package() {
    let world = with(&open(), [closed()]);
    let broken = opa("broken", "package broken\nallow if data.missing.check(1)");
    expect(
        &world,
        &[on_backend(broken.clone())],
        &[("broken", NotDelivered)],
    );
    expect(
        &world,
        &[broken],
        &[("broken", NotDelivered), ("opa", NotDelivered)],
    );
    expect(
        &world,
        &[opa("more", "package closed\nallow := true")],
        &[("opa", Overridden)],
    );
}

#[test]
fn a_denial_needs_the_list_that_it_refers_to() {
    let gate = opa(
        "gate",
        "package gate\nallow := true\ndeny if data.lists.closed[input.x]",
    );
    let mut lists = opa("lists", "package lists\nclosed := {\"/admin\"}");
    lists["spec"]["default"]["appendPolicies"][0]["ignoreDecision"] = true.into();
    let world = open();

    expect(&world, &[gate.clone(), lists.clone()], &[]);
    expect(&world, &[on_backend(gate.clone()), lists.clone()], &[]);
    expect(
        &world,
        &[gate.clone(), on_backend(lists)],
        &[("gate", MatchesNothing)],
    );
    let gaps = gaps_for(&Explainer::default(), &with(&world, [gate]));
    assert!(
        format!("{gaps:?}").contains("line 3, refers to data.lists.closed"),
        "{gaps:#?}"
    );
}

#[test]
fn a_global_limit_needs_a_rate_and_a_service_that_answers() {
    let global =
        |http: Value| on_backend(rule("MeshGlobalRateLimit", "limit", json!({"http": http})));
    let limiter = with_protocol(sidecar("ratelimit-1", "ratelimit", 9), json!("grpc"));
    let incomplete = [("limit", Incomplete)];
    expect(&open(), &[global(rate(5))], &incomplete);
    expect(
        &shop(true),
        &[global(rate(5)), limiter.clone()],
        &incomplete,
    );
    let world = with(&open(), [limiter]);
    expect(&world, &[global(rate(5))], &[]);
    expect(
        &world,
        &[global(json!({"key": {"kind": "Identity"}}))],
        &incomplete,
    );
    let padded = edited(rate(5), "", "value", json!("gold "));
    let header = json!({"kind": "OnHeader", "name": "x-plan", "limits": [padded]});
    expect(
        &world,
        &[global(json!({"ratelimitOnRequest": [header]}))],
        &[("limit", MatchesNothing)],
    );
}

#[test]
fn a_permission_does_not_protect_a_gateway() {
    let tags = json!({"kuma.io/service": "edge"});
    let networking = json!({"address": "10.0.0.9", "gateway": {"type": "BUILTIN", "tags": tags}});
    let proxy = json!({"type": "Dataplane", "name": "edge-1", "networking": networking});
    let gateway = json!({
        "type": "MeshGateway",
        "name": "edge",
        "selectors": [{"match": tags}],
        "conf": {"listeners": [{"port": 8080, "protocol": "HTTP"}]},
    });
    let world = with(&open(), [proxy, gateway, closed(), limit("limit", rate(5))]);
    let denial = |target| edited(deny("default/cron"), "/spec", "targetRef", target);
    expect(&world, &[denial(json!({"kind": "Mesh"}))], &[]);
    for target in [
        json!({"kind": "MeshSubset", "tags": tags}),
        json!({"kind": "Mesh", "proxyTypes": ["Gateway"]}),
    ] {
        expect(&world, &[denial(target)], &[("deny", WrongProxyType)]);
    }
}

#[test]
fn a_write_that_overrides_a_resource_everywhere_names_it() {
    let passthrough = |name: &str, mode: &str| {
        policy(
            "MeshPassthrough",
            name,
            json!({"default": {"passthroughMode": mode}}),
        )
    };
    let ports = json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001});
    let transparent = [("backend-1", 3), ("backend-2", 4)].map(|(name, host)| {
        edited(
            sidecar(name, "backend", host),
            "/networking",
            "transparentProxying",
            ports.clone(),
        )
    });
    let world = with(&open(), transparent);
    for (tight, loose) in [
        (tls("tight", "Strict"), tls("loose", "Permissive")),
        (limit("tight", rate(5)), limit("loose", rate(500))),
        (passthrough("tight", "None"), passthrough("loose", "All")),
    ] {
        let loose = on_backend(loose);
        assert!(write(&with(&world, [tight.clone()]), loose.clone()).is_empty());
        let change = write(&with(&world, [on_backend(tight)]), loose);
        assert_eq!(causes(&change.gaps), [("tight", Overridden)]);
    }
}

#[test]
fn only_side_effects_count_as_opened_calls() {
    let world = with(&open(), [permission("deny", &[("cron", "Deny")])]);
    assert!(write(&world, permission("deny", &[("web", "Deny")])).is_empty());
    let relabelled = edited(
        sidecar("backend-2", "backend", 4),
        "/labels",
        "app",
        json!("other"),
    );
    assert_eq!(write(&world, relabelled).opened[0].client, "cron");
    let change = write(&world, exclusive(false));
    assert_eq!(causes(&change.gaps), [("deny", NoCertificate)]);
    assert!(opened(&change)[0].starts_with("calls without a certificate to \"backend\""));
}

#[test]
fn only_a_global_knows_the_clients_of_all_zones() {
    let global = Explainer {
        is_global: true,
        ..Explainer::default()
    };
    let denial = synced(deny("default/web"), "west");
    let world = with(
        &two_zones(),
        [exclusive(true), allow("default"), allow("apps"), denial],
    );
    assert_eq!(gaps_for(&global, &world), []);
    let renamed = with(&world, [synced(identity(json!({})), "east")]);
    let change = global.protection_change(&world, &renamed);
    assert_eq!(causes(&change.gaps), [("deny-of-west", MatchesNothing)]);
    assert_eq!(change.opened[0].client, "web");

    let of_global = |resource| edited(resource, "", "labels", json!({"kuma.io/origin": "global"}));
    let elsewhere = edited(
        deny("default/web"),
        "/spec/targetRef/labels",
        "app",
        json!("far"),
    );
    let zone = with(&open(), [of_global(exclusive(true))]);
    expect(&zone, &[of_global(elsewhere)], &[]);
    expect(&zone, &[deny("default/far")], &[]);
    expect(&zone, &[deny("typo/far")], &[("deny", MatchesNothing)]);
}

#[test]
fn alike_proxies_are_counted_and_few_are_named() {
    let more = (10..60).map(|host| sidecar(&format!("backend-{host}"), "backend", host));
    let world = with(&shop(false), more.chain([deny("default/cron")]));
    let gaps = gaps_for(&Explainer::default(), &world);
    assert_eq!(gaps[0].total_proxies, 52);
    assert!(gaps[0].to_string().ends_with("backend-13 and 47 more)"));
}

#[test]
fn what_was_not_examined_is_unknown() {
    let hurried = Explainer {
        time_limit: Duration::ZERO,
        ..Explainer::default()
    };
    let before = open();
    let after = with(&before, [deny("default/cron")]);
    let answer = hurried.protection(&after, "default");
    assert_eq!(answer.gaps, []);
    assert_eq!(answer.unknown.len(), 1);
    assert_eq!(
        hurried.protection_change(&before, &after).unknown,
        answer.unknown
    );
    let harmless = with(
        &after,
        [rule("MeshTimeout", "idle", json!({"idleTimeout": "1s"}))],
    );
    assert!(hurried.protection_change(&after, &harmless).is_empty());
}

/// The names of each zone's policy and of what it weakens, as a zone and its global find them.
/// Neither may find a gap.
#[track_caller]
fn overrides(of_global: &[Value], of_zone: &[Value]) -> Vec<(String, String)> {
    let mut of_global = of_global.to_vec();
    of_global.push(mesh(true));
    for resource in &mut of_global {
        resource["labels"]["kuma.io/origin"] = "global".into();
    }
    let in_zone = with(&shop(true), of_global.iter().chain(of_zone).cloned());
    let from_zone = of_zone.iter().map(|it| synced(it.clone(), "west"));
    let on_global = with(&two_zones(), of_global.into_iter().chain(from_zone));

    let found = [(false, in_zone), (true, on_global)].map(|(is_global, world)| {
        let explainer = Explainer {
            is_global,
            ..Explainer::default()
        };
        let answer = explainer.protection(&world, "default");
        assert_eq!(answer.unknown, []);
        assert_eq!(answer.gaps, []);

        let all = answer.zone_overrides.into_iter();
        Vec::from_iter(all.map(|it| (it.policy.name.replace("-of-west", ""), it.weakened.name)))
    });
    let [in_zone, on_global] = found;
    assert_eq!(in_zone, on_global);
    in_zone
}

#[test]
fn a_zones_permissive_tls_weakens_what_the_global_has_made_strict() {
    let lax = [on_backend(tls("lax", "Permissive"))];
    let weakens = |name: &str| [("lax".to_owned(), name.to_owned())];

    let strict = tls("strict", "Strict");
    assert_eq!(overrides(&[strict], &lax), weakens("strict"));
    assert_eq!(overrides(&[], &lax), weakens("default"));

    assert_eq!(overrides(&[tls("all", "Permissive")], &lax), []);
    assert_eq!(overrides(&lax, &[]), []);
}

#[test]
fn an_address_that_a_zone_admits_weakens_what_the_global_has_made_strict() {
    let listing = |list: &str| {
        let conf = json!({list: [{"plainTextFrom": "10.0.9.1"}]});
        [on_backend(rule("MeshTrafficPermission", list, conf))]
    };

    let expected = [("allow".to_owned(), "default".to_owned())];
    assert_eq!(overrides(&[], &listing("allow")), expected);

    assert_eq!(overrides(&listing("deny"), &listing("allow")), []);
    assert_eq!(overrides(&listing("allow"), &[]), []);
}

#[test]
fn a_zones_allow_weakens_a_deny_of_the_global() {
    let closed = [permission("closed", &[("", "Deny")])];
    let web = [permission("web", &[("web", "Allow")])];
    let expected = [("web".to_owned(), "closed".to_owned())];
    assert_eq!(overrides(&closed, &web), expected);

    let with_exception = permission("closed", &[("", "Deny"), ("web", "Allow")]);
    assert_eq!(overrides(&[with_exception], &web), []);

    let undone = permission("web", &[("web", "Allow"), ("web", "Deny")]);
    assert_eq!(overrides(&closed, &[undone]), []);
    assert_eq!(overrides(&[deny("default/web")], &web), []);
}
