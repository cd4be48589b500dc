//! The chart's values that continue a Kuma installation.

use super::{
    Findings, balancer,
    cluster::{PodSpec, ServiceAccount},
    kuma::{CA_FILE, CERT_FILES, Kuma},
    release::Release,
    unused,
};
use crate::base::lenient;
use ikada_config::{SETTINGS, Setting};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

/// The settings that the chart sets itself, by their key or its start. Kuma's values are for its
/// own images, files and store.
const OF_THE_CHART: [&str; 20] = [
    "environment",
    "mode",
    "store.type",
    "store.kubernetes.systemNamespace",
    "general.tlsCertFile",
    "general.tlsKeyFile",
    "general.workDir",
    "dpServer.tlsCertFile",
    "dpServer.tlsKeyFile",
    "apiServer.readOnly",
    "apiServer.authn.localhostIsAdmin",
    "interCp.",
    "multizone.zone.name",
    "multizone.zone.globalAddress",
    "runtime.kubernetes.controlPlaneServiceName",
    "runtime.kubernetes.admissionServer.",
    "runtime.kubernetes.injector.sidecarContainer.image",
    "runtime.kubernetes.injector.initContainer.image",
    "runtime.kubernetes.injector.cniEnabled",
    CA_FILE,
];
/// The same for variables without a setting here.
const VARIABLES_OF_THE_CHART: [&str; 3] = [
    ENABLED_POLICIES,
    "KUMA_RUNTIME_KUBERNETES_ADMISSION_SERVER_CERT_DIR",
    "KUMA_INTER_CP_CATALOG_INSTANCE_ADDRESS",
];
/// Kuma's chart always sets this. The policies that it omits are reported one by one.
pub const ENABLED_POLICIES: &str = "KUMA_PLUGIN_POLICIES_ENABLED";
/// Ikada's sidecars are always native ones, as they are by default in Kuma's chart.
const NATIVE_SIDECARS: &str = "KUMA_EXPERIMENTAL_SIDECAR_CONTAINERS";
const NO_EFFECT: &str = "These settings of Kuma have no effect on Ikada";

fn is_of_the_chart(key: &str) -> bool {
    let matches = |own: &&str| *own == key || (own.ends_with('.') && key.starts_with(own));
    OF_THE_CHART.iter().any(matches)
}

/// Carries Kuma's settings over, with the Secrets that they name.
struct Settings<'a> {
    kuma: &'a Kuma,
    findings: &'a mut Findings,
    secrets: BTreeSet<String>,
}

