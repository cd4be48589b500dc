//! `GET …/_permissions` and `GET …/_allow`: the MeshTrafficPermissions for the observed calls, or
//! for one call. Both only return a batch.

use crate::{
    base::{
        auth::Action,
        backends::EnvoyPage,
        call::Call,
        error::{ApiError, title},
        headers::etag,
        path::Target,
        reply::Json,
        require::require_mesh,
        state::ApiState,
    },
    handlers::{
        inspection::{explain, health},
        writes::batch::is_local,
    },
};
use futures::StreamExt;
use http::StatusCode;
use ikada_api_types::{
    batch::{BatchRequest, Precondition, ResourceId, ZoneRolloutState},
    observed_permissions::{CallPermission, PermissionPlan, PermissionStep},
    zone::AboutZones,
};
use ikada_explain::{
    Explainer,
    least_privilege::{AllowError, Edits, Options, PlanError, Subject},
};
use ikada_model::{Kind, Mode, Resource, labels::ORIGIN, rest};
use ikada_shares::Pool;
use ikada_traffic::{Directory, Observed, StatsError};
use ikada_world::World;
use serde_json::Value;
use std::{sync::Arc, time::Duration};

const TITLE: &str = "Could not propose permissions";
const MIN_OBSERVED_SECONDS: u64 = 3600;
/// The default and the limit of the time for reading the proxies, in seconds.
const READ_SECONDS: u64 = 30;
const MAX_READ_SECONDS: u64 = 600;

/// The requests that read all proxies. Each may take minutes, so there is room for a second user.
struct Readers(Pool);

impl Default for Readers {
    fn default() -> Self {
        Readers(Pool::new(2))
    }
}

/// What a user needs to see the calls of a whole mesh.
pub fn observing(mesh: &str) -> [Action<'_>; 2] {
    [
        Action::Inspect { mesh: Some(mesh) },
        Action::envoy(EnvoyPage::Stats, Kind::Dataplane, mesh, ""),
    ]
}

/// The permission of `GET …/_permissions`.
pub fn permission(target: &Target) -> Vec<Action<'_>> {
    observing(target.mesh()).into()
}

/// The services and proxies of a mesh, as this control plane knows them.
pub fn directory(state: &ApiState, world: &World, mesh: &str) -> Directory {
    Directory::of(
        world,
        mesh,
        (state.options.mode != Mode::Global).then_some(state.options.zone.as_str()),
    )
}

/// The write, on the condition that its resources are still as they are in this world.
pub(super) fn batch_of(
    state: &ApiState,
    world: &World,
    edits: Edits,
    message: String,
) -> BatchRequest {
    let mut batch = BatchRequest {
        message,
        ..BatchRequest::default()
    };
    for (key, new) in edits {
        let etag = world
            .get(&key)
            .and_then(|stored| etag(stored.version).to_str().ok().map(str::to_owned));
        batch.preconditions.push(Precondition {
            id: ResourceId::from(&key),
            etag,
        });
        match new.map(|new| rest::to_value(&new, &Value::Null)) {
            Some(Value::Object(mut fields)) => {
                fields.retain(|field, _| {
                    !["creationTime", "modificationTime", "kri", "status"].contains(&field.as_str())
                });
                let mut resource = Value::from(fields);
                // A zone with a global accepts only the policies that say where they are from.
                if state.options.mode == (Mode::Zone { federated: true }) {
                    resource["labels"][ORIGIN] = "zone".into();
                }
                batch.resources.push(resource);
            }
            _ => batch.delete.push(ResourceId::from(&key)),
        }
    }
    batch
}

pub(super) fn seconds(call: &Call, name: &str, default: u64) -> Result<u64, ApiError> {
    let parse = |text: &str| {
        text.parse().map_err(|_| {
            ApiError::bad_request(format!("bad request: {name} must be a number of seconds"))
        })
    };
    call.query.non_empty(name).map_or(Ok(default), parse)
}

fn options(call: &Call) -> Result<Options, ApiError> {
    let step = match call.query.get("step").unwrap_or_default() {
        "" | "shadow" => PermissionStep::Shadow,
        "enforce" => PermissionStep::Enforce,
        "rollback" => PermissionStep::Rollback,
        _ => {
            return Err(ApiError::bad_request(
                "bad request: step must be shadow, enforce or rollback",
            ));
        }
    };
    Ok(Options {
        step,
        min_observed_seconds: seconds(call, "minObserved", MIN_OBSERVED_SECONDS)?,
        accepts_risks: call.flag("acceptRisks", false)?,
        keep: call
            .query
            .all("keep")
            .filter(|name| !name.is_empty())
            .map(str::to_owned)
            .collect(),
        risks: Vec::new(),
    })
}

