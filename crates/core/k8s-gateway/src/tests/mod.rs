//! Plans for small clusters. Gateway API's own suite tests the rest, in tests/system/kubernetes.

mod changes;
mod example;
mod features;
mod schemas;
mod takeover;

use crate::{Id, Input, Objects, Plan, Planner, TakeoverMode, Type};
use ikada_k8s_resources::{Zone, read, webhooks::with_objects};
use ikada_model::{Timestamp, yaml};
use ikada_world::{Capabilities, World};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IteratorRandom};
use serde_json::{Value, json};
use std::collections::BTreeMap;

fn object(of: Type, place: &str, spec: &str) -> (Type, Value) {
    let (namespace, name) = place.split_once('/').unwrap_or(("", place));
    let spec = yaml::parse(spec).unwrap();
    let id = Id::new(of, namespace, name);
    (of, id.object(json!({"spec": spec})))
}

fn route(place: &str, created: &str, rules: &str) -> (Type, Value) {
    let (of, mut route) = object(
        Type::HttpRoute,
        place,
        &format!("{{parentRefs: [{{name: edge, namespace: infra}}], rules: {rules}}}"),
    );
    route["metadata"]["creationTimestamp"] = created.into();
    (of, route)
}

fn cluster() -> Vec<(Type, Value)> {
    let listener =
        "{name: web, port: 80, protocol: HTTP, allowedRoutes: {namespaces: {from: All}}}";
    vec![
        object(
            Type::GatewayClass,
            "kuma",
            "{controllerName: gateways.kuma.io/controller}",
        ),
        object(
            Type::Gateway,
            "infra/edge",
            &format!("{{gatewayClassName: kuma, listeners: [{listener}]}}"),
        ),
        object(
            Type::Service,
            "shop/web",
            "{clusterIP: 10.96.0.9, selector: {app: web}, ports: [{port: 80, appProtocol: http}]}",
        ),
        route(
            "shop/old",
            "2026-01-01",
            "[{backendRefs: [{name: web, port: 80}]}]",
        ),
    ]
}

fn plan_with(
    planner: &mut Planner,
    objects: &Objects,
    world: &World,
    members: &Capabilities,
    now: Timestamp,
) -> Plan {
    planner.plan(Input {
        zone: &Zone::default(),
        objects,
        world,
        members,
        container: &|_, _| Ok(serde_json::from_value(json!({"image": "ikada-dp"}))?),
        takeover: TakeoverMode::Off,
        now,
    })
}

/// Returns the plan of a new leader, to which every object is new.
fn planned(objects: &mut Objects, stored: &[Value]) -> Plan {
    let all = Type::ALL.into_iter().flat_map(|of| objects.of(of));
    let ids: Vec<Id> = all.map(|(id, _)| id.clone()).collect();
    ids.iter().for_each(|id| objects.touch(id));
    let world = with_objects(&Zone::default(), &World::empty(), stored);
    plan_with(
        &mut Planner::default(),
        objects,
        &world,
        &Capabilities::default(),
        Timestamp::from_millis(1500),
    )
}

fn listed(all: &[(Type, Value)]) -> Objects {
    let mut objects = Objects::default();
    for of in Type::ALL {
        objects.replace(
            of,
            all.iter()
                .filter(|(own, _)| *own == of)
                .map(|(_, object)| object.clone()),
        );
    }
    objects
}

/// Carries out plans as an API server would, until no status changes. Returns the objects and the
/// last plan.
fn settled(all: &[(Type, Value)]) -> (Objects, Plan) {
    let mut objects = listed(all);
    let mut api_server: BTreeMap<Id, Value> = all
        .iter()
        .map(|(of, object)| (Id::of(*of, object), object.clone()))
        .collect();
    let mut stored = Vec::new();
    for round in 0..6 {
        let plan = planned(&mut objects, &stored);
        if round > 2 && plan.statuses.is_empty() && plan.deleted.is_empty() {
            return (objects, plan);
        }
        stored = plan.wanted.values().cloned().collect();
        for (id, mut object) in plan.wanted {
            object["status"] = objects
                .get(&id)
                .map(|before| before.status.clone())
                .unwrap_or_default();
            api_server.insert(id.clone(), object.clone());
            objects.apply(id.of, object);
        }
        for (id, status) in plan.statuses {
            let mut object = api_server[&id].clone();
            object["status"] = status;
            objects.apply(id.of, object);
        }
        plan.deleted.iter().for_each(|id| objects.remove(id));
    }
    panic!("the plans do not settle: {all:?}");
}

fn reasons(conditions: &Value) -> Vec<&str> {
    conditions["conditions"]
        .as_array()
        .unwrap()
        .iter()
        .map(|condition| condition["reason"].as_str().unwrap())
        .collect()
}

fn rules_of<'a>(plan: &'a Plan, route: &str) -> Option<&'a Value> {
    plan.wanted
        .iter()
        .find(|(id, _)| id.of == Type::MeshRoute && id.name.starts_with(route))
        .map(|(_, object)| &object["spec"]["to"][0]["rules"])
}