impl Settings<'_> {
    /// Returns the value for Ikada, or `None` if Ikada needs none.
    fn carry(&mut self, name: &str, known: Option<&Setting>, value: &Value) -> Option<Value> {
        let text = value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned);
        let is_default = |known: &Setting| known.default == text;
        if text.is_empty()
            || value.is_null()
            || (name == NATIVE_SIDECARS && text == "true")
            || known.is_some_and(|known| is_of_the_chart(known.key) || is_default(known))
        {
            return None;
        }
        // Ikada reads some of Kong Mesh's variables under other names.
        if !known.is_some_and(|known| known.effective) && !name.starts_with("KMESH_") {
            self.findings.differs(NO_EFFECT, name);
            return None;
        }
        if let Some(file) = self.kuma.secret_file(&text) {
            let path = format!("/etc/ikada-secrets/{}/{}", file.secret, file.key);
            self.secrets.insert(file.secret);
            return Some(path.into());
        }
        if self.kuma.is_mounted(&text) {
            self.findings.obstacles.push(format!(
                "{name} names the file {text}, which is not from a Secret. Put it into one of \
                 controlPlane.secrets, and add the setting"
            ));
            return None;
        }
        Some(value.clone())
    }

    fn variables(&mut self) -> Map<String, Value> {
        let mut carried = Map::new();
        for variable in &self.kuma.container.env {
            let name = variable.name.as_str();
            let is_proxy = name.to_ascii_uppercase().ends_with("_PROXY");
            let is_setting = name.starts_with("KUMA_") || name.starts_with("KMESH_");
            if VARIABLES_OF_THE_CHART.contains(&name) || !(is_setting || is_proxy) {
                continue;
            }
            let is_known = |it: &&Setting| name.strip_prefix("KUMA_") == Some(it.env);
            let value = Value::from(variable.value.as_str());
            let value = if variable.value_from.is_some() {
                self.findings.obstacles.push(format!(
                    "{name} comes from another object, which the chart cannot refer to. Add its \
                     setting, or controlPlane.kdsSecret for a zone's token"
                ));
                None
            } else if is_setting {
                self.carry(name, SETTINGS.iter().find(is_known), &value)
            } else {
                Some(value)
            };
            carried.extend(value.map(|value| (name.to_owned(), value)));
        }
        if !self.kuma.container.env_from.is_empty() {
            let why = "Kuma has variables from envFrom. Add them to controlPlane.envVars";
            self.findings.obstacles.push(why.to_owned());
        }
        carried
    }

    /// Returns what Ikada needs of a section of Kuma's file.
    fn section(&mut self, prefix: &str, section: &Value) -> Map<String, Value> {
        let mut carried = Map::new();
        for (name, value) in section.as_object().into_iter().flatten() {
            let key = format!("{prefix}{name}");
            let known = SETTINGS.iter().find(|it| it.key.eq_ignore_ascii_case(&key));
            let value = if known.is_none() && value.is_object() {
                let fields = self.section(&format!("{key}."), value);
                (!fields.is_empty()).then(|| fields.into())
            } else {
                self.carry(&key, known, value)
            };
            carried.extend(value.map(|value| (name.clone(), value)));
        }
        carried
    }
}

/// Roles would replace the lists of users and groups that Kuma's operator has written.
fn keep_access_lists(config: &mut Value, variables: &Map<String, Value>, findings: &mut Findings) {
    let has_lists = config["access"]["static"].is_object()
        || variables.keys().any(|it| it.contains("_ACCESS_STATIC_"));
    let has_type = config["access"]["type"].is_string()
        || variables.keys().any(|it| it.ends_with("_ACCESS_TYPE"));

    if has_lists && !has_type {
        config["access"]["type"] = "static".into();
        findings.differs(
            "The values turn roles off, because Kuma has its own lists below access.static",
            "controlPlane.config.access.type",
        );
    }
}

fn takeover(kuma: &Kuma, findings: &mut Findings) -> Value {
    let mut secret = |path: Option<String>, key: &str| {
        let file = path.and_then(|path| kuma.secret_file(&path));
        let found = file.filter(|file| file.key == key).map(|file| file.secret);
        if found.is_none() {
            findings.obstacles.push(format!(
                "Kuma's {key} is not the key of that name in a Secret. Create such a Secret, and \
                 name it below `takeover`"
            ));
        }
        found.unwrap_or_default()
    };
    let certificate = CERT_FILES.iter().find_map(|key| kuma.setting(key));
    json!({
        "enabled": true,
        "service": kuma.service_name(),
        "tlsSecret": secret(certificate, "tls.crt"),
        "caSecret": secret(kuma.setting(CA_FILE), "ca.crt"),
    })
}

