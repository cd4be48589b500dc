//! Builds the container `kuma-sidecar`.

use crate::{
    Injector, PROGRAM, Plan, SIDECAR,
    annotations::{Annotations, Strings},
    json::{field, fields, items, list, strings},
    patches,
    resources::workers,
    settings::Timing,
};
use serde_json::{Value, json};
use std::collections::BTreeMap;

pub const VOLUME: &str = "kuma-sidecar-tmp";
pub const ADMIN_PORT: &str = "kuma.io/envoy-admin-port";
const CONCURRENCY: &str = "kuma.io/sidecar-proxy-concurrency";
const CONCURRENCY_FLAG: &str = "--concurrency";
const ENV_VARS: &str = "kuma.io/sidecar-env-vars";
const TOKEN_VOLUME: &str = "kuma.io/service-account-token-volume";
const TOKEN_DIRECTORY: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const SPIRE: &str = "k8s.kuma.io/spire-support";
const SPIRE_VOLUME: &str = "kuma-spire-agent-socket";
const XDS_VARIANT: &str = "KUMA_DATAPLANE_RUNTIME_ENVOY_XDS_TRANSPORT_PROTOCOL_VARIANT";
/// The port of `ikada-dp`, unless a variable sets another.
const READINESS_PORT: u16 = 9902;

/// A probe of `/ready`. Kubernetes has its own defaults for the numbers that are 0.
fn probe(port: u16, timing: &Timing) -> Value {
    let mut probe = json!({"httpGet": {"path": "/ready", "port": port}, "successThreshold": 1});
    fields(&mut probe).extend(
        timing
            .iter()
            .filter(|(_, number)| **number > 0)
            .map(|(name, number)| (name.clone(), (*number).into())),
    );
    probe
}

impl Injector {
    pub(crate) fn admin_port(&self, given: Annotations<'_>) -> Result<u16, String> {
        Ok(given
            .number(ADMIN_PORT)?
            .filter(|port| *port != 0)
            .unwrap_or(self.settings.bootstrap.admin_port))
    }

    /// The port of `ikada-dp` that the kubelet probes. It probes Envoy if that has its admin API on
    /// a port.
    pub(crate) fn readiness_port(&self) -> Option<u16> {
        Some(self.settings.bootstrap.readiness_port)
            .filter(|_| self.settings.bootstrap.envoy_admin_unix_socket)
    }

    fn probed_port(&self, given: Annotations<'_>) -> Result<u16, String> {
        Ok(self.readiness_port().unwrap_or(self.admin_port(given)?))
    }

    fn has_spire(&self, given: Annotations<'_>) -> Result<bool, String> {
        Ok(given.switch(SPIRE)?.unwrap_or(self.settings.spire.enabled))
    }

