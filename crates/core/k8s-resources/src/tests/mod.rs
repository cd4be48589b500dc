//! Objects on their way through the webhooks and admission.

mod crds;
mod recording;
mod semantics;
mod tenants;

use crate::{
    webhooks::{Request, with_objects},
    *,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_admission::{Context, Origin, WriteRequest, admit, admit_deletion};
use ikada_model::{Json, Key, Labels, Resource, labels, yaml};
use ikada_rego_evaluator as _;
use ikada_world::{Op, World};
use rand::{
    RngExt, SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom, IteratorRandom},
};
use serde_json::{Value, json};
use std::sync::Arc;

fn object(kind: &str, namespace: &str, spec: &str) -> Value {
    let metadata = json!({"name": "a", "namespace": namespace, "uid": "u-1"});
    json!({
        "apiVersion": API_VERSION,
        "kind": kind,
        "metadata": metadata,
        "spec": yaml::parse(spec).unwrap(),
    })
}

fn timeout(namespace: &str, targets: &[&str]) -> Value {
    let to: Vec<String> = targets
        .iter()
        .map(|target| format!("{{targetRef: {target}, default: {{idleTimeout: 1s}}}}"))
        .collect();
    object(
        "MeshTimeout",
        namespace,
        &format!("{{to: [{}]}}", to.join(", ")),
    )
}

const OWN: &str = "{kind: MeshService, name: web}";
const OTHER: &str = "{kind: MeshService, name: web, namespace: front}";

fn federated() -> Zone {
    Zone::of_config(
        &json!({"multizone": {"zone": {"name": "east", "globalAddress": "grpcs://global:5685"}}}),
    )
}

fn world() -> World {
    World::empty().with_resource(Resource::new(
        Key::new(Kind::Mesh, "", "default"),
        Json::default(),
    ))
}

fn context<'a>(zone: &'a Zone, world: &'a World) -> Context<'a> {
    Context {
        settings: &zone.admission,
        world,
        now: ikada_model::now(),
        ..Context::offline()
    }
}

fn request(operation: &str, object: &Value) -> Value {
    let old = if operation == "CREATE" {
        &Value::Null
    } else {
        object
    };
    let namespace = &object["metadata"]["namespace"];
    let user = json!({"username": "alice"});
    json!({
        "uid": "r",
        "operation": operation,
        "namespace": namespace,
        "userInfo": user,
        "object": object,
        "oldObject": old,
    })
}

/// The answer of the validating webhook, as the API server gets it.
async fn validation(zone: &Zone, world: &World, request: &Value) -> Value {
    let response = webhooks::validate(zone, context(zone, world), &Request::of(request)).await;
    json!(response)
}

/// The answer of the defaulting webhook, as the API server gets it.
fn defaulting(zone: &Zone, request: &Value) -> Value {
    json!(webhooks::default(zone, &Request::of(request)))
}

#[test]
fn a_value_of_the_wrong_type_does_not_hide_its_neighbours() {
    let mut policy = timeout("shop", &[OWN]);
    policy["mesh"] = 7.into();
    policy["metadata"]["generation"] = "one".into();
    policy["metadata"]["labels"] = json!({"replicas": 3, labels::MESH: "other"});
    policy["metadata"]["ownerReferences"] = json!([7, {"kind": "Pod"}]);
    let object = Object::of(&policy);
    assert_eq!(
        object.key(),
        Some(Key::new(Kind::MeshTimeout, "other", "a.shop"))
    );
    assert!(object.metadata.has_owner("Pod"));
    assert_eq!(
        Metadata::of(&json!({"metadata": ["a"]})),
        Metadata::default()
    );
}

#[tokio::test]
async fn only_an_absent_namespace_is_taken_from_the_request() {
    let zone = Zone::default();
    let mut request = request("CREATE", &timeout("shop", &[OWN]));
    for (metadata, is_allowed) in [
        (json!({"name": "a"}), true),
        (json!({"name": "a", "namespace": 7}), false),
    ] {
        request["object"]["metadata"] = metadata;
        let response = validation(&zone, &world(), &request).await;
        assert_eq!(response["allowed"], is_allowed, "{response}");
    }
}

