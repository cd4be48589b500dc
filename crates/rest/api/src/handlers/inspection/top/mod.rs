//! `GET /meshes/{mesh}/_top`: live rates of calls, and the causes of their failures.

mod policies;
mod readings;

use crate::{
    base::{
        auth::Action, backends::EnvoyPage, call::Call, error::ApiError, fair_queue::FairQueue,
        reply::Json, require::require_mesh,
    },
    handlers::inspection::{explain, health, permissions},
};
use http::StatusCode;
use ikada_api_types::top::{FailingEndpoint, SilentProxy, Top};
use ikada_explain::Explainer;
use ikada_health::{ProxyHealth, Visibility, zone::ZoneHealth};
use ikada_model::{Key, Kind, Resource, now};
use ikada_shares::Pool;
use ikada_traffic::{
    Directory,
    top::{Dialler, Focus, Rows, name_in_zone},
};
use ikada_world::World;
use readings::{Reading, Readings, Round};
use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

const TITLE: &str = "Could not measure the traffic";
const DEFAULT_LIMIT: usize = 50;
const MAX_LIMIT: usize = 1000;
/// Further proxies are not read. Those that are stand for them.
const MAX_PROXIES: usize = 5000;
const MAX_ZONE_PROXIES: usize = 64;
/// The longest that `why` may take for one row.
const EXPLANATION_TIME_LIMIT: Duration = Duration::from_secs(2);

static QUEUE: FairQueue = FairQueue::new(2, 64);
/// A request holds a list of its proxies while it reads them.
static REQUESTS: Pool = Pool::with_share(64, 8);

/// A proxy that the answer is about.
struct Subject {
    resource: Arc<Resource>,
    zone: String,
    /// Its index in the directory. A zone proxy has none.
    index: Option<usize>,
    /// Its zone is connected to the global.
    is_in_reach: bool,
    health: ProxyHealth,
}

impl Subject {
    fn is_readable(&self) -> bool {
        self.is_in_reach && self.health.is_connected()
    }
}

fn view<'a>(page: EnvoyPage, kind: Kind, mesh: &'a str, name: &'a str) -> Action<'a> {
    Action::Envoy {
        page,
        kind,
        mesh,
        name,
    }
}

fn limit(call: &Call) -> Result<usize, ApiError> {
    let Some(text) = call.query.get("limit").filter(|text| !text.is_empty()) else {
        return Ok(DEFAULT_LIMIT);
    };
    let limit = text.parse().ok().filter(|n| (1..=MAX_LIMIT).contains(n));
    limit.ok_or_else(|| {
        ApiError::bad_request(format!(
            "bad request: limit must be a number from 1 to {MAX_LIMIT}"
        ))
    })
}

/// Reads the proxies that can tell, and answers within about two seconds.
pub async fn answer(call: Call) -> Result<Json<Top>, ApiError> {
    let call = Arc::new(call);
    let world = call.world();
    let mesh = call.target.mesh();
    require_mesh(&world, Kind::Dataplane, mesh)?;
    let limit = limit(&call)?;
    let readings = call.state.handler_state::<Readings>();
    let view_stats = view(EnvoyPage::Stats, Kind::Dataplane, mesh, "");
    // This is polled, so the audit log gets one record when a user begins.
    if !call.caller.may(view_stats) || readings.is_new_viewer(mesh, &call.caller.user.name) {
        call.caller.require(view_stats)?;
    }
    let envoys = call.state.envoys.clone();
    let envoys = envoys.ok_or_else(|| ApiError::not_implemented(TITLE, "asking an Envoy"))?;
    let holder = call.caller.holder();
    let _turn = REQUESTS.acquire(holder.clone()).await;
    let visibility = health::survey(&call).await?.visibility.clone();

    let choose = {
        let call = call.clone();
        let world = world.clone();
        let visibility = visibility.clone();
        move |_: &_| choose(&call, &world, &visibility)
    };
    let (directory, focus, subjects) = QUEUE.run(holder.clone(), choose).await??;
    let view_clusters = view(EnvoyPage::Clusters, Kind::Dataplane, mesh, "");
    let round = Arc::new(Round {
        envoys,
        directory,
        focus,
        views_endpoints: call.caller.may(view_clusters),
        endpoint_pages: 0.into(),
    });
    let readable = subjects.iter().filter(|subject| subject.is_readable());
    let readable = readable.take(MAX_PROXIES);
    let readable = readable.map(|subject| (subject.resource.clone(), subject.zone.clone()));
    let known = readings.read(&round, readable.collect()).await;

    let explainer = Explainer {
        visibility: Some(visibility),
        time_limit: EXPLANATION_TIME_LIMIT,
        ..explain::explainer(&call.state)
    };
    let summarize = move |_: &_| {
        let summary = Summary {
            round: &round,
            subjects: &subjects,
            known: &known,
        };
        summary.top(&explainer, &world, limit)
    };
    QUEUE.run(holder, summarize).await.map(Json)
}

