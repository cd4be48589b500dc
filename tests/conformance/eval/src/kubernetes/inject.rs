//! The function `inject`.

use super::Case;
use ikada_k8s_inject::{
    Context, Injector, OWN_TOKEN_VOLUME, STATE_VOLUME, Settings, may_precede_mesh, mesh_of,
};
use ikada_k8s_workloads::{decode, decode_metadata};
use serde_json::{Value, json};

pub fn inject(case: &Case) -> anyhow::Result<Value> {
    let pod = &case.input["pod"];
    let system_namespace = case.zone().system_namespace;
    let service = case.settings["runtime"]["kubernetes"]["controlPlaneServiceName"]
        .as_str()
        .unwrap_or("kuma-control-plane");
    let control_plane_url = format!("https://{service}.{system_namespace}:5678");
    let injector = Injector {
        settings: Settings::read(&case.config()?.effective())?,
        system_namespace,
        control_plane_url,
        ca_pem: "<CERTIFICATE>".to_owned(),
    };
    let all = |kind: &str, namespace: &str| -> Vec<Value> {
        case.objects()
            .iter()
            .filter(|object| object["kind"] == kind && object["metadata"]["namespace"] == namespace)
            .cloned()
            .collect()
    };
    let name = |object: &Value| {
        object["metadata"]["name"]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    };
    let own = pod["metadata"]["namespace"].as_str().unwrap_or("default");
    let namespace = decode_metadata(case.find("Namespace", own).unwrap_or(&json!({})))?;
    let services: Vec<_> = all("Service", own)
        .iter()
        .map(decode)
        .collect::<Result<_, _>>()?;
    let decoded = decode(pod)?;
    let config_map = all("ConfigMap", &injector.system_namespace)
        .into_iter()
        .find(|map| Some(name(map).as_str()) == injector.settings.config_map());
    let context = Context {
        patches: all("ContainerPatch", &injector.system_namespace)
            .iter()
            .map(|patch| (name(patch), patch["spec"].clone()))
            .collect(),
        redirect_config: config_map
            .and_then(|map| map["data"]["config.yaml"].as_str().map(str::to_owned)),
        mesh_exists: case.find("Mesh", mesh_of(&decoded, &namespace)).is_some()
            || may_precede_mesh(&decoded, &namespace, &services),
        namespace,
        ..Context::default()
    };
    Ok(injector.inject(&decoded, pod, &context).map_or_else(
        |error| json!({"error": error.to_string()}),
        |injected| injected.map_or_else(|| pod.clone(), without_own_volumes),
    ))
}

/// Leaves out two deliberate differences. In Kuma, the sidecar of a Pod that mounts no service
/// account token gets none, and so never starts. It also saves no configuration.
fn without_own_volumes(mut pod: Value) -> Value {
    let remove = |list: Option<&mut Value>| {
        if let Some(Value::Array(items)) = list {
            items.retain(|item| item["name"] != OWN_TOKEN_VOLUME && item["name"] != STATE_VOLUME);
        }
    };
    remove(pod.pointer_mut("/spec/volumes"));
    if let Some(Value::Array(containers)) = pod.pointer_mut("/spec/initContainers") {
        for container in containers {
            remove(container.get_mut("volumeMounts"));
        }
    }
    pod
}
