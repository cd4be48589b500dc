//! A zone's answer to the question how far a revision of the global has reached its proxies.

use super::{Answer, Question};
use crate::{
    cluster::Rollouts,
    envoy_admin::{
        error::AdminError,
        wire::{AdminRequest, AdminResponse, EVENTS_ID},
    },
    events,
};
use ikada_api::Checker;
use ikada_api_types::{
    batch::{ProxyDigest, Rollout},
    propagation::PropagationReport,
};
use ikada_kds::Pipe;
use ikada_model::Kind;
use ikada_world::{Replicator, World};
use ikada_zone_state::zones::Peer;
use parking_lot::Mutex;
use prost::Message;
use std::{
    collections::{BTreeSet, VecDeque},
    sync::{Arc, OnceLock, Weak},
};
use tokio::{sync::broadcast::error::RecvError, task::JoinSet};

/// The number of batches from the global whose local revision is kept.
const BATCHES: usize = 256;
/// The characters of Envoy's error that are sent to the global.
const MAX_REASON: usize = 2000;
/// The proxies that an answer confirms. More would exceed what the global reads of it.
const MAX_CONFIRMED: usize = 40_000;
/// The checks for the global that run or wait at a time.
const OPEN_CHECKS: usize = 4;

/// Maps the global's revisions to this zone's.
#[derive(Default)]
struct Batches {
    /// For each batch, oldest first, its index in the global's log and the revision that stored it.
    /// A batch that changed no policy has none.
    stored: VecDeque<(u64, Option<u64>)>,
}

#[derive(Debug, PartialEq, Eq)]
enum Stored {
    NotYet,
    At(u64),
    /// The zone has it, but the revision is too old or changed nothing here.
    Earlier,
}

impl Batches {
    fn push(&mut self, index: u64, revision: Option<u64>) {
        // The index goes back if the zone joins another global, or if the global's disk was set
        // back.
        if self.stored.back().is_some_and(|(last, _)| *last > index) {
            self.stored.clear();
        }
        if self.stored.len() == BATCHES {
            self.stored.pop_front();
        }
        self.stored.push_back((index, revision));
    }

    fn find(&self, revision: u64) -> Stored {
        let place = self.stored.partition_point(|(index, _)| *index < revision);
        match self.stored.get(place) {
            None => Stored::NotYet,
            // The oldest batch stands for all before it.
            Some((_, Some(local))) if place > 0 => Stored::At(*local),
            Some(_) => Stored::Earlier,
        }
    }
}

/// Reports this zone's rollouts to its global.
pub struct ZoneRollouts {
    store: Arc<dyn Replicator>,
    pub(in crate::envoy_admin) local: Arc<Rollouts>,
    batches: Mutex<Batches>,
    /// It is weak, because the checks hold these streams to read Envoys.
    pub checker: OnceLock<Weak<dyn Checker>>,
}

impl ZoneRollouts {
    pub fn new(store: Arc<dyn Replicator>, local: Arc<Rollouts>) -> Arc<ZoneRollouts> {
        Arc::new(ZoneRollouts {
            store,
            local,
            batches: Mutex::default(),
            checker: OnceLock::new(),
        })
    }

    /// Notes each batch from the global, until the store closes. Every node does so, because any
    /// may become the leader.
    pub async fn follow(self: Arc<Self>) {
        loop {
            let mut changes = self.store.subscribe();
            let world = self.store.world();
            let start = world.index();
            let applied = ikada_kds::applied_index(&world).unwrap_or(0);
            drop(world);
            self.batches.lock().push(applied, None);
            loop {
                match changes.recv().await {
                    Ok(set) => {
                        if let Some(index) =
                            ikada_kds::applied_index_in(&set).filter(|_| set.index > start)
                        {
                            self.batches.lock().push(
                                index,
                                (!set.policy.is_empty() && !set.from_snapshot).then_some(set.index),
                            );
                        }
                    }
                    Err(RecvError::Lagged(_)) => break,
                    Err(RecvError::Closed) => return,
                }
            }
        }
    }

    /// Answers the global's questions and sends it this zone's events, until the stream ends.
    pub(in crate::envoy_admin) async fn answer_global(&self, pipe: Pipe) {
        let responses = pipe.tx.clone();
        let send = |report| {
            let response = AdminResponse::of(EVENTS_ID.to_owned(), Ok(report));
            let sent = responses.send(response.encode_to_vec().into());
            async { sent.await.is_ok() }
        };
        tokio::select! {
            () = self.answer_questions(pipe) => {}
            () = events::send_to_global(&*self.store, send) => {}
        }
    }

    /// Answers one question at a time. Checks can take seconds, so they run beside the others.
    async fn answer_questions(&self, mut pipe: Pipe) {
        let mut checks = JoinSet::new();
        while let Ok(Some(message)) = pipe.rx.message().await {
            let Ok(request) = AdminRequest::decode(message) else {
                return;
            };
            if request.check {
                if checks.len() == OPEN_CHECKS {
                    checks.join_next().await;
                }
                let checker = self.checker.get().and_then(Weak::upgrade);
                let responses = pipe.tx.clone();
                checks.spawn(async move {
                    let response = AdminResponse::of(request.id, own_checks(checker).await);
                    responses.send(response.encode_to_vec().into()).await.ok();
                });
                continue;
            }
            let answer = match serde_json::from_slice(&request.rollout) {
                _ if request.health => serde_json::to_vec(&self.local.cluster_health()),
                _ if request.propagation > 0 => {
                    serde_json::to_vec(&self.propagation(request.propagation))
                }
                Ok(question) => serde_json::to_vec(&self.answer(question).await),
                Err(error) => Err(error),
            };
            let response =
                AdminResponse::of(request.id, answer.map_err(AdminError::UnreadableQuestion));
            if pipe.tx.send(response.encode_to_vec().into()).await.is_err() {
                return;
            }
        }
    }