/// The proxies that the question is about, in the order in which to read them. Zone proxies come
/// first, if the caller may view them: only they can tell which instance behind them is dead.
fn choose(
    call: &Call,
    world: &World,
    visibility: &Visibility,
) -> Result<(Directory, Focus, Vec<Subject>), ApiError> {
    let directory = permissions::directory(&call.state, world, call.target.mesh());
    let text = |name| call.query.get(name).filter(|text| !text.is_empty());
    let focus = Focus::new(&directory, text("service"), text("client"), text("zone"))
        .map_err(|error| ApiError::new(StatusCode::NOT_FOUND, TITLE, error.to_string()))?;
    let mut zones: BTreeMap<String, bool> = BTreeMap::new();
    let mut subject = |resource: &Arc<Resource>, zone: &str, index| {
        let is_connected = || visibility.zone.is_some() || ZoneHealth::of(world, zone).is_connected;
        Subject {
            resource: resource.clone(),
            zone: zone.to_owned(),
            index,
            is_in_reach: *zones.entry(zone.to_owned()).or_insert_with(is_connected),
            health: visibility.last_report(world, resource),
        }
    };
    let may_view = |proxy: &Resource| {
        let pages = [EnvoyPage::Stats, EnvoyPage::Clusters];
        let action = |page| view(page, proxy.kind(), proxy.mesh(), proxy.name());
        call.caller.reads(&proxy.key) && pages.into_iter().all(|it| call.caller.may(action(it)))
    };
    let zone_proxies = directory.zone_proxies.all.iter().filter(|proxy| {
        let is_covered = visibility.covers(&proxy.zone) && focus.covers(&proxy.zone);
        proxy.is_envoy() && is_covered && may_view(&proxy.resource)
    });
    let zone_proxies = zone_proxies.take(MAX_ZONE_PROXIES);
    let mut subjects: Vec<Subject> = zone_proxies
        .map(|proxy| subject(&proxy.resource, &proxy.zone, None))
        .collect();
    for index in focus.proxies(&directory) {
        let proxy = &directory.proxies[index];
        let zone = &directory.nodes[proxy.node].zone;
        subjects.push(subject(&proxy.resource, zone, Some(index)));
    }
    Ok((directory, focus, subjects))
}

/// Turns the readings of a round into the answer.
struct Summary<'a> {
    round: &'a Round,
    subjects: &'a [Subject],
    known: &'a HashMap<Key, Reading>,
}

