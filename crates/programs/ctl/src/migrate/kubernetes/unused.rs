//! Reports the fields of Kuma's Deployments, Services and ServiceAccounts that the values lack.
//!
//! A field is reported unless a pattern here covers it, so an unknown field is never dropped
//! silently. A pattern is `PATH` or `PATH=VALUE`, and covers all below that path. One `*` stands
//! for any text. `pod` is short for the Pod's spec, and `main` for the container of Kuma's program.
//! The report has no values, because they may be secret.

use super::{
    Findings,
    cluster::{Deployment, Service},
    kuma::Kuma,
};
use serde_json::Value;

const MESSAGE: &str = "The values do not carry over these fields of Kuma's objects";
const POD_SPEC: &str = "spec.template.spec";
const MAIN_CONTAINERS: [&str; 3] = ["control-plane", "ingress", "egress"];

/// What Kubernetes and Helm record or assign.
const BOOKKEEPING: &str = "
    apiVersion kind status secrets metadata.name metadata.namespace metadata.uid
    metadata.generation metadata.resourceVersion metadata.managedFields metadata.finalizers
    *metadata.creationTimestamp metadata.annotations.meta.helm.sh/*
    metadata.annotations.deployment.kubernetes.io/* metadata.annotations.kubectl.kubernetes.io/*
    *.labels.app *.labels.helm.sh/chart metadata.labels.app.kubernetes.io/*
    spec.template.metadata.labels.app.kubernetes.io/* spec.template.metadata.annotations.checksum/*
    *.kubectl.kubernetes.io/restartedAt spec.clusterIP spec.clusterIPs spec.ipFamilies";
/// The defaults of Kubernetes, and those of Kuma's chart that Ikada's has an equivalent for.
const DEFAULTS: &str = "
    spec.progressDeadlineSeconds=600 spec.revisionHistoryLimit=10 spec.minReadySeconds=0
    spec.strategy.type=RollingUpdate *.maxSurge=1 *.maxSurge=25% *.maxUnavailable=0
    *.maxUnavailable=25% spec.sessionAffinity=None spec.ipFamilyPolicy=SingleStack
    spec.*TrafficPolicy=Cluster spec.allocateLoadBalancerNodePorts=true *.protocol=TCP
    pod.dnsPolicy=ClusterFirst pod.restartPolicy=Always pod.schedulerName=default-scheduler
    pod.hostNetwork=false *automountServiceAccountToken=true pod.terminationGracePeriodSeconds=30
    *.runAsNonRoot=true *.seccompProfile.type=RuntimeDefault *.readOnlyRootFilesystem=true
    main.imagePullPolicy=IfNotPresent main.terminationMessagePath=/dev/termination-log
    main.terminationMessagePolicy=File main.args[run] main.args[--log-level]=--log-level=info
    main.args[--log-output-path]=--log-output-path=";
/// What Ikada's chart has its own version of.
const REPLACED: &str = "
    spec.selector pod.serviceAccount pod.serviceAccountName pod.volumes[tmp]
    pod.affinity.podAntiAffinity.preferredDuringSchedulingIgnoredDuringExecution
    main.name main.image main.*Probe main.volumeMounts main.ports[*].containerPort
    main.ports[*].name spec.ports[*].name spec.ports[*].appProtocol";
/// What the values have for each program.
const CARRIED: &str = "
    imagePullSecrets pod.imagePullSecrets pod.nodeSelector pod.tolerations pod.priorityClassName
    pod.affinity.nodeAffinity";
/// What the preflight carries, replaces or reports elsewhere for the control plane.
const OF_CONTROL_PLANE: &str = "
    spec.replicas spec.type spec.ports[*].port spec.ports[*].targetPort pod.hostNetwork
    pod.volumes[general-tls-cert*] pod.volumes[*-control-plane-config] main.args[--config-file]
    main.envFrom main.env[KUMA_*] main.env[KMESH_*] main.env[*_PROXY] main.env[*_proxy]
    main.env[GOMEMLIMIT] main.env[GOMAXPROCS] main.resources.*.memory=256Mi
    main.resources.requests.cpu=500m metadata.annotations.prometheus.io/port=5680
    metadata.annotations.prometheus.io/scrape=true";
/// What the preflight carries or replaces of a zone proxy's Deployment.
const OF_ZONE_PROXY: &str = "
    spec.replicas *.annotations.kuma.io/ingress *.annotations.kuma.io/egress
    pod.terminationGracePeriodSeconds=40 *.runAsUser=5678 *.runAsGroup=5678
    pod.volumes[control-plane-ca] main.env[POD_NAME] main.env[POD_NAMESPACE]
    main.env[KUMA_CONTROL_PLANE_URL] main.env[KUMA_CONTROL_PLANE_CA_CERT_FILE]
    main.env[KUMA_DATAPLANE_RUNTIME_TOKEN_PATH] main.env[KUMA_DATAPLANE_PROXY_TYPE]
    main.env[KUMA_DATAPLANE_DRAIN_TIME]=30s main.env[KUMA_READINESS_PORT]=9902
    main.resources.requests.cpu=50m main.resources.requests.memory=64Mi
    main.resources.limits.cpu=1 main.resources.limits.memory=512Mi";
/// What the preflight carries or replaces of a zone proxy's Service.
const OF_ZONE_PROXY_SERVICE: &str = "
    metadata.annotations spec.type spec.loadBalancerSourceRanges *.port=10001 *.port=10002
    *.targetPort=10001 *.targetPort=10002";

/// Returns a path as the patterns write it.
fn abbreviate(path: &str) -> String {
    let mut short = path.replacen(POD_SPEC, "pod", 1);
    for name in MAIN_CONTAINERS {
        short = short.replacen(&format!("pod.containers[{name}]"), "main", 1);
    }
    short
}

fn as_text(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

fn covers(pattern: &str, path: &str, value: &Value) -> bool {
    if let Some((field, expected)) = pattern.split_once('=') {
        // A variable has its text in `value`.
        let found = value.get("value").unwrap_or(value);
        return covers(field, path, value) && as_text(found) == expected;
    }
    match pattern.split_once('*') {
        Some((start, end)) => path.starts_with(start) && path.ends_with(end),
        None => path == pattern,
    }
}

/// Names an item of a list by its flag, its name or else its position.
fn item_name(item: &Value, position: usize) -> String {
    let flag = item
        .as_str()
        .filter(|text| text.starts_with("--") || *text == "run");
    let name = flag
        .and_then(|flag| flag.split('=').next())
        .or(item["name"].as_str());
    name.map_or_else(|| position.to_string(), str::to_owned)
}

/// Adds the paths that no pattern covers. Returns whether a pattern covers any part of `value`.
fn collect(patterns: &[&str], path: &str, value: &Value, unused: &mut Vec<String>) -> bool {
    let short = abbreviate(path);
    if patterns
        .iter()
        .any(|pattern| covers(pattern, &short, value))
    {
        return true;
    }

    let start = unused.len();
    let mut is_partly_covered = false;
    match value {
        Value::Null => {}
        Value::Object(fields) => {
            for (name, field) in fields {
                let below = format!("{path}.{name}");
                is_partly_covered |=
                    collect(patterns, below.trim_start_matches('.'), field, unused);
            }
        }
        Value::Array(items) => {
            for (position, item) in items.iter().enumerate() {
                let below = format!("{path}[{}]", item_name(item, position));
                is_partly_covered |= collect(patterns, &below, item, unused);
            }
        }
        _ => unused.push(path.to_owned()),
    }

    // One line stands for a field of which nothing is used.
    if !is_partly_covered && unused.len() > start + 1 {
        unused.truncate(start);
        unused.push(path.to_owned());
    }
    is_partly_covered
}

fn report(kuma: &Kuma, kind: &'static str, name: &str, further: &str, findings: &mut Findings) {
    let Some(object) = kuma.object(kind, name) else {
        return;
    };
    let lists = [BOOKKEEPING, DEFAULTS, REPLACED, CARRIED, further];
    let patterns: Vec<&str> = lists.into_iter().flat_map(str::split_whitespace).collect();

    let mut unused = Vec::new();
    collect(&patterns, "", object, &mut unused);
    for path in unused {
        findings.differs(MESSAGE, format!("{}/{name}: {path}", kind.to_lowercase()));
    }
}

fn report_workload(kuma: &Kuma, deployment: &Deployment, further: &str, findings: &mut Findings) {
    report(
        kuma,
        "Deployment",
        &deployment.metadata.name,
        further,
        findings,
    );
    let account = &deployment.spec.template.spec.service_account_name;
    report(kuma, "ServiceAccount", account, "", findings);
}

pub fn report_control_plane(kuma: &Kuma, findings: &mut Findings) {
    report_workload(kuma, &kuma.deployment, OF_CONTROL_PLANE, findings);
    report(
        kuma,
        "Service",
        &kuma.service_name(),
        OF_CONTROL_PLANE,
        findings,
    );
}

pub fn report_zone_proxy(
    kuma: &Kuma,
    deployment: &Deployment,
    service: &Service,
    findings: &mut Findings,
) {
    report_workload(kuma, deployment, OF_ZONE_PROXY, findings);
    report(
        kuma,
        "Service",
        &service.metadata.name,
        OF_ZONE_PROXY_SERVICE,
        findings,
    );
}
