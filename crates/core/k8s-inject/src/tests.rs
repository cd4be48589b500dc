mod repairs;

use super::*;
use ikada_config::{Config, Flags};
use ikada_k8s_annotations::MESH;
use ikada_k8s_workloads::decode;
use ikada_model::JsonExt;
use proptest::prelude::*;

impl Injector {
    fn inject_json(&self, pod: &Value, context: &Context) -> Result<Option<Value>, InjectError> {
        self.inject(&decode(pod).unwrap(), pod, context)
    }
}

fn running_pod(pod: &Value) -> Option<RunningPod> {
    RunningPod::of(&decode(pod).unwrap())
}

fn sidecar_in(pod: &Value) -> Option<&Value> {
    let mut containers = pod["spec"]["initContainers"].items().iter();
    containers.find(|container| container["name"] == SIDECAR)
}

fn settings(variables: &[(&str, &str)]) -> Result<Settings, SettingsError> {
    let all = [(
        "RUNTIME_KUBERNETES_INJECTOR_SIDECAR_CONTAINER_IMAGE",
        "dp:1",
    )]
    .iter()
    .chain(variables);
    let all = all.map(|(name, value)| (format!("KUMA_{name}"), (*value).to_owned()));
    Settings::read(
        &Config::load(None, all, &Flags::default())
            .unwrap()
            .0
            .effective(),
    )
}

fn injector(variables: &[(&str, &str)]) -> Injector {
    let system_namespace = "kuma-system".to_owned();
    let control_plane_url = "https://cp.test:5678".to_owned();
    Injector {
        settings: settings(variables).unwrap(),
        system_namespace,
        control_plane_url,
        ca_pem: "CA".to_owned(),
    }
}

fn context(annotations: Value) -> Context {
    let namespace = json!({
        "name": "shop",
        "labels": {INJECTION.key: "enabled"},
        "annotations": annotations,
    });
    Context {
        namespace: decode(&namespace).unwrap(),
        mesh_exists: true,
        ..Context::default()
    }
}

fn patched(operations: Value) -> Context {
    Context {
        patches: [("p".to_owned(), json!({"sidecarPatch": operations}))].into(),
        ..context(json!({}))
    }
}

fn pod(annotations: Value) -> Value {
    let owner = json!({"kind": "ReplicaSet", "name": "web-5d8", "controller": true});
    let metadata = json!({
        "name": "web-5d8-x",
        "namespace": "shop",
        "labels": {"pod-template-hash": "5d8"},
        "annotations": annotations,
        "ownerReferences": [owner],
    });
    let probe = json!({"httpGet": {"path": "/up,$(X)?deep=1", "port": "http"}});
    let app = json!({
        "name": "app",
        "ports": [{"name": "http", "containerPort": 80}],
        "readinessProbe": probe,
        "livenessProbe": {"grpc": {"port": 81}},
    });
    json!({"metadata": metadata, "spec": {"containers": [app], "fieldOfTheFuture": 1}})
}

fn sidecar_of(annotations: Value, context: &Context) -> Result<Value, InjectError> {
    Ok(sidecar_in(
        &injector(&[])
            .inject_json(&pod(annotations), context)?
            .unwrap(),
    )
    .unwrap()
    .clone())
}

#[test]
fn a_proxy_with_its_own_pod_serves_no_dns() {
    let container = injector(&[]).proxy_container("default", &ikada_model::Labels::default());
    let mut env = container.unwrap().env.unwrap();
    env.retain(|variable| variable.name.starts_with("KUMA_DNS_"));
    assert_eq!(env.len(), 1);
    assert_eq!(env[0].name, "KUMA_DNS_ENABLED");
    assert_eq!(env[0].value.as_deref(), Some("false"));
}

#[test]
fn the_patch_gives_the_injected_pod_and_keeps_unknown_fields() {
    let injector = injector(&[]);
    let context = context(json!({}));
    let mut pod = pod(json!({}));
    let injected = injector.inject_json(&pod, &context).unwrap().unwrap();
    let patch = injector
        .patch(&decode(&pod).unwrap(), &pod, &context)
        .unwrap()
        .unwrap();
    json_patch::patch(
        &mut pod,
        &serde_json::from_value::<json_patch::Patch>(patch).unwrap(),
    )
    .unwrap();
    assert_eq!(
        (&pod, &pod["spec"]["fieldOfTheFuture"]),
        (&injected, &json!(1))
    );
    assert_eq!(
        pod["spec"]["initContainers"][0]["args"],
        json!([
            "--exclude-inbound-ports=9902,9001",
            "--redirect-all-dns-traffic",
            "--verbose"
        ])
    );
    let variables = sidecar_in(&pod).unwrap()["env"].items();
    assert!(
        variables
            .contains(&json!({"name": "IKADA_DP_PROBES", "value": "/80/up%2C%24(X),/grpc/81"})),
        "{variables:?}"
    );
    assert!(
        variables.contains(&json!({"name": "IKADA_DP_LOAD_SERVICES", "value": "on-first-use"}))
    );
    assert_eq!(
        injector
            .patch(&decode(&pod).unwrap(), &pod, &context)
            .unwrap(),
        None
    );
}

