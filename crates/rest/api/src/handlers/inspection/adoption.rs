//! `GET …/_adoption` and `GET …/_adoption-step`: how far services have moved to strict mTLS, and
//! the batch of one step.

use crate::{
    base::{
        call::Call,
        error::{ApiError, title},
        reply::Json,
        require::require_mesh,
    },
    handlers::{
        inspection::{
            explain,
            permissions::{batch_of, directory, observing, seconds},
        },
        writes::batch::is_local,
    },
};
use futures::StreamExt;
use http::StatusCode;
use ikada_api_types::{
    adoption::{AdoptionMode, AdoptionPlan, AdoptionStatus},
    zone::AboutZones,
};
use ikada_explain::{
    Explainer, Visibility,
    adoption::{AddressRequest, Adoption, StrictRequest, UnknownService},
};
use ikada_model::{Kind, Mode, Resource, kinds::mesh_traffic_permission::parse_network};
use ikada_traffic::{
    Directory, Observed,
    plain_text::{QUIET_SECONDS, service_at, services_of},
};
use ikada_world::World;
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

const DEFAULT_SIZE: usize = 500;
/// The clients with mTLS are read from the proxies of a mesh that has at most so many.
const MAX_READ_PROXIES: usize = 300;
const READ_TIME: Duration = Duration::from_secs(3);
const MAX_ADDRESSES: usize = 256;

/// The clients of each service.
type Clients = BTreeMap<String, BTreeSet<String>>;

enum Step {
    Start,
    Allow(AddressRequest),
    Strict(StrictRequest),
}

/// What both answers are computed from.
struct Inputs {
    world: Arc<World>,
    visibility: Visibility,
    min_observed_seconds: u64,
}

impl Inputs {
    async fn read(call: &Call) -> Result<Inputs, ApiError> {
        let min_observed_seconds = seconds(call, "minObserved", QUIET_SECONDS)?;
        let world = call.fresh_world().await?;
        require_mesh(&world, Kind::Dataplane, call.target.mesh())?;

        Ok(Inputs {
            world,
            visibility: call.state.visibility().await,
            min_observed_seconds,
        })
    }

    fn is_connected(&self, proxy: &Resource) -> bool {
        self.visibility.proxy(&self.world, proxy).is_connected()
    }

