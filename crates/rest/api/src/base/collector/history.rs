//! Since when each fault has lasted, and the recent rates of some services. Times are milliseconds
//! since the Unix epoch.

use super::{MeshScope, ProxyReadings};
use ikada_api_types::{
    incident::{HistoryPoint, IncidentCause},
    top::TopService,
};
use ikada_traffic::diagnosis::DiagnosedFault;
use std::collections::{HashMap, VecDeque};

const KEPT_MILLIS: i64 = 15 * 60_000;
const POINT_DISTANCE_MILLIS: i64 = 5000;
/// The services of all meshes. With 180 points each, they take about 2 MB.
const MAX_SERVICES: usize = 200;
/// The faults of one mesh that are dated.
const MAX_FAULTS: usize = 200;
/// A fault is over if the whole mesh has been without it for this long.
const ABSENCE_MILLIS: i64 = 8000;
/// After a longer pause, nothing is known about the time between two looks.
const MAX_PAUSE_MILLIS: i64 = 75_000;

#[derive(Default)]
pub(super) struct CallHistory {
    meshes: HashMap<String, MeshHistory>,
    /// By the mesh and the id of the service.
    points: HashMap<(String, String), VecDeque<HistoryPoint>>,
}

#[derive(Default)]
struct MeshHistory {
    /// When the present series of close looks began, and when the last one was.
    first_look: i64,
    last_look: i64,
    /// The last look at the calls of all clients. Only such a look shows that a fault is absent.
    last_whole_look: i64,
    /// By the id of an incident, or by a client and a service whose calls fail for an unknown
    /// cause. The latter carry the start over when more evidence names the cause.
    faults: HashMap<String, FaultTimes>,
    /// The proxies that have had their turn in samples.
    turns: usize,
}

#[derive(Clone, Copy)]
struct FaultTimes {
    since: i64,
    has_known_start: bool,
    last_seen: i64,
}

impl CallHistory {
    /// Sets the start of each fault.
    pub(super) fn date_faults(
        &mut self,
        scope: &MeshScope,
        readings: &ProxyReadings,
        faults: &mut [DiagnosedFault],
        now: i64,
    ) {
        let mesh = self.meshes.entry(scope.mesh.clone()).or_default();
        if !(0..MAX_PAUSE_MILLIS).contains(&(now - mesh.last_look)) {
            mesh.faults.clear();
        }
        if !(0..ABSENCE_MILLIS).contains(&(now - mesh.last_look)) {
            mesh.first_look = now;
        }
        mesh.last_look = now;

        let is_whole = scope.focus.has_all_clients();
        let previous_look = mesh.last_whole_look;
        if is_whole {
            mesh.last_whole_look = now;
        }

        // A fault needs a few seconds of readings before it shows.
        let was_watched = is_whole && now - mesh.first_look > 2 * ABSENCE_MILLIS;
        let was_read = |index: &usize| {
            readings
                .get(&scope.directory.proxies[*index].resource.key)
                .is_some_and(|it| {
                    it.was_read
                        && it
                            .meter
                            .as_ref()
                            .is_none_or(|it| it.seconds() * 1000.0 > ABSENCE_MILLIS as f64)
                })
        };
        let life = if is_whole {
            ABSENCE_MILLIS
        } else {
            MAX_PAUSE_MILLIS
        };
        let nodes = &scope.directory.nodes;
        for (position, fault) in faults.iter_mut().enumerate() {
            let line = fault.route.as_ref().and(fault.lines.first());
            let line = line.map(|(from, to)| format!("{} {}", nodes[*from].id, nodes[*to].id));
            let id = &fault.incident.id;

            // A fault that the looks have missed for longer is over, and this is another one.
            let known = line.iter().chain([id]).filter_map(|it| mesh.faults.get(it));
            let known =
                known.filter(|it| it.last_seen >= previous_look || now - it.last_seen < life);
            let times = known
                .min_by_key(|it| it.since)
                .copied()
                .unwrap_or_else(|| FaultTimes {
                    since: now,
                    has_known_start: was_watched && fault.proxies.iter().all(was_read),
                    last_seen: now,
                });
            fault.incident.since = times.since;
            fault.incident.has_known_start = times.has_known_start;

            if position < MAX_FAULTS {
                let line = line.filter(|_| fault.incident.cause == IncidentCause::Unknown);
                let keys = line.into_iter().chain([fault.incident.id.clone()]);
                mesh.faults.extend(keys.map(|key| {
                    (
                        key,
                        FaultTimes {
                            last_seen: now,
                            ..times
                        },
                    )
                }));
            }
        }

        mesh.faults.retain(|_, times| now - times.last_seen < life);
    }

    pub(super) fn add_point(&mut self, mesh: &str, row: &TopService, now: i64) {
        let key = (mesh.to_owned(), row.service.id.clone());
        if self.points.len() >= MAX_SERVICES && !self.points.contains_key(&key) {
            let oldest = self
                .points
                .iter()
                .min_by_key(|(_, points)| points.back().map(|it| it.time));
            if let Some(oldest) = oldest.map(|(key, _)| key.clone()) {
                self.points.remove(&oldest);
            }
        }

        let points = self.points.entry(key).or_default();
        points.retain(|point| is_kept(point.time, now));
        if points
            .back()
            .is_none_or(|last| now - last.time >= POINT_DISTANCE_MILLIS)
        {
            let rates = &row.rates;
            points.push_back(HistoryPoint {
                time: now,
                calls: rates.calls,
                failed: rates.failed,
                p99: rates.latency.map(|it| it.p99),
            });
        }
    }

    pub(super) fn points(&self, mesh: &str, service: &str) -> Vec<HistoryPoint> {
        let points = self.points.get(&(mesh.to_owned(), service.to_owned()));
        points.into_iter().flatten().copied().collect()
    }

    /// Returns how many proxies have had their turn before these.
    pub(super) fn take_turns(&mut self, mesh: &str, count: usize) -> usize {
        let turns = &mut self.meshes.entry(mesh.to_owned()).or_default().turns;
        std::mem::replace(turns, turns.wrapping_add(count))
    }

    /// Drops what is too old, and returns whether anything is left.
    pub(super) fn expire(&mut self, now: i64) -> bool {
        self.meshes.retain(|_, mesh| is_kept(mesh.last_look, now));
        self.points
            .retain(|_, points| points.back().is_some_and(|last| is_kept(last.time, now)));

        !self.meshes.is_empty() || !self.points.is_empty()
    }
}

/// A time in the future is from before a step of the clock.
fn is_kept(time: i64, now: i64) -> bool {
    (0..KEPT_MILLIS).contains(&(now - time))
}