#[test]
fn unknown_fields_survive_in_probes_mounts_and_container_patches() {
    let mount = json!({"name": "token", "mountPath": sidecar::TOKEN_DIRECTORY, "future": 1});
    let mut pod = pod(json!({"kuma.io/container-patches": "p"}));
    pod["spec"]["containers"][0]["volumeMounts"] = json!([mount]);
    pod["spec"]["containers"][0]["readinessProbe"]["future"] = json!(2);
    let context = patched(json!([{"op": "add", "path": "/future", "value": "3"}]));
    let pod = injector(&[]).inject_json(&pod, &context).unwrap().unwrap();
    let sidecar = sidecar_in(&pod).unwrap();
    assert!(sidecar["volumeMounts"].items().contains(&mount));
    assert_eq!(pod["spec"]["containers"][0]["readinessProbe"]["future"], 2);
    assert_eq!(sidecar["future"], 3);
}

#[test]
fn the_state_directory_is_in_memory_whatever_a_patch_does_to_the_mounts() {
    let replacement = json!([{"op": "replace", "path": "/volumeMounts", "value": "[]"}]);
    let pod = pod(json!({"kuma.io/container-patches": "p"}));

    let injected = injector(&[]).inject_json(&pod, &patched(replacement));

    let injected = injected.unwrap().unwrap();
    let sidecar = sidecar_in(&injected).unwrap();
    let named = |list: &Value, name: &Value| {
        let found = list.items().iter().find(|item| item["name"] == *name);
        found.unwrap().clone()
    };
    let directory = named(&sidecar["env"], &json!("IKADA_DATAPLANE_STATE_DIR"));
    let mount = &sidecar["volumeMounts"][0];
    let volume = named(&injected["spec"]["volumes"], &mount["name"]);
    assert!(
        directory["value"]
            .text()
            .starts_with(mount["mountPath"].text())
    );
    assert_eq!(volume["emptyDir"]["medium"], "Memory");
}

#[test]
fn a_new_ca_is_saved_on_a_volume_that_outlives_a_reboot() {
    let injected = injector(&[]).inject_json(&pod(json!({})), &context(json!({})));

    let injected = injected.unwrap().unwrap();
    let sidecar = sidecar_in(&injected).unwrap();
    let named = |list: &Value, name: &Value| {
        let found = list.items().iter().find(|item| item["name"] == *name);
        found.unwrap().clone()
    };
    let directory = named(&sidecar["env"], &json!("IKADA_DATAPLANE_CA_DIR"));
    let mut mounts = sidecar["volumeMounts"].items().iter();
    let mount = mounts.find(|it| {
        directory["value"]
            .text()
            .starts_with(it["mountPath"].text())
    });
    let volume = named(&injected["spec"]["volumes"], &mount.unwrap()["name"]);
    assert!(volume["emptyDir"].is_object());
    assert!(volume["emptyDir"]["medium"].is_null());
}

#[test]
fn a_state_directory_of_the_user_gets_no_volume() {
    let pod = pod(json!({"kuma.io/sidecar-env-vars": "IKADA_DATAPLANE_STATE_DIR=/tmp/own"}));

    let injected = injector(&[]).inject_json(&pod, &context(json!({})));

    assert!(
        !injected
            .unwrap()
            .unwrap()
            .to_string()
            .contains(STATE_VOLUME)
    );
}

#[test]
fn a_pod_keeps_its_pull_secrets_and_gets_those_of_the_settings_once() {
    let injector = injector(&[("RUNTIME_KUBERNETES_INJECTOR_IMAGE_PULL_SECRETS", "own,mesh")]);
    let mut pod = pod(json!({}));
    pod["spec"]["imagePullSecrets"] = json!([{"name": "own"}]);

    let injected = injector.inject_json(&pod, &context(json!({})));

    assert_eq!(
        injected.unwrap().unwrap()["spec"]["imagePullSecrets"],
        json!([{"name": "own"}, {"name": "mesh"}])
    );
}

