//! The cases for what is derived from Pods and Services, and for the bypass to the API server.

use super::Case;
use anyhow::Context;
use ikada_envoy::{ProxyContext, ProxyMetadata, ProxySecrets, generate_base, json::to_value};
use ikada_k8s_resources::write;
use ikada_k8s_workloads::{Cache, Draft, Object, ObjectKind, Present, Settings, Target, decode};
use ikada_model::{Json, Key, Kind, Labels, ProxyKind, Resource, labels};
use serde_json::{Value, json};
use std::net::SocketAddr;

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn cache<'a>(case: &Case, objects: impl IntoIterator<Item = &'a Value>) -> anyhow::Result<Cache> {
    let settings = case.config()?.kubernetes.context("not on Kubernetes")?;
    let mut cache = Cache::new(Settings {
        kumas_service: None,
        zone: case.zone(),
        workload_labels: settings.workload_labels,
        node_labels_to_copy: settings.node_labels_to_copy,
        ignored_service_selector_labels: settings.ignored_service_selector_labels,
        inbound_tags_disabled: settings.inbound_tags_disabled,
    });
    for object in objects {
        if let Some(kind) = object["kind"].as_str().and_then(ObjectKind::from_name) {
            cache.apply(&Object::decode(kind, object)?);
        }
    }
    cache.take_changes(&case.world());
    Ok(cache)
}

fn object(case: &Case, present: Present) -> anyhow::Result<Value> {
    let wanted = present
        .wanted
        .map_err(|refusal| anyhow::anyhow!("{refusal}"))?;
    let mut object = write(
        &case.zone().system_namespace,
        &wanted.resource(),
        &Value::Null,
    );
    object["status"] = present
        .status
        .map(|status| status.parsed())
        .unwrap_or_default();
    object["metadata"]["ownerReferences"] = present
        .owner
        .iter()
        .map(|owner| json!({"kind": owner.kind, "name": owner.name}))
        .collect();
    // The cases show a MeshService before it gets the default of its schema.
    if wanted.key.kind == Kind::MeshService {
        object["spec"]["state"] = Value::Null;
    }
    Ok(object)
}

pub fn proxy(case: &Case) -> anyhow::Result<Value> {
    let kind = match case.function.as_str() {
        "zone-ingress" => ProxyKind::Ingress,
        "zone-egress" => ProxyKind::Egress,
        _ => ProxyKind::Dataplane,
    };
    let previous = case.input.get("previous").map(|previous| {
        let all: Labels =
            serde_json::from_value(previous["metadata"]["labels"].clone()).unwrap_or_default();
        Resource::new(
            Key::new(kind.resource(), "", ""),
            Json::from_value(&previous["spec"]),
        )
        .with_labels(all)
    });
    let services: Vec<_> = case.input["services"]
        .as_array()
        .into_iter()
        .flatten()
        .map(decode)
        .collect::<Result<_, _>>()?;
    let pod = decode(&case.input["pod"])?;
    match cache(case, case.objects())?.convert_pod(kind, &pod, &services) {
        // The cases show the result of the conversion, also where validation rejects it afterwards.
        Ok(draft) => {
            let resource = draft
                .unvalidated(&case.zone(), previous.as_ref())
                .map_err(|refusal| anyhow::anyhow!("{refusal}"))?;
            let mut of_kuma = Labels::clone(&resource.labels);
            of_kuma.retain(|key, _| !key.starts_with(labels::CLUSTER_IP_PREFIX));
            of_kuma.remove(labels::NOT_READY);
            Ok(write(
                &case.zone().system_namespace,
                &resource.with_labels(of_kuma),
                &Value::Null,
            ))
        }
        Err(error) => Ok(json!({"error": error.to_string()})),
    }
}

pub fn owner_name(case: &Case) -> anyhow::Result<Value> {
    let owner = cache(case, case.objects())?.owner_of(&decode(&case.input["pod"])?);
    Ok(json!({"name": owner.name, "kind": owner.kind}))
}

fn is_subject(case: &Case, object: &Value) -> bool {
    let subject = &case.input["subject"];
    let meta = &object["metadata"];
    meta["namespace"] == subject["namespace"]
        && [&meta["name"], &meta["labels"][labels::SERVICE_NAME]].contains(&&subject["name"])
}

/// The Pods that a case names only in an EndpointSlice. Unlike Kuma, Ikada believes no address that
/// a Pod does not have.
fn omitted_pods(case: &Case) -> Vec<Value> {
    let endpoints = case
        .objects()
        .iter()
        .filter_map(|object| object["endpoints"].as_array())
        .flatten();
    let omitted = endpoints.filter(|it| {
        it["targetRef"]["kind"] == "Pod"
            && case.find("Pod", text(&it["targetRef"]["name"])).is_none()
    });
    omitted
        .map(|it| {
            json!({
                "kind": "Pod",
                "metadata": it["targetRef"],
                "status": {"podIP": it["addresses"][0]},
            })
        })
        .collect()
}

