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
            permissions::{batch_of, observing, seconds},
        },
        writes::batch::is_local,
    },
};
use futures::{StreamExt, future::OptionFuture};
use http::StatusCode;
use ikada_api_types::{
    adoption::{AdoptionMode, AdoptionPlan, AdoptionStatus},
    zone::AboutZones,
};
use ikada_explain::{
    Explainer, Visibility,
    adoption::{AddressRequest, MeshAdoption, StrictRequest, UnknownService},
};
use ikada_model::{Kind, Mode, Resource, kinds::mesh_traffic_permission::parse_network};
use ikada_shares::Pool;
use ikada_traffic::{
    Directory, Observed, Proxy,
    plain_text::{QUIET_SECONDS, service_at, services_of},
    top::Focus,
};
use ikada_world::World;
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::timeout;

const DEFAULT_SIZE: usize = 500;
/// In a mesh with more proxies, the clients with mTLS are read only for a named service.
const SMALL_MESH: usize = 300;
/// The default and the limit of the time for reading the proxies.
const READ_SECONDS: u64 = 3;
const MAX_READ_SECONDS: u64 = 600;
const MAX_ADDRESSES: usize = 256;

/// The requests that read a large mesh. Each holds its directory and its calls meanwhile.
static READERS: Pool = Pool::with_share(4, 2);

/// The calls with mTLS, which only their clients count.
struct MtlsCalls {
    directory: Arc<Directory>,
    observed: Observed,
    /// The time ran out before all connected proxies were asked.
    is_cut_short: bool,
}

enum Step {
    Start,
    Allow(AddressRequest),
    Strict(StrictRequest),
}

/// What both answers are computed from.
#[derive(Clone)]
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

    fn with_adoption<T>(&self, call: &Call, answer: impl FnOnce(&MeshAdoption<'_>) -> T) -> T {
        let options = &call.state.options;
        answer(&MeshAdoption {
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
    let time_limit = seconds(&call, "timeLimit", READ_SECONDS)?.min(MAX_READ_SECONDS);
    let inputs = Inputs::read(&call).await?;
    let calls = read_calls(&call, &inputs, Duration::from_secs(time_limit)).await?;

    let answer = move |call: &Call, _: &Explainer| {
        let service = call.query.non_empty("service");
        let status = inputs.with_adoption(call, |adoption| adoption.status(service, size));
        let mut status = status.map_err(|error| not_found(&error))?;

        match calls {
            Ok(calls) => calls.add_to(&mut status),
            Err(reason) => {
                let note = format!("The clients with mTLS are not shown, because {reason}.");
                status.notes.push(note);
            }
        }
        Ok(status)
    };
    explain::compute(call, answer).await
}

/// The inner error says why no proxy was read.
async fn read_calls(
    call: &Call,
    inputs: &Inputs,
    time_limit: Duration,
) -> Result<Result<MtlsCalls, String>, ApiError> {
    let mesh = call.target.mesh().to_owned();
    let service = call.query.non_empty("service").map(str::to_owned);
    let is_large = inputs
        .world
        .list_in(Kind::Dataplane, &mesh)
        .nth(SMALL_MESH)
        .is_some();

    let may_read = observing(&mesh).into_iter().all(|it| call.caller.may(it));
    let Some(collector) = call.state.collector.as_ref().filter(|_| may_read) else {
        return Ok(Err("you may not read the statistics of proxies".to_owned()));
    };
    if time_limit.is_zero() {
        return Ok(Err("the time limit is 0".to_owned()));
    }
    if is_large && service.is_none() {
        return Ok(Err(format!(
            "the mesh has more than {SMALL_MESH} proxies. {} shows those of one service",
            status_command(&mesh)
        )));
    }

    let turn = is_large.then(|| timeout(time_limit, READERS.acquire(call.caller.holder())));
    let Ok(_turn) = OptionFuture::from(turn).await.transpose() else {
        return Ok(Err(
            "this node is reading the proxies for other requests".to_owned()
        ));
    };

    let inputs = inputs.clone();
    let (directory, connected) = explain::queued(call, move |explainer| {
        let directory = explainer.directory(&inputs.world, &mesh);
        let order = reading_order(&directory, service.as_deref()).into_iter();
        let all = order.map(|index| (index, &directory.proxies[index].resource));
        let connected = all.filter(|(_, proxy)| inputs.is_connected(proxy));
        let connected = Vec::from_iter(connected.map(|(index, it)| (index, Arc::clone(it))));
        (directory, connected)
    })
    .await?;
    let count = connected.len();

    let mut observed = Observed::default();
    let mut readings = collector.read_each(connected, time_limit);
    while let Some((index, page)) = readings.next().await {
        observed.add(&directory, index, page.map(|page| page.stats));
    }
    Ok(Ok(MtlsCalls {
        is_cut_short: observed.proxies.len() < count,
        directory,
        observed,
    }))
}

fn status_command(mesh: &str) -> String {
    match mesh {
        "default" => "`ikadactl adopt status SERVICE`".to_owned(),
        mesh => format!("`ikadactl adopt status SERVICE --mesh {mesh}`"),
    }
}

/// Any proxy may be a client. The services take turns, so that the time limit hides few of them.
/// It is empty for a misspelt service, whose error should not have to wait.
fn reading_order(directory: &Directory, service: Option<&str>) -> Vec<usize> {
    let is_named = |proxy: &Proxy| {
        let ports = (0..proxy.inbound_nodes.len()).filter_map(|position| proxy.port(position));
        let mut services =
            ports.filter_map(|port| service_at(&proxy.resource, port.try_into().ok()?));
        service.is_none_or(|name| services.any(|it| it == name))
    };
    if !directory.proxies.iter().any(is_named) {
        return Vec::new();
    }

    let focus = Focus::new(directory, service, None, None);
    focus.unwrap_or_default().proxies(directory)
}

impl MtlsCalls {
    fn add_to(&self, status: &mut AdoptionStatus) {
        let services = status.services.iter_mut();
        let services = services.filter(|it| it.mode != AdoptionMode::NoMtls);
        let mut lists =
            BTreeMap::from_iter(services.map(|it| (it.service.as_str(), &mut it.mtls_clients)));

        for (destination, counts) in &self.observed.calls {
            let target = self.directory.target(destination).into_iter();
            let called = target
                .flat_map(|it| &it.inbounds)
                .filter_map(|it| self.service_of(*it));
            for service in BTreeSet::from_iter(called) {
                let Some(clients) = lists.get_mut(service.as_str()) else {
                    continue;
                };
                for (proxy, _) in counts.iter().filter(|(_, count)| **count > 0) {
                    clients.extend(services_of(&self.directory.proxies[*proxy].resource));
                }
            }
        }
        for clients in lists.into_values() {
            clients.sort();
            clients.dedup();
        }

        if status
            .services
            .iter()
            .any(|it| it.mode != AdoptionMode::OnlyCalls)
        {
            status.notes.extend(self.note());
        }
    }

    fn service_of(&self, (proxy, position): (usize, usize)) -> Option<String> {
        let proxy = &self.directory.proxies[proxy];
        service_at(&proxy.resource, proxy.port(position)?.try_into().ok()?)
    }

    /// Says so if a client may be missing.
    fn note(&self) -> Option<String> {
        let total = self.directory.proxies.len();
        let read = self
            .observed
            .proxies
            .values()
            .filter(|it| it.is_ok())
            .count();
        let mut note = format!("The clients with mTLS were read from {read} of {total} proxies.");
        if self.is_cut_short {
            note += " The time ran out, which `ikadactl adopt status --time-limit` sets.";
        }
        (read < total).then_some(note)
    }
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
