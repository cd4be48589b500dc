//! Each resource has one writer. Kubernetes is the writer of those that have the label
//! [`labels::KUBERNETES_UID`].

use crate::{AdmissionError, Context, Origin, pipeline::Draft};
use ikada_model::{Resource, Violation, Violations, labels, violation::Path};

/// Tells the user where to change a resource that Kubernetes owns.
pub fn owned_by_kubernetes(stored: &Resource) -> String {
    let place = if stored.namespace().is_empty() {
        String::new()
    } else {
        format!(" in namespace {:?}", stored.namespace())
    };
    format!("Kubernetes owns this resource: change or delete its object{place} with kubectl")
}

/// Why Kubernetes may not replace a stored resource. It takes over what a client wrote for the same
/// namespace, which no proxy can claim.
fn other_writer(draft: &Draft<'_>, stored: &Resource) -> Option<&'static str> {
    if draft.cx.settings.mode.is_federated() && stored.label(labels::ORIGIN) == Some("global") {
        return Some("the global control plane has sent a resource of this name");
    }
    let is_same_namespace = stored.namespace()
        == draft
            .labels
            .get(labels::NAMESPACE)
            .map_or("", String::as_str);
    (stored.kubernetes_uid().is_none() && !is_same_namespace).then_some(
        "a machine or a client of the API has written a resource of this name: delete that one, \
         or choose another name",
    )
}

pub(crate) fn one_writer(draft: &Draft<'_>) -> Result<(), AdmissionError> {
    let label = Path::of("labels").key(labels::KUBERNETES_UID);
    let has_label = draft.labels.contains_key(labels::KUBERNETES_UID);
    let violation = match (draft.request.origin, draft.current) {
        (Origin::Kubernetes, _) if !has_label => {
            Some(Violation::new(label.as_str(), "must be defined"))
        }
        (Origin::Kubernetes, stored) => stored
            .and_then(|stored| other_writer(draft, stored))
            .map(|reason| Violation::new("name", reason)),
        (_, Some(stored)) if stored.kubernetes_uid().is_some() => {
            Some(Violation::new("name", owned_by_kubernetes(stored)))
        }
        _ => has_label.then(|| {
            Violation::new(
                label.as_str(),
                "only a resource that Kubernetes writes can have this label",
            )
        }),
    };
    violation.map_or(Ok(()), |violation| {
        Err(AdmissionError::Invalid(vec![violation]))
    })
}

/// `store.unsafeDelete` lets a zone that has left its cluster delete what Kubernetes wrote.
pub(crate) fn not_of_kubernetes(cx: &Context<'_>, r: &Resource, out: &mut Violations) {
    if r.kubernetes_uid().is_some() && !cx.settings.unsafe_delete {
        out.add("name", owned_by_kubernetes(r));
    }
}

pub(crate) fn of_kubernetes(_: &Context<'_>, r: &Resource, out: &mut Violations) {
    if r.kubernetes_uid().is_none() {
        out.add("name", "Kubernetes does not own this resource");
    }
}
