//! Finds who is charged for a resource in the generation budget of other teams' proxies.

use crate::{
    PolicySpec,
    spec::{Role, is_shadow, producer_zone, role},
};
use ikada_model::{Resource, TargetRefKind, labels};
use serde::{Deserialize, Serialize};
use std::fmt;

/// A resource that is generated from an object of Gateway API has this label. Its value begins with
/// the object's namespace and an underscore.
pub const GATEWAY_API_OWNER: &str = "gateways.kuma.io/gateway.networking.k8s.io-owner";
/// That label keeps no more characters of a namespace.
const MAX_NAMESPACE: usize = 48;

/// The resources of one writer have one share of a proxy's budget together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Writer {
    /// A namespace of this zone's cluster.
    Namespace(String),
    /// A namespace of another zone. The VMs of that zone have the empty namespace.
    Remote { zone: String, namespace: String },
    /// A mesh on a zone proxy that serves several.
    Mesh(String),
}

impl Writer {
    fn local(namespace: &str) -> Option<Writer> {
        let kept = &namespace[..namespace.floor_char_boundary(MAX_NAMESPACE)];
        (!kept.is_empty()).then(|| Writer::Namespace(kept.to_owned()))
    }

    /// Returns the namespace or the zone that a resource comes from. A namespace of this zone
    /// counts only if Kubernetes has set it, so nobody can spend another writer's share.
    pub fn of(resource: &Resource) -> Option<Writer> {
        if resource.kubernetes_uid().is_some() {
            return Writer::local(resource.namespace());
        }
        let is_remote =
            resource.label(labels::ORIGIN) == Some("global") && !resource.zone().is_empty();
        is_remote.then(|| Writer::Remote {
            zone: resource.zone().to_owned(),
            namespace: resource.namespace().to_owned(),
        })
    }

    /// Returns the namespace in a `kuma.io/service` such as `web_shop_svc_80`.
    pub fn of_legacy_service(service: &str) -> Option<Writer> {
        let mut parts = service.split('_');
        let namespace = parts.nth(1)?;
        Writer::local(namespace).filter(|_| parts.next() == Some("svc"))
    }

    /// Returns the writer of a policy that applies to the proxies of others, unless that is an
    /// administrator. Such a policy is a producer's, or comes from a route of Gateway API.
    pub fn of_shared_policy(policy: &Resource) -> Option<Writer> {
        if is_shadow(policy) {
            return None;
        }
        let is_local = policy.kubernetes_uid().is_some();
        match role(policy) {
            Role::Producer if is_local || producer_zone(policy).is_some() => Writer::of(policy),
            Role::System if is_local => {
                let namespace = policy.label(GATEWAY_API_OWNER)?.split('_').next()?;
                let target = &policy.view::<PolicySpec>()?.target_ref;
                Writer::local(namespace).filter(|_| target.kind != TargetRefKind::Dataplane)
            }
            _ => None,
        }
    }
}

impl fmt::Display for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Writer::Namespace(namespace) => write!(f, "namespace {namespace:?}"),
            Writer::Remote { zone, namespace } if namespace.is_empty() => {
                write!(f, "zone {zone:?}")
            }
            Writer::Remote { zone, namespace } => {
                write!(f, "namespace {namespace:?} of zone {zone:?}")
            }
            Writer::Mesh(mesh) => write!(f, "mesh {mesh:?}"),
        }
    }
}

/// Something that a proxy lacks because it exceeds its share of the generation budget. An insight
/// lists these in `leftOut`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Omission {
    /// The resource that is most to blame.
    pub resource: String,
    /// What is left out, and why.
    pub message: String,
}