#[test]
fn the_role_follows_from_the_namespace_and_the_spec() {
    let role = |object: &Value| {
        read(&Zone::default(), object)
            .map(|wanted| wanted.labels[labels::POLICY_ROLE].clone())
            .map_err(|e| e.to_string())
    };
    assert_eq!(
        role(&timeout("kuma-system", &[OWN, OTHER])).unwrap(),
        "system"
    );
    assert_eq!(role(&timeout("shop", &[OWN])).unwrap(), "producer");
    assert_eq!(
        role(&timeout("shop", &[OTHER, "{kind: Mesh}"])).unwrap(),
        "consumer"
    );
    assert_eq!(
        role(&object(
            "MeshTimeout",
            "shop",
            "{rules: [{default: {idleTimeout: 1s}}]}"
        ))
        .unwrap(),
        "workload-owner"
    );
    assert!(
        role(&timeout("shop", &[OWN, OTHER]))
            .unwrap_err()
            .contains("mix producer and consumer")
    );
    assert!(
        role(&timeout("", &[OWN]))
            .unwrap_err()
            .starts_with("metadata.namespace: ")
    );
}

#[test]
fn a_namespace_has_no_say_in_others() {
    let zone = Zone::default();
    let legacy = |name: &str| timeout("evil", &[&format!("{{kind: MeshService, name: {name}}}")]);
    let stored = |object: &Value| Arc::new(read(&zone, object).unwrap().resource());
    assert_eq!(
        stored(&legacy("web_shop_svc_80")).label(labels::POLICY_ROLE),
        Some("consumer")
    );
    let by_tags = |name: &str| {
        ikada_policy::matching::to_rules(&world(), &[&stored(&legacy(name))], &Default::default())
            .0
            .subset
            .len()
    };
    assert_eq!((by_tags("cart"), by_tags("web_evil_svc_80").min(1)), (0, 1));

    let on_egress = |namespace: &str| {
        let allow = stored(&object(
            "MeshTrafficPermission",
            namespace,
            "{from: [{targetRef: {kind: Mesh}, default: {action: Allow}}]}",
        ));
        ikada_policy::match_egress(&world(), &Labels::new(), [&allow], &Default::default())
            .policies
            .len()
    };
    assert_eq!((on_egress("evil"), on_egress("kuma-system")), (0, 1));
    for (kind, spec) in [
        ("MeshZoneAddress", "{address: 192.0.2.1, port: 1}"),
        (
            "MeshOPA",
            "{default: {appendPolicies: [{rego: {secret: other}}]}}",
        ),
    ] {
        assert!(
            matches!(
                read(&zone, &object(kind, "evil", spec)),
                Err(Refusal::Forbidden(_))
            ),
            "{kind}"
        );
        assert!(
            read(&zone, &object(kind, "kuma-system", spec)).is_ok(),
            "{kind}"
        );
    }
}

#[test]
fn no_computed_label_of_an_object_is_believed() {
    let honest = timeout("shop", &[OTHER]);
    let mut forged = honest.clone();
    forged["metadata"]["labels"] = json!({
        labels::NAMESPACE: "front",
        labels::POLICY_ROLE: "system",
        labels::ORIGIN: "global",
        labels::ZONE: "west",
        labels::ENV: "universal",
        labels::KUBERNETES_UID: "u-2",
        labels::MANAGED_BY: "meshservice-generator",
        labels::KDS_SYNC: "disabled",
        labels::SERVICE_NAME: "payments",
    });
    forged["metadata"]["annotations"] = json!({labels::DISPLAY_NAME: "b"});
    assert!(!Object::of(&forged).is_copy(&federated()));
    assert_eq!(read(&federated(), &forged), read(&federated(), &honest));
    forged["metadata"]["namespace"] = "kuma-system".into();
    assert!(
        Object::of(&forged).is_copy(&federated()) && !Object::of(&forged).is_copy(&Zone::default())
    );
}

