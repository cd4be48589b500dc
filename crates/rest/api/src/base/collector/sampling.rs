//! Diagnoses whole meshes from a sample of their proxies, for the checks and the metrics.

use super::{MeshScope, ProxyReadings, ReadPace, TrafficCollector, policies, round::MIN_INTERVAL};
use crate::base::awaited::while_awaited;
use futures::future::join_all;
use ikada_explain::Explainer;
use ikada_health::{ProxyHealth, Visibility};
use ikada_model::Kind;
use ikada_traffic::diagnosis::{MeshCalls, MeshDiagnosis};
use ikada_world::World;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep_until};

/// While the result is provisional, further rounds begin until this time. A hung proxy's read and
/// a probe both fail within it.
const SETTLING_TIME: Duration = Duration::from_millis(5500);
/// The proxies that each of many meshes gets.
const MIN_SAMPLE: usize = 10;
/// The failing services of a mesh whose rates go into the history.
const RECORDED_SERVICES: usize = 20;

/// How much a sample reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SampleDepth {
    /// A person waits for the present state.
    Check,
    /// It is repeated all the time, so it reads fewer proxies.
    Scrape,
}

impl SampleDepth {
    /// The proxies of all meshes together.
    pub(crate) fn size(self) -> usize {
        match self {
            SampleDepth::Check => 500,
            SampleDepth::Scrape => 100,
        }
    }
}

fn is_incomplete(readings: &ProxyReadings) -> bool {
    readings.values().any(|it| {
        it.error.is_none()
            && (!it.has_rates()
                || it.is_overdue
                || it.has_pending_probe()
                || it.connections.needs_second_reading())
    })
}

/// The positions of the instances that failing calls go to.
fn called_instances(scope: &MeshScope, diagnosis: &MeshDiagnosis) -> Vec<usize> {
    let directory = &scope.directory;
    let lines = diagnosis.faults.iter().flat_map(|fault| fault.all_lines());
    let nodes: BTreeSet<usize> = lines
        .flat_map(|(_, to)| directory.with_members(*to))
        .collect();

    scope.choose(|_, proxy| {
        proxy.index.is_some_and(|it| {
            directory.proxies[it]
                .inbound_nodes
                .iter()
                .any(|node| nodes.contains(node))
        })
    })
}

impl TrafficCollector {
    /// Diagnoses each mesh that has proxies. The result is `None` if that has panicked.
    pub async fn sample_meshes(
        self: &Arc<Self>,
        world: Arc<World>,
        visibility: Visibility,
        explainer: &Explainer,
        depth: SampleDepth,
    ) -> Option<Vec<MeshCalls>> {
        let scopes = while_awaited(move || {
            let meshes = world.list(Kind::Mesh).map(|mesh| mesh.name());
            let used = meshes.filter(|mesh| world.list_in(Kind::Dataplane, mesh).next().is_some());
            Vec::from_iter(used.map(|mesh| MeshScope::whole(world.clone(), &visibility, mesh)))
        });
        let scopes = scopes.await.ok()?;

        let total: usize = scopes.iter().map(|scope| scope.proxies.len()).sum();
        let mut samples = Vec::new();
        for scope in scopes {
            let size = MIN_SAMPLE.max(depth.size() * scope.proxies.len() / total.max(1));
            samples.push(self.sample(Arc::new(scope), explainer.clone(), depth, size));
        }
        join_all(samples).await.into_iter().collect()
    }

    /// Reads about `size` proxies until their diagnosis is no longer provisional.
    pub(crate) async fn sample(
        self: &Arc<Self>,
        scope: Arc<MeshScope>,
        explainer: Explainer,
        depth: SampleDepth,
        size: usize,
    ) -> Option<MeshCalls> {
        let started = Instant::now();
        let pace = if depth == SampleDepth::Check {
            ReadPace::LIVE
        } else {
            ReadPace::SCRAPE
        };
        let mut chosen = self.choose_sample(&scope, size);
        let max_size = chosen.len() + size / 2;

        let (readings, mut diagnosis) = loop {
            let next_round = Instant::now() + MIN_INTERVAL + MIN_INTERVAL / 8;
            let mut readings = self
                .read(&scope, &Vec::from_iter(chosen.iter().copied()), pace)
                .await;
            scope.restrict(&mut readings);

            let collector = self.clone();
            let shared = scope.clone();
            let (diagnosis, readings) =
                while_awaited(move || (collector.diagnose(&shared, &readings), readings))
                    .await
                    .ok()?;

            let mut missing = called_instances(&scope, &diagnosis);
            missing.retain(|position| !chosen.contains(position));
            missing.truncate(max_size - chosen.len());

            let is_settled =
                missing.is_empty() && !diagnosis.is_provisional && !is_incomplete(&readings);
            if is_settled || started.elapsed() > SETTLING_TIME {
                break (readings, diagnosis);
            }
            chosen.extend(missing);
            sleep_until(next_round).await;
        };

        let collector = self.clone();
        let finish = move || {
            if diagnosis.faults.iter().any(|fault| !fault.nodes.is_empty()) {
                let mut rows = scope.rows(&readings, RECORDED_SERVICES);
                if depth == SampleDepth::Check {
                    policies::explain(&explainer, &scope, &mut rows, &mut diagnosis.faults);
                }
                if scope.focus.has_all_clients() {
                    collector.record(
                        &scope.mesh,
                        rows.services
                            .iter()
                            .filter(|it| !it.rates.failures.is_empty()),
                    );
                }
            }

            MeshCalls {
                mesh: scope.mesh.clone(),
                directory: scope.directory.clone(),
                zones: scope.coverage(&readings),
                diagnosis,
            }
        };
        while_awaited(finish).await.ok()
    }

    /// Up to half of a sample are the proxies of known faults. The others take turns.
    fn choose_sample(&self, scope: &MeshScope, size: usize) -> BTreeSet<usize> {
        let count = scope.proxies.len().max(1);
        let first = if scope.focus.has_service() {
            0
        } else {
            self.history.lock().take_turns(&scope.mesh, size) % count
        };

        let mut room = size;
        let chosen = scope.choose(|position, proxy| {
            if proxy.index.is_none() || (position + count - first) % count < size {
                return true;
            }

            let is_wanted = room > 0
                && (matches!(proxy.health, ProxyHealth::NotReady { .. })
                    || self.is_of_interest(&proxy.resource.key));
            room -= usize::from(is_wanted);
            is_wanted
        });
        chosen.into_iter().collect()
    }
}