    /// The variables, sorted by name. Those of the settings override the computed ones, and the
    /// annotation overrides both.
    fn environment(
        &self,
        mesh: &str,
        given: Annotations<'_>,
        probe_port: u16,
    ) -> Result<Vec<Value>, String> {
        let settings = &self.settings;
        let dns = &self.settings.dns;
        let text = |key| given.text(key).map(str::to_owned);
        let when = |is_set: bool, value: &dyn ToString| is_set.then(|| value.to_string());
        let drain_time = given
            .duration("kuma.io/sidecar-drain-time")?
            .map(|time| time.to_string());
        let has_coredns = dns.enabled && !dns.experimental_proxy;
        let computed = [
            (
                "KUMA_APPLICATION_PROBE_PROXY_PORT",
                Some(probe_port.to_string()),
            ),
            ("KUMA_CONTROL_PLANE_CA_CERT", Some(self.ca_pem.clone())),
            (
                "KUMA_CONTROL_PLANE_URL",
                Some(self.control_plane_url.clone()),
            ),
            (
                "KUMA_DATAPLANE_DRAIN_TIME",
                Some(drain_time.unwrap_or_else(|| settings.sidecar_container.drain_time.clone())),
            ),
            ("KUMA_DATAPLANE_MESH", Some(mesh.to_owned())),
            (
                "KUMA_DATAPLANE_RUNTIME_ENVOY_COMPONENT_LOG_LEVEL",
                text("kuma.io/envoy-component-log-level"),
            ),
            (
                "KUMA_DATAPLANE_RUNTIME_ENVOY_LOG_LEVEL",
                text("kuma.io/envoy-log-level"),
            ),
            (
                XDS_VARIANT,
                text("kuma.io/xds-transport-protocol-variant")
                    .or(when(settings.delta_xds, &"DELTA_GRPC")),
            ),
            (
                "KUMA_DATAPLANE_RUNTIME_OTEL_PIPE_ENABLED",
                when(!settings.otel_pipe_enabled, &false),
            ),
            (
                "KUMA_DATAPLANE_RUNTIME_SPIRE_SUPPORTED",
                when(self.has_spire(given)?, &true),
            ),
            (
                "KUMA_DATAPLANE_RUNTIME_TOKEN_PATH",
                Some(format!("{TOKEN_DIRECTORY}/token")),
            ),
            (
                "KUMA_DATAPLANE_RUNTIME_UNIFIED_RESOURCE_NAMING_ENABLED",
                when(settings.unified_resource_naming_enabled, &true),
            ),
            (
                "KUMA_DNS_CORE_DNS_BINARY_PATH",
                when(has_coredns, &"coredns"),
            ),
            ("KUMA_DNS_CORE_DNS_PORT", when(has_coredns, &dns.port)),
            ("KUMA_DNS_ENABLED", Some(dns.enabled.to_string())),
            ("KUMA_DNS_ENABLE_LOGGING", when(dns.enabled, &dns.logging)),
            (
                "KUMA_DNS_ENVOY_DNS_PORT",
                when(has_coredns, &dns.port.saturating_add(2)),
            ),
            (
                "KUMA_DNS_PROXY_PORT",
                when(dns.enabled && dns.experimental_proxy, &dns.port),
            ),
            (
                "KUMA_READINESS_PORT",
                when(
                    settings.bootstrap.readiness_port != READINESS_PORT,
                    &settings.bootstrap.readiness_port,
                ),
            ),
        ];
        let of_pod = [
            ("POD_NAME", "metadata.name"),
            ("POD_NAMESPACE", "metadata.namespace"),
            ("INSTANCE_IP", "status.podIP"),
        ];
        let of_pod = of_pod.into_iter().chain(
            settings
                .otel_pipe_enabled
                .then_some(("HOST_IP", "status.hostIP")),
        );
        let reference = |name, path| {
            json!({
                "name": name,
                "valueFrom": {"fieldRef": {"apiVersion": "v1", "fieldPath": path}},
            })
        };
        let mut all: BTreeMap<&str, Value> = of_pod
            .map(|(name, path)| (name, reference(name, path)))
            .collect();
        let computed = computed
            .iter()
            .filter_map(|(name, value)| Some((*name, value.as_deref()?)));
        let configured = settings
            .sidecar_container
            .env_vars
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()));
        all.extend(
            computed
                .chain(configured)
                .chain(given.map(ENV_VARS)?)
                .map(|(name, value)| (name, json!({"name": name, "value": value}))),
        );
        Ok(all.into_values().collect())
    }

    fn container(
        &self,
        mesh: &str,
        given: Annotations<'_>,
        namespace: &Value,
        probe_port: u16,
    ) -> Result<Value, String> {
        let sidecar = &self.settings.sidecar_container;
        let port = self.probed_port(given)?;
        if sidecar.image.is_empty() {
            return Err("the control plane has no image for proxies: set \
                        runtime.kubernetes.injector.sidecarContainer.image"
                .to_owned());
        }
        let mut resources = sidecar.resources.clone();
        resources
            .annotate(Annotations(&strings(&namespace["metadata"]["annotations"])))
            .map_err(|e| format!("in the namespace, {e}"))?;
        resources.annotate(given)?;
        let concurrency = given
            .number(CONCURRENCY)?
            .or(workers(resources.cpu_limit()))
            .filter(|count| *count > 0);
        let args = ["run".to_owned(), "--log-level=info".to_owned()]
            .into_iter()
            .chain(concurrency.map(|n| format!("{CONCURRENCY_FLAG}={n}")));
        let mut resources = resources.to_json();
        for (part, disk) in [("requests", "50M"), ("limits", "1G")] {
            *field(field(&mut resources, part), "ephemeral-storage") = disk.into();
        }
        Ok(json!({
            "image": sidecar.image,
            "imagePullPolicy": "IfNotPresent",
            "args": Vec::from_iter(args),
            "env": self.environment(mesh, given, probe_port)?,
            "securityContext": self.unprivileged(),
            "livenessProbe": probe(port, &sidecar.liveness_probe),
            "readinessProbe": probe(port, &sidecar.readiness_probe),
            "resources": resources,
        }))
    }

    /// The `securityContext` of a container that runs as the proxy's user.
    pub(crate) fn unprivileged(&self) -> Value {
        let sidecar = &self.settings.sidecar_container;
        json!({
            "runAsUser": sidecar.uid,
            "runAsGroup": sidecar.gid,
            "capabilities": {"drop": ["ALL"]},
            "readOnlyRootFilesystem": true,
            "allowPrivilegeEscalation": false,
        })
    }

    /// The container of a proxy that has a Pod of its own, without a name and without mounts. It
    /// needs a `/tmp` that it can write.
    ///
    /// # Errors
    /// An annotation is not valid, or the settings have no image.
    pub fn proxy_container(&self, mesh: &str, annotations: &Strings) -> Result<Value, String> {
        self.container(mesh, Annotations(annotations), &Value::Null, 0)
    }

    pub(crate) fn sidecar(
        &self,
        mesh: &str,
        given: Annotations<'_>,
        namespace: &Value,
        probe_port: u16,
    ) -> Result<Value, String> {
        let mut container = self.container(mesh, given, namespace, probe_port)?;
        *field(&mut container, "name") = SIDECAR.into();
        *field(&mut container, "startupProbe") = probe(
            self.probed_port(given)?,
            &self.settings.sidecar_container.startup_probe,
        );
        items(&mut container, "volumeMounts").push(json!({"name": VOLUME, "mountPath": "/tmp"}));
        Ok(container)
    }

    /// Adds SPIRE's socket, and services on first use.
    pub(crate) fn plan_extras(
        &self,
        plan: &mut Plan<'_>,
        given: Annotations<'_>,
    ) -> Result<(), String> {
        plan.own_variables
            .push(("IKADA_DP_LOAD_SERVICES", "on-first-use".to_owned()));
        let spire = &self.settings.spire;
        if self.has_spire(given)? {
            plan.volumes.push(
                json!({"name": SPIRE_VOLUME, "csi": {"driver": "csi.spiffe.io", "readOnly": true}}),
            );
            items(&mut plan.sidecar, "volumeMounts").push(
                json!({"name": SPIRE_VOLUME, "mountPath": spire.mount_path, "readOnly": true}),
            );
            plan.own_variables.push((
                "IKADA_DATAPLANE_RUNTIME_SPIRE_SOCKET_PATH",
                format!("{}/{}", spire.mount_path, spire.socket_file_name),
            ));
        }
        Ok(())
    }
}

