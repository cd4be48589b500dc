//! Builds the container `kuma-sidecar`.

use crate::{
    InjectError, Injector, Plan, SIDECAR,
    containers::{
        CA_DIRECTORY, CA_VARIABLE, PULL_POLICY, STATE_DIRECTORY, STATE_VARIABLE, read_only_mount,
        tmp_mount, variable,
    },
    resources::workers,
    settings::ProbeTiming,
};
use ikada_k8s_annotations::{
    ADMIN_PORT, CONCURRENCY, DRAIN_TIME, ENV_VARS, ENVOY_COMPONENT_LOG_LEVEL, ENVOY_LOG_LEVEL,
    SPIRE_SUPPORT, XDS_VARIANT,
};
use ikada_model::Labels;
use k8s_openapi::{
    api::core::v1::{
        CSIVolumeSource, Capabilities, Container, EnvVar, EnvVarSource, HTTPGetAction,
        ObjectFieldSelector, Probe, SecurityContext, Volume,
    },
    apimachinery::pkg::{
        api::resource::Quantity, apis::meta::v1::ObjectMeta, util::intstr::IntOrString,
    },
};
use std::collections::BTreeMap;

pub const VOLUME: &str = "kuma-sidecar-tmp";
pub const CONCURRENCY_FLAG: &str = "--concurrency";
pub const TOKEN_DIRECTORY: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const SPIRE_VOLUME: &str = "kuma-spire-agent-socket";
/// `ikada-dp` reports its readiness on this port, unless a variable sets another.
const DEFAULT_READINESS_PORT: u16 = 9902;

/// Builds a probe of `/ready`. Kubernetes has its own defaults for the numbers that are 0.
fn probe(port: u16, timing: &ProbeTiming) -> Probe {
    let positive = |number: u32| (number > 0).then(|| i32::try_from(number).unwrap_or(i32::MAX));
    Probe {
        http_get: Some(HTTPGetAction {
            path: Some("/ready".to_owned()),
            port: IntOrString::Int(port.into()),
            ..Default::default()
        }),
        initial_delay_seconds: positive(timing.initial_delay_seconds),
        timeout_seconds: positive(timing.timeout_seconds),
        period_seconds: positive(timing.period_seconds),
        success_threshold: positive(timing.success_threshold.max(1)),
        failure_threshold: positive(timing.failure_threshold),
        ..Default::default()
    }
}

/// A container's variables, sorted by name. The last value of a name wins.
#[derive(Default)]
struct Environment(BTreeMap<String, EnvVar>);

impl Environment {
    fn set(&mut self, name: &str, value: impl ToString) {
        self.0.insert(name.to_owned(), variable(name, value));
    }

    /// Takes the value from a field of the Pod, through the downward API.
    fn set_from_pod(&mut self, name: &str, path: &str) {
        let field = ObjectFieldSelector {
            api_version: Some("v1".to_owned()),
            field_path: path.to_owned(),
        };
        let variable = EnvVar {
            name: name.to_owned(),
            value_from: Some(EnvVarSource {
                field_ref: Some(field),
                ..Default::default()
            }),
            ..Default::default()
        };
        self.0.insert(name.to_owned(), variable);
    }
}

impl Injector {
    pub(crate) fn admin_port(&self, annotations: &Labels) -> Result<u16, InjectError> {
        let port = ADMIN_PORT.get(annotations)?.filter(|port| *port != 0);
        Ok(port.unwrap_or(self.settings.bootstrap.admin_port))
    }

    /// The port of `ikada-dp` that the kubelet probes. It probes Envoy if that has its admin API on
    /// a port.
    pub(crate) fn readiness_port(&self) -> Option<u16> {
        let bootstrap = &self.settings.bootstrap;
        bootstrap
            .envoy_admin_unix_socket
            .then_some(bootstrap.readiness_port)
    }

    fn probed_port(&self, annotations: &Labels) -> Result<u16, InjectError> {
        Ok(self
            .readiness_port()
            .unwrap_or(self.admin_port(annotations)?))
    }

    fn has_spire(&self, annotations: &Labels) -> Result<bool, InjectError> {
        Ok(SPIRE_SUPPORT
            .get(annotations)?
            .unwrap_or(self.settings.spire.enabled))
    }