fn examine_installation(kuma: &Kuma, findings: &mut Findings) {
    let mut obstacle = |applies: bool, why: &str| {
        findings.obstacles.extend(applies.then(|| why.to_owned()));
    };
    obstacle(
        kuma.setting("mode").as_deref() == Some("global"),
        "This is a global, and a takeover replaces only a zone",
    );
    obstacle(
        kuma.setting("environment").as_deref() != Some("kubernetes"),
        "Kuma runs in Universal mode. Copy it with `ikadactl migrate`",
    );
    obstacle(
        kuma.service().is_none_or(|it| it.spec.selector.is_empty()),
        &format!(
            "There is no Service {} with a selector",
            kuma.service_name()
        ),
    );
    obstacle(
        kuma.variable("RUNTIME_KUBERNETES_INJECTOR_EBPF_ENABLED") == Some("true"),
        "Kuma redirects traffic with eBPF, which Ikada lacks",
    );
    obstacle(
        kuma.setting("dpServer.port").is_some_and(|it| it != "5678"),
        "dpServer.port must be 5678",
    );
    let name = &kuma.deployment.metadata.name;
    if kuma.autoscaled.contains(name) {
        let message = "Ikada has a fixed number of members, and no autoscaler";
        findings.differs(message, format!("deployment/{name}"));
    }
    if kuma.deployment.spec.template.spec.host_network {
        let message = "Ikada does not use the host's network, so the API server must reach the \
                       webhooks' port of Pods";
        findings.differs(message, format!("deployment/{name}"));
    }
    if let Some(service) = kuma.service().filter(|it| it.spec.kind != "ClusterIP") {
        let message = "Clients outside the cluster need controlPlane.externalService, and Ikada's \
                       CA";
        findings.differs(message, format!("service/{}", service.metadata.name));
    }
    findings.differs(
        "Ikada's API needs a token, other users than administrators need a role, and other Pods \
         reach it only over HTTPS",
        format!("ports 5681 and 5682 of service/{}", kuma.service_name()),
    );
}

/// Only the operator knows whether Prometheus uses the port.
fn report_mads(kuma: &Kuma, findings: &mut Findings) {
    if kuma
        .setting("monitoringAssignmentServer.enabled")
        .as_deref()
        == Some("false")
    {
        return;
    }
    let port = kuma.setting("monitoringAssignmentServer.port");
    findings.differs(
        "Prometheus' discovery (MADS) is closed to other Pods. If you use it, set \
         controlPlane.config.monitoringAssignmentServer.interface to 0.0.0.0, give Prometheus a \
         user token, and point it at the Service ikada-peers before you uninstall Kuma",
        format!(
            "port {} of service/{}",
            port.as_deref().unwrap_or("5676"),
            kuma.service_name()
        ),
    );
}

fn report_scraping(kuma: &Kuma, findings: &mut Findings) {
    if let Some(service) = kuma.service()
        && let Some(scrape) = service.metadata.annotations.get("prometheus.io/scrape")
        && scrape == "true"
    {
        findings.differs(
            "Ikada's Services lack the annotation prometheus.io/scrape. If you rely on it, scrape \
             port 5680 of the Service ikada-peers with a user token, or set \
             controlPlane.config.diagnostics.publicMetrics",
            format!("service/{}", service.metadata.name),
        );
    }
}

/// Kuma's chart puts pull secrets on the ServiceAccounts, and a patch may put them on the Pods.
fn pull_secrets(kuma: &Kuma) -> BTreeSet<String> {
    let deployments = [
        Some(&kuma.deployment),
        kuma.zone_proxy("ingress"),
        kuma.zone_proxy("egress"),
    ];
    let mut secrets = Vec::new();
    for deployment in deployments.into_iter().flatten() {
        let pod = &deployment.spec.template.spec;
        secrets.extend_from_slice(&pod.image_pull_secrets);
        if let Some(account) = kuma.object("ServiceAccount", &pod.service_account_name) {
            secrets.extend(lenient::read::<ServiceAccount>(account).image_pull_secrets);
        }
    }
    secrets.into_iter().map(|secret| secret.name).collect()
}

fn add_placement(section: &mut Value, pod: &PodSpec) {
    section["nodeSelector"] = json!(pod.node_selector);
    section["tolerations"] = json!(pod.tolerations);
    section["priorityClassName"] = json!(pod.priority_class_name);
    if let Some(affinity) = &pod.affinity.node_affinity {
        section["nodeAffinity"] = affinity.clone();
    }
}

