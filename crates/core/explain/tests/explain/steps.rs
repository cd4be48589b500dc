//! What `convert --steps` plans and refuses. The oracle sends traffic through the steps.

use crate::{mesh, permission, policy, sidecar};
use ikada_convert::{
    Plan,
    steps::{self, Options, Place, Steps, Writer},
};
use ikada_model::{Mesh, Resource, labels, rest};
use serde_json::{Value, json};

fn read(bodies: &[Value]) -> Vec<Resource> {
    bodies
        .iter()
        .map(|body| rest::from_value_verbatim(body).unwrap())
        .collect()
}

fn plan_of(mesh: Value, bodies: &[Value]) -> Steps {
    plan_with(mesh, bodies, false)
}

fn plan_with(mesh: Value, bodies: &[Value], accepts_changes: bool) -> Steps {
    let mesh = read(&[mesh]).remove(0);
    let all = read(bodies);
    let legacy = Plan::of(mesh.view::<Mesh>().unwrap(), &steps::legacy_input(&all));
    let options = Options {
        home: Place::Zone("east".to_owned()),
        dns_domain: "mesh".to_owned(),
        service_port: 80,
        accepts_changes,
    };
    steps::plan(&mesh, &all, &legacy, &options)
}

fn proxies() -> Vec<Value> {
    vec![
        sidecar("web-1", "web", 1),
        sidecar("cron-1", "cron", 2),
        sidecar("backend-1", "backend", 3),
    ]
}

fn plan(more: &[Value]) -> Steps {
    plan_of(mesh(true), &[&proxies()[..], more].concat())
}

fn with_workload(mut proxy: Value) -> Value {
    proxy["labels"][labels::WORKLOAD] = proxy["labels"]["app"].clone();
    proxy
}

/// The spec that the steps leave under a name.
fn last_spec<'s>(planned: &'s Steps, name: &str) -> &'s Value {
    let mut changes = planned.steps.iter().flat_map(|step| &step.changes);
    let last = changes.rfind(|change| change.id.name == name);
    &last
        .unwrap_or_else(|| panic!("{planned:#?}"))
        .after
        .as_ref()
        .unwrap()
        .value()["spec"]
}

fn id(form: &str, path: &str) -> Value {
    json!({"spiffeID": {"type": form, "value": format!("spiffe://default.east.mesh.local{path}")}})
}

fn denying_tag(tag: &str, value: &str) -> Value {
    let mut body = permission("backend", &[("", "Allow"), ("web", "Deny")]);
    body["spec"]["from"][1]["targetRef"]["tags"] = json!({tag: value});
    body
}

fn all_but_cron() -> Value {
    let conf = json!({
        "allow": [{"spiffeID": {"type": "Prefix", "value": "spiffe://default"}}],
        "deny": [{"spiffeID": {"type": "Exact", "value": "spiffe://default/cron"}}],
    });
    policy(
        "MeshTrafficPermission",
        "all",
        json!({"rules": [{"default": conf}]}),
    )
}

#[test]
fn a_prefix_allows_no_zone_that_the_denials_do_not_name() {
    assert_eq!(
        last_spec(&plan(&[all_but_cron()]), "all")["rules"][0]["default"],
        json!({"allow": [id("Prefix", "")], "deny": [id("Exact", "/workload/cron")]})
    );
}

#[test]
fn a_proxy_that_the_plan_does_not_know_stops_the_steps() {
    let planned = plan(&[denying_tag("version", "v0")]);
    let mut proxy = planned.steps[0].changes[0].after.as_ref().unwrap().parsed();
    proxy["name"] = "later".into();
    let condition = &planned.steps.last().unwrap().requires[0];
    assert!(condition.unmet(&read(&[proxy.clone()]), false).is_empty());
    for tag in ["version", "kuma.io/service"] {
        let mut other = proxy.clone();
        other["networking"]["inbound"][0]["tags"][tag] = "v0".into();
        assert_eq!(condition.unmet(&read(&[other]), false).len(), 1, "{tag}");
    }
}

#[test]
fn a_client_that_starts_later_is_not_allowed_more() {
    let conf =
        |policy| last_spec(&plan(&[policy]), "clients-of-backend")["rules"][0]["default"].clone();
    assert_eq!(
        conf(denying_tag("kuma.io/service", "batch")),
        json!({"allow": [id("Prefix", "")], "deny": [id("Exact", "/workload/batch")]})
    );
    // A workload of any name may have this tag, so no prefix may allow.
    assert_eq!(
        conf(denying_tag("instance", "cron-1")),
        json!({"allow": [id("Exact", "/workload/backend"), id("Exact", "/workload/web")]})
    );
}

