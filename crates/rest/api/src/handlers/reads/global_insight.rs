//! What a control plane has altogether: counted when somebody asks.

use crate::{
    base::{call::Call, error::ApiError, reply::Json},
    handlers::reads::insights::Proxies,
};
use ikada_api_types::{
    common::Total,
    insights::{
        DataplaneTotals, GlobalInsight, GlobalResources, OnlineCounts, ServiceTotals, ZoneTotals,
    },
    system::License,
};
use ikada_model::{
    Dataplane, DataplaneInsight, JsonExt, Kind, Resource, dataplane::GatewayType, now,
};
use ikada_traffic::insights::{State, services, state_of};
use ikada_world::World;
use std::sync::Arc;

fn total(count: usize) -> Total {
    Total {
        total: count as u64,
    }
}

/// `GET /global-insights`: how many resources there are outside of meshes.
pub fn resources(_: &Call, world: &World) -> Result<Json<GlobalResources>, ApiError> {
    let kinds = Kind::all().filter(|k| {
        !k.is_mesh_scoped()
            && !k.descriptor().insight
            && !k.descriptor().path.is_empty()
            && !k.is_access_control()
    });
    let resources = kinds
        .map(|k| (k.name().to_owned(), total(world.list(k).count())))
        .collect();
    Ok(Json(GlobalResources {
        creation_time: now().to_string(),
        resources,
        r#type: "GlobalInsights".to_owned(),
    }))
}

/// `GET /license`: the number of sidecars, with a limit and a date that are out of reach.
pub fn license(_: &Call, world: &World) -> Result<Json<License>, ApiError> {
    let sidecars = world
        .list(Kind::Dataplane)
        .filter_map(|r| r.view::<Dataplane>())
        .filter(|dp| dp.networking.gateway.is_none());
    Ok(Json(License {
        allowed_dataplane_proxies: i32::MAX as u64,
        active_dataplane_proxies: sidecars.count() as u64,
        expiration_date: "9999-12-31T00:00:00Z".to_owned(),
        demo: false,
    }))
}

/// Zone control planes or zone proxies that were ever seen, and how many of them are connected.
fn seen(world: &World, insights: Kind) -> OnlineCounts {
    let connected = |r: &&Arc<Resource>| {
        let said = r.spec.parsed();
        let mut streams = said["subscriptions"].items().iter();
        streams.any(|s| s.get("connectTime").is_some() && s.get("disconnectTime").is_none())
    };
    OnlineCounts {
        online: world.list(insights).filter(connected).count() as u64,
        total: world.list(insights).count() as u64,
    }
}

/// `GET /global-insight`: dataplanes, services, policies and zones of all meshes.
pub fn overview(_: &Call, world: &World) -> Result<Json<GlobalInsight>, ApiError> {
    let [mut standard, mut builtin, mut delegated]: [Proxies; 3] = Default::default();
    for r in world.list(Kind::Dataplane) {
        let Some(dp) = r.view::<Dataplane>() else {
            continue;
        };
        let insight = world
            .find(Kind::DataplaneInsight, r.mesh(), r.name())
            .and_then(|i| i.view::<DataplaneInsight>());
        let of = match dp.networking.gateway.as_ref().map(|g| g.kind) {
            None => &mut standard,
            Some(GatewayType::Builtin) => &mut builtin,
            Some(GatewayType::Delegated) => &mut delegated,
        };
        of.add(Some(state_of(dp, insight)));
    }
    let [mut internal, mut of_builtin, mut of_delegated]: [Proxies; 3] = Default::default();
    let mut external = 0u64;
    for service in world
        .list(Kind::Mesh)
        .filter_map(|mesh| services(world, mesh))
        .flat_map(std::collections::BTreeMap::into_values)
    {
        let of = match service.kind {
            "external" => {
                external += 1;
                continue;
            }
            "gateway_builtin" => &mut of_builtin,
            "gateway_delegated" => &mut of_delegated,
            _ => &mut internal,
        };
        of.add(match service.status() {
            "online" => Some(State::Online),
            "offline" => Some(State::Offline),
            "partially_degraded" => Some(State::PartiallyDegraded),
            _ => None,
        });
    }
    // What other parts of the answer count is not counted again, and secrets are nobody's business.
    let elsewhere = |k: Kind| {
        !k.is_mesh_scoped()
            && (k.descriptor().admin_only
                || k.descriptor().overview
                || matches!(k, Kind::Mesh | Kind::Config))
    };
    let counts = Kind::all()
        .filter(|k| !k.descriptor().insight && !elsewhere(*k) && !k.is_access_control())
        .map(|k| (k, world.list(k).count()));
    let counts: Vec<(Kind, usize)> = counts.filter(|(_, n)| *n > 0).collect();
    let policies: usize = counts
        .iter()
        .filter(|(k, _)| k.descriptor().policy.is_some())
        .map(|(_, n)| n)
        .sum();
    Ok(Json(GlobalInsight {
        created_at: now().to_string(),
        dataplanes: DataplaneTotals {
            gateway_builtin: builtin.counts,
            gateway_delegated: delegated.counts,
            standard: standard.counts,
        },
        meshes: total(world.list(Kind::Mesh).count()),
        policies: total(policies),
        resources: counts
            .iter()
            .map(|(k, n)| (k.name().to_owned(), total(*n)))
            .collect(),
        services: ServiceTotals {
            external: Total { total: external },
            gateway_builtin: of_builtin.counts,
            gateway_delegated: of_delegated.counts,
            internal: internal.counts,
        },
        zones: ZoneTotals {
            control_planes: seen(world, Kind::ZoneInsight),
            zone_egresses: seen(world, Kind::ZoneEgressInsight),
            zone_ingresses: seen(world, Kind::ZoneIngressInsight),
        },
    }))
}