/// `kind` is `ingress` or `egress`.
fn zone_proxy(
    kuma: &Kuma,
    release: Option<&Release>,
    kind: &str,
    findings: &mut Findings,
) -> Option<Value> {
    let deployment = kuma.zone_proxy(kind)?;
    let pod = &deployment.spec.template.metadata;
    let service = kuma.services.iter().find(|service| {
        let selector = &service.spec.selector;
        let mut pairs = selector.iter();
        !selector.is_empty() && pairs.all(|(key, value)| pod.labels.get(key) == Some(value))
    })?;
    let subject = format!("deployment/{}", deployment.metadata.name);
    if kind == "ingress" {
        let message = "Ikada's ingress runs beside Kuma's with a new address, which other zones \
                       must be able to reach. Remove a fixed address or DNS name from \
                       ingress.service.annotations";
        findings.differs(message, &subject);
    }
    if pod
        .annotations
        .contains_key("kuma.io/ingress-public-address")
    {
        let message = "This public address leads to Kuma's Service. Give Ikada's ingress another \
                       in ingress.annotations";
        findings.differs(message, &subject);
    }
    if kuma.autoscaled.contains(&deployment.metadata.name) {
        let message = "Ikada's zone proxies have a fixed number of Pods, and no autoscaler";
        findings.differs(message, &subject);
    }
    unused::report_zone_proxy(kuma, deployment, service, findings);

    let of_release = release.map(|it| it.service_annotations(&service.metadata.name));
    let annotations = balancer::annotations(service, &of_release.unwrap_or_default(), findings);
    let mut values = json!({
        "enabled": true,
        "replicas": deployment.spec.replicas.max(1),
        "service": {"type": service.spec.kind, "annotations": annotations},
    });
    let ranges = &service.spec.load_balancer_source_ranges;
    if !ranges.is_empty() {
        values["service"]["loadBalancerSourceRanges"] = json!(ranges);
    }
    add_placement(&mut values, &deployment.spec.template.spec);
    Some(values)
}

fn cni(kuma: &Kuma, findings: &mut Findings) -> Option<Value> {
    let is_on = kuma.setting("runtime.kubernetes.injector.cniEnabled");
    is_on.filter(|is_on| is_on == "true")?;
    findings.differs(
        "Kuma's CNI plugin redirects all Pods until the takeover ends, and Ikada's from then on. \
         Ikada neither sets nor removes the taint NodeReadiness, and does not support Multus",
        "cni.enabled",
    );
    let mut values = json!({"enabled": true});
    let installers = kuma.cni.iter();
    for volume in installers.flat_map(|installer| &installer.spec.template.spec.volumes) {
        let key = match volume.name.as_str() {
            "cni-bin-dir" => "binDir",
            "cni-net-dir" => "confDir",
            _ => continue,
        };
        if let Some(directory) = &volume.host_path {
            values[key] = directory.path.as_str().into();
        }
    }
    Some(values)
}

pub fn of(kuma: &Kuma, release: Option<&Release>, findings: &mut Findings) -> Value {
    examine_installation(kuma, findings);
    report_mads(kuma, findings);
    report_scraping(kuma, findings);
    unused::report_control_plane(kuma, findings);

    let mut settings = Settings {
        kuma,
        findings,
        secrets: BTreeSet::new(),
    };
    let variables = settings.variables();
    let mut config = Value::from(settings.section("", &kuma.config));
    keep_access_lists(&mut config, &variables, settings.findings);
    let pod = &kuma.deployment.spec.template.spec;
    let mut values = json!({
        "controlPlane": {
            "zone": kuma.zone(),
            "kdsGlobalAddress": kuma.setting("multizone.zone.globalAddress").unwrap_or_default(),
            "config": config,
            "envVars": variables,
            "secrets": settings.secrets,
        },
    });
    add_placement(&mut values["controlPlane"], pod);
    let secrets = pull_secrets(kuma);
    if !secrets.is_empty() {
        values["global"] = json!({"imagePullSecrets": secrets});
    }

    // Kuma's Service keeps its target port.
    let port = kuma.setting("runtime.kubernetes.admissionServer.port");
    if let Some(port) = port.and_then(|port| port.parse::<u16>().ok()) {
        values["controlPlane"]["webhookPort"] = port.into();
    }
    values["takeover"] = takeover(kuma, findings);
    for (key, section) in [
        ("ingress", zone_proxy(kuma, release, "ingress", findings)),
        ("egress", zone_proxy(kuma, release, "egress", findings)),
        ("cni", cni(kuma, findings)),
    ] {
        if let Some(section) = section {
            values[key] = section;
        }
    }
    values
}

