//! Pods that would not start with Kuma's injection.

use super::*;

/// Injects a Pod whose spec and only container have these further fields.
fn inject(of_pod: Value, of_container: Value, context: &Context) -> Result<Value, InjectError> {
    let mut pod = pod(json!({}));
    json_patch::merge(&mut pod["spec"], &of_pod);
    json_patch::merge(&mut pod["spec"]["containers"][0], &of_container);
    Ok(injector(&[]).inject_json(&pod, context)?.unwrap())
}

fn inject_plainly(of_pod: Value, of_container: Value) -> Result<Value, InjectError> {
    inject(of_pod, of_container, &context(json!({})))
}

#[test]
fn only_the_init_container_may_be_root_in_a_pod_that_must_not() {
    let hardened = json!({"securityContext": {"runAsNonRoot": true, "runAsUser": 1000}});
    let pod = inject_plainly(hardened, json!({})).unwrap();
    let setting = |index: usize| &pod["spec"]["initContainers"][index]["securityContext"];
    assert_eq!(setting(0)["runAsNonRoot"], false);
    assert_eq!(setting(1)["runAsNonRoot"], Value::Null);
}

#[test]
fn only_the_sidecar_mounts_the_token_of_a_pod_that_has_none() {
    let pod = inject_plainly(json!({}), json!({})).unwrap();
    let is_token = |item: &&Value| item["name"] == OWN_TOKEN_VOLUME;
    let volume = pod["spec"]["volumes"].items().iter().find(is_token);
    let source = &volume.unwrap()["projected"]["sources"][0];
    assert_eq!(source["serviceAccountToken"]["path"], "token");
    let mounts = sidecar_in(&pod).unwrap()["volumeMounts"].items();
    let directory = &mounts.iter().find(is_token).unwrap()["mountPath"];
    assert_eq!(directory, sidecar::TOKEN_DIRECTORY);
    assert_eq!(pod["spec"]["containers"][0]["volumeMounts"], Value::Null);

    let mount = json!({"volumeMounts": [{"name": "api", "mountPath": directory}]});
    let pod = inject_plainly(json!({}), mount).unwrap();
    assert!(!pod.to_string().contains(OWN_TOKEN_VOLUME));
}

#[test]
fn hooks_go_to_the_probe_proxy_under_the_pods_key() {
    let context = Context {
        hook_key: "k3y".to_owned(),
        ..context(json!({}))
    };
    let hooks = json!({"lifecycle": {
        "preStop": {"httpGet": {"path": "/drain?all", "port": "http", "scheme": "HTTPS"}},
        "postStart": {"httpGet": {"path": "warm", "port": 81}},
    }});
    let pod = inject(json!({}), hooks, &context).unwrap();
    let scheme = json!([{"name": "X-Kuma-Probes-Scheme", "value": "HTTPS"}]);
    let stop = json!({"path": "/hook/k3y/80/drain?all", "port": 9001, "httpHeaders": scheme});
    let start = json!({"path": "/hook/k3y/81/warm", "port": 9001});
    assert_eq!(
        pod["spec"]["containers"][0]["lifecycle"],
        json!({"preStop": {"httpGet": stop}, "postStart": {"httpGet": start}})
    );
    let variables = sidecar_in(&pod).unwrap()["env"].to_string();
    assert!(variables.contains("/hook/k3y/80/drain,/hook/k3y/81/warm"));
}

#[test]
fn calls_of_another_host_stay_as_they_are() {
    let action = json!({"host": "192.0.2.1", "port": 80});
    let calls = json!({
        "startupProbe": {"tcpSocket": action},
        "lifecycle": {"preStop": {"httpGet": action}},
    });
    let pod = inject_plainly(json!({}), calls.clone()).unwrap();
    for field in ["startupProbe", "lifecycle"] {
        assert_eq!(pod["spec"]["containers"][0][field], calls[field]);
    }
}

#[test]
fn under_a_quota_both_containers_get_the_sidecars_cpu_limit() {
    for (annotations, limit) in [
        (json!({}), "1"),
        (json!({"ikada.io/sidecar-cpu-limit": "200m"}), "200m"),
        (json!({"ikada.io/sidecar-cpu-request": "3"}), "3"),
    ] {
        let context = Context {
            needs_cpu_limits: true,
            ..context(annotations)
        };
        let pod = inject(json!({}), json!({}), &context).unwrap();
        for container in pod["spec"]["initContainers"].items() {
            assert_eq!(container["resources"]["limits"]["cpu"], limit);
        }
        let arguments = sidecar_in(&pod).unwrap()["args"].to_string();
        assert_eq!(arguments.matches("--concurrency").count(), 1);
    }
}

#[test]
fn only_a_default_for_containers_supplies_cpu_limits() {
    for (item, expected) in [
        (
            json!({"type": "Container", "default": {"cpu": "200m"}}),
            true,
        ),
        (
            json!({"type": "Container", "default": {"memory": "1Gi"}}),
            false,
        ),
        (json!({"type": "Pod", "max": {"cpu": "2"}}), false),
    ] {
        let range = serde_json::from_value(json!({"spec": {"limits": [item]}})).unwrap();
        assert_eq!(supplies_cpu_limits(&range), expected, "{item}");
    }
}

#[test]
fn the_probe_proxy_leaves_its_port_to_the_application() {
    let ports =
        json!({"ports": [{"name": "http", "containerPort": 9001}, {"containerPort": 9002}]});
    let pod = inject_plainly(json!({}), ports).unwrap();
    assert_eq!(
        pod["spec"]["containers"][0]["readinessProbe"]["httpGet"]["port"],
        9003
    );
    let running = running_pod(&pod).unwrap();
    assert_eq!(injector(&[]).audit(&running, &context(json!({}))), None);
}

#[test]
fn a_pod_that_cannot_have_a_sidecar_is_rejected_with_the_remedy() {
    let port = |number: u16| json!({"ports": [{"name": "http", "containerPort": number}]});
    let selector = json!({"nodeSelector": {"kubernetes.io/os": "windows"}});
    for (of_pod, of_container) in [
        (json!({"os": {"name": "windows"}}), json!({})),
        (selector, json!({})),
        (json!({}), port(15001)),
        (json!({}), port(9902)),
    ] {
        let error = inject_plainly(of_pod, of_container).unwrap_err();
        assert!(error.to_string().contains("sidecar-injection: disabled"));
    }
}

#[test]
fn a_pod_cannot_join_a_stored_mesh_with_a_dot() {
    let pod = pod(json!({MESH.key: "shop.prod"}));
    let result = injector(&[]).inject_json(&pod, &context(json!({})));
    assert!(matches!(result, Err(InjectError::MeshWithDot(_))));
}
