//! Every label and tag that Ikada interprets, and who may set it.
//!
//! Roles, the registration of proxies and the Kubernetes runtime all ask this table. A test fails
//! if the source names a label that has no row.

use crate::{labels, own_fields::STAND_IN_LABEL};

/// Who decides the value of a label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setter {
    /// Whoever may write the resource chooses it.
    Writer,
    /// The control plane computes it from the resource's place and spec.
    ControlPlane,
    /// Kubernetes proves it for a Pod. Any other proxy needs a token or a role that names it.
    Kubernetes,
    /// A controller describes or recognizes its own resources by it.
    Controller,
    /// It changes what the control plane does with the resource, and others rely on that.
    Administrator,
}

/// A name that ends in a slash stands for all labels with that prefix.
const TABLE: &[(&str, Setter)] = &[
    (labels::MESH, Setter::ControlPlane),
    (labels::ORIGIN, Setter::ControlPlane),
    (labels::ZONE, Setter::ControlPlane),
    (labels::ENV, Setter::ControlPlane),
    (labels::PROXY_TYPE, Setter::ControlPlane),
    (labels::LISTENER_ZONE_INGRESS, Setter::ControlPlane),
    (labels::LISTENER_ZONE_EGRESS, Setter::ControlPlane),
    (labels::KUBERNETES_UID, Setter::ControlPlane),
    (labels::NAMESPACE, Setter::Kubernetes),
    (labels::SERVICE_ACCOUNT, Setter::Kubernetes),
    (labels::POLICY_ROLE, Setter::Controller),
    (labels::MANAGED_BY, Setter::Controller),
    (labels::GRACE_PERIOD, Setter::Controller),
    (labels::TRUST_OF_ZONE, Setter::Controller),
    (labels::SERVICE_NAME, Setter::Controller),
    (labels::SERVICE_PORT, Setter::Controller),
    (labels::CLUSTER_IP_PREFIX, Setter::Controller),
    (labels::SWITCHING_PREFIX, Setter::Controller),
    (labels::INSTANCES, Setter::Controller),
    (labels::ADDRESS_PREFIX, Setter::Controller),
    (labels::EXCLUSION_PREFIX, Setter::Controller),
    (labels::NOT_READY, Setter::Controller),
    (labels::SUSPECTED, Setter::Controller),
    (labels::JOIN_STAGE, Setter::Controller),
    (labels::SESSION_AFFINITY, Setter::Controller),
    (labels::TRAFFIC_DISTRIBUTION, Setter::Controller),
    (STAND_IN_LABEL, Setter::Controller),
    ("k8s.kuma.io/is-headless-service", Setter::Controller),
    ("kuma.io/external-service-name", Setter::Controller),
    ("ikada.io/mirror", Setter::Controller),
    (labels::KDS_SYNC, Setter::Administrator),
    // Roles and tokens have checks of their own for these three.
    (labels::TAG_SERVICE, Setter::Writer),
    (labels::WORKLOAD, Setter::Writer),
    (labels::DISPLAY_NAME, Setter::Writer),
    // These affect only the resource that has them.
    (labels::TAG_PROTOCOL, Setter::Writer),
    (labels::TAG_INSTANCE, Setter::Writer),
    (labels::EFFECT, Setter::Writer),
    (labels::UNTRUSTED, Setter::Writer),
    (labels::CREATED_BY_ROTATION, Setter::Writer),
    (labels::PRECEDENCE, Setter::Writer),
    (labels::METRICS_PORT, Setter::Writer),
    (labels::TLS_VERIFICATION, Setter::Writer),
    ("kuma.io/service-name", Setter::Writer),
    ("ikada.io/observed", Setter::Writer),
    ("gateways.kuma.io/listener-name", Setter::Writer),
    ("gateways.kuma.io/listener-port", Setter::Writer),
    ("gateways.kuma.io/route", Setter::Writer),
    // These count only on a Mesh, and only for that mesh.
    (labels::SEMANTICS, Setter::Writer),
    (labels::DEFAULTS, Setter::Writer),
    (labels::PLAIN_TEXT, Setter::Writer),
    (labels::HTTP10, Setter::Writer),
    ("cross-mesh.ikada.io/", Setter::Writer),
];

/// The row of a label. It is `None` for one that Ikada does not interpret.
pub fn row(name: &str) -> Option<Setter> {
    TABLE
        .iter()
        .find(|(row, _)| *row == name || (row.ends_with('/') && name.starts_with(row)))
        .map(|(_, setter)| *setter)
}

impl Setter {
    /// Who may give a label this value. A value that means the same as no label is the writer's.
    pub fn of(name: &str, value: &str) -> Setter {
        let has_effect = match name {
            labels::KDS_SYNC => value == "disabled",
            labels::POLICY_ROLE => value != "system",
            labels::MANAGED_BY => {
                value == labels::KUBERNETES_CONTROLLER || value.ends_with("-generator")
            }
            _ => true,
        };
        row(name).filter(|_| has_effect).unwrap_or(Setter::Writer)
    }
}

/// Whether a label is dropped from the resource that a proxy brings along. A proxy could use such a
/// label to pass for another one, or to hide from policies and from the global.
pub fn is_dropped_at_registration(name: &str) -> bool {
    match name {
        // A wrong value of these is rejected, as on REST.
        labels::MESH | labels::ZONE | labels::KUBERNETES_UID => false,
        labels::DISPLAY_NAME => true,
        _ => !matches!(row(name), None | Some(Setter::Writer | Setter::Kubernetes)),
    }
}

/// Whether the owner of a Pod decides this label of its Dataplane. That includes the service
/// account, because each namespace can create one of any name.
pub fn is_chosen_by_pod(name: &str) -> bool {
    name != labels::NAMESPACE && row(name) != Some(Setter::ControlPlane)
}
