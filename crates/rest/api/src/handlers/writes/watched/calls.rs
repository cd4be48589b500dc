//! Finds the calls that a write affects, and reads them from a sample of the proxies.

use crate::{
    base::{
        call::Call,
        collector::{MeshScope, TrafficCollector},
        error::ApiError,
        state::ApiState,
    },
    handlers::{
        inspection::{explain, health, permissions},
        writes::{batch::Checked, exports},
    },
};
use futures::StreamExt;
use ikada_api_types::{
    adoption::PlainTextCall,
    watched_write::{CallCounts, CallVerdict, WatchedCall},
};
use ikada_explain::{Explainer, Scope};
use ikada_model::{Kind, Mode};
use ikada_traffic::{CallerLockouts, Comparison, LockoutWatch, Proxy, diagnosis::describe, sample};
use ikada_world::{World, versions::mesh_of};
use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

/// The proxies that one round reads. A mesh with more services has one of each read, up to the
/// limit.
const SAMPLE: usize = 500;
const MAX_SAMPLE: usize = 2000;
const ROUND_TIME: Duration = Duration::from_secs(10);
/// The meshes that a question about a rollout names. With more, it asks about all.
const MAX_MESHES: usize = 16;

struct Mesh {
    comparison: Comparison,
    /// The proxies that are read.
    sample: Vec<usize>,
    /// The connected proxies whose calls the write may affect.
    connected: usize,
    /// The proxies of the sample that the last round has read, and whose calls count.
    compared: usize,
    /// It exists from the write on.
    lockout_watch: Option<LockoutWatch>,
    /// What that has last found.
    lockouts: CallerLockouts,
}

/// The affected calls of all meshes.
pub(super) struct Calls {
    collector: Arc<TrafficCollector>,
    meshes: BTreeMap<String, Mesh>,
    /// The meshes of the written resources. A resource outside of meshes has an empty name.
    written: BTreeSet<String>,
    /// The world that the preview has found after the write.
    previewed: Arc<World>,
    /// Whether the preview has examined all proxies, permissions and calls.
    is_preview_complete: bool,
    /// Whether this is a zone, and other zones get what the write changes.
    is_exported: bool,
}

/// The row of a rejected caller in plain text.
fn as_watched(mesh: &str, call: &PlainTextCall) -> WatchedCall {
    WatchedCall {
        mesh: mesh.to_owned(),
        client: call.address.clone(),
        service: call.service.clone(),
        before: CallCounts {
            calls: call.accepted,
            ..CallCounts::default()
        },
        after: CallCounts {
            calls: call.rejected,
            errors: call.rejected,
            denials: 0,
        },
        verdict: match call.permission {
            Some(_) => CallVerdict::DeniedAsPredicted,
            None => CallVerdict::Worse,
        },
        vanished: false,
    }
}