#[test]
fn what_the_steps_would_break_is_an_obstacle() {
    let external = json!({
        "type": "ExternalService",
        "name": "bank",
        "tags": {"kuma.io/service": "bank"},
        "networking": {"address": "bank.test:443"},
    });
    let mut by_label = permission("dormant", &[("", "Allow")]);
    by_label["spec"]["targetRef"]["labels"] = json!({"instance": "web-1"});
    let mut other_port = sidecar("backend-2", "backend", 4);
    other_port["networking"]["inbound"][0]["port"] = 9090.into();
    let twin = with_workload(sidecar("web-2", "web", 5));
    let mut dormant = permission("bank", &[("cron", "Deny")]);
    dormant["spec"]["targetRef"]["labels"] = json!({"tier": "bank"});
    for (more, reason) in [
        (vec![dormant.clone()], "do not run now"),
        (vec![dormant, all_but_cron()], "same form"),
        (vec![external], "another host name"),
        (vec![by_label], "would select more proxies"),
        (vec![other_port], "one `name`"),
        (
            vec![twin, denying_tag("instance", "web-2")],
            "would all have the ID",
        ),
    ] {
        let planned = plan(&more);
        assert!(planned.steps.is_empty(), "{reason}");
        assert!(
            planned
                .obstacles
                .iter()
                .any(|it| it.reason.contains(reason)),
            "{planned:?}"
        );
    }
}

#[test]
fn a_subset_stays_and_is_listed_if_labels_would_lose_to_another_policy() {
    let timeout = |name: &str, target: Value, idle: &str| {
        let rules = json!([{"default": {"idleTimeout": idle}}]);
        policy(
            "MeshTimeout",
            name,
            json!({"targetRef": target, "rules": rules}),
        )
    };
    let subset = timeout(
        "z",
        json!({"kind": "MeshSubset", "tags": {"kuma.io/service": "web"}}),
        "1s",
    );
    let rival = timeout(
        "a",
        json!({"kind": "Dataplane", "labels": {"app": "web"}}),
        "2s",
    );
    let mut dormant = subset.clone();
    dormant["spec"]["targetRef"]["tags"]["kuma.io/service"] = "job".into();
    assert!(plan(&[dormant]).kept.iter().any(|it| it.id.name == "z"));
    let mut kept = plan(&[subset.clone(), rival]).kept;
    kept.retain(|it| it.id.kind != "Dataplane");
    assert_eq!(
        Vec::from_iter(kept.iter().map(|it| it.id.name.as_str())),
        ["z"]
    );
    assert_eq!(
        last_spec(&plan(&[subset]), "z")["targetRef"],
        json!({"kind": "Dataplane", "labels": {labels::WORKLOAD: "web"}})
    );
}

#[test]
fn pods_are_known_by_their_service_accounts_and_are_not_edited() {
    let mut all = Vec::from_iter(proxies().into_iter().map(with_workload));
    for pod in &mut all {
        pod["networking"]["outbound"] = json!([]);
        pod["labels"][labels::SERVICE_ACCOUNT] = pod["labels"]["app"].clone();
        pod["labels"][labels::NAMESPACE] = "shop".into();
        pod["labels"][labels::ENV] = "kubernetes".into();
        pod["labels"][labels::KUBERNETES_UID] = "1".into();
    }
    all.push(permission("backend", &[("web", "Allow")]));
    all[3]["labels"][labels::KUBERNETES_UID] = "2".into();
    assert!(
        plan_of(mesh(true), &all)
            .obstacles
            .iter()
            .any(|it| it.reason.contains("Pods"))
    );
    let mut exclusive = mesh(true);
    exclusive["meshServices"]["mode"] = "Exclusive".into();
    let planned = plan_of(exclusive, &all);
    let spec = last_spec(&planned, "clients-of-backend");
    assert_eq!(spec["targetRef"]["labels"][labels::NAMESPACE], "shop");
    assert_eq!(
        spec["rules"][0]["default"],
        json!({"allow": [id("Exact", "/ns/shop/sa/web"), id("Exact", "/workload/web")]})
    );
    let writers = planned.steps.iter().map(|step| step.writer);
    assert_eq!(
        Vec::from_iter(writers.filter(|it| *it != Writer::Api)),
        [Writer::Kubernetes]
    );
}

#[test]
fn a_provided_ca_goes_on_issuing() {
    let mut mesh = mesh(true);
    mesh["mtls"]["backends"][0] = json!({
        "name": "ca",
        "type": "provided",
        "dpCert": {"rotation": {"expiration": "2d"}},
        "conf": {"cert": {"secret": "root"}, "key": {"secret": "root-key"}},
    });
    let planned = plan_of(mesh, &proxies());
    let bundled = &last_spec(&planned, "workloads")["provider"]["bundled"];
    assert_eq!(bundled["ca"]["privateKey"]["secretRef"]["name"], "root-key");
    assert_eq!(bundled["certificateParameters"]["expiry"], "48h0m0s");
}

