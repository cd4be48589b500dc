//! The function `inject`.

use super::Case;
use ikada_config::{Config, Flags};
use ikada_k8s_inject::{Context, Injector, Settings, may_precede_mesh, mesh_of};
use serde_json::{Value, json};

/// The case's settings over the defaults. Kuma has a default for the image, and Ikada has none.
fn settings(case: &Case) -> anyhow::Result<Settings> {
    let file = tempfile::NamedTempFile::new()?;
    let given = &case.settings;
    let experimental = json!({"deltaXds": given["experimental"]["deltaXds"]});
    std::fs::write(
        &file,
        json!({
            "runtime": given["runtime"],
            "bootstrapServer": given["bootstrapServer"],
            "experimental": experimental,
        })
        .to_string(),
    )?;
    let image = (
        "KUMA_RUNTIME_KUBERNETES_INJECTOR_SIDECAR_CONTAINER_IMAGE".to_owned(),
        "ikada-dp".to_owned(),
    );
    Settings::read(
        &Config::load(Some(file.path()), [image], &Flags::default())?
            .0
            .effective(),
    )
    .map_err(anyhow::Error::msg)
}

pub fn inject(case: &Case) -> anyhow::Result<Value> {
    let pod = &case.input["pod"];
    let system_namespace = case.zone().system_namespace;
    let service = case.settings["runtime"]["kubernetes"]["controlPlaneServiceName"]
        .as_str()
        .unwrap_or("kuma-control-plane");
    let control_plane_url = format!("https://{service}.{system_namespace}:5678");
    let injector = Injector {
        settings: settings(case)?,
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
    let namespace = case.find("Namespace", own).cloned().unwrap_or_default();
    let config_map = all("ConfigMap", &injector.system_namespace)
        .into_iter()
        .find(|map| Some(name(map).as_str()) == injector.config_map());
    let context = Context {
        patches: all("ContainerPatch", &injector.system_namespace)
            .iter()
            .map(|patch| (name(patch), patch["spec"].clone()))
            .collect(),
        redirect_config: config_map
            .and_then(|map| map["data"]["config.yaml"].as_str().map(str::to_owned)),
        mesh_exists: case.find("Mesh", &mesh_of(pod, &namespace)).is_some()
            || may_precede_mesh(pod, &namespace, &all("Service", own)),
        namespace,
    };
    Ok(injector.inject(pod, &context).map_or_else(
        |error| json!({"error": error}),
        |injected| injected.unwrap_or_else(|| pod.clone()),
    ))
}