/// The mount of the service account's token: the volume that the annotation names, or else that of
/// the first container that has one.
fn token_mount(spec: &Value, given: Annotations<'_>) -> Result<Option<Value>, String> {
    let Some(name) = given.text(TOKEN_VOLUME) else {
        let mut mounts = list(&spec["containers"])
            .iter()
            .flat_map(|container| list(&container["volumeMounts"]));
        return Ok(mounts
            .find(|mount| mount["mountPath"] == TOKEN_DIRECTORY)
            .cloned());
    };
    if !list(&spec["volumes"])
        .iter()
        .any(|volume| volume["name"] == name)
    {
        return Err(format!(
            "volume ({name}) specified for {TOKEN_VOLUME} but volume does not exist in pod spec"
        ));
    }
    Ok(Some(
        json!({"name": name, "mountPath": TOKEN_DIRECTORY, "readOnly": true}),
    ))
}

fn is_concurrency(argument: &Value) -> bool {
    argument
        .as_str()
        .is_some_and(|argument| argument.starts_with(CONCURRENCY_FLAG))
}

/// Makes the number of workers follow a CPU limit that a patch has changed, unless the patch or a
/// variable sets that number.
fn follow_limit(before: &Value, patched: &mut Value) {
    let flags = |container: &Value| -> Vec<Value> {
        list(&container["args"])
            .iter()
            .filter(|argument| is_concurrency(argument))
            .cloned()
            .collect()
    };
    let is_variable = |variable: &Value| {
        variable["name"]
            .as_str()
            .is_some_and(|name| name.ends_with("_DATAPLANE_RUNTIME_CONCURRENCY"))
    };
    let limit = &patched["resources"]["limits"]["cpu"];
    if *limit == before["resources"]["limits"]["cpu"]
        || flags(before) != flags(patched)
        || list(&patched["env"]).iter().any(is_variable)
    {
        return;
    }
    let count = workers(
        &limit
            .as_str()
            .map_or_else(|| limit.to_string(), str::to_owned),
    );
    let args = items(patched, "args");
    args.retain(|argument| !is_concurrency(argument));
    args.extend(count.map(|count| format!("{CONCURRENCY_FLAG}={count}").into()));
}

/// The sidecar of a plan for the Pod with this `spec`.
pub fn finish(plan: &Plan<'_>, spec: &Value, given: Annotations<'_>) -> Result<Value, String> {
    let mut sidecar = plan.sidecar.clone();
    items(&mut sidecar, "volumeMounts").extend(token_mount(spec, given)?);
    let mut sidecar = patches::apply(sidecar, &plan.patches, "sidecarPatch")?;
    if given.text(CONCURRENCY).is_none() {
        follow_limit(&plan.sidecar, &mut sidecar);
    }
    let variables = items(&mut sidecar, "env");
    for (name, value) in &plan.own_variables {
        if !variables.iter().any(|variable| variable["name"] == *name) {
            variables.push(json!({"name": name, "value": value}));
        }
    }
    *field(&mut sidecar, "restartPolicy") = "Always".into();
    // The kubelet runs the hook when the Pod begins to end, and stops the sidecar only after the
    // application.
    *field(&mut sidecar, "lifecycle") =
        json!({"preStop": {"exec": {"command": [PROGRAM, "drain"]}}});
    Ok(sidecar)
}
