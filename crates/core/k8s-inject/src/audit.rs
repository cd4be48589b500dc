//! Tells whether a running Pod has the sidecar that it would get now.
//!
//! The containers themselves cannot be compared, because the API server and other webhooks change
//! them. So the sidecar has a record of its plan.

use crate::{
    Context, INJECTION, Injector, MESH, Plan,
    annotations::Strings,
    find_sidecar,
    json::{list, strings},
    probes, redirect, sidecar,
};
use serde_json::{Value, json};

/// The sidecar's variable with the digest of its plan, followed by the [`defaulted`] keys that the
/// Pod had set itself.
pub const RECORD: &str = "IKADA_INJECTION";
/// Stands for the label `kuma.io/mesh` among those keys.
const MESH_LABEL: &str = "label";

/// The annotations that injection both reads and fills in.
fn defaulted() -> impl Iterator<Item = &'static str> {
    let of_redirection = [
        redirect::FAMILY_MODE,
        redirect::DNS,
        redirect::DNS_PORT,
        redirect::DNS_LOGGING,
    ];
    let exclusions = redirect::EXCLUSIONS.map(|exclusion| exclusion.annotation);
    [
        probes::PROXY_PORT,
        probes::VIRTUAL,
        probes::VIRTUAL_PORT,
        sidecar::ADMIN_PORT,
    ]
    .into_iter()
    .chain(of_redirection)
    .chain(exclusions)
}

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

pub fn record(plan: &Plan<'_>, labels: &Strings, given: &Strings) -> String {
    let own = defaulted().filter(|key| given.contains_key(*key)).chain(
        labels
            .get(MESH)
            .filter(|mesh| !mesh.is_empty())
            .map(|_| MESH_LABEL),
    );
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
    labels: Strings,
    annotations: Strings,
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
fn workload(metadata: &Value) -> Option<String> {
    let owner = list(&metadata["ownerReferences"])
        .iter()
        .find(|owner| owner["controller"] == true)?;
    let kind = owner["kind"].as_str()?;
    let name = owner["name"].as_str()?;
    let hash = metadata["labels"]["pod-template-hash"]
        .as_str()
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
    pub fn of(pod: &Value) -> Option<RunningPod> {
        let metadata = &pod["metadata"];
        if !metadata["deletionTimestamp"].is_null()
            || matches!(
                pod["status"]["phase"].as_str(),
                Some("Succeeded" | "Failed")
            )
        {
            return None;
        }
        let name = metadata["name"].as_str()?;
        let sidecar = find_sidecar(pod);
        let record = sidecar.and_then(|sidecar| {
            list(&sidecar["env"])
                .iter()
                .find(|variable| variable["name"] == RECORD)?["value"]
                .as_str()
        });
        let is_own =
            |key: &str| record.is_none_or(|record| record.split(',').any(|own| own == key));
        let [mut labels, mut annotations] =
            ["labels", "annotations"].map(|part| strings(&metadata[part]));
        labels.retain(|key, _| key != MESH || is_own(MESH_LABEL));
        annotations.retain(|key, _| {
            (key.contains("kuma.io/") || key.starts_with("ikada.io/"))
                && (is_own(key) || defaulted().all(|other| other != key))
        });
        let digest = record
            .and_then(|record| record.split(',').next())
            .map(str::to_owned);
        Some(RunningPod {
            namespace: metadata["namespace"].as_str()?.to_owned(),
            name: name.to_owned(),
            workload: workload(metadata).unwrap_or_else(|| format!("pod/{name}")),
            labels,
            annotations,
            sidecar: sidecar.map(|sidecar| Sidecar {
                image: sidecar["image"].as_str().unwrap_or_default().to_owned(),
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
            let is_covered = context.namespace["metadata"]["labels"][INJECTION].is_string();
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
