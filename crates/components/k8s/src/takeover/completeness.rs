//! Tells when the store has what Kuma had. A proxy that connected earlier would replace its
//! configuration with one that lacks endpoints or permissions.

use super::Obstacle;
use crate::{
    completeness::{settle, sweep_sources},
    guard::NO_DEFINITION,
    leader::Leader,
    object::collection,
};
use ikada_config::Takeover;
use ikada_k8s_resources::{Object, Scope, custom_kinds, join, scope};
use ikada_model::{Kind, Resource, labels};
use ikada_world::World;
use std::{collections::HashSet, sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};

/// After this time the takeover checks again that Kuma has stopped.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(60);
/// The resources of other zones come and go, so a missing one delays the takeover only this long.
const OTHER_ZONES_TIMEOUT: Duration = Duration::from_secs(60);
/// Any tenant can create a Pod that looks like a proxy and never gets a resource, so a missing one
/// delays the takeover only this long.
const PROXIES_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the objects of a kind that are in the system namespace or in none.
pub(super) async fn system_objects(leader: &Leader, kind: Kind) -> Result<Vec<Object>, Obstacle> {
    let Some(collection) = collection(kind) else {
        return Ok(Vec::new());
    };
    let namespace = match scope(kind) {
        Scope::Cluster => "",
        _ => &leader.zone.system_namespace,
    };
    match leader.runtime.api.list(collection, namespace, "").await {
        Err(error) if error.is(404) => Ok(Vec::new()),
        listed => Ok(listed?
            .into_iter()
            .map(|mut object| {
                // The items of a list of a built-in kind lack their type.
                object["apiVersion"] = collection.api_version.into();
                object["kind"] = collection.kind.into();
                Object::of(&object)
            })
            .filter(|object| object.resource_kind() == Some(kind))
            .collect()),
    }
}

/// Returns the resource of an object. One that the global has sent has no namespace in its name.
pub(super) fn stored<'a>(world: &'a World, object: &Object) -> Option<&'a Arc<Resource>> {
    let own = world.get(&object.key()?);
    own.or_else(|| world.get(&object.synced_key()?))
}

/// Compares the store with Kuma's copies of what the global had sent.
async fn check_sync(leader: &Leader, began: Instant) -> Result<(), Obstacle> {
    let zone = &leader.zone.admission.zone;
    let is_expected = |object: &Object| {
        let of_other_zone = object.metadata.label(labels::ZONE);
        object.metadata.label(labels::ORIGIN) == Some("global")
            || (of_other_zone.is_some_and(|other| other != zone)
                && began.elapsed() < OTHER_ZONES_TIMEOUT)
    };
    let others = custom_kinds().filter(|kind| !kind.descriptor().insight && *kind != Kind::Mesh);
    for kind in [Kind::Mesh, Kind::Secret].into_iter().chain(others) {
        let objects = system_objects(leader, kind).await?;
        let world = leader.runtime.store.world();
        let is_missing = |object: &&Object| is_expected(object) && stored(&world, object).is_none();
        if let Some(object) = objects.iter().find(is_missing) {
            let name = &object.metadata.name;
            return Err(Obstacle::NotSynced(format!("{kind} {name}")));
        }
    }
    Ok(())
}

/// A Pod that was rejected does not hold up the others. `ikadactl check` reports it.
fn check_proxies(leader: &Leader, takeover: &Takeover) -> Result<(), Obstacle> {
    let world = leader.runtime.store.world();
    let mut known: HashSet<String> = Kind::all()
        .filter(|kind| kind.descriptor().is_proxy())
        .flat_map(|kind| world.list(kind))
        .map(|proxy| proxy.name().to_owned())
        .collect();
    known.extend(leader.refused.lock().keys().map(|key| key.name.to_string()));
    let proxies = leader.sidecars.lock().proxies();
    let missing = proxies.iter().find(|proxy| {
        proxy.has_address
            && takeover.is_url(&proxy.control_plane)
            && !known.contains(&join(&proxy.pod, &proxy.namespace))
    });
    match missing {
        Some(proxy) => Err(Obstacle::NoProxy(format!(
            "{}/{}",
            proxy.namespace, proxy.pod
        ))),
        None => Ok(()),
    }
}

pub(super) fn check_lists(leader: &Leader) -> Result<(), Obstacle> {
    let guard = leader.guard.borrow();

    (guard.is_open() && guard.has_policies)
        .then_some(())
        .ok_or(Obstacle::NotListed)
}

/// Kuma still serves, so nothing is lost by waiting until Ikada has each of its policies.
pub(super) fn check_nothing_is_missed(leader: &Leader) -> Result<(), Obstacle> {
    let mut incomplete = leader.guard.borrow().incomplete().into_iter();
    if let Some(why) = incomplete.find(|why| !why.ends_with(NO_DEFINITION)) {
        return Err(Obstacle::NotCurrent(why));
    }

    let world = leader.runtime.store.world();
    let refused = leader.refused.lock();
    let mut in_effect = refused.iter().filter(|(key, _)| {
        let is_derived = key.kind.descriptor().is_proxy()
            || matches!(key.kind, Kind::MeshService | Kind::Workload);
        !is_derived && (key.mesh.is_empty() || world.mesh(&key.mesh).is_some())
    });

    match in_effect.next() {
        Some((key, why)) => Err(Obstacle::Rejected(format!("{key}: {}", why.message))),
        None => Ok(()),
    }
}

pub(super) async fn check(
    leader: &Leader,
    takeover: &Takeover,
    began: Instant,
) -> Result<(), Obstacle> {
    check_lists(leader)?;

    if leader.zone.admission.mode.is_federated() {
        check_sync(leader, began).await?;
    }
    timeout(SWEEP_TIMEOUT, sweep_sources(leader))
        .await
        .map_err(|_| Obstacle::NotListed)?;
    settle(leader).await;
    if began.elapsed() > PROXIES_TIMEOUT {
        return Ok(());
    }
    check_proxies(leader, takeover)
}