impl Calls {
    /// Previews a write. The error is a 403 if the caller may not see the calls of an affected
    /// mesh.
    pub(super) async fn of(
        call: &Call,
        collector: Arc<TrafficCollector>,
        before: Arc<World>,
        checked: Checked,
    ) -> Result<Calls, ApiError> {
        let Checked { after, result, .. } = checked;
        let written = result.items.into_iter().map(|item| {
            if item.id.kind == Kind::Mesh.name() {
                item.id.name
            } else {
                item.id.mesh
            }
        });
        let written = written.collect::<BTreeSet<String>>();
        let state = call.state.clone();
        let survey = health::survey(call).await?;
        let preview = move |explainer: &Explainer| {
            let impact = explainer.impact(
                &before,
                &after,
                &Scope {
                    includes: &|_| true,
                    shows_content: &|_| false,
                },
            );
            let lost = impact.lost_calls().at_least().iter();
            let mut names: BTreeSet<&str> = impact
                .changed_proxies()
                .at_least()
                .iter()
                .map(|proxy| proxy.id.mesh.as_str())
                .chain(lost.map(|call| call.mesh.as_str()))
                .collect();
            if names.remove("") || !impact.is_complete() {
                // An ingress or an egress serves every mesh, but a policy changes only what it does
                // for the policy's mesh. What was not examined may change too.
                let is_written = |mesh: &&str| written.contains("") || written.contains(*mesh);
                names.extend(
                    after
                        .list(Kind::Mesh)
                        .map(|mesh| mesh.name())
                        .filter(is_written),
                );
            }
            let of_mesh = |name: &&str| {
                let directory = permissions::directory(&state, &after, name)
                    .with_destinations_of(permissions::directory(&state, &before, name));
                let affected = explainer.affected([&before, &after], &impact, name, &directory);
                let is_candidate = |(index, proxy): (usize, &Proxy)| {
                    (affected.reaches_any_client() || affected.clients.contains_key(&index))
                        && survey
                            .visibility
                            .last_report(&after, &proxy.resource)
                            .is_connected()
                };
                let is_online: Vec<bool> = directory
                    .proxies
                    .iter()
                    .enumerate()
                    .map(is_candidate)
                    .collect();
                let changed: HashSet<_> = affected
                    .clients
                    .keys()
                    .map(|index| &directory.proxies[*index].resource.key)
                    .collect();
                let rank = |proxy: &Proxy| u8::from(!changed.contains(&proxy.resource.key));
                let sample = sample(
                    &directory,
                    &is_online,
                    rank,
                    SAMPLE / names.len(),
                    MAX_SAMPLE,
                );
                let connected = is_online.iter().filter(|is_online| **is_online).count();
                (
                    (*name).to_owned(),
                    Mesh {
                        comparison: Comparison::new(directory, affected),
                        sample,
                        connected,
                        compared: 0,
                        lockout_watch: None,
                        lockouts: CallerLockouts::default(),
                    },
                )
            };
            let meshes = names.iter().map(of_mesh).collect();
            Calls {
                collector,
                meshes,
                written,
                is_preview_complete: impact.is_complete(),
                is_exported: exports::affects_other_zones(&state, &before, &after),
                previewed: Arc::new(after.clone()),
            }
        };
        let calls = explain::queued(call, preview).await?;
        for mesh in calls.meshes.keys() {
            permissions::observing(mesh)
                .into_iter()
                .try_for_each(|action| call.caller.require(action))?;
        }
        Ok(calls)
    }

    /// Whether the preview has found no proxy whose configuration changes.
    pub(super) fn is_empty(&self) -> bool {
        self.meshes.is_empty()
    }

    /// The meshes to ask about the rollout. None stand for all.
    pub(super) fn rollout_meshes(&self) -> Vec<String> {
        let all: BTreeSet<&String> = self.written.iter().chain(self.meshes.keys()).collect();
        if self.written.contains("") || all.len() > MAX_MESHES {
            Vec::new()
        } else {
            all.into_iter().cloned().collect()
        }
    }

    /// Reads one round.
    pub(super) async fn read(&mut self) {
        for mesh in self.meshes.values_mut() {
            let proxies = &mesh.comparison.directory().proxies;
            let sample = Vec::from_iter(
                mesh.sample
                    .iter()
                    .map(|index| (*index, proxies[*index].resource.clone())),
            );
            let mut readings = self.collector.read_each(sample, ROUND_TIME);
            mesh.compared = 0;
            while let Some((proxy, page)) = readings.next().await {
                let Ok(page) = page else { continue };
                mesh.comparison.add(proxy, &page.stats);
                mesh.compared += usize::from(mesh.comparison.compares(proxy));
            }
            mesh.comparison.end_round(Instant::now());
        }
    }

    /// Says why a call has become worse. It reads no proxy, because the rollback must not wait.
    pub(super) async fn causes(&self, state: &ApiState, call: &WatchedCall) -> Vec<String> {
        let collector = self.collector.clone();
        let world = state.replicator.world();
        let visibility = state.own_visibility();
        let call = call.clone();

        let diagnose = move || {
            let mut scope = MeshScope::whole(world, &visibility, &call.mesh);
            scope.views_endpoints = false;
            scope.proxies.retain(|proxy| proxy.index.is_some());
            let mut readings = collector.cached(&scope, ROUND_TIME);
            scope.restrict(&mut readings);

            let nodes = &scope.directory.nodes;
            let is_call = |(from, to): &(usize, usize)| {
                nodes[*from].name == call.client && nodes[*to].name == call.service
            };
            let faults = collector.diagnose(&scope, &readings).faults.into_iter();
            faults
                .filter(|fault| fault.all_lines().any(is_call))
                .map(|fault| describe(&fault.incident))
                .collect()
        };
        ikada_shares::spawn_blocking(diagnose)
            .await
            .unwrap_or_default()
    }

