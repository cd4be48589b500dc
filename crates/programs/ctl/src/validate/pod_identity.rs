//! Finds a MeshIdentity whose Pods would get no configuration, because a Pod could take the
//! identity of another namespace. A control plane sees that only when such a Pod connects.

use crate::apply::ValidResource;
use ikada_model::{
    Labels,
    kinds::mesh_identity::{MeshIdentity, issuing_specs},
    labels::{self, interpreted::is_chosen_by_pod},
};

const KUBERNETES: &str = "kubernetes";

pub(super) fn warning(identity: &ValidResource) -> Option<String> {
    let stored = identity.to_stored();
    if !identity.resource.is_object && stored.label(labels::ENV) != Some(KUBERNETES) {
        return None;
    }

    let label = issuing_specs(&stored)
        .iter()
        .find_map(label_chosen_by_pod)?;
    Some(format!(
        "its Pods get no configuration, because any namespace can set the label {label}: make \
         .Namespace a segment of the path"
    ))
}

fn label_chosen_by_pod(spec: &MeshIdentity) -> Option<String> {
    let pod = example_pod(spec);
    let (name, _) = spec
        .deciding_labels(&pod)
        .into_iter()
        .find(|(name, _)| is_chosen_by_pod(name))?;
    (!spec.separates_namespaces(&pod)).then(|| name.to_owned())
}

/// The labels of a Pod that the identity would select and name, if it is for Pods at all.
fn example_pod(spec: &MeshIdentity) -> Labels {
    let pattern = spec.pattern();
    let quoted_in_path = pattern.split(['"', '`']).skip(1).step_by(2);
    let of_every_pod = [
        labels::MESH,
        labels::ZONE,
        labels::NAMESPACE,
        labels::SERVICE_ACCOUNT,
        labels::WORKLOAD,
    ];
    let mut pod: Labels = quoted_in_path
        .chain(of_every_pod)
        .map(|name| (name.to_owned(), "example".to_owned()))
        .collect();

    if let Some(selector) = spec.selector.as_ref().and_then(|it| it.dataplane.as_ref()) {
        pod.extend(selector.match_labels.clone());
    }
    pod.insert(labels::ENV.to_owned(), KUBERNETES.to_owned());
    pod
}