    fn with_adoption<T>(&self, call: &Call, answer: impl FnOnce(&Adoption<'_>) -> T) -> T {
        let options = &call.state.options;
        answer(&Adoption {
            world: &self.world,
            mesh: call.target.mesh(),
            own_zone: (options.mode != Mode::Global).then_some(options.zone.as_str()),
            now: ikada_model::now(),
            min_observed_seconds: self.min_observed_seconds,
            is_connected: &|proxy| self.is_connected(proxy),
            is_local: &|resource| is_local(&call.state, resource),
        })
    }
}

fn not_found(error: &UnknownService) -> ApiError {
    ApiError::new(StatusCode::NOT_FOUND, title::GET, error.to_string())
}

fn number<T: std::str::FromStr>(call: &Call, name: &str) -> Result<Option<T>, ApiError> {
    let parsed = call.query.non_empty(name).map(str::parse).transpose();
    parsed.map_err(|_| ApiError::bad_request(format!("bad request: {name} is not a valid number")))
}

fn networks(call: &Call, name: &str) -> Result<Vec<IpNet>, ApiError> {
    let texts = Vec::from_iter(call.query.all(name).filter(|it| !it.is_empty()));
    if texts.len() > MAX_ADDRESSES {
        return Err(ApiError::bad_request(format!(
            "bad request: {name} may be given at most {MAX_ADDRESSES} times"
        )));
    }

    let parse = |text| {
        let invalid = |error| ApiError::bad_request(format!("bad request: {text:?} {error}"));
        parse_network(text).map_err(invalid)
    };
    texts.into_iter().map(parse).collect()
}

/// `GET /meshes/{mesh}/_adoption`
pub async fn status(call: Call) -> Result<Json<AboutZones<AdoptionStatus>>, ApiError> {
    let size = number(&call, "size")?.unwrap_or(DEFAULT_SIZE);
    let inputs = Inputs::read(&call).await?;
    let (mut clients, note) = read_clients(&call, &inputs).await?;

    let answer = move |call: &Call, _: &Explainer| {
        let service = call.query.non_empty("service");
        let status = inputs.with_adoption(call, |adoption| adoption.status(service, size));
        let mut status = status.map_err(|error| not_found(&error))?;

        for service in &mut status.services {
            if service.mode != AdoptionMode::NoMtls {
                let clients = clients.remove(&service.service).unwrap_or_default();
                service.mtls_clients.extend(clients);
            }
        }
        status.notes.extend(note);
        Ok(status)
    };
    explain::compute(call, answer).await
}

/// Reads the calls with mTLS, which only their clients count. The text says what is missing.
async fn read_clients(call: &Call, inputs: &Inputs) -> Result<(Clients, Option<String>), ApiError> {
    let mesh = call.target.mesh().to_owned();
    let unread = |reason: &str| {
        let note = format!("The clients with mTLS are not shown, because {reason}.");
        Ok((Clients::new(), Some(note)))
    };

    let may_read = observing(&mesh).into_iter().all(|it| call.caller.may(it));
    let Some(collector) = call.state.collector.as_ref().filter(|_| may_read) else {
        return unread("you may not read the statistics of proxies");
    };
    let mut proxies = inputs.world.list_in(Kind::Dataplane, &mesh);
    if proxies.nth(MAX_READ_PROXIES).is_some() {
        return unread(&format!(
            "the mesh has more than {MAX_READ_PROXIES} proxies. `ikadactl top SERVICE` shows those \
             of one service, and `ikadactl tune permissions` all"
        ));
    }
    drop(proxies);

    let state = call.state.clone();
    let world = inputs.world.clone();
    let directory = explain::queued(call, move |_| directory(&state, &world, &mesh)).await?;
    let all = directory.proxies.iter().map(|it| it.resource.clone());
    let connected = Vec::from_iter(all.enumerate().filter(|(_, it)| inputs.is_connected(it)));

    let mut observed = Observed::default();
    let mut readings = collector.read_each(connected, READ_TIME);
    while let Some((index, page)) = readings.next().await {
        observed.add(&directory, index, page.map(|page| page.stats));
    }

    let read = observed.proxies.values().filter(|it| it.is_ok()).count();
    let note = (read < directory.proxies.len()).then(|| {
        format!(
            "The clients with mTLS were read from {read} of {} proxies.",
            directory.proxies.len()
        )
    });
    Ok((clients_by_service(&directory, &observed), note))
}

fn clients_by_service(directory: &Directory, observed: &Observed) -> Clients {
    let service_of = |(proxy, position): &(usize, usize)| {
        let proxy = &directory.proxies[*proxy];
        service_at(&proxy.resource, proxy.port(*position)?.try_into().ok()?)
    };

    let mut all = Clients::new();
    for (destination, counts) in &observed.calls {
        let callers = counts.iter().filter(|(_, count)| **count > 0);
        let callers =
            callers.flat_map(|(proxy, _)| services_of(&directory.proxies[*proxy].resource));
        let callers = BTreeSet::from_iter(callers);

        let inbounds = directory
            .target(destination)
            .into_iter()
            .flat_map(|it| &it.inbounds);
        for service in BTreeSet::from_iter(inbounds.filter_map(service_of)) {
            all.entry(service)
                .or_default()
                .extend(callers.iter().cloned());
        }
    }
    all
}

fn requested_step(call: &Call) -> Result<Step, ApiError> {
    match call.query.get("step") {
        Some("start") => Ok(Step::Start),
        Some("allow") => Ok(Step::Allow(AddressRequest {
            networks: networks(call, "address")?,
            port: number(call, "port")?,
        })),
        Some("strict") => Ok(Step::Strict(StrictRequest {
            ignored: networks(call, "ignore")?,
            accepts_risks: call.flag("acceptRisks", false)?,
        })),
        _ => Err(ApiError::bad_request(
            "bad request: step must be start, allow or strict",
        )),
    }
}

/// `GET /meshes/{mesh}/_adoption-step`
pub async fn step(call: Call) -> Result<Json<AboutZones<AdoptionPlan>>, ApiError> {
    let step = requested_step(&call)?;
    let service = call.query.non_empty("service").map(str::to_owned);
    let service = service.ok_or_else(|| {
        ApiError::bad_request("bad request: the query parameter service is required")
    })?;
    let inputs = Inputs::read(&call).await?;

    let message = match step {
        Step::Start => format!("let {service} accept plain text"),
        Step::Allow(_) => format!("allow plain text from addresses to {service}"),
        Step::Strict(_) => format!("make {service} strict"),
    };
    let answer = move |call: &Call, explainer: &Explainer| {
        let plan = inputs.with_adoption(call, |adoption| match &step {
            Step::Start => Ok(adoption.start(&service)),
            Step::Allow(request) => Ok(adoption.allow(explainer, &service, request)),
            Step::Strict(request) => adoption.strict(&service, request),
        });
        let plan = plan.map_err(|error| not_found(&error))?;

        let mut answer = AdoptionPlan {
            callers: plan.callers,
            notes: plan.notes,
            ..AdoptionPlan::default()
        };
        match plan.edits {
            Ok(edits) if edits.is_empty() => {}
            Ok(edits) => answer.batch = Some(batch_of(&call.state, &inputs.world, edits, message)),
            Err(refusal) => answer.refusal = Some(refusal),
        }
        Ok(answer)
    };
    explain::compute(call, answer).await
}
