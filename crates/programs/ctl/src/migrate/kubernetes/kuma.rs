//! Kuma's installation, as its objects show it.

use super::cluster::{Cluster, Container, Data, Deployment, Service, Volume};
use crate::base::lenient;
use anyhow::{Context, Result};
use ikada_config::SETTINGS;
use ikada_model::yaml;
use serde_json::Value;

/// The settings that say where Kuma's certificate is, each before the one that it overrides.
pub const CERT_FILES: [&str; 2] = ["dpServer.tlsCertFile", "general.tlsCertFile"];
pub const CA_FILE: &str = "runtime.kubernetes.injector.caCertFile";

#[derive(Default)]
pub struct Kuma {
    pub deployment: Deployment,
    pub container: Container,
    /// Its configuration file.
    pub config: Value,
    /// The Deployments and the Services of its namespace.
    pub deployments: Vec<Deployment>,
    pub services: Vec<Service>,
    /// The DaemonSet that installs its CNI plugin.
    pub cni: Option<Deployment>,
    /// The names of the workloads that have an autoscaler.
    pub autoscaled: Vec<String>,
    /// The Deployments, Services and ServiceAccounts of its namespace, with all their fields.
    pub objects: Vec<Value>,
}

/// A key of a Secret.
pub struct SecretFile {
    pub secret: String,
    pub key: String,
}

fn of_kind<'a>(objects: &'a [Value], kind: &'static str) -> impl Iterator<Item = &'a Value> {
    objects.iter().filter(move |object| object["kind"] == kind)
}

impl Kuma {
    pub fn read(cluster: &Cluster, name: &str) -> Result<Kuma> {
        let objects: Vec<Value> = cluster.list(&["deployments,services,serviceaccounts"])?;
        let deployments: Vec<Deployment> =
            of_kind(&objects, "Deployment").map(lenient::read).collect();
        let deployment = deployments.iter().find(|it| it.metadata.name == name);
        let deployment = deployment.cloned().with_context(|| {
            format!(
                "there is no Deployment {name} in {}: see --namespace and --deployment",
                cluster.namespace
            )
        })?;
        let containers = &deployment.spec.template.spec.containers;
        let container = containers.iter().find(|it| it.name == "control-plane");
        let autoscalers: Vec<Value> = cluster.list(&["horizontalpodautoscalers"])?;
        let mut kuma = Kuma {
            container: container
                .cloned()
                .with_context(|| format!("the Deployment {name} has no container control-plane"))?,
            autoscaled: autoscalers
                .iter()
                .map(|it| lenient::read(&it["spec"]["scaleTargetRef"]["name"]))
                .collect(),
            services: of_kind(&objects, "Service").map(lenient::read).collect(),
            objects,
            deployment,
            deployments,
            ..Kuma::default()
        };
        kuma.config = kuma.read_config(cluster)?;
        let daemon_sets: Vec<Deployment> = cluster.list_all("daemonsets")?;
        let installer = format!("{}-cni-node", kuma.prefix());
        kuma.cni = daemon_sets
            .into_iter()
            .find(|it| it.metadata.name == installer);
        Ok(kuma)
    }

    fn read_config(&self, cluster: &Cluster) -> Result<Value> {
        let mut arguments = self.container.args.iter();
        let Some(path) = arguments.find_map(|it| it.strip_prefix("--config-file=")) else {
            return Ok(Value::Null);
        };
        let maps: Vec<Data> = cluster.list(&["configmaps"])?;
        let text = self.mounted(path).and_then(|(volume, file)| {
            let name = &volume.config_map.as_ref()?.name;
            let map = maps.iter().find(|map| map.metadata.name == *name)?;
            map.data.get(file)
        });
        let text = text.with_context(|| format!("no ConfigMap has Kuma's file {path}"))?;
        yaml::parse(text).with_context(|| format!("cannot read Kuma's file {path}"))
    }

    pub fn object(&self, kind: &'static str, name: &str) -> Option<&Value> {
        of_kind(&self.objects, kind).find(|object| object["metadata"]["name"] == name)
    }

    /// The Deployment of its zone proxy. `kind` is `ingress` or `egress`.
    pub fn zone_proxy(&self, kind: &str) -> Option<&Deployment> {
        let annotation = format!("kuma.io/{kind}");
        self.deployments.iter().find(|deployment| {
            let annotations = &deployment.spec.template.metadata.annotations;
            let is_on = annotations
                .get(&annotation)
                .is_some_and(|it| it == "enabled");
            is_on && !deployment.metadata.name.starts_with("ikada-")
        })
    }

    /// The start of the names in Kuma's chart, such as `kuma` or `kong-mesh`.
    pub fn prefix(&self) -> &str {
        let name = &self.deployment.metadata.name;
        name.strip_suffix("-control-plane").unwrap_or(name)
    }

    /// The value of `KUMA_NAME`, unless it is empty.
    pub fn variable(&self, name: &str) -> Option<&str> {
        let mut variables = self.container.env.iter();
        let found = variables.rfind(|it| it.name.strip_prefix("KUMA_") == Some(name))?;
        Some(found.value.as_str()).filter(|value| !value.is_empty())
    }

    /// The value that a variable or the file gives to a setting which Ikada has too.
    pub fn setting(&self, key: &str) -> Option<String> {
        let known = SETTINGS.iter().find(|setting| setting.key == key)?;
        let of_file = || match crate::migrate::settings::find(&self.config, key)? {
            Value::Null => None,
            Value::String(text) => Some(text.clone()).filter(|text| !text.is_empty()),
            other => Some(other.to_string()),
        };
        self.variable(known.env).map(str::to_owned).or_else(of_file)
    }

    pub fn zone(&self) -> String {
        let name = self.setting("multizone.zone.name");
        name.unwrap_or_else(|| "default".to_owned())
    }

    pub fn service_name(&self) -> String {
        let name = self.setting("runtime.kubernetes.controlPlaneServiceName");
        name.unwrap_or_else(|| "kuma-control-plane".to_owned())
    }

    pub fn service(&self) -> Option<&Service> {
        let name = self.service_name();
        self.services.iter().find(|it| it.metadata.name == name)
    }

    /// The volume that has a file of the container, and the file's path in it.
    fn mounted<'a>(&'a self, path: &'a str) -> Option<(&'a Volume, &'a str)> {
        let volumes = &self.deployment.spec.template.spec.volumes;
        self.container.volume_mounts.iter().find_map(|mount| {
            let file = match path.strip_prefix(mount.mount_path.trim_end_matches('/'))? {
                "" => mount.sub_path.as_str(),
                below => below.strip_prefix('/')?,
            };
            let volume = volumes.iter().find(|volume| volume.name == mount.name)?;
            Some((volume, file))
        })
    }

    pub fn is_mounted(&self, path: &str) -> bool {
        self.mounted(path).is_some_and(|(volume, _)| {
            volume.secret.is_some() || volume.config_map.is_some() || volume.host_path.is_some()
        })
    }

    pub fn secret_file(&self, path: &str) -> Option<SecretFile> {
        let (volume, file) = self.mounted(path)?;
        let source = volume.secret.as_ref()?;
        let item = source.items.iter().find(|item| item.path == file);
        Some(SecretFile {
            secret: source.secret_name.clone(),
            key: item.map_or(file, |item| &item.key).to_owned(),
        })
    }
}
