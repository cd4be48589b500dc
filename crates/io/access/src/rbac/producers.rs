//! Limits a user whose role names a destination, and leaves its clients open. Such a user writes
//! for the proxies of other teams, as the namespace of a producer policy does.

use super::conditions::accept_resource;
use ikada_model::{
    BackendRef, Json, JsonExt, Kind, Resource, Tags, TargetRef, TargetRefKind, Violation,
    kinds::access::{Qualifier, Selector, Target},
    labels::TAG_SERVICE,
    policy::reach::{self, Owned},
};
use ikada_world::World;
use serde_json::{Value, json};

/// Returns the first part of a policy that goes beyond the calls to the user's own services. The
/// conditions have accepted the policy.
pub(super) fn violation(
    world: &World,
    conditions: &[&Qualifier],
    policy: &Resource,
) -> Option<Violation> {
    let kind = policy.kind();
    reach::declaration(kind)?;
    let has_target_ref = kind.is_target_ref_policy();
    let spec = policy.spec.parsed();
    let (of_clients, of_destinations): (Vec<&Qualifier>, Vec<&Qualifier>) = conditions
        .iter()
        .copied()
        .partition(|condition| covers_clients(condition, has_target_ref));
    if (has_target_ref && spec["to"].items().is_empty()) || accept_resource(&of_clients, policy) {
        return None;
    }
    let mut traffic_routes = world.list_in(Kind::TrafficRoute, policy.mesh());
    if matches!(kind, Kind::MeshHTTPRoute | Kind::MeshTCPRoute) && traffic_routes.next().is_some() {
        let reason = "the route would replace the TrafficRoutes of its clients for all services";
        return Some(Violation::new("spec.targetRef", reason));
    }
    let accepts = |conditions: &[&Qualifier], spec: Value| {
        accept_resource(
            conditions,
            &Resource::new(policy.key.clone(), Json::from(spec)),
        )
    };
    // A condition accepts anything in a list that it does not name.
    for list in ["to", "from", "rules"] {
        let alone = json!({"targetRef": spec["targetRef"], list: spec[list]});
        if !spec[list].items().is_empty() && !accepts(conditions, alone) {
            return Some(Violation::new(
                format!("spec.{list}"),
                "no condition allows this list",
            ));
        }
    }
    // A backend is the user's own if the user may write for all its clients too.
    let destinations: Vec<Qualifier> = of_destinations
        .iter()
        .map(|condition| Qualifier {
            to: condition.to.clone(),
            destinations: condition.destinations.clone(),
            ..Qualifier::default()
        })
        .collect();
    let destinations: Vec<&Qualifier> = destinations.iter().collect();
    let owns = |backend: &BackendRef| {
        let spec = if has_target_ref {
            json!({"to": [{"targetRef": service_of(backend)}]})
        } else {
            json!({
                "sources": [{"match": {TAG_SERVICE: "*"}}],
                "destinations": [{"match": backend.target_ref.tags}],
            })
        };
        accepts(&destinations, spec)
    };
    reach::violations(kind, &spec, Owned::Where(&owns))
        .into_iter()
        .next()
}

/// A backend by tags is the service of its name, whatever else the reference has.
fn service_of(backend: &BackendRef) -> TargetRef {
    if backend.is_real() {
        return backend.target_ref.clone();
    }
    TargetRef {
        kind: TargetRefKind::MeshService,
        name: backend.target_ref.name.clone(),
        ..TargetRef::default()
    }
}

/// Whether a condition gives the user the clients themselves. It does if it names them, or if it
/// is not limited to some destinations.
fn covers_clients(condition: &Qualifier, has_target_ref: bool) -> bool {
    if !has_target_ref {
        let is_narrow = |selector: &Selector| has_value(&selector.tags);
        return condition.sources.as_ref().is_some_and(is_narrow)
            || !condition.destinations.as_ref().is_some_and(is_narrow);
    }
    let is_narrow = |target: &Target| {
        !target.name.is_empty() || has_value(&target.tags) || has_value(&target.labels)
    };
    let has_all_destinations = match &condition.to {
        Some(peer) => !peer.target_ref.as_ref().is_some_and(is_narrow),
        None => condition.from.is_none(),
    };
    condition.target_ref.as_ref().is_some_and(is_narrow) || has_all_destinations
}

fn has_value(tags: &Tags) -> bool {
    tags.values().any(|value| value != "*")
}