#[tokio::test]
async fn each_resource_has_one_writer() {
    let zone = Zone::default();
    let policy = timeout("shop", &[OWN]);
    let wanted = read(&zone, &policy).unwrap();
    let empty = world();
    let stored = with_objects(&zone, &empty, &[policy]);
    assert!(wanted.is_stored(&stored) && wanted.admit(context(&zone, &stored)).await.is_ok());
    for origin in [
        Origin::Rest,
        Origin::Batch,
        Origin::Proxy,
        Origin::Import,
        Origin::Restore,
    ] {
        let refusal = async |world: &World, all: &Labels| {
            admit(
                context(&zone, world),
                WriteRequest::new(origin, &wanted.key, all, &wanted.spec),
            )
            .await
            .err()
            .unwrap()
            .to_string()
        };
        assert!(
            refusal(&stored, &Labels::new())
                .await
                .contains("its object in namespace \"shop\" with kubectl"),
            "{origin:?}"
        );
        assert!(
            refusal(&empty, &wanted.labels)
                .await
                .contains("only a resource that Kubernetes writes"),
            "{origin:?}"
        );
        assert!(
            admit_deletion(context(&zone, &stored), origin, &wanted.resource()).is_err(),
            "{origin:?}"
        );
    }
    assert!(
        admit_deletion(
            context(&zone, &stored),
            Origin::Kubernetes,
            &wanted.resource()
        )
        .is_ok()
    );

    let written = |all: &[(&str, &str)]| {
        let all = all
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        Resource::new(wanted.key.clone(), wanted.spec.clone()).with_labels(all)
    };
    let replaces = async |zone: &Zone, stored: Resource| {
        wanted
            .admit(context(zone, &world().with_resource(stored)))
            .await
            .is_ok()
    };
    assert!(!replaces(&zone, written(&[])).await);
    assert!(replaces(&zone, written(&[(labels::NAMESPACE, "shop")])).await);
    assert!(
        !replaces(
            &federated(),
            written(&[(labels::NAMESPACE, "shop"), (labels::ORIGIN, "global")])
        )
        .await
    );
    assert!(admit_deletion(context(&zone, &empty), Origin::Kubernetes, &written(&[])).is_err());
}

#[tokio::test]
async fn a_mesh_keeps_the_secrets_before_it_and_gets_its_policies_as_objects() {
    let zone = Zone::default();
    let mesh = object("Mesh", "", "{skipCreatingInitialPolicies: [MeshRetry]}");
    let metadata = json!({
        "name": "dataplane-token-signing-key-a-1",
        "namespace": "kuma-system",
        "labels": {labels::MESH: "a"},
    });
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "type": SECRET_TYPE,
        "metadata": metadata,
        "data": {"value": "aGk="},
    });
    let put = read(&zone, &secret)
        .unwrap()
        .admit(context(&zone, &World::empty()))
        .await
        .unwrap()
        .put;
    assert_eq!(
        (&*put.key.name, put.owner),
        ("dataplane-token-signing-key-a-1", None)
    );
    let world = with_objects(&zone, &World::empty(), &[secret]);
    assert_eq!(
        read(&zone, &mesh)
            .unwrap()
            .admit(context(&zone, &world))
            .await
            .unwrap()
            .companions,
        Vec::<Op>::new()
    );
    let keys: Vec<Key> = default_policies(&zone, &Object::of(&mesh), &ikada_model::Labels::new())
        .iter()
        .map(|policy| read(&zone, policy).unwrap().key)
        .collect();
    assert!(
        keys.contains(&Key::new(
            Kind::MeshTimeout,
            "a",
            "mesh-timeout-all-a.kuma-system"
        )),
        "{keys:?}"
    );
    assert!(keys.iter().all(|key| key.kind != Kind::MeshRetry));
}