fn parent_status<'a>(objects: &'a Objects, namespace: &str, name: &str) -> &'a Value {
    &objects
        .get(&Id::new(Type::HttpRoute, namespace, name))
        .unwrap()
        .status["parents"][0]
}

#[test]
fn a_gateway_gets_resources_that_are_valid_and_a_deployment() {
    let (objects, plan) = settled(&cluster());
    let kinds: Vec<Type> = plan.wanted.keys().map(|id| id.of).collect();
    assert_eq!(
        kinds,
        [
            Type::MeshGateway,
            Type::MeshRoute,
            Type::Instance,
            Type::Service,
            Type::Deployment
        ]
    );
    assert!(
        plan.wanted
            .values()
            .take(2)
            .all(|object| read(&Zone::default(), object).is_ok())
    );
    assert_eq!(
        rules_of(&plan, "old").unwrap()[0]["default"]["backendRefs"][0]["name"],
        "web_shop_svc_80"
    );
    assert_eq!(
        reasons(
            &objects
                .get(&Id::new(Type::Gateway, "infra", "edge"))
                .unwrap()
                .status
        ),
        ["Accepted", "Pending", "ResolvedRefs"]
    );
}

#[test]
fn a_newer_route_cannot_take_or_change_the_match_of_an_older_one() {
    let marked = "filters: [{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: A, \
                  value: '%ENVIRONMENT(HOME)%'}]}}]";
    let newer = route(
        "other/a-new",
        "2026-02-01",
        &format!("[{{matches: [{{path: {{value: /}}}}, {{path: {{value: /own/}}}}], {marked}}}]"),
    );
    let (_, plan) = settled(&[cluster(), vec![newer]].concat());
    let rule = &rules_of(&plan, "a-new").unwrap()[0];
    assert_eq!(
        rule["matches"],
        json!([{"path": {"type": "PathPrefix", "value": "/own"}}])
    );
    assert_eq!(
        rule["default"]["filters"][0]["requestHeaderModifier"]["set"][0]["value"],
        "%%ENVIRONMENT(HOME)%%"
    );
}

#[test]
fn what_cannot_be_carried_out_is_reported_and_reaches_no_backend() {
    let guarded = "{matches: [{path: {value: /admin}}], filters: [{type: ExtensionRef}], \
                   backendRefs: [{name: web, port: 80}]}";
    let partial = route(
        "shop/partial",
        "2026-02-01",
        &format!("[{guarded}, {{matches: [{{method: PUT}}], sessionPersistence: {{}}}}]"),
    );
    let invalid = route(
        "shop/invalid",
        "2026-02-01",
        "[{matches: [{path: {type: RegularExpression, value: '('}}]}]",
    );
    let (objects, plan) = settled(&[cluster(), vec![partial, invalid]].concat());
    assert_eq!(
        rules_of(&plan, "partial").unwrap()[0]["default"]["backendRefs"][0]["name"],
        "kuma.io/unresolved-backend"
    );
    assert_eq!(
        reasons(parent_status(&objects, "shop", "partial")),
        ["Accepted", "UnsupportedValue", "ResolvedRefs", "NoEffect"]
    );
    assert_eq!(
        parent_status(&objects, "shop", "partial")["conditions"][3]["message"],
        "spec.rules[1].sessionPersistence is not supported"
    );
    assert_eq!(
        (
            rules_of(&plan, "invalid"),
            reasons(parent_status(&objects, "shop", "invalid"))[0]
        ),
        (None, "UnsupportedValue")
    );
}

#[test]
fn objects_of_others_are_neither_replaced_nor_deleted() {
    let (objects, plan) =
        settled(&[cluster(), vec![object(Type::Service, "infra/edge", "{}")]].concat());
    assert!(plan.wanted.keys().all(|id| id.of < Type::Service));
    assert_eq!(
        reasons(
            &objects
                .get(&Id::new(Type::Instance, "infra", "edge"))
                .unwrap()
                .status
        ),
        ["NameInUse"]
    );
    let (objects, plan) = settled(
        &[
            cluster(),
            vec![object(Type::MeshGateway, "edge.infra", "{}")],
        ]
        .concat(),
    );
    assert!(
        plan.wanted.is_empty()
            && objects
                .get(&Id::new(Type::MeshGateway, "", "edge.infra"))
                .is_some()
    );
}

#[test]
fn a_mistake_closes_the_listeners_and_keeps_the_address() {
    let (mut objects, _) = settled(&cluster());
    let (of, mut gateway) = cluster().remove(1);
    gateway["spec"]["listeners"][0]["protocol"] = "HTTPS".into();
    objects.apply(of, gateway);
    assert_eq!(
        planned(&mut objects, &[])
            .deleted
            .iter()
            .map(|id| id.of)
            .collect::<Vec<_>>(),
        [Type::MeshRoute, Type::MeshGateway]
    );

    // Without Gateway API's lists, nothing is known about what was generated.
    let mut unlisted = Objects::default();
    unlisted.replace(
        Type::MeshGateway,
        objects.of(Type::MeshGateway).map(|(id, gateway)| {
            json!({
                "metadata": {"name": id.name, "labels": gateway.metadata.labels},
            })
        }),
    );
    assert_eq!(
        (
            unlisted.of(Type::MeshGateway).count(),
            planned(&mut unlisted, &[]).deleted.len()
        ),
        (1, 0)
    );
}

