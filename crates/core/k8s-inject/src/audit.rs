//! Tells whether a running Pod has the sidecar that it would get now.
//!
//! The containers themselves cannot be compared, because the API server and other webhooks change
//! them. So the sidecar has a record of its plan.

use crate::{Context, Injector, Plan, find_sidecar};
use ikada_k8s_annotations::{self as annotations, INJECTION, INJECTION_RECORD, MESH, StringMap};
use ikada_model::Labels;
use k8s_openapi::{api::core::v1::Pod, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use serde_json::json;

/// Stands for the label `kuma.io/mesh` among the [`DEFAULTED`] keys in [`INJECTION_RECORD`].
const MESH_LABEL: &str = "label";

/// The annotations that injection both reads and fills in.
const DEFAULTED: &[&str] = &[
    annotations::PROBE_PROXY_PORT.key,
    annotations::VIRTUAL_PROBES.key,
    annotations::VIRTUAL_PROBES_PORT.key,
    annotations::ADMIN_PORT.key,
    annotations::IP_FAMILY_MODE.key,
    annotations::DNS.key,
    annotations::DNS_PORT.key,
    annotations::DNS_LOGGING.key,
    annotations::EXCLUDE_OUTBOUND_PORTS.key,
    annotations::EXCLUDE_OUTBOUND_IPS.key,
    annotations::EXCLUDE_INBOUND_PORTS.key,
    annotations::EXCLUDE_INBOUND_IPS.key,
];

/// FNV-1a. It only has to notice changes, and must be the same in every release.
fn digest(plan: &Plan<'_>) -> String {
    let all = json!([
        plan.mesh,
        plan.annotations,
        plan.volumes,
        plan.init,
        plan.sidecar,
        plan.own_variables,
        plan.patches
    ])
    .to_string();
    format!(
        "{:016x}",
        all.bytes()
            .fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| (hash
                ^ u64::from(byte))
            .wrapping_mul(0x100_0000_01b3))
    )
}

pub fn record(plan: &Plan<'_>, labels: &Labels, annotations: &Labels) -> String {
    let own = DEFAULTED
        .iter()
        .copied()
        .filter(|key| annotations.contains_key(*key))
        .chain(MESH.non_empty(labels).map(|_| MESH_LABEL));
    own.fold(digest(plan), |record, key| record + "," + key)
}

/// What [`Injector::audit`] needs of a Pod.
#[derive(Clone, Debug, PartialEq)]
pub struct RunningPod {
    pub namespace: String,
    pub name: String,
    /// Its controller as kubectl names it, such as `deployment/web`, or else `pod/NAME`.
    pub workload: String,
    /// Both are as they were before injection.
    labels: Labels,
    annotations: Labels,
    sidecar: Option<Sidecar>,
}

#[derive(Clone, Debug, PartialEq)]
struct Sidecar {
    image: String,
    digest: Option<String>,
}

/// How a Pod differs from a new one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Drift {
    /// It should have a sidecar, and has none.
    Missing,
    /// Its sidecar differs, for this reason.
    Outdated(String),
}

/// The ReplicaSet of a Deployment has the Deployment's name and the hash of the template.
fn workload(metadata: &ObjectMeta) -> Option<String> {
    let mut owners = metadata.owner_references.iter().flatten();
    let owner = owners.find(|owner| owner.controller == Some(true))?;
    let kind = &owner.kind;
    let name = &owner.name;
    let hash = metadata
        .labels
        .value("pod-template-hash")
        .filter(|_| kind == "ReplicaSet");
    Some(
        match hash.and_then(|hash| name.strip_suffix(hash)?.strip_suffix('-')) {
            Some(deployment) => format!("deployment/{deployment}"),
            None => format!("{}/{name}", kind.to_lowercase()),
        },
    )
}

impl RunningPod {
    /// Returns `None` for a Pod that has ended or is being deleted.
    pub fn of(pod: &Pod) -> Option<RunningPod> {
        let metadata = &pod.metadata;
        let phase = pod
            .status
            .as_ref()
            .and_then(|status| status.phase.as_deref());
        if metadata.deletion_timestamp.is_some() || matches!(phase, Some("Succeeded" | "Failed")) {
            return None;
        }
        let name = metadata.name.as_deref()?;
        let sidecar = find_sidecar(pod);
        let record = sidecar.and_then(|sidecar| {
            let mut variables = sidecar.env.iter().flatten();
            variables
                .find(|variable| variable.name == INJECTION_RECORD)?
                .value
                .as_deref()
        });
        let is_own =
            |key: &str| record.is_none_or(|record| record.split(',').any(|own| own == key));
        let mut labels = metadata.labels.clone().unwrap_or_default();
        let mut annotations = metadata.annotations.clone().unwrap_or_default();
        labels.retain(|key, _| key != MESH.key || is_own(MESH_LABEL));
        annotations.retain(|key, _| {
            (key.contains("kuma.io/") || key.starts_with("ikada.io/"))
                && (is_own(key) || !DEFAULTED.contains(&key.as_str()))
        });
        let digest = record
            .and_then(|record| record.split(',').next())
            .map(str::to_owned);
        Some(RunningPod {
            namespace: metadata.namespace.clone()?,
            name: name.to_owned(),
            workload: workload(metadata).unwrap_or_else(|| format!("pod/{name}")),
            labels,
            annotations,
            sidecar: sidecar.map(|sidecar| Sidecar {
                image: sidecar.image.clone().unwrap_or_default(),
                digest,
            }),
        })
    }
}

impl Injector {
    /// Compares a Pod with one that is created now. It does not read [`Context::mesh_exists`].
    pub fn audit(&self, pod: &RunningPod, context: &Context) -> Option<Drift> {
        let is_wanted = self
            .is_wanted(&pod.labels, &context.namespace)
            .unwrap_or(false);
        let Some(Sidecar {
            image,
            digest: recorded,
        }) = &pod.sidecar
        else {
            // The webhook is not called for the others, so a new Pod would have no sidecar either.
            let is_covered = INJECTION.is_set(&context.namespace.labels);
            return (is_wanted
                && is_covered
                && pod.namespace != "kube-system"
                && pod.namespace != self.system_namespace)
                .then_some(Drift::Missing);
        };
        let wanted_image = &self.settings.sidecar_container.image;
        let why = match recorded {
            None => {
                is_wanted.then(|| format!("Ikada has not injected it, and its image is {image}"))?
            }
            Some(_) if !is_wanted => "injection is off now, so a new Pod gets none".to_owned(),
            Some(recorded) => match self.plan(&pod.labels, &pod.annotations, context) {
                Ok(plan) if digest(&plan) == *recorded => return None,
                Ok(_) if image != wanted_image => {
                    format!("its image is {image}, and that of the settings is {wanted_image}")
                }
                Ok(_) => "a setting, an annotation, the mesh, a ContainerPatch or the control \
                          plane's CA has changed"
                    .to_owned(),
                Err(e) => format!("a new Pod would be rejected, so correct this first: {e}"),
            },
        };
        Some(Drift::Outdated(why))
    }
}