/// Reads every connected proxy. A sample would miss the calls that only one proxy of a service
/// makes.
async fn observe(
    call: &Call,
    world: &World,
    directory: &Directory,
    time_limit: Duration,
) -> Result<Observed, ApiError> {
    let collector = call
        .state
        .collector
        .as_ref()
        .ok_or_else(|| ApiError::not_implemented(title::GET, "Envoy's statistics"))?;
    let survey = health::survey(call).await?;
    let mut observed = Observed::default();
    let mut connected = Vec::new();
    for (index, proxy) in directory.proxies.iter().enumerate() {
        if survey
            .visibility
            .last_report(world, &proxy.resource)
            .is_connected()
        {
            connected.push((index, proxy.resource.clone()));
        } else {
            observed.add(directory, index, Err(StatsError::NotConnected));
        }
    }
    let readers = call.state.handler_state::<Readers>();
    let busy = |_| {
        ApiError::new(
            StatusCode::SERVICE_UNAVAILABLE,
            TITLE,
            "this node is reading the proxies for another request; try again later",
        )
    };
    let turn = readers.0.acquire(call.caller.holder());
    let _turn = tokio::time::timeout(Duration::from_secs(READ_SECONDS), turn)
        .await
        .map_err(busy)?;
    let mut readings = collector.read_each(connected, time_limit);
    while let Some((index, page)) = readings.next().await {
        observed.add(directory, index, page.map(|page| page.stats));
    }
    Ok(observed)
}

/// The risks that come from other zones.
async fn zone_risks(state: &ApiState, mesh: &str) -> Vec<String> {
    match (state.options.mode, &state.rollouts) {
        (Mode::Zone { federated: true }, _) => vec![
            "A zone does not observe the clients in other zones. Ask the global instead."
                .to_owned(),
        ],
        (Mode::Global, Some(rollouts)) => {
            let zones = rollouts.rollout(0, vec![mesh.to_owned()]).await.zones;
            let kuma = zones
                .into_iter()
                .filter(|zone| zone.state == ZoneRolloutState::Unsupported);
            kuma.map(|zone| {
                format!(
                    "Zone {} runs Kuma, which may read `rules` differently.",
                    zone.name
                )
            })
            .collect()
        }
        _ => Vec::new(),
    }
}

/// `GET /meshes/{mesh}/_permissions`
pub async fn plan(call: Call) -> Result<Json<AboutZones<PermissionPlan>>, ApiError> {
    let mut options = options(&call)?;
    let time_limit =
        Duration::from_secs(seconds(&call, "timeLimit", READ_SECONDS)?.clamp(1, MAX_READ_SECONDS));
    let world = call.fresh_world().await?;
    let mesh = call.target.mesh().to_owned();
    require_mesh(&world, Kind::Dataplane, &mesh)?;
    let state = call.state.clone();
    let resources = Arc::clone(&world);
    let name = mesh.clone();
    let directory = explain::queued(&call, move |_| directory(&state, &resources, &name)).await?;
    let mut observed = Observed::default();
    if options.step != PermissionStep::Rollback {
        observed = observe(&call, &world, &directory, time_limit).await?;
        options.risks = zone_risks(&call.state, &mesh).await;
    }
    let message = match options.step {
        PermissionStep::Shadow => "store the permissions for the observed calls in shadow",
        PermissionStep::Enforce => "enforce the permissions for the observed calls",
        PermissionStep::Rollback => {
            "undo the enforcement of the permissions for the observed calls"
        }
    };
    let answer = move |call: &Call, explainer: &Explainer| {
        let is_local = |resource: &Resource| is_local(&call.state, resource);
        let subject = Subject {
            world: &world,
            mesh: &mesh,
            directory: &directory,
            is_local: &is_local,
        };
        let explainer = Explainer {
            time_limit: explainer.time_limit.max(time_limit / 2),
            ..explainer.clone()
        };
        explainer
            .permission_plan(&subject, &observed, options)
            .map(|(plan, edits)| match edits {
                Ok(edits) => PermissionPlan {
                    batch: Some(batch_of(&call.state, &world, edits, message.to_owned())),
                    ..plan
                },
                Err(refusal) => PermissionPlan {
                    refusal: Some(refusal.to_string()),
                    ..plan
                },
            })
            .map_err(|error| {
                ApiError::new(
                    if matches!(error, PlanError::NoMtls) {
                        StatusCode::CONFLICT
                    } else {
                        StatusCode::BAD_REQUEST
                    },
                    TITLE,
                    error.to_string(),
                )
            })
    };
    explain::compute(call, answer).await
}

/// `GET /meshes/{mesh}/_allow`
pub async fn allow(call: Call) -> Result<Json<AboutZones<CallPermission>>, ApiError> {
    let required = |name: &str| {
        let value = call.query.non_empty(name).map(str::to_owned);
        value.ok_or_else(|| {
            ApiError::bad_request(format!(
                "bad request: the query parameter {name} is required"
            ))
        })
    };
    let client = required("client")?;
    let service = required("service")?;
    let world = call.fresh_world().await?;
    let mesh = call.target.mesh().to_owned();
    require_mesh(&world, Kind::Dataplane, &mesh)?;
    let answer = move |call: &Call, explainer: &Explainer| {
        let is_local = |resource: &Resource| is_local(&call.state, resource);
        let subject = Subject {
            world: &world,
            mesh: &mesh,
            directory: &explainer.directory(&world, &mesh),
            is_local: &is_local,
        };
        match explainer.allow_call(&subject, &client, &service) {
            Ok(edits) => Ok(CallPermission {
                batch: Some(batch_of(
                    &call.state,
                    &world,
                    edits,
                    "allow one call".to_owned(),
                )),
                refusal: None,
            }),
            Err(error @ AllowError::NotFound(_)) => Err(ApiError::new(
                StatusCode::NOT_FOUND,
                TITLE,
                error.to_string(),
            )),
            Err(refusal) => Ok(CallPermission {
                batch: None,
                refusal: Some(refusal.to_string()),
            }),
        }
    };
    explain::compute(call, answer).await
}
