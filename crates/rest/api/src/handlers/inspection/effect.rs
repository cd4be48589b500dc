//! `GET /meshes/{mesh}/{policies}/{name}/_effect`: whether a policy does nothing, and why. Not in
//! Kuma.
//!
//! The answer also names each part that has no effect. It does so for Dataplanes and services too.
//! `GET /meshes/{mesh}/_effects` lists the policies for which there is something to say.

use crate::{
    base::{
        admission::shown_to, call::Call, error::ApiError, fair_queue::FairQueue, reply::Json,
        require::require_mesh, stale_zones::with_stale_zones,
    },
    handlers::inspection::{
        gaps,
        inspect::{find, resource_meta},
    },
};
use ikada_admission::{StoredWarnings, Warning, WarningKind, stored_warnings};
use ikada_api_types::{
    batch::ResourceId,
    inspection::{Effect, IneffectivePolicies, IneffectivePolicy},
    protection::{Gap, GapCause, Protection, Unexamined},
    zone::AboutZones,
};
use ikada_explain::protects;
use ikada_model::Kind;
use ikada_policy::{deadline, effect::Idle, no_effect};
use ikada_world::World;
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// How long a list checks further policies. The next list continues there.
const LIST_TIME: Duration = Duration::from_secs(3);

/// One list is computed at a time.
static LISTING: FairQueue = FairQueue::new(1, 64);

/// Whether resources of this kind have an `_effect`.
pub fn is_checked(kind: Kind) -> bool {
    kind.is_mesh_scoped() && (no_effect::is_checked(kind) || protects(kind))
}

/// The verdict on the whole resource, with `warnings` about its parts if there are any.
pub fn of_policy(call: &Call, world: &World) -> Result<Json<AboutZones<Effect>>, ApiError> {
    let resource = find(call, world)?;
    let mut effect = effect(
        call,
        stored_warnings(world, call.state.options.mode, resource),
    );
    if protects(resource.kind()) {
        let protection = gaps::of_resource(&call.state, world, resource);
        add_gaps(call, &mut effect, protection.gaps, &protection.unknown);
    }
    Ok(with_stale_zones(call, effect))
}

/// `GET /meshes/{mesh}/_effects`
pub async fn of_mesh(call: Call) -> Result<Json<AboutZones<IneffectivePolicies>>, ApiError> {
    let world = call.world();
    require_mesh(&world, Kind::Dataplane, call.target.mesh())?;
    let wanted = call.query.non_empty("type");
    let is_wanted = |kind: &Kind| {
        (kind.descriptor().policy.is_some() || *kind == Kind::MeshIdentity)
            && wanted.is_none_or(|name| name == kind.name())
    };
    let kinds: Vec<Kind> = Kind::all().filter(is_wanted).collect();
    if kinds.is_empty() {
        return Err(ApiError::bad_request(
            "bad request: \"type\" must be a type of policy, such as MeshTimeout",
        ));
    }
    LISTING
        .run(call.caller.holder(), move || {
            with_stale_zones(&call, ineffective(&call, &world, kinds))
        })
        .await
}

fn ineffective(call: &Call, world: &World, mut kinds: Vec<Kind>) -> IneffectivePolicies {
    kinds.retain(|kind| is_checked(*kind));
    kinds.sort_by_key(|kind| kind.name());
    let mesh = call.target.mesh();

    let has_protections = kinds
        .iter()
        .any(|kind| protects(*kind) && world.has_any(*kind, mesh));
    let protection = if has_protections {
        gaps::of_mesh(&call.state, world, mesh)
    } else {
        Protection::default()
    };
    let mut gaps_by_policy: BTreeMap<ResourceId, Vec<Gap>> = BTreeMap::new();
    for gap in protection.gaps {
        gaps_by_policy
            .entry(gap.resource.clone())
            .or_default()
            .push(gap);
    }

    let stored = StoredWarnings::new(world, call.state.options.mode);
    let start = Instant::now();
    let mut list = IneffectivePolicies::default();
    for policy in kinds
        .into_iter()
        .flat_map(|kind| world.list_in(kind, mesh))
        .filter(|policy| call.caller.sees(policy))
    {
        deadline::check();
        let Some(warnings) = stored.of(policy, || start.elapsed() < LIST_TIME) else {
            list.unchecked += 1;
            continue;
        };
        list.checked += 1;

        let mut effect = effect(call, warnings);
        if protects(policy.kind()) {
            let own = gaps_by_policy.remove(&ResourceId::from(&policy.key));
            add_gaps(
                call,
                &mut effect,
                own.unwrap_or_default(),
                &protection.unknown,
            );
        }
        if effect != Effect::default() {
            let policy = resource_meta(policy);
            list.items.push(IneffectivePolicy { policy, effect });
        }
    }
    list
}

fn effect(call: &Call, warnings: Vec<Warning>) -> Effect {
    let mut effect = Effect::default();
    for Warning { kind, message, .. } in shown_to(&call.caller, warnings) {
        match kind {
            WarningKind::NoEffect => effect.warnings.push(message),
            WarningKind::Idle(idle) => {
                effect = Effect {
                    idle: true,
                    reason: Some(reason(&idle).to_owned()),
                    message: Some(message),
                    ..effect
                }
            }
            _ => {}
        }
    }
    effect
}

fn add_gaps(call: &Call, effect: &mut Effect, own: Vec<Gap>, unknown: &[Unexamined]) {
    // An idle policy has its reason already.
    let is_idle = effect.idle;
    effect.gaps = own
        .into_iter()
        .filter(|gap| !(is_idle && gap.cause == GapCause::SelectsNoProxy))
        .filter_map(|gap| gaps::shown_to(&call.caller, gap))
        .collect();
    if !is_idle {
        effect.unexamined = unknown.first().map(|unknown| unknown.warning());
        let of_gaps = effect.gaps.iter().map(|gap| gap.warning());
        effect.warnings = of_gaps
            .chain(effect.unexamined.clone())
            .chain(std::mem::take(&mut effect.warnings))
            .collect();
    }
}

fn reason(idle: &Idle) -> &'static str {
    match idle {
        Idle::SelectsNobody => "SelectsNobody",
        Idle::NoDestination => "NoDestination",
        Idle::NoMtls => "NoMTLS",
        Idle::Overridden(_) => "Overridden",
    }
}