#[test]
fn a_pod_overrides_the_resources_of_its_namespace() {
    let namespace = context(
        json!({"ikada.io/sidecar-cpu-limit": "3500m", "ikada.io/sidecar-memory-limit": "32Mi"}),
    );
    let sidecar = sidecar_of(json!({}), &namespace).unwrap();
    assert_eq!(
        (
            &sidecar["args"][2],
            &sidecar["resources"]["requests"]["memory"]
        ),
        (&json!("--concurrency=3"), &json!("32Mi"))
    );
    let sidecar = sidecar_of(
        json!({"ikada.io/sidecar-cpu-limit": "0", "ikada.io/sidecar-memory-request": "1Gi"}),
        &namespace,
    )
    .unwrap();
    assert_eq!(
        (
            sidecar["args"].items().len(),
            &sidecar["resources"]["limits"]
        ),
        (2, &json!({"memory": "1Gi", "ephemeral-storage": "1G"}))
    );
}

#[test]
fn concurrency_follows_a_patched_limit_unless_it_is_set() {
    let limit = json!({"op": "add", "path": "/resources/limits/cpu", "value": "7"});
    let flag = json!({"op": "add", "path": "/args/-", "value": "\"--concurrency=4\""});
    for (operations, given, expected) in [
        (json!([limit]), None, 7),
        (json!([limit]), Some("5"), 5),
        (json!([limit, flag]), None, 4),
    ] {
        let sidecar = sidecar_of(
            json!({"kuma.io/container-patches": "p", "kuma.io/sidecar-proxy-concurrency": given}),
            &patched(operations),
        );
        assert_eq!(
            sidecar.unwrap()["args"],
            json!([
                "run",
                "--log-level=info",
                format!("--concurrency={expected}")
            ])
        );
    }
}

#[test]
fn a_patch_adds_its_parents_and_cannot_grow_without_end() {
    let apply = |operations| {
        sidecar_of(
            json!({"kuma.io/container-patches": "p"}),
            &patched(operations),
        )
    };
    let sidecar =
        apply(json!([{"op": "add", "path": "/envFrom/0/secretRef/name", "value": "\"a\""}]))
            .unwrap();
    assert_eq!(sidecar["envFrom"], json!([{"secretRef": {"name": "a"}}]));
    let doubling = vec![json!({"op": "copy", "from": "/env", "path": "/env/-"}); 100];
    assert!(
        apply(doubling.into())
            .unwrap_err()
            .to_string()
            .contains("usable size")
    );
    assert!(
        apply(json!([{"op": "add", "path": "/image", "value": "dp:2"}]))
            .unwrap_err()
            .to_string()
            .contains("[\"p\"]: sidecarPatch[0]: its value is not JSON")
    );
}

#[test]
fn what_could_not_start_or_would_bypass_the_mesh_is_rejected() {
    let error = |pod: &Value| {
        injector(&[])
            .inject_json(pod, &context(json!({})))
            .unwrap_err()
            .to_string()
    };
    for (key, value) in [
        ("traffic.kuma.io/exclude-inbound-ports", "80,ssh"),
        ("traffic.kuma.io/exclude-outbound-ips", "10.0.0.0/33"),
        ("traffic.kuma.io/iptables-logs", "enabled"),
        ("kuma.io/transparent-proxying-ip-family-mode", "ipv6"),
        ("kuma.io/sidecar-drain-time", "-1s"),
        ("kuma.io/envoy-admin-port", "70000"),
        ("kuma.io/service-account-token-volume", "none"),
        ("ikada.io/sidecar-cpu-limit", "1 core"),
    ] {
        assert!(error(&pod(json!({key: value}))).contains(key), "{key}");
    }
    assert!(
        error(&pod(json!({"kuma.io/application-probe-proxy-port": "80"}))).contains("reserved")
    );
    for (key, value, expected) in [
        ("hostNetwork", json!(true), "node's traffic"),
        ("securityContext", json!({"runAsUser": 5678}), "same UID"),
    ] {
        let mut pod = pod(json!({}));
        pod["spec"][key] = value;
        assert!(error(&pod).contains(expected), "{key}");
    }
    assert!(
        settings(&[("INJECTOR_INIT_CONTAINER_RESOURCES_LIMITS_CPU", "one")])
            .err()
            .unwrap()
            .to_string()
            .contains("initContainer.resources")
    );
}