    pub(super) fn mark_change(&mut self, state: &ApiState) {
        let own_zone = (state.options.mode != Mode::Global).then_some(state.options.zone.as_str());
        for (name, mesh) in &mut self.meshes {
            mesh.comparison.mark_change();
            let before = state.replicator.world();
            let watch = LockoutWatch::new(before, self.previewed.clone(), name, own_zone);
            mesh.lockout_watch = Some(watch);
        }
    }

    /// Looks for callers in plain text that the write has locked out. Returns one that was
    /// rejected, unless the write denies it by name.
    pub(super) async fn read_lockouts(&mut self, state: &ApiState) -> Option<PlainTextCall> {
        for mesh in self.meshes.values_mut() {
            let Some(watch) = mesh.lockout_watch.clone() else {
                continue;
            };
            let world = state.replicator.world();
            let found = ikada_shares::spawn_blocking(move || watch.compare(&world)).await;
            mesh.lockouts = found.unwrap_or_default();
        }

        let mut rejected = self.meshes.values().flat_map(|it| &it.lockouts.rejected);
        rejected.find(|call| call.permission.is_none()).cloned()
    }

    /// Names a known caller that the write has locked out, and that has not called since.
    pub(super) fn pending_lockout(&self) -> Option<String> {
        let mut pending = self.meshes.values().flat_map(|it| &it.lockouts.pending);
        let call = pending.find(|call| call.permission.is_none())?;
        Some(format!(
            "{} has called {}:{} in plain text, and its next call will be rejected.",
            call.caller(),
            call.service,
            call.port
        ))
    }

    pub(super) fn mark_acknowledged(&mut self) {
        self.meshes
            .values_mut()
            .for_each(|mesh| mesh.comparison.mark_acknowledged());
    }

    /// The calls in the order of their verdicts.
    pub(super) fn compared(&self) -> Vec<WatchedCall> {
        let mut all: Vec<WatchedCall> = self
            .meshes
            .iter()
            .flat_map(|(name, mesh)| mesh.comparison.calls(name))
            .collect();
        for (name, mesh) in &self.meshes {
            all.extend(mesh.lockouts.rejected.iter().map(|it| as_watched(name, it)));
        }
        all.sort_by_key(|call| call.verdict);
        all
    }

    fn sum(&self, count: fn(&Mesh) -> usize) -> usize {
        self.meshes.values().map(count).sum()
    }

    /// Why affected calls may be missing from the comparison.
    pub(super) fn gap(&self, state: &ApiState) -> Option<String> {
        let sampled = self.sum(|mesh| mesh.sample.len());
        let compared = self.sum(|mesh| mesh.compared);
        let has_remote_clients = state.options.mode == Mode::Zone { federated: true }
            && self
                .meshes
                .values()
                .any(|mesh| mesh.comparison.affected().reaches_any_client());
        if !self.is_preview_complete {
            Some(
                "Its preview is incomplete, so calls that vanish or are denied may be missing. \
                 `ikadactl diff` says why."
                    .to_owned(),
            )
        } else if compared < sampled {
            Some(format!(
                "{} of {sampled} proxies were restarted or could not be read, so their calls are \
                 unknown.",
                sampled - compared
            ))
        } else {
            (has_remote_clients || self.is_exported).then(|| {
                "It may affect clients in other zones, whose calls only the global can see."
                    .to_owned()
            })
        }
    }

    /// What else to know about the comparison.
    pub(super) fn notes(&self, state: &ApiState, revision: u64) -> Vec<String> {
        let sampled = self.sum(|mesh| mesh.sample.len());
        let connected = self.sum(|mesh| mesh.connected);
        let world = state.replicator.world();
        let later = world
            .versions()
            .edits_after(revision)
            .filter(|edit| self.meshes.contains_key(mesh_of(&edit.key)))
            .last();
        let notes = [
            (sampled < connected).then(|| {
                format!("The calls were read from {sampled} of {connected} connected proxies.")
            }),
            later.map(|edit| {
                format!(
                    "Revision {} changed the mesh during the watch, and may have affected the \
                     calls too.",
                    edit.revision
                )
            }),
        ];
        notes.into_iter().flatten().collect()
    }
}
