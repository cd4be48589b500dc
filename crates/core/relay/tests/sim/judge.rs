//! Remembers which denials a node has seen acknowledged, and asks the models whether they hold.

use crate::{
    disk::DiskModel,
    envoy::EnvoyModel,
    policy::{ClientSet, InboundPolicy, denied_by_version},
};
use ikada_relay::EnvoyRole;
use std::collections::{BTreeMap, BTreeSet};

/// What the seeds must reach for their success to mean something.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Situation {
    AckDuringReload,
    AckBesideLingeringEnvoy,
    AckBesideDrainingChain,
    AckWithFullDisk,
    UnconfirmedNack,
    RejectedListener,
    RejectedRoutes,
    ListenersForPredecessor,
    TakeoverAfterAck,
    FailedReloadAfterAck,
    StartFromFileAfterAck,
    FailedRemoval,
    StreamLostBeforeAnswer,
    NodeBehindLeader,
    NodeBehindProxy,
}

impl Situation {
    pub const ALL: [Situation; 15] = [
        Situation::AckDuringReload,
        Situation::AckBesideLingeringEnvoy,
        Situation::AckBesideDrainingChain,
        Situation::AckWithFullDisk,
        Situation::UnconfirmedNack,
        Situation::RejectedListener,
        Situation::RejectedRoutes,
        Situation::ListenersForPredecessor,
        Situation::TakeoverAfterAck,
        Situation::FailedReloadAfterAck,
        Situation::StartFromFileAfterAck,
        Situation::FailedRemoval,
        Situation::StreamLostBeforeAnswer,
        Situation::NodeBehindLeader,
        Situation::NodeBehindProxy,
    ];
}

#[derive(Default)]
struct InboundPromise {
    acknowledged: ClientSet,
    /// A node that lacks these denials has served the proxy after them, which is a stated limit.
    withdrawn: ClientSet,
}

#[derive(Default)]
pub struct DenialJudge {
    promises: BTreeMap<&'static str, InboundPromise>,
    pub reached: BTreeSet<Situation>,
}

impl DenialJudge {
    pub fn of(policies: &[InboundPolicy]) -> DenialJudge {
        let promises = policies
            .iter()
            .map(|it| (it.name, InboundPromise::default()));
        DenialJudge {
            promises: promises.collect(),
            reached: BTreeSet::new(),
        }
    }

    pub fn note(&mut self, situation: Situation, is_reached: bool) {
        if is_reached {
            self.reached.insert(situation);
        }
    }

    pub fn has_promise(&self) -> bool {
        let mut promises = self.promises.values();
        promises.any(|it| it.acknowledged & !it.withdrawn != 0)
    }

    /// Returns true if the version has a new denial. The `parked` Envoy is excused from that.
    pub fn on_acknowledged(
        &mut self,
        inbound: &str,
        version: &str,
        parked: Option<&mut EnvoyModel>,
    ) -> bool {
        let mut promises = self.promises.iter_mut();
        let Some((name, promise)) = promises.find(|(name, _)| **name == inbound) else {
            return false;
        };
        let new = denied_by_version(version).unwrap_or(0) & !promise.acknowledged;
        promise.acknowledged |= new;
        if let Some(parked) = parked {
            *parked.excused.entry(*name).or_default() |= new;
        }
        new != 0
    }

    /// A node with the `older` policies serves a proxy that has `received` later ones.
    pub fn on_older_node(&mut self, older: &[InboundPolicy], received: &[InboundPolicy]) {
        self.reached.insert(Situation::NodeBehindProxy);
        for (older, received) in older.iter().zip(received) {
            let promise = self.promises.get_mut(older.name).unwrap();
            promise.withdrawn |= received.denied() & !older.denied();
        }
    }

    pub fn check_envoy(&self, role: EnvoyRole, envoy: &EnvoyModel) {
        for (name, promise) in &self.promises {
            let excused = envoy.excused.get(name).copied().unwrap_or(0);
            let wrong = envoy.allowed(name) & promise.acknowledged & !promise.withdrawn & !excused;
            assert!(
                wrong == 0,
                "the {role:?} Envoy lets client {} call {name} after the ACK of its denial",
                wrong.trailing_zeros()
            );
        }
    }

    pub fn check_disk(&self, disk: &DiskModel) {
        for (name, promise) in &self.promises {
            let wrong = disk.allowed(name) & promise.acknowledged & !promise.withdrawn;
            assert!(
                wrong == 0,
                "the saved configuration lets client {} call {name} after the ACK of its denial",
                wrong.trailing_zeros()
            );
        }
    }
}