#[test]
fn only_a_zone_proxy_that_names_its_mesh_starts_before_it() {
    let context = Context {
        mesh_exists: false,
        ..context(json!({}))
    };
    let mut pod = pod(json!({MESH.key: "edge"}));
    assert_eq!(
        injector(&[])
            .inject_json(&pod, &context)
            .unwrap_err()
            .to_string(),
        "Mesh.kuma.io \"edge\" not found"
    );
    let service = |hash: &str| {
        json!({
            "metadata": {"labels": {ZONE_PROXY_TYPE.key: "egress"}},
            "spec": {"selector": {"pod-template-hash": hash}},
        })
    };
    assert_eq!(
        ["5d8", "other"].map(|hash| {
            let service = decode(&service(hash)).unwrap();
            may_precede_mesh(&decode(&pod).unwrap(), &context.namespace, &[service])
        }),
        [true, false]
    );
    pod["metadata"]["labels"][ZONE_PROXY_TYPE.key] = json!("ingress");
    assert!(injector(&[]).inject_json(&pod, &context).unwrap().is_some());
}

const CONFIG_MAP: (&str, &str) = (
    "RUNTIME_KUBERNETES_INJECTOR_TRANSPARENT_PROXY_CONFIGMAP_NAME",
    "rules",
);

#[test]
fn a_config_map_lies_between_the_settings_and_the_annotations() {
    let lists = ["OUTBOUND", "INBOUND"]
        .map(|direction| format!("RUNTIME_KUBERNETES_SIDECAR_TRAFFIC_EXCLUDE_{direction}_PORTS"));
    let injector = injector(&[CONFIG_MAP, (&lists[0], "1"), (&lists[1], "2")]);
    let pod = pod(json!({
        "traffic.kuma.io/exclude-inbound-ports": "5",
        "traffic.kuma.io/transparent-proxy-configmap-name": "own",
    }));
    assert!(
        injector
            .inject_json(&pod, &context(json!({})))
            .unwrap_err()
            .to_string()
            .contains("ConfigMap rules")
    );
    let text = "kumaDPUser: root\nredirect: {outbound: {port: 9, excludePorts: [3]}, inbound: \
                {excludePorts: [4]}}";
    let pod = injector
        .inject_json(
            &pod,
            &Context {
                redirect_config: Some(text.to_owned()),
                ..context(json!({}))
            },
        )
        .unwrap()
        .unwrap();
    let config = ikada_model::yaml::parse(
        pod["metadata"]["annotations"]["traffic.kuma.io/transparent-proxy-config"]
            .as_str()
            .unwrap(),
    )
    .unwrap();
    let dns = json!({"enabled": true, "captureAll": true});
    assert_eq!(
        config,
        json!({
            "redirect": {
                "outbound": {"excludePorts": [3]},
                "inbound": {"excludePorts": [5, 9902, 9001]},
                "dns": dns,
            },
        })
    );
    let flags = ["base", "custom"]
        .map(|layer| format!("--config=/tmp/transparent-proxy/{layer}/config.yaml"));
    assert_eq!(pod["spec"]["initContainers"][0]["args"], json!(flags));
}

#[test]
fn with_the_cni_plugin_a_pod_stays_restricted_and_checks_its_rules() {
    let injector = injector(&[("RUNTIME_KUBERNETES_INJECTOR_CNI_ENABLED", "true")]);
    let inject = |pod: &Value| {
        injector
            .inject_json(pod, &context(json!({})))
            .map(|pod| pod.unwrap()["spec"]["initContainers"].items().to_vec())
    };
    let mut restricted = pod(json!({}));
    restricted["spec"]["containers"][0]["securityContext"] =
        json!({"runAsNonRoot": true, "seccompProfile": {"type": "Localhost"}});
    let added = inject(&restricted).unwrap();
    assert_eq!(
        Vec::from_iter(
            added
                .iter()
                .map(|container| container["name"].as_str().unwrap())
        ),
        ["kuma-validation", SIDECAR]
    );
    for security in added.iter().map(|container| &container["securityContext"]) {
        assert_eq!(
            (
                &security["runAsNonRoot"],
                &security["seccompProfile"]["type"]
            ),
            (&json!(true), &json!("RuntimeDefault"))
        );
    }
    let gateway = inject(&pod(json!({"kuma.io/gateway": "enabled"}))).unwrap();
    assert!(
        gateway[0]["env"]
            .items()
            .contains(&json!({"name": "IKADA_DP_REQUIRE_RULES", "value": "true"}))
    );
    assert!(
        inject(&pod(
            json!({"traffic.kuma.io/transparent-proxy-config": "{}"})
        ))
        .unwrap_err()
        .to_string()
        .contains("not supported")
    );
}

