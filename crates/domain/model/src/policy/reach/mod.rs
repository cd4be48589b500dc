//! What the owner of a service may set in the proxies of its clients.
//!
//! A producer's policy configures other teams' sidecars. Each field therefore declares its
//! [`Reach`]: it acts on the calls to the service, on the client's machine, or on the machine only
//! beyond a bound. A field without a declaration counts as acting on the machine, and fails a test.
//! [`violations`] rejects a write, and [`confine`] corrects a policy that is already stored.

mod table;
mod walk;

pub use table::declaration;
pub use walk::confine;

use crate::{
    BackendRef, Kind, Labels, TargetRefKind, Violation,
    labels::{DISPLAY_NAME, MESH, NAMESPACE, POLICY_ROLE},
};
use serde_json::Value;

/// The names of fields, separated by spaces, and the reach of each of them.
pub type Field = (&'static str, Reach);

/// What a value acts on.
#[derive(Clone, Copy, Debug)]
pub enum Reach {
    /// The value acts only on calls to the service. It has no fields of its own.
    Calls,
    /// The value acts on the client's machine, such as on its files, unless it is `false`.
    Machine,
    /// A larger number costs the client too much.
    AtMost(u64),
    /// A shorter duration costs the client too much.
    AtLeastSeconds(i64),
    /// A longer duration holds up the client's other work.
    AtMostSeconds(i64),
    /// A longer string costs the client too much.
    Bytes(usize),
    /// The value names the service. The policy's role or the writer's role limits it.
    Target,
    /// The client calls this service with its own identity, so the writer must own it.
    Backend,
    /// The value is a backend whose `filters` have this reach.
    FilteredBackend(&'static Reach),
    /// The value is a backend that gets a copy of each request.
    Mirror,
    /// The value has the tags of a TrafficRoute's backend.
    BackendTags,
    /// The value is an added header with these fields. Envoy obeys some names, and substitutes
    /// commands in the value.
    Header(&'static [Field]),
    /// Each field has its own reach.
    Object(&'static [Field]),
    /// A list with more items costs the client too much.
    List(usize, &'static Reach),
    /// The value is a list or a map, which only the generation budget limits.
    Each(&'static Reach),
    /// The value is a list of objects, of which one applies to a call.
    Rules(&'static [Field]),
}

/// The services to which a writer may send the calls of other teams.
#[derive(Clone, Copy)]
pub enum Owned<'a> {
    /// The writer owns the services of this namespace.
    Namespace(&'a str),
    /// The function decides.
    Where(&'a dyn Fn(&BackendRef) -> bool),
}

impl<'a> Owned<'a> {
    /// Returns what the writer of a resource owns, if that is a policy with the role `producer`.
    pub fn by_producer(kind: Kind, labels: &'a Labels) -> Option<Self> {
        let is_producer = kind.is_target_ref_policy()
            && labels
                .get(POLICY_ROLE)
                .is_some_and(|role| role == "producer");
        let namespace = labels.get(NAMESPACE).map_or("", String::as_str);
        is_producer.then_some(Owned::Namespace(namespace))
    }

    fn contains(self, backend: &BackendRef) -> bool {
        let target = &backend.target_ref;
        match self {
            _ if target.tags.contains_key(MESH) => false,
            Owned::Where(owns) => owns(backend),
            Owned::Namespace(own) if !backend.is_real() => is_service_tag_of(own, &target.name),
            // The other kinds lead out of the namespace, and their names can mean the global's.
            Owned::Namespace(_) if target.kind != TargetRefKind::MeshService => false,
            Owned::Namespace(own) if target.labels.is_empty() => {
                target.namespace.is_empty() || target.namespace == own
            }
            Owned::Namespace(own) => target
                .labels
                .get(NAMESPACE)
                .is_some_and(|named| named == own),
        }
    }
}

/// Whether a `kuma.io/service`, such as `web_shop_svc_80`, belongs to this namespace.
pub fn is_service_tag_of(namespace: &str, service: &str) -> bool {
    service.split('_').skip(1).take(2).eq([namespace, "svc"])
}

/// Whether the labels of a `to` item make it a producer's in Kuma 3.0. They are a display name, and
/// at most the policy's own namespace.
pub fn are_labels_of_producer(namespace: &str, labels: &Value) -> bool {
    let is_allowed = |(name, value): (&String, &Value)| {
        name == DISPLAY_NAME || (name == NAMESPACE && value == namespace)
    };
    labels[DISPLAY_NAME]
        .as_str()
        .is_some_and(|name| !name.is_empty())
        && labels
            .as_object()
            .is_some_and(|all| all.iter().all(is_allowed))
}

/// Adds a producer's namespace to such labels. A display name alone would also select the services
/// of other namespaces and of machines.
pub fn pin_targets(namespace: &str, spec: &mut Value) {
    let items = spec.get_mut("to").and_then(Value::as_array_mut);
    for item in items.into_iter().flatten() {
        if let Some(labels) = item.pointer_mut("/targetRef/labels")
            && !namespace.is_empty()
            && are_labels_of_producer(namespace, labels)
        {
            labels[NAMESPACE] = namespace.into();
        }
    }
}

/// Returns the first few values of a spec that the owner of a service may not set for its clients.
pub fn violations(kind: Kind, spec: &Value, owned: Owned<'_>) -> Vec<Violation> {
    confine(kind, &mut spec.clone(), owned)
}
