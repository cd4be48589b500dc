//! `GET /meshes/{mesh}/_health`, `GET /meshes/{mesh}/_policy-health` and `GET /_zone-proxy-health`.

use crate::{
    base::{
        call::Call,
        error::{ApiError, title},
        fair_queue::FairQueue,
        reply::Json,
        require::require_mesh,
        stale_zones::with_stale_zones,
    },
    handlers::inspection::gateway_policies::Gateway,
};
use ikada_api_types::{
    health::{HealthState, HealthStatus, MeshHealth, PolicyHealth, ResourceHealth},
    zone::AboutZones,
};
use ikada_health::{Survey, policy::Rollout};
use ikada_model::{Dataplane, Key, Kind, Resource};
use ikada_policy::{PolicySpec, index::candidate_proxies, legacy::OlderPolicies, selection};
use ikada_world::{SelectorTerm, World};
use std::{
    cell::LazyCell,
    cmp::Reverse,
    sync::Arc,
    time::{Duration, Instant},
};

const MAX_PROXIES: usize = 1000;
/// How long a list checks further policies. Each check may go through all proxies of the mesh.
const LIST_TIME: Duration = Duration::from_secs(3);

static QUEUE: FairQueue = FairQueue::new(1, 64);

pub(crate) async fn survey(call: &Call) -> Result<Arc<Survey>, ApiError> {
    call.state
        .survey()
        .await
        .ok_or_else(|| ApiError::internal(title::GET, "computing the health has panicked"))
}

fn item(key: &Key, health: HealthStatus) -> ResourceHealth {
    ResourceHealth {
        r#type: key.kind.name().to_owned(),
        name: key.name.to_string(),
        health,
    }
}

/// `GET /meshes/{mesh}/_health`
pub async fn of_mesh(call: Call) -> Result<Json<AboutZones<MeshHealth>>, ApiError> {
    let mesh = call.target.mesh().to_owned();
    require_mesh(&call.world(), Kind::Dataplane, &mesh)?;
    surveyed(call, mesh).await
}

/// `GET /_zone-proxy-health`
pub async fn of_zone_proxies(call: Call) -> Result<Json<AboutZones<MeshHealth>>, ApiError> {
    surveyed(call, String::new()).await
}

async fn surveyed(call: Call, mesh: String) -> Result<Json<AboutZones<MeshHealth>>, ApiError> {
    let survey = survey(&call).await?;
    let answer = QUEUE.run(call.caller.holder(), move || {
        let Some(mesh) = survey.meshes.get(&mesh) else {
            return with_stale_zones(&call, MeshHealth::default());
        };
        let mut unhealthy = Vec::from_iter(
            mesh.unhealthy
                .iter()
                .filter(|(proxy, _)| call.caller.reads(proxy)),
        );
        unhealthy.sort_by_key(|(_, health)| Reverse(health.state()));
        let proxies = unhealthy
            .iter()
            .take(MAX_PROXIES)
            .map(|(proxy, health)| item(proxy, health.status()))
            .collect();
        let health = MeshHealth {
            services: mesh.services.clone(),
            proxies,
            omitted_proxies: unhealthy.len().saturating_sub(MAX_PROXIES),
        };
        with_stale_zones(&call, health)
    });
    answer.await
}

/// Whether the world finds the proxies of a policy without reading the others.
fn has_narrow_target(policy: &Resource) -> bool {
    policy
        .view::<PolicySpec>()
        .is_some_and(|spec| SelectorTerm::of_target(policy, &spec.target_ref) != SelectorTerm::ANY)
}

fn selects(world: &World, older: &OlderPolicies<'_>, policy: &Resource, proxy: &Resource) -> bool {
    if policy.kind().is_target_ref_policy() {
        return !selection(world, proxy, policy).is_empty();
    }
    match (Gateway::of(world, proxy), proxy.view::<Dataplane>()) {
        (Some(gateway), _) => gateway.affected_by(policy).is_some(),
        (None, Some(dataplane)) => older
            .attached(policy.kind(), proxy.name(), dataplane)
            .iter()
            .any(|(_, winner)| winner.key == policy.key),
        (None, None) => false,
    }
}

/// `GET /meshes/{mesh}/_policy-health`
pub async fn of_policies(call: Call) -> Result<Json<AboutZones<PolicyHealth>>, ApiError> {
    require_mesh(&call.world(), Kind::Dataplane, call.target.mesh())?;
    let visibility = call.state.visibility().await;
    let answer = QUEUE.run(call.caller.holder(), move || {
        let world = call.world();
        let mesh = call.target.mesh();
        let start = Instant::now();
        let is_wanted = |parameter: &str, value: &str| {
            call.query
                .get(parameter)
                .is_none_or(|wanted| wanted.is_empty() || wanted == value)
        };
        let of_mesh = LazyCell::new(|| Rollout::of(&world, &visibility, mesh));
        let older = OlderPolicies::of(&world, mesh, call.state.options.service_names.1);
        let kinds = Kind::all()
            .filter(|kind| kind.descriptor().policy.is_some() && is_wanted("type", kind.name()));
        let is_late = || {
            ikada_policy::deadline::check();
            start.elapsed() > LIST_TIME
        };
        let mut items = Vec::new();
        for policy in kinds
            .flat_map(|kind| world.list_in(kind, mesh))
            .filter(|policy| is_wanted("name", policy.name()) && call.caller.sees(policy))
        {
            let health = (!is_late()).then(|| {
                let own = has_narrow_target(policy).then(|| {
                    Rollout::among(&world, &visibility, candidate_proxies(&world, policy))
                });
                let rollout = own.as_ref().unwrap_or_else(|| &of_mesh);
                rollout.policy(policy, |proxy| {
                    !is_late() && selects(&world, &older, policy, proxy)
                })
            });
            let health = health
                .filter(|_| !is_late())
                .unwrap_or_else(|| HealthState::Unknown.because("it was not checked in time"));
            items.extend((health.state != HealthState::Healthy).then(|| item(&policy.key, health)));
        }
        with_stale_zones(&call, PolicyHealth { items })
    });
    answer.await
}