#[test]
fn a_sidecar_is_outdated_only_by_what_would_change_it() {
    let before = injector(&[]);
    let plain = context(json!({}));
    let running = |annotations| {
        running_pod(
            &before
                .inject_json(&pod(annotations), &plain)
                .unwrap()
                .unwrap(),
        )
        .unwrap()
    };
    let usual = running(json!({}));
    let with_own_port = running(json!({"kuma.io/application-probe-proxy-port": "9100"}));
    let is_outdated = |injector: &Injector, pod: &RunningPod, context: &Context| {
        matches!(injector.audit(pod, context), Some(Drift::Outdated(_)))
    };
    assert_eq!(
        (before.audit(&usual, &plain), usual.workload.as_str()),
        (None, "deployment/web")
    );
    let other_port = injector(&[("RUNTIME_KUBERNETES_APPLICATION_PROBE_PROXY_PORT", "9002")]);
    assert_eq!(
        [&usual, &with_own_port].map(|pod| is_outdated(&other_port, pod, &plain)),
        [true, false]
    );
    assert!(is_outdated(
        &before,
        &usual,
        &context(json!({MESH.key: "other"}))
    ));
    let upgraded = injector(&[(
        "RUNTIME_KUBERNETES_INJECTOR_SIDECAR_CONTAINER_IMAGE",
        "dp:2",
    )])
    .audit(&usual, &plain);
    assert_eq!(
        upgraded,
        Some(Drift::Outdated(
            "its image is dp:1, and that of the settings is dp:2".to_owned()
        ))
    );

    let mut bare = pod(json!({}));
    assert_eq!(
        before.audit(&running_pod(&bare).unwrap(), &plain),
        Some(Drift::Missing)
    );
    bare["spec"]["initContainers"] = json!([{"name": SIDECAR, "image": "kuma-dp"}]);
    assert!(is_outdated(&before, &running_pod(&bare).unwrap(), &plain));
    let mut exempt = pod(json!({}));
    exempt["metadata"]["labels"]["openshift.io/build.name"] = json!("b");
    assert_eq!(before.audit(&running_pod(&exempt).unwrap(), &plain), None);
}

#[test]
fn any_pod_is_rejected_or_gets_a_sidecar_that_is_current() {
    let keys = "kuma.io/gateway kuma.io/mesh kuma.io/virtual-probes \
                kuma.io/application-probe-proxy-port kuma.io/builtin-dns kuma.io/builtin-dns-port \
                kuma.io/envoy-admin-port kuma.io/sidecar-env-vars \
                kuma.io/transparent-proxying-ip-family-mode traffic.kuma.io/exclude-inbound-ports \
                traffic.kuma.io/exclude-outbound-ips ikada.io/sidecar-memory-limit";
    let annotations = prop::collection::btree_map(
        prop::sample::select(Vec::from_iter(keys.split(' '))),
        "true|no|0|ipv4|[0-9a=;, é.Mie-]{0,4}",
        0..3,
    );
    let places = vec![
        "",
        "/spec",
        "/metadata/labels",
        "/spec/containers",
        "/spec/containers/0",
        "/spec/containers/0/readinessProbe/httpGet",
        "/none",
    ];
    let damage = (
        prop::sample::select(places),
        prop::sample::select(vec![json!(null), json!(1), json!([[]]), json!({})]),
    );
    let injectors = [injector(&[]), injector(&[CONFIG_MAP])];
    let context = Context {
        redirect_config: Some("redirect: {dns: 1}".to_owned()),
        ..context(json!({}))
    };
    let config = ProptestConfig {
        rng_seed: prop::test_runner::RngSeed::Fixed(1),
        cases: 500,
        failure_persistence: None,
        ..Default::default()
    };
    proptest!(config, |(annotations in annotations, (place, value) in damage, which in 0..2usize)| {
        let mut pod = pod(json!(annotations));
        pod.pointer_mut(place).into_iter().for_each(|part| *part = value.clone());
        let injected = injectors[which].inject_json(&pod, &context).ok().flatten();
        let running = injected.and_then(|pod| running_pod(&pod));
        prop_assert_eq!(running.and_then(|pod| injectors[which].audit(&pod, &context)), None);
    });
}
