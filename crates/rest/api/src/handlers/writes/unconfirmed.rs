//! Names the proxies about which the acknowledgements of a revision say too little: those that are
//! not connected, and those that cannot keep the promise of a denial.

use crate::base::call::Call;
use ikada_health::{ProxyHealth, Visibility, denials::DenialLimit};
use ikada_model::{Dataplane, Kind, Resource};
use ikada_policy::{legacy, selection};
use ikada_world::World;
use std::{collections::BTreeMap, sync::Arc};

/// A warning names this many proxies.
const NAMED: usize = 10;
/// Of a larger write, a proxy counts as selected by the rest.
const MAX_COMPARED: usize = 16;

/// The policies that a revision has changed, before and after it.
fn changed_policies(world: &World, revision: u64) -> Vec<Arc<Resource>> {
    let edits = world.versions().edits_after(revision.saturating_sub(1));
    let edits = edits.filter(|edit| edit.revision == revision);
    let versions = edits.flat_map(|edit| {
        let after = world.version_at(&edit.key, revision).ok().flatten();
        edit.before.clone().into_iter().chain(after)
    });
    let is_compared = |kind: Kind| kind.is_target_ref_policy() || kind == Kind::TrafficPermission;
    versions.filter(|it| is_compared(it.kind())).collect()
}

fn selects(world: &World, policy: &Resource, proxy: &Resource) -> bool {
    match proxy.view::<Dataplane>() {
        _ if policy.mesh() != proxy.mesh() => false,
        Some(dataplane) if policy.kind() == Kind::TrafficPermission => {
            legacy::Selectors::of(policy).select(dataplane)
        }
        _ => !selection(world, proxy, policy).is_empty(),
    }
}

/// Returns one warning for each reason.
pub(super) fn warnings(call: &Call, visibility: &Visibility, revision: u64) -> Vec<String> {
    let world = &*call.world();
    let policies = changed_policies(world, revision);
    let is_permission = |policy: &&Arc<Resource>| {
        matches!(
            policy.kind(),
            Kind::MeshTrafficPermission | Kind::TrafficPermission
        )
    };
    let permissions = Vec::from_iter(policies.iter().filter(is_permission).cloned());
    let is_selected = |all: &[Arc<Resource>], proxy: &Resource| {
        let mut of_mesh = all.iter().filter(|it| it.mesh() == proxy.mesh());
        let mut first = of_mesh.by_ref().take(MAX_COMPARED);
        first.any(|policy| selects(world, policy, proxy)) || of_mesh.next().is_some()
    };

    let mut limited = BTreeMap::<DenialLimit, Vec<&Resource>>::new();
    for proxy in world.list(Kind::Dataplane) {
        if !is_selected(&policies, proxy) {
            continue;
        }
        let health = visibility.proxy(world, proxy);
        let limit = match health {
            ProxyHealth::Unknown(_) => None,
            _ if !health.is_connected() => Some(DenialLimit::NotConnected),
            _ if is_selected(&permissions, proxy) => DenialLimit::of_programs(world, proxy),
            _ => None,
        };
        if let Some(limit) = limit {
            limited.entry(limit).or_default().push(proxy);
        }
    }

    let warning = |(limit, proxies): (DenialLimit, Vec<&Resource>)| {
        let readable = proxies.iter().filter(|proxy| call.caller.reads(&proxy.key));
        let mut names = Vec::from_iter(readable.take(NAMED).map(|it| it.name().to_owned()));
        if names.len() < proxies.len() {
            names.push(format!("{} not named here", proxies.len() - names.len()));
        }
        format!("these proxies {limit}: {}", names.join(", "))
    };
    limited.into_iter().map(warning).collect()
}
