//! The names by which the catalogue knows services. A MeshService in a namespace is
//! `NAME/NAMESPACE`, so that the many services called `api` in a cluster do not share their rows.

use ikada_model::{Kind, Resource};

pub(super) fn qualified(kind: Kind, name: &str, namespace: &str) -> String {
    if kind == Kind::MeshService && !namespace.is_empty() {
        format!("{name}/{namespace}")
    } else {
        name.to_owned()
    }
}

/// The name by which the catalogue and [`crate::partial`] know a service.
pub fn of(service: &Resource) -> String {
    qualified(service.kind(), service.display_name(), service.namespace())
}

pub(crate) fn without_namespace(service: &str) -> Option<&str> {
    service.rsplit_once('/').map(|(name, _)| name)
}

/// The policies for a display name in whichever namespace are under this name.
pub(super) fn in_any_namespace(name: &str) -> String {
    format!("{name}/*")
}