    fn propagation(&self, last: u32) -> PropagationReport {
        let mut report = self.local.propagation(last as usize);
        // Envoy's errors are long, and a hundred changes may each name the same proxies.
        for reason in report
            .changes
            .iter_mut()
            .flat_map(|change| &mut change.waiting.proxies)
            .filter_map(|proxy| proxy.reason.as_mut())
        {
            *reason = reason.chars().take(MAX_REASON / 10).collect();
        }
        report
    }

    async fn answer(&self, question: Question) -> Answer {
        let Question {
            revision,
            meshes,
            with_confirmed,
        } = question;
        let stored = self.batches.lock().find(revision);
        let world = self.store.world();
        if Peer::read(&world, None)
            .and_then(|global| global.hold)
            .is_some_and(|hold| hold.freezes())
        {
            return Answer::Frozen;
        }
        let mut rollout = match stored {
            Stored::NotYet => return Answer::Syncing,
            Stored::At(local) => self.local.ask_nodes(local, meshes, with_confirmed).await,
            // A proxy that has the latest revision has this one too.
            Stored::Earlier => Rollout {
                acknowledged: 0,
                ..self
                    .local
                    .ask_nodes(world.revision(), meshes, with_confirmed)
                    .await
            },
        };
        for reason in rollout
            .proxies
            .iter_mut()
            .filter_map(|proxy| proxy.reason.as_mut())
        {
            *reason = reason.chars().take(MAX_REASON).collect();
        }

        let confirmed = rollout.confirmed.remove("").unwrap_or_default();
        if with_confirmed && rollout.pending == 0 {
            let confirmed = confirmed_for_global(&world, &confirmed);
            rollout.confirmed.insert(String::new(), confirmed);
        }
        Answer::Applied(rollout)
    }
}

/// Translates digests to those of the global's copies. If Dataplanes share one there, all of them
/// must have confirmed.
fn confirmed_for_global(world: &World, own: &BTreeSet<ProxyDigest>) -> BTreeSet<ProxyDigest> {
    let mut confirmed = BTreeSet::new();
    let mut unconfirmed = BTreeSet::new();
    for proxy in world.list(Kind::Dataplane) {
        if own.contains(&ProxyDigest::in_zone(proxy.mesh(), proxy.name())) {
            confirmed.insert(ProxyDigest::on_global(proxy));
        } else {
            unconfirmed.insert(ProxyDigest::on_global(proxy));
        }
    }

    let certain = confirmed.difference(&unconfirmed);
    certain.take(MAX_CONFIRMED).copied().collect()
}

async fn own_checks(checker: Option<Arc<dyn Checker>>) -> Result<Vec<u8>, AdminError> {
    let checker = checker.ok_or_else(|| AdminError::Remote("it is starting".to_owned()))?;
    let report = checker.check().await;
    serde_json::to_vec(&report).map_err(|error| AdminError::Remote(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Key, Labels, Resource, labels::DISPLAY_NAME};

    fn batches(all: impl IntoIterator<Item = (u64, Option<u64>)>) -> Batches {
        let mut batches = Batches::default();
        all.into_iter()
            .for_each(|(index, revision)| batches.push(index, revision));
        batches
    }

    #[test]
    fn a_revision_of_the_global_is_stored_by_the_first_batch_that_reaches_it() {
        let batches = batches([(10, None), (20, Some(7)), (25, None), (30, Some(9))]);
        let found = [10, 11, 20, 21, 30, 31].map(|revision| batches.find(revision));
        assert_eq!(
            found,
            [
                Stored::Earlier,
                Stored::At(7),
                Stored::At(7),
                Stored::Earlier,
                Stored::At(9),
                Stored::NotYet
            ]
        );
    }

    #[test]
    fn a_proxy_does_not_confirm_for_another_with_its_display_name() {
        let proxy = |name: &str, shown: &str| {
            let labels = Labels::from([(DISPLAY_NAME.to_owned(), shown.to_owned())]);
            let key = Key::new(Kind::Dataplane, "default", name);
            Resource::new(key, serde_json::json!({}).into()).with_labels(labels)
        };
        let world = [proxy("db", "db"), proxy("twin", "db"), proxy("web", "web")]
            .into_iter()
            .fold(World::empty(), World::with_resource);
        let own = ["twin", "web"].map(|name| ProxyDigest::in_zone("default", name));

        let confirmed = confirmed_for_global(&world, &own.into());

        let copy = proxy("web-hash", "web");
        assert_eq!(confirmed, BTreeSet::from([ProxyDigest::on_global(&copy)]));
    }

    #[test]
    fn forgotten_batches_are_not_mistaken_for_later_ones() {
        let full = batches((1..=1000).map(|index| (index, Some(index))));
        assert_eq!(
            (full.stored.len(), full.find(5), full.find(999)),
            (BATCHES, Stored::Earlier, Stored::At(999))
        );
        let set_back = batches([(10, None), (20, Some(7)), (12, Some(8))]);
        assert_eq!(
            (set_back.find(12), set_back.find(20)),
            (Stored::Earlier, Stored::NotYet)
        );
    }
}