/// The cases leave out that the Pods of an injected namespace have a sidecar. Kuma does not look,
/// and Ikada lets the calls to other Pods pass through.
fn with_sidecar(mut object: Value) -> Value {
    if object["kind"] == "Pod" {
        object["metadata"]["annotations"]["kuma.io/sidecar-injected"] = "true".into();
    }
    object
}

/// Removes the ports that Ikada adds for a headless Service: those of the Pod, to which another
/// port leads too. The runner of these cases does not read exceptions.yaml.
fn without_target_ports(mut object: Value) -> Value {
    if object["metadata"]["labels"]["k8s.kuma.io/is-headless-service"] == "true"
        && let Some(ports) = object["spec"]["ports"].as_array_mut()
    {
        let translated = ports.iter().filter(|it| it["port"] != it["targetPort"]);
        let targets: Vec<Value> = translated.map(|it| it["targetPort"].clone()).collect();
        ports.retain(|it| !targets.contains(&it["port"]));
    }
    object
}

pub fn of_service(case: &Case) -> anyhow::Result<Value> {
    let kind = if case.function == "meshservice" {
        Kind::MeshService
    } else {
        Kind::MeshZoneAddress
    };
    let given = case
        .objects()
        .iter()
        .filter(|o| o["kind"] != "Service" || is_subject(case, o));
    let objects: Vec<Value> = given
        .cloned()
        .chain(omitted_pods(case))
        .map(with_sidecar)
        .collect();
    let world = case.world();
    let cache = cache(case, &objects)?;
    let mut items: Vec<Value> = case
        .objects()
        .iter()
        .filter(|o| o["kind"] == kind.name() && !is_subject(case, o))
        .cloned()
        .collect();
    for key in cache.keys().filter(|key| key.kind == kind) {
        if let Target::Present(present) = cache.get(key, &world) {
            items.push(without_target_ports(object(case, *present)?));
        }
    }
    Ok(json!({"items": items}))
}

pub fn workload(case: &Case) -> anyhow::Result<Value> {
    let subject = &case.input["subject"];
    let names_it = |meta: &Value| {
        ["labels", "annotations"]
            .iter()
            .any(|field| meta[field][labels::WORKLOAD] == subject["name"])
    };
    let of_namespace = case
        .objects()
        .iter()
        .filter(|o| o["kind"] == "Dataplane" && o["metadata"]["namespace"] == subject["namespace"]);
    let meshes = of_namespace
        .filter(|dataplane| names_it(&dataplane["metadata"]))
        .map(|dataplane| text(&dataplane["mesh"]));
    let is_derived = |o: &Value| {
        is_subject(case, o)
            && o["metadata"]["labels"][labels::MANAGED_BY] == labels::KUBERNETES_CONTROLLER
    };
    let mut items: Vec<Value> = case
        .objects()
        .iter()
        .filter(|o| o["kind"] == "Workload" && !is_derived(o))
        .cloned()
        .collect();
    let draft = Draft::workload(text(&subject["namespace"]), text(&subject["name"]), meshes);
    if let Some(draft) = draft.filter(|_| !items.iter().any(|other| is_subject(case, other))) {
        items.push(object(case, draft.over(&case.zone(), None))?);
    }
    Ok(json!({"items": items}))
}

pub fn bypass(case: &Case) -> anyhow::Result<Value> {
    let server = &case.input["apiServer"];
    let world = case.world();
    let api_server = SocketAddr::new(
        text(&server["address"]).parse()?,
        server["port"].as_u64().context("no port")?.try_into()?,
    );
    let redirects = json!({"redirectPortInbound": 15006, "redirectPortOutbound": 15001});
    let spec = Json::from_value(
        &json!({"networking": {"address": "10.0.0.1", "transparentProxying": redirects}}),
    );
    let of_pod = Labels::from([(labels::KUBERNETES_UID.to_owned(), "1".to_owned())]);
    let dataplane =
        Resource::new(Key::new(Kind::Dataplane, "default", "pod"), spec).with_labels(of_pod);
    let metadata = ProxyMetadata::from_json(&json!({"features": case.input["features"]}));
    let secrets = ProxySecrets::dummy();
    let generated = |api_server| {
        let settings = ikada_envoy::Settings {
            api_server,
            ..Default::default()
        };
        generate_base(&ProxyContext {
            world: &world,
            dataplane: &dataplane,
            metadata: &metadata,
            settings: &settings,
            secrets: &secrets,
            include_shadow: false,
        })
    };
    let without = generated(None)?;
    let mut resources = Vec::new();
    for added in generated(Some(api_server))?
        .into_iter()
        .filter(|resource| !without.contains(resource))
    {
        let mut resource = to_value(added.type_url, &added.bytes)?;
        resource["@type"] = added.type_url.into();
        // The runner of these cases does not read exceptions.yaml, which lists the keepalive.
        if added.type_url == ikada_envoy::type_urls::CLUSTER {
            resource
                .as_object_mut()
                .and_then(|cluster| cluster.remove("upstreamConnectionOptions"))
                .context("the cluster has no keepalive")?;
        }
        resources.push(json!({"name": &*added.name, "resource": resource}));
    }
    Ok(json!({"resources": resources}))
}