/// Kuma always deploys gateways and serves Gateway API, and the chart only on request.
pub fn add_gateways(values: &mut Value, objects: &[Value], findings: &mut Findings) {
    let message = "A gateway's Pods stay as Kuma has deployed them, until you annotate its \
                   Deployment with ikada.io/replace-proxies=true or end the takeover";
    for object in objects {
        let metadata = ikada_k8s_resources::Metadata::of(object);
        let is_instance = object["kind"] == "MeshGatewayInstance";
        let mut labels = metadata.labels.keys();
        if is_instance || labels.any(|key| key.starts_with("gateways.kuma.io/")) {
            values["gateways"] = json!({"enabled": true});
        }
        if is_instance {
            let subject = format!("deployment/{} in {}", metadata.name, metadata.namespace);
            findings.differs(message, subject);
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A zone with a global, an ingress and the CNI plugin, and with further variables.
    pub fn kuma(further: &[Value]) -> Kuma {
        let tls = "/var/run/secrets/kuma.io/tls-cert";
        let variables = [
            ("ENVIRONMENT", "kubernetes"),
            ("API_SERVER_READ_ONLY", "true"),
            ("GENERAL_TLS_CERT_FILE", &format!("{tls}/tls.crt")),
            (
                "RUNTIME_KUBERNETES_INJECTOR_CA_CERT_FILE",
                &format!("{tls}/ca.crt"),
            ),
            ("RUNTIME_KUBERNETES_INJECTOR_CNI_ENABLED", "true"),
            ("RUNTIME_KUBERNETES_NODE_TAINT_CONTROLLER_ENABLED", "true"),
            ("MULTIZONE_ZONE_NAME", "east"),
            ("MULTIZONE_ZONE_GLOBAL_ADDRESS", "grpcs://global:5685"),
            ("MULTIZONE_ZONE_KDS_ROOT_CA_FILE", "/kds/ca.crt"),
        ]
        .map(|(name, value)| json!({"name": format!("KUMA_{name}"), "value": value}));
        let container = json!({
            "env": ([&variables[..], further].concat()),
            "volumeMounts": [
                {"name": "tls", "mountPath": format!("{tls}/tls.crt"), "subPath": "tls.crt"},
                {"name": "ca", "mountPath": format!("{tls}/ca.crt"), "subPath": "ca.crt"},
                {"name": "kds", "mountPath": "/kds"},
                {"name": "files", "mountPath": "/files/"},
            ],
        });
        let deployment = |name: &str, template: Value| {
            let spec = json!({"replicas": 3, "template": template});
            lenient::read(&json!({"metadata": {"name": name}, "spec": spec}))
        };
        let renamed = json!({"key": "a", "path": "ca.crt"});
        let volumes = json!([
            {"name": "tls", "secret": {"secretName": "own-tls"}},
            {"name": "ca", "secret": {"secretName": "own-ca"}},
            {"name": "kds", "secret": {"secretName": "kds", "items": [renamed]}},
            {"name": "files", "configMap": {"name": "files"}},
        ]);
        let ingress = json!({
            "labels": {"app": "kuma-ingress"},
            "annotations": {"kuma.io/ingress": "enabled"},
        });
        let service = |name: &str, kind: &str| {
            let annotations = json!({"meta.helm.sh/release-name": "kuma", "internal": "true"});
            lenient::read(&json!({
                "metadata": {"name": name, "annotations": annotations},
                "spec": {"type": kind, "selector": {"app": name}},
            }))
        };
        let binaries = json!([{"name": "cni-bin-dir", "hostPath": {"path": "/home/bin"}}]);
        Kuma {
            deployment: deployment("kuma-control-plane", json!({"spec": {"volumes": volumes}})),
            container: lenient::read(&container),
            config: json!({"dnsServer": {"domain": "corp", "unheardOf": 1}, "mode": "zone"}),
            deployments: vec![deployment("kuma-ingress", json!({"metadata": ingress}))],
            services: vec![
                service("kuma-control-plane", "ClusterIP"),
                service("kuma-ingress", "NodePort"),
            ],
            cni: Some(deployment(
                "kuma-cni-node",
                json!({"spec": {"volumes": binaries}}),
            )),
            ..Kuma::default()
        }
    }

    #[test]
    fn the_values_continue_a_zone_with_a_global_an_ingress_and_the_cni_plugin() {
        let mut findings = Findings::default();
        let values = of(&kuma(&[]), None, &mut findings);
        assert_eq!(findings.obstacles, [""; 0]);
        for (path, expected) in [
            ("/takeover/tlsSecret", json!("own-tls")),
            ("/takeover/caSecret", json!("own-ca")),
            ("/controlPlane/zone", json!("east")),
            (
                "/controlPlane/kdsGlobalAddress",
                json!("grpcs://global:5685"),
            ),
            ("/controlPlane/secrets", json!(["kds"])),
            (
                "/controlPlane/config",
                json!({"dnsServer": {"domain": "corp"}}),
            ),
            (
                "/controlPlane/envVars",
                json!({"KUMA_MULTIZONE_ZONE_KDS_ROOT_CA_FILE": "/etc/ikada-secrets/kds/a"}),
            ),
            ("/ingress/replicas", json!(3)),
            (
                "/ingress/service",
                json!({"type": "NodePort", "annotations": {"internal": "true"}}),
            ),
            ("/cni", json!({"enabled": true, "binDir": "/home/bin"})),
        ] {
            assert_eq!(values.pointer(path), Some(&expected), "{path}");
        }
        let ignored = findings
            .differences
            .iter()
            .find(|it| it.message == NO_EFFECT);
        assert_eq!(
            ignored.unwrap().subjects,
            [
                "KUMA_RUNTIME_KUBERNETES_NODE_TAINT_CONTROLLER_ENABLED",
                "dnsServer.unheardOf"
            ]
        );
    }

    #[test]
    fn roles_are_turned_off_only_for_kumas_own_lists() {
        let groups = json!({"name": "KUMA_ACCESS_STATIC_VIEW_STATS_GROUPS", "value": "ops"});

        let with_lists = of(&kuma(&[groups]), None, &mut Findings::default());
        let without = of(&kuma(&[]), None, &mut Findings::default());

        assert_eq!(
            with_lists["controlPlane"]["config"]["access"]["type"],
            "static"
        );
        assert_eq!(without.pointer("/controlPlane/config/access"), None);
    }

    #[test]
    fn what_the_values_cannot_continue_is_an_obstacle() {
        let variable = |name: &str, value: &str| json!({"name": name, "value": value});
        for (further, why) in [
            (variable("KUMA_MODE", "global"), "a global"),
            (variable("KUMA_DP_SERVER_PORT", "6678"), "must be 5678"),
            (
                variable("KUMA_GENERAL_TLS_CERT_FILE", "/image/tls.crt"),
                "tls.crt",
            ),
            (
                variable("KUMA_API_SERVER_HTTPS_TLS_CERT_FILE", "/files/api.crt"),
                "not from a Secret",
            ),
            (
                json!({"name": "KMESH_TOKEN", "valueFrom": {"secretKeyRef": {}}}),
                "KMESH_TOKEN",
            ),
        ] {
            let mut findings = Findings::default();
            of(&kuma(&[further]), None, &mut findings);
            let found = &findings.obstacles;
            assert!(found.len() == 1 && found[0].contains(why), "{found:?}");
        }
    }

    #[test]
    fn each_setting_of_the_chart_exists() {
        for key in OF_THE_CHART.iter().filter(|key| !key.ends_with('.')) {
            assert!(SETTINGS.iter().any(|it| it.key == *key), "{key}");
        }
    }
}