    /// Returns the variables. Those of the settings override the computed ones, and the annotation
    /// overrides both.
    fn environment(
        &self,
        mesh: &str,
        annotations: &Labels,
        probe_port: u16,
    ) -> Result<Vec<EnvVar>, InjectError> {
        let settings = &self.settings;
        let drain_time = match DRAIN_TIME.get(annotations)? {
            Some(time) => time.to_string(),
            None => settings.sidecar_container.drain_time.clone(),
        };
        let mut env = Environment::default();
        env.set_from_pod("POD_NAME", "metadata.name");
        env.set_from_pod("POD_NAMESPACE", "metadata.namespace");
        env.set_from_pod("INSTANCE_IP", "status.podIP");
        env.set("KUMA_APPLICATION_PROBE_PROXY_PORT", probe_port);
        env.set("KUMA_CONTROL_PLANE_CA_CERT", &self.ca_pem);
        env.set("KUMA_CONTROL_PLANE_URL", &self.control_plane_url);
        env.set("KUMA_DATAPLANE_DRAIN_TIME", drain_time);
        env.set("KUMA_DATAPLANE_MESH", mesh);
        env.set(
            "KUMA_DATAPLANE_RUNTIME_TOKEN_PATH",
            format!("{TOKEN_DIRECTORY}/token"),
        );
        if let Some(levels) = ENVOY_COMPONENT_LOG_LEVEL.text(annotations) {
            env.set("KUMA_DATAPLANE_RUNTIME_ENVOY_COMPONENT_LOG_LEVEL", levels);
        }
        if let Some(level) = ENVOY_LOG_LEVEL.text(annotations) {
            env.set("KUMA_DATAPLANE_RUNTIME_ENVOY_LOG_LEVEL", level);
        }
        let default_variant = settings.delta_xds.then_some("DELTA_GRPC");
        if let Some(variant) = XDS_VARIANT.text(annotations).or(default_variant) {
            env.set(
                "KUMA_DATAPLANE_RUNTIME_ENVOY_XDS_TRANSPORT_PROTOCOL_VARIANT",
                variant,
            );
        }
        if settings.otel_pipe_enabled {
            env.set_from_pod("HOST_IP", "status.hostIP");
        } else {
            env.set("KUMA_DATAPLANE_RUNTIME_OTEL_PIPE_ENABLED", false);
        }
        if self.has_spire(annotations)? {
            env.set("KUMA_DATAPLANE_RUNTIME_SPIRE_SUPPORTED", true);
        }
        if settings.unified_resource_naming_enabled {
            env.set(
                "KUMA_DATAPLANE_RUNTIME_UNIFIED_RESOURCE_NAMING_ENABLED",
                true,
            );
        }
        if settings.bootstrap.readiness_port != DEFAULT_READINESS_PORT {
            env.set("KUMA_READINESS_PORT", settings.bootstrap.readiness_port);
        }
        self.set_dns_variables(&mut env);

        let annotated = ENV_VARS.get(annotations)?.unwrap_or_default();
        for (name, value) in settings.sidecar_container.env_vars.iter().chain(&annotated) {
            env.set(name, value);
        }
        Ok(env.0.into_values().collect())
    }

    fn set_dns_variables(&self, env: &mut Environment) {
        let dns = &self.settings.dns;
        env.set("KUMA_DNS_ENABLED", dns.enabled);
        if !dns.enabled {
            return;
        }
        env.set("KUMA_DNS_ENABLE_LOGGING", dns.logging);
        if dns.experimental_proxy {
            env.set("KUMA_DNS_PROXY_PORT", dns.port);
        } else {
            env.set("KUMA_DNS_CORE_DNS_BINARY_PATH", "coredns");
            env.set("KUMA_DNS_CORE_DNS_PORT", dns.port);
            env.set("KUMA_DNS_ENVOY_DNS_PORT", dns.port.saturating_add(2));
        }
    }