#[tokio::test]
async fn a_webhook_names_the_fields_of_the_object() {
    let zone = Zone::default();
    let world = world();
    let message = async |request: &Value| {
        validation(&zone, &world, request).await["status"]["message"].clone()
    };
    let mut route = object("TrafficRoute", "", "{}");
    assert_eq!(
        message(&request("CREATE", &route)).await,
        "mesh: cannot be empty"
    );
    route["mesh"] = "default".into();
    assert!(
        message(&request("CREATE", &route))
            .await
            .as_str()
            .unwrap()
            .starts_with("spec.sources: ")
    );
    let misspelled = object(
        "MeshTrafficPermission",
        "shop",
        "{targetRefs: {kind: Mesh}, rules: [{default: {deny: []}}]}",
    );
    assert!(message(&request("CREATE", &misspelled)).await.is_string());

    let mut policy = timeout("shop", &[OWN]);
    policy["metadata"]["labels"] = json!({labels::MESH: "new"});
    assert_eq!(
        webhooks::missing_mesh(&zone, &world, &Request::of(&request("CREATE", &policy))).as_deref(),
        Some("new")
    );
    assert_eq!(
        message(&request("CREATE", &policy)).await,
        "Mesh.kuma.io \"new\" not found"
    );

    // An object that no webhook has seen can get its status, and can be deleted.
    let stored = timeout("shop", &[OWN, OTHER]);
    let zone = Zone {
        allowed_users: vec!["alice".to_owned()],
        ..Zone::default()
    };
    assert_eq!(
        validation(&zone, &world, &request("UPDATE", &stored)).await["allowed"],
        true
    );
    assert_eq!(
        defaulting(&zone, &request("UPDATE", &stored)).get("patch"),
        None
    );
    assert_eq!(message(&request("DELETE", &stored)).await, Value::Null);
}

#[test]
fn defaults_leave_what_the_user_wrote_and_are_added_once() {
    let zone = Zone::default();
    let mut mesh = object(
        "Mesh",
        "",
        "{constraint: {}, metrics: {backends: [{name: p, type: prometheus}]}}",
    );
    let response = defaulting(&zone, &request("CREATE", &mesh));
    let patch: Vec<Value> = serde_json::from_slice(
        &STANDARD
            .decode(response["patch"].as_str().unwrap())
            .unwrap(),
    )
    .unwrap();
    for operation in patch {
        let (parent, field) = operation["path"]
            .as_str()
            .unwrap()
            .rsplit_once('/')
            .unwrap();
        mesh.pointer_mut(parent).unwrap()[field] = operation["value"].clone();
    }
    assert_eq!(
        (
            &mesh["spec"]["constraint"],
            &mesh["spec"]["metrics"]["backends"][0]["conf"]["port"]
        ),
        (&json!({}), &json!(5670))
    );
    assert_eq!(
        defaulting(&zone, &request("UPDATE", &mesh)).get("patch"),
        None
    );
}

#[test]
fn what_kubernetes_does_not_own_keeps_its_name_in_the_system_namespace() {
    let all = Labels::from([
        ("bad key".to_owned(), "x".to_owned()),
        (labels::WORKLOAD.to_owned(), "w".repeat(70)),
    ]);
    let machine = Resource::new(
        Key::new(Kind::Dataplane, "m", "vm.example"),
        Json::default(),
    )
    .with_labels(all);
    let metadata = json!({
        "name": "vm.example",
        "namespace": "system",
        "annotations": {labels::WORKLOAD: "w".repeat(70)},
    });
    let expected = json!({
        "apiVersion": API_VERSION,
        "kind": "Dataplane",
        "mesh": "m",
        "metadata": metadata,
        "spec": {},
    });
    assert_eq!(write("system", &machine, &Value::Null), expected);
}