impl Summary<'_> {
    fn reading(&self, subject: &Subject) -> Option<&Reading> {
        self.known.get(&subject.resource.key)
    }

    fn top(&self, explainer: &Explainer, world: &World, limit: usize) -> Top {
        let readable = self.subjects.iter().filter(|it| it.is_readable());
        let meters: Vec<_> = readable
            .filter(|subject| self.reading(subject).is_none_or(|it| it.error.is_none()))
            .filter_map(|subject| {
                let meter = self.reading(subject).and_then(|it| it.meter.as_deref());
                Some((subject.index?, meter))
            })
            .collect();
        let directory = &self.round.directory;
        let mut rows = Rows::new(directory, &self.round.focus, &meters, limit);
        policies::explain(explainer, world, directory, &mut rows);
        self.count_coverage(&mut rows);
        let windows = meters.iter().filter_map(|(_, meter)| *meter);
        let windows = windows.filter(|meter| meter.has_rates());
        let windows: Vec<f64> = windows.map(|meter| meter.seconds()).collect();
        let window = windows.iter().sum::<f64>() / windows.len().max(1) as f64;
        let mut endpoints = self.endpoints();
        let mut silent = Vec::from_iter(self.subjects.iter().filter_map(|it| self.silent(it)));
        let omitted = endpoints.len().saturating_sub(limit) + silent.len().saturating_sub(limit);
        endpoints.truncate(limit);
        silent.truncate(limit);
        Top {
            time: now().0 / 1_000_000,
            window_seconds: (window.abs() * 10.0).round() / 10.0,
            pending: meters.len() - windows.len(),
            services: rows.services,
            clients: rows.lines.into_iter().map(|line| line.row).collect(),
            instances: rows.instances.into_iter().map(|(_, row)| row).collect(),
            zones: rows.zones.into_values().collect(),
            endpoints,
            silent,
            omitted: rows.omitted + omitted,
        }
    }

    fn count_coverage(&self, rows: &mut Rows) {
        for subject in self.subjects.iter().filter(|it| it.index.is_some()) {
            let zone = &mut rows.zone(&subject.zone).coverage;
            zone.connected = subject.is_in_reach;
            zone.proxies += 1;
            zone.online += usize::from(subject.health.is_connected());
            let Some(reading) = self.reading(subject) else {
                continue;
            };
            let is_truncated = reading.meter.as_ref().is_some_and(|it| it.is_truncated());
            zone.sampled += 1;
            zone.read += usize::from(reading.has_rates());
            zone.failed += usize::from(reading.error.is_some());
            zone.truncated += usize::from(is_truncated);
            if zone.error.is_none() {
                zone.error.clone_from(&reading.error);
            }
        }
    }

    /// The proxies of a zone that is offline are not listed one by one.
    fn silent(&self, subject: &Subject) -> Option<SilentProxy> {
        let reason = match self.reading(subject) {
            _ if !subject.is_in_reach => return None,
            _ if !subject.health.is_connected() => subject.health.status().reason,
            // It has left its service, so its rates do not show that its application is down.
            _ if matches!(subject.health, ProxyHealth::NotReady { .. }) => {
                subject.health.status().reason
            }
            Some(reading) if reading.is_overdue() && reading.error.is_none() => {
                "it has not answered yet".to_owned()
            }
            reading => reading?.error.clone()?,
        };
        Some(SilentProxy {
            proxy: name_in_zone(&subject.resource),
            zone: subject.zone.clone(),
            reason,
        })
    }

    /// One row for each address, service and zone of the proxies that try it.
    fn endpoints(&self) -> Vec<FailingEndpoint> {
        let round = self.round;
        let mut found = BTreeMap::new();
        for subject in self.subjects.iter().filter(|_| round.views_endpoints) {
            let is_client = subject.index.is_none_or(|it| round.focus.is_client(it));
            let Some(reading) = self.reading(subject).filter(|_| is_client) else {
                continue;
            };
            let (Some(meter), [(_, earlier), (_, later)]) = (&reading.meter, &*reading.endpoints)
            else {
                continue;
            };
            let dialler = Dialler {
                resource: &subject.resource,
                zone: &subject.zone,
                meter,
            };
            for row in dialler.failing(&round.directory, &round.focus, [earlier, later]) {
                let key = [&row.from_zone, &row.address, &row.service.id].map(String::clone);
                found.entry(key).or_insert(row);
            }
        }
        found.into_values().collect()
    }
}
