//! Runs `kubectl`, which knows the operator's credentials. The types have the fields that a
//! takeover reads.

use crate::base::{lenient, progress};
use anyhow::{Context, Result, ensure};
use ikada_model::Labels;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use std::{
    io::{Seek, Write},
    process::{Command, Output, Stdio},
};

pub struct Cluster {
    /// The system namespace.
    pub namespace: String,
}

fn kubectl(arguments: &[&str], input: Stdio) -> Result<Value> {
    // A credential plugin may ask for a code on the terminal, whenever its token has expired.
    let _pause = progress::pause();
    let done = Command::new("kubectl")
        .args(arguments)
        .arg("--output=json")
        .stdin(input)
        .output()
        .context("cannot run kubectl")?;
    serde_json::from_str(&printed(arguments, done)?).context("kubectl did not print JSON")
}

fn printed(arguments: &[&str], done: Output) -> Result<String> {
    ensure!(
        done.status.success(),
        "`kubectl {}` failed: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&done.stderr).trim()
    );
    String::from_utf8(done.stdout).context("kubectl did not print text")
}

fn items_of<T: DeserializeOwned + Default>(list: &Value) -> Result<Vec<T>> {
    let items = list["items"].as_array();
    let items = items.context("kubectl did not print a list")?;
    Ok(items.iter().map(lenient::read).collect())
}

impl Cluster {
    fn items<T: DeserializeOwned + Default>(arguments: &[&str]) -> Result<Vec<T>> {
        items_of(&kubectl(&[&["get"], arguments].concat(), Stdio::null())?)
    }

    /// A `kubectl` in the system namespace, which ends when it is dropped.
    pub fn command(&self, arguments: &[&str]) -> tokio::process::Command {
        let mut command = tokio::process::Command::new("kubectl");
        command.arg(format!("--namespace={}", self.namespace));
        command
            .args(arguments)
            .stdin(Stdio::null())
            .kill_on_drop(true);
        command
    }

    /// Returns what `kubectl` prints.
    pub async fn run(&self, arguments: &[&str]) -> Result<String> {
        let _pause = progress::pause();
        let done = self.command(arguments).output().await;
        printed(arguments, done.context("cannot run kubectl")?)
    }

    /// [`Cluster::list`] for a wait, which a timeout or a signal may cancel.
    pub async fn poll<T: DeserializeOwned + Default>(&self, arguments: &[&str]) -> Result<Vec<T>> {
        let text = self
            .run(&[&["get", "--output=json"], arguments].concat())
            .await?;
        items_of(&serde_json::from_str(&text)?)
    }

    /// Applies a merge patch to `KIND/NAME`.
    pub async fn merge(&self, object: &str, patch: &Value) -> Result<()> {
        let patch = format!("--patch={patch}");
        self.run(&["patch", object, "--type=merge", &patch])
            .await
            .map(drop)
    }

    /// Lists objects of the system namespace. The arguments are those of `kubectl get`.
    pub fn list<T: DeserializeOwned + Default>(&self, arguments: &[&str]) -> Result<Vec<T>> {
        let namespace = format!("--namespace={}", self.namespace);
        Cluster::items(&[arguments, &[namespace.as_str()]].concat())
    }

    pub fn list_all<T: DeserializeOwned + Default>(&self, kinds: &str) -> Result<Vec<T>> {
        Cluster::items(&[kinds, "--all-namespaces"])
    }

    /// Fails if the object has changed since it was read.
    pub fn replace(&self, object: &Value) -> Result<()> {
        let mut file = tempfile::tempfile()?;
        file.write_all(object.to_string().as_bytes())?;
        file.rewind()?;
        kubectl(&["replace", "--filename=-"], file.into()).map(drop)
    }
}

#[derive(Clone, Default, Deserialize)]
pub struct Metadata {
    pub name: String,
    pub namespace: String,
    pub labels: Labels,
    pub annotations: Labels,
    #[serde(rename = "deletionTimestamp")]
    pub deletion_timestamp: Option<String>,
}

/// A ConfigMap or a Secret.
#[derive(Clone, Default, Deserialize)]
pub struct Data {
    pub metadata: Metadata,
    pub data: Labels,
}

#[derive(Clone, Default, Deserialize)]
pub struct Service {
    pub metadata: Metadata,
    pub spec: ServiceSpec,
}

#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceSpec {
    #[serde(rename = "type")]
    pub kind: String,
    pub selector: Labels,
    pub load_balancer_source_ranges: Vec<String>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceAccount {
    pub image_pull_secrets: Vec<SecretReference>,
}

#[derive(Clone, Default, Deserialize)]
pub struct SecretReference {
    pub name: String,
}

#[derive(Clone, Default, Deserialize)]
pub struct Deployment {
    pub metadata: Metadata,
    pub spec: DeploymentSpec,
}

#[derive(Clone, Default, Deserialize)]
pub struct DeploymentSpec {
    pub replicas: u64,
    pub selector: LabelSelector,
    pub template: Pod,
}

#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LabelSelector {
    pub match_labels: Labels,
}

#[derive(Clone, Default, Deserialize)]
pub struct Pod {
    pub metadata: Metadata,
    pub spec: PodSpec,
    pub status: PodStatus,
}

#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodStatus {
    pub phase: String,
    pub conditions: Vec<PodCondition>,
    pub container_statuses: Vec<ContainerStatus>,
}

impl PodStatus {
    pub fn is_ready(&self) -> bool {
        let mut conditions = self.conditions.iter();
        conditions.any(|it| it.kind == "Ready" && it.status == "True")
    }
}

#[derive(Clone, Default, Deserialize)]
pub struct PodCondition {
    #[serde(rename = "type")]
    pub kind: String,
    pub status: String,
    pub reason: String,
    pub message: String,
}

#[derive(Clone, Default, Deserialize)]
pub struct ContainerStatus {
    pub state: ContainerState,
}

#[derive(Clone, Default, Deserialize)]
pub struct ContainerState {
    /// It has only a reason and a message.
    pub waiting: Option<PodCondition>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodSpec {
    pub init_containers: Vec<Container>,
    pub containers: Vec<Container>,
    pub volumes: Vec<Volume>,
    pub host_network: bool,
    pub node_selector: Labels,
    pub tolerations: Vec<Value>,
    pub priority_class_name: String,
    pub affinity: Affinity,
    pub service_account_name: String,
    pub image_pull_secrets: Vec<SecretReference>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Affinity {
    pub node_affinity: Option<Value>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Container {
    pub name: String,
    pub image: String,
    pub args: Vec<String>,
    pub env: Vec<Variable>,
    pub env_from: Vec<Value>,
    pub volume_mounts: Vec<Mount>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Variable {
    pub name: String,
    pub value: String,
    pub value_from: Option<Value>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Mount {
    pub name: String,
    pub mount_path: String,
    pub sub_path: String,
}

#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Volume {
    pub name: String,
    pub secret: Option<SecretVolume>,
    pub config_map: Option<ConfigMapVolume>,
    pub host_path: Option<HostPath>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SecretVolume {
    pub secret_name: String,
    pub items: Vec<Item>,
}

#[derive(Clone, Default, Deserialize)]
pub struct ConfigMapVolume {
    pub name: String,
}

#[derive(Clone, Default, Deserialize)]
pub struct HostPath {
    pub path: String,
}

/// A key of a Secret that a volume has under another name.
#[derive(Clone, Default, Deserialize)]
pub struct Item {
    pub key: String,
    pub path: String,
}