    fn container(
        &self,
        mesh: &str,
        annotations: &Labels,
        namespace: &ObjectMeta,
        probe_port: u16,
    ) -> Result<Container, InjectError> {
        let sidecar = &self.settings.sidecar_container;
        let port = self.probed_port(annotations)?;
        if sidecar.image.is_empty() {
            return Err(InjectError::NoImage);
        }
        let mut resources = sidecar.resources.clone();
        resources
            .annotate(&namespace.annotations)
            .map_err(|error| InjectError::Namespace(Box::new(error)))?;
        resources.annotate(annotations)?;

        let mut args = vec!["run".to_owned(), "--log-level=info".to_owned()];
        let concurrency = CONCURRENCY
            .get(annotations)?
            .or(workers(resources.cpu_limit()));
        if let Some(count @ 1..) = concurrency {
            args.push(format!("{CONCURRENCY_FLAG}={count}"));
        }
        let mut resources = resources.requirements();
        for (amounts, disk) in [
            (&mut resources.requests, "50M"),
            (&mut resources.limits, "1G"),
        ] {
            amounts
                .get_or_insert_default()
                .insert("ephemeral-storage".to_owned(), Quantity(disk.to_owned()));
        }
        Ok(Container {
            image: Some(sidecar.image.clone()),
            image_pull_policy: Some(PULL_POLICY.to_owned()),
            args: Some(args),
            env: Some(self.environment(mesh, annotations, probe_port)?),
            security_context: Some(self.unprivileged()),
            liveness_probe: Some(probe(port, &sidecar.liveness_probe)),
            readiness_probe: Some(probe(port, &sidecar.readiness_probe)),
            resources: Some(resources),
            ..Default::default()
        })
    }

    /// The `securityContext` of a container that runs as the proxy's user.
    pub(crate) fn unprivileged(&self) -> SecurityContext {
        let sidecar = &self.settings.sidecar_container;
        SecurityContext {
            run_as_user: Some(sidecar.uid.into()),
            run_as_group: Some(sidecar.gid.into()),
            capabilities: Some(Capabilities {
                add: None,
                drop: Some(vec!["ALL".to_owned()]),
            }),
            read_only_root_filesystem: Some(true),
            allow_privilege_escalation: Some(false),
            ..Default::default()
        }
    }

    /// The container of a proxy that has a Pod of its own, without a name and without mounts. It
    /// needs a `/tmp` that it can write, and a volume at `/var/lib/ikada-dp`.
    ///
    /// # Errors
    /// An annotation is not valid, or the settings have no image.
    pub fn proxy_container(
        &self,
        mesh: &str,
        annotations: &Labels,
    ) -> Result<Container, InjectError> {
        let mut container = self.container(mesh, annotations, &ObjectMeta::default(), 0)?;
        // Such a proxy gets no DNS records. With DNS on, its readiness would wait for them.
        let env = container.env.get_or_insert_default();
        env.retain(|variable| !variable.name.starts_with("KUMA_DNS_"));
        env.push(variable("KUMA_DNS_ENABLED", false));
        for (name, directory) in [
            (STATE_VARIABLE, STATE_DIRECTORY),
            (CA_VARIABLE, CA_DIRECTORY),
        ] {
            if env.iter().all(|variable| variable.name != name) {
                env.push(variable(name, directory));
            }
        }
        Ok(container)
    }

    pub(crate) fn sidecar(
        &self,
        mesh: &str,
        annotations: &Labels,
        namespace: &ObjectMeta,
        probe_port: u16,
    ) -> Result<Container, InjectError> {
        let container = self.container(mesh, annotations, namespace, probe_port)?;
        let timing = &self.settings.sidecar_container.startup_probe;
        Ok(Container {
            name: SIDECAR.to_owned(),
            startup_probe: Some(probe(self.probed_port(annotations)?, timing)),
            volume_mounts: Some(vec![tmp_mount(VOLUME)]),
            ..container
        })
    }

    /// Mounts the socket of SPIRE's agent, if the Pod uses SPIRE.
    pub(crate) fn plan_spire(
        &self,
        plan: &mut Plan<'_>,
        annotations: &Labels,
    ) -> Result<(), InjectError> {
        if !self.has_spire(annotations)? {
            return Ok(());
        }
        let spire = &self.settings.spire;
        plan.volumes.push(Volume {
            name: SPIRE_VOLUME.to_owned(),
            csi: Some(CSIVolumeSource {
                driver: "csi.spiffe.io".to_owned(),
                read_only: Some(true),
                ..Default::default()
            }),
            ..Default::default()
        });
        let mounts = plan.sidecar.volume_mounts.get_or_insert_default();
        mounts.push(read_only_mount(SPIRE_VOLUME, &spire.mount_path));
        plan.own_variables.push((
            "IKADA_DATAPLANE_RUNTIME_SPIRE_SOCKET_PATH",
            format!("{}/{}", spire.mount_path, spire.socket_file_name),
        ));
        Ok(())
    }
}