/// Replaces one part of a value by one of another type.
fn damage(value: &mut Value, random: &mut StdRng) {
    let is_replaced = random.random_bool(0.15);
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
                json!("x.y"),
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

#[tokio::test]
async fn a_damaged_request_gets_an_answer() {
    let mut random = StdRng::seed_from_u64(ikada_testkit::seed());
    let zone = Zone::default();
    let world = world();
    let metadata =
        json!({"name": "s", "namespace": "kuma-system", "labels": {}, "annotations": {}});
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "type": SECRET_TYPE,
        "metadata": metadata,
        "data": {"value": "aGk="},
    });
    let samples = [
        secret,
        timeout("shop", &[OWN]),
        object(
            "Mesh",
            "",
            "{metrics: {backends: [{name: p, type: prometheus}]}}",
        ),
    ];
    for _ in 0..1000 {
        let mut request = request(
            ["CREATE", "UPDATE", "DELETE"].choose(&mut random).unwrap(),
            samples.choose(&mut random).unwrap(),
        );
        (0..3).for_each(|_| damage(&mut request["object"], &mut random));
        let cx = context(&zone, &world);
        let parsed = Request::of(&request);
        let resource = webhooks::validate(&zone, cx, &parsed).await;
        let secret = webhooks::validate_secret(&zone, cx, &parsed).await;
        for response in [
            resource,
            secret,
            webhooks::default(&zone, &parsed),
            webhooks::validate_pod(&zone, &world, None, &parsed),
        ] {
            let response = json!(response);
            assert!(
                response["allowed"] == true || response["status"]["message"].is_string(),
                "{request}: {response}"
            );
        }
        if let Ok(FileObject::Resource(resource)) =
            to_rest(&zone, random.random(), &request["object"])
        {
            assert!(
                resource["type"].is_string() && resource["name"].is_string(),
                "{request}"
            );
        }
    }
}

#[tokio::test]
async fn a_mesh_that_the_store_lacks_is_new_unless_it_has_been_served() {
    for (annotations, is_new) in [
        (json!({}), true),
        (json!({crate::DEFAULTS_GENERATED: "true"}), false),
    ] {
        let mut mesh = object("Mesh", "", "{}");
        mesh["metadata"]["annotations"] = annotations;

        let wanted = read(&Zone::default(), &mesh).unwrap();
        let admitted = wanted.admit(ikada_admission::Context::offline()).await;

        let behaviour = ikada_model::mesh::MeshBehaviour::of(&admitted.unwrap().put.labels);
        assert_eq!(behaviour.is_ikada(), is_new);
        assert_eq!(behaviour.forbids_plain_text, is_new);
    }
}

#[tokio::test]
async fn a_webhook_lets_no_write_or_deletion_take_the_certificates_of_proxies() {
    let zone = Zone::default();
    let mesh = |spec: &str| {
        let mut mesh = object("Mesh", "", spec);
        mesh["metadata"]["name"] = json!("default");
        mesh
    };
    let proxy =
        "{networking: {address: 192.0.2.1, inbound: [{port: 80, tags: {kuma.io/service: a}}]}}";
    let proxy = Resource::new(
        Key::new(Kind::Dataplane, "default", "a"),
        Json::from_value(&yaml::parse(proxy).unwrap()),
    );
    let secured = mesh("{mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}}");
    let exclusive = mesh("{meshServices: {mode: Exclusive}}");
    let identity = object(
        "MeshIdentity",
        "kuma-system",
        "{selector: {dataplane: {matchLabels: {}}}, spiffeID: {path: /all}, \
         provider: {type: Spire}}",
    );

    for (stored, operation, object) in [
        (vec![secured], "UPDATE", &exclusive),
        (
            vec![exclusive.clone(), identity.clone()],
            "DELETE",
            &identity,
        ),
    ] {
        let unused = webhooks::with_objects(&zone, &World::empty(), &stored);
        let request = request(operation, object);
        let response = validation(&zone, &unused, &request).await;
        assert_eq!(response["allowed"], true, "{response}");

        let response = validation(&zone, &unused.with_resource(proxy.clone()), &request).await;
        assert_eq!(response["allowed"], false, "{response}");
        assert!(
            response.to_string().contains("all permissions"),
            "{response}"
        );
    }
}