#[test]
fn a_successor_has_no_subset_where_labels_say_the_same() {
    let mut all = Vec::from_iter(proxies().into_iter().map(with_workload));
    all.push(json!({
        "type": "TrafficPermission",
        "name": "backend",
        "sources": [{"match": {"kuma.io/service": "web"}}],
        "destinations": [{"match": {"kuma.io/service": "backend"}}],
    }));
    let successor =
        |all: &[Value]| Plan::of(&Mesh::default(), &read(all)).created[0]["spec"].clone();
    assert_eq!(
        successor(&all)["targetRef"],
        json!({"kind": "Dataplane", "labels": {labels::WORKLOAD: "backend"}})
    );
    all.push(sidecar("backend-2", "backend", 4));
    assert_eq!(successor(&all)["targetRef"]["kind"], "MeshSubset");
}

#[test]
fn a_provided_ca_outside_secrets_is_an_obstacle() {
    let secret = json!({"secret": "root"});
    let inline = json!({"inlineString": "PEM"});
    for (cert, key) in [(&inline, &inline), (&secret, &inline), (&inline, &secret)] {
        let mut mesh = mesh(true);
        mesh["mtls"]["backends"][0] =
            json!({"name": "ca", "type": "provided", "conf": {"cert": cert, "key": key}});

        let planned = plan_of(mesh, &proxies());

        assert!(planned.steps.is_empty());
        let mut reasons = planned.obstacles.iter().map(|it| &it.reason);
        assert!(reasons.any(|reason| reason.contains("`conf.key.secret`")));
        let is_about_mesh = planned.obstacles.iter().all(|it| it.id.kind == "Mesh");
        assert!(is_about_mesh, "{:?}", planned.obstacles);
    }
}

#[test]
fn an_imposed_module_does_not_join_the_program_of_a_team() {
    let opa = |name: &str, target: &Value, rule: &str| {
        let modules = json!([{"rego": {"inlineString": format!("package authz\n{rule}")}}]);
        let spec = json!({"targetRef": target, "default": {"appendPolicies": modules}});
        policy("MeshOPA", name, spec)
    };
    let by_tag = json!({"kind": "MeshSubset", "tags": {"kuma.io/service": "web"}});
    let by_label = json!({"kind": "Dataplane", "labels": {labels::WORKLOAD: "web"}});
    let imposed = opa("imposed", &by_tag, "allow if count(input.parsed_path) < 3");
    let own = opa("own", &by_label, "allow := true");
    let mut all = Vec::from_iter(proxies().into_iter().map(with_workload));
    all.push(imposed);
    let alone = plan_with(mesh(true), &all, true);
    assert_eq!(last_spec(&alone, "imposed")["targetRef"], by_label);

    all.push(own);
    let planned = plan_with(mesh(true), &all, true);

    assert!(!planned.steps.is_empty(), "{planned:?}");
    let mut changes = planned.steps.iter().flat_map(|step| &step.changes);
    assert!(changes.all(|change| change.id.kind != "MeshOPA"));
    assert!(planned.kept.iter().any(|it| it.id.name == "imposed"));
}

fn allowing_old_id(form: &str, service: &str) -> Value {
    let id = json!({"type": form, "value": format!("spiffe://default/{service}")});
    let spec = json!({"rules": [{"default": {"allow": [{"spiffeID": id}]}}]});
    policy("MeshTrafficPermission", "allow", spec)
}

fn in_workload(service: &str, workload: &str, host: u8) -> Value {
    let mut proxy = sidecar(&format!("{service}-{host}"), service, host);
    proxy["labels"][labels::WORKLOAD] = workload.into();
    proxy
}

#[test]
fn a_new_prefix_allows_no_workload_of_another_service() {
    let planned = plan(&[
        allowing_old_id("Prefix", "web"),
        in_workload("web-admin", "console", 4),
        in_workload("crawler", "web-crawler", 5),
    ]);

    assert_eq!(
        last_spec(&planned, "allow")["rules"][0]["default"]["allow"],
        json!([
            id("Exact", "/workload/console"),
            id("Exact", "/workload/web")
        ])
    );
}

#[test]
fn a_client_that_no_policy_names_must_not_share_an_allowed_id() {
    let by_tag = permission("backend", &[("shop", "Allow")]);
    for policy in [allowing_old_id("Exact", "shop"), by_tag] {
        let planned = plan(&[
            policy,
            in_workload("shop", "shared", 4),
            in_workload("crawler", "shared", 5),
        ]);

        let mut reasons = planned.obstacles.iter().map(|it| &it.reason);
        assert!(reasons.any(|it| it.contains("/workload/shared")));
    }
}