#[test]
fn a_malformed_route_is_reported_and_leaves_the_others_alone() {
    let mut all = cluster();
    all.push(route(
        "shop/filter",
        "2026-02-01",
        "[{matches: [{method: PUT}], filters: 7, backendRefs: [{name: web, port: 80}]}]",
    ));
    all.push(route("shop/match", "2025", "[{matches: [{headers: 7}]}]"));
    all.push(route(
        "shop/glob",
        "2025",
        "[{matches: [{path: {type: Glob}}]}]",
    ));
    let (objects, plan) = settled(&all);
    let backend = |route| &rules_of(&plan, route).unwrap()[0]["default"]["backendRefs"][0]["name"];
    assert_eq!(backend("old"), "web_shop_svc_80");
    assert_eq!(backend("filter"), "kuma.io/unresolved-backend");
    assert_eq!(rules_of(&plan, "match"), None);
    assert_eq!(rules_of(&plan, "glob"), None);
    for name in ["filter", "match", "glob"] {
        let status = parent_status(&objects, "shop", name);
        assert_eq!(reasons(status)[0], "UnsupportedValue", "{name}");
    }
}

#[test]
fn a_malformed_gateway_is_closed_and_keeps_its_address() {
    let (mut objects, _) = settled(&cluster());
    let (of, mut gateway) = cluster().remove(1);
    gateway["spec"]["listeners"][0]["hostname"] = 7.into();
    let id = Id::of(of, &gateway);
    objects.apply(of, gateway);
    let plan = planned(&mut objects, &[]);
    let deleted: Vec<Type> = plan.deleted.iter().map(|id| id.of).collect();
    assert_eq!(deleted, [Type::MeshRoute, Type::MeshGateway]);
    assert_eq!(
        reasons(&plan.statuses[&id]),
        ["Invalid", "Invalid", "ResolvedRefs"]
    );
}

#[test]
fn a_malformed_grant_allows_nothing() {
    let allows = |name: &str| {
        let from = "{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: front}";
        let spec = format!("{{from: [{from}], to: [{{kind: Service, name: {name}}}]}}");
        listed(&[object(Type::ReferenceGrant, "shop/grant", &spec)]).may_refer(
            &Id::new(Type::HttpRoute, "front", "route"),
            &Id::new(Type::Service, "shop", "web"),
        )
    };
    assert!(allows("web"));
    assert!(!allows("[web]"));
}

fn damage(value: &mut Value, random: &mut StdRng) {
    let is_replaced = random.random_bool(0.1);
    let part = match value {
        Value::Object(fields) if !is_replaced => fields.values_mut().choose(random),
        Value::Array(items) if !is_replaced => items.iter_mut().choose(random),
        _ => None,
    };
    match part {
        Some(part) => damage(part, random),
        None => {
            *value = [
                json!(null),
                json!(7),
                json!("€".repeat(90)),
                json!(""),
                json!([{}]),
                json!({"a": 1}),
            ]
            .into_iter()
            .choose(random)
            .unwrap()
        }
    }
}

#[test]
fn plans_for_damaged_objects_settle() {
    let mut random = StdRng::seed_from_u64(ikada_testkit::seed());
    for _ in 0..40 {
        let mut all = example::objects();
        for (_, object) in &mut all {
            if random.random_bool(0.3) {
                damage(&mut object["spec"], &mut random);
            }
        }
        settled(&all);
    }
}

#[test]
fn a_route_for_the_proxies_of_others_has_the_limits_of_a_producer() {
    let service = "{group: '', kind: Service, name: web, namespace: shop}";
    let gateway = "{name: edge, namespace: infra}";
    let retries = "filters: [{type: RequestHeaderModifier, \
                   requestHeaderModifier: {set: [{name: x-envoy-max-retries, value: '999'}]}}]";
    let foreign = "backendRefs: [{name: db, namespace: bank, port: 80}]";
    for (namespace, parent, rule, expected) in [
        ("shop", service, retries, "UnsupportedValue"),
        ("shop", gateway, retries, "UnsupportedValue"),
        ("shop", service, foreign, "RefNotPermitted"),
        ("front", service, retries, "Accepted"),
        ("front", service, foreign, "BackendNotFound"),
    ] {
        let spec = format!("{{parentRefs: [{parent}], rules: [{{{rule}}}]}}");
        let mut all = cluster();
        all.push(object(Type::HttpRoute, &format!("{namespace}/new"), &spec));
        let (objects, _) = settled(&all);
        let status = parent_status(&objects, namespace, "new");
        assert!(reasons(status).contains(&expected), "{spec}: {status}");
    }
}
