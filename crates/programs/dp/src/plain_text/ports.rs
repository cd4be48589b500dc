//! Tells the ledger at which ports no call goes unnoticed, and which connections bypass them.

use super::{
    PlainTextCallers,
    bypasses::BypassFinder,
    ledger::{CallerId, LedgerChange},
};
use crate::{
    stages::{StageState, Step},
    xds::RelayDriver,
};
use ikada_dp_firewall::config::Flow;
use ikada_model::now;
use ikada_relay::{ListenerStart, SidecarRelay};
use std::{collections::BTreeSet, future::pending, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// The time until the second look at the sockets, which confirms the first.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(1);
const LOOK_INTERVAL: Duration = Duration::from_secs(10);
/// The rules of the scope `all` may be installed after the sidecar's start, and without its
/// knowledge. So the looks go on for this long.
const RULES_DELAY: Duration = Duration::from_secs(60);

/// How connections get to the inbounds.
pub struct Redirection {
    /// It is `None` without a configuration of the transparent proxy.
    pub inbound: Option<Flow>,
    /// Only a sidecar with the scope `mesh` has it.
    pub stages: Option<Arc<StageState>>,
    /// The application may have accepted connections before the redirection began.
    pub may_be_bypassed: bool,
    /// The machine's other processes belong to another workload or to none.
    pub has_local_strangers: bool,
}

/// It changes whenever the observed ports may have.
#[derive(Clone, Copy, PartialEq)]
enum Observation {
    /// The machine has not joined, or has left.
    Nothing,
    Listeners {
        revision: u64,
    },
}

impl Redirection {
    /// It is `None` while Envoy or the firewall is catching up, as during a reload.
    fn observation(&self, relay: &SidecarRelay) -> Option<Observation> {
        let own = relay.own();
        if let Some(stages) = &self.stages {
            let step = stages.step();
            if !step.intercepts() && step != Step::Intercepting {
                return Some(Observation::Nothing);
            }
            if !own.state().redirects_inbounds() {
                return None;
            }
        }

        let revision = own.stage().accepted_revision();
        let has_listeners = own.stage().start() == ListenerStart::Accepted;
        has_listeners.then_some(Observation::Listeners { revision })
    }

    fn ports(&self, relay: &SidecarRelay, observation: Observation) -> BTreeSet<u16> {
        if observation == Observation::Nothing {
            return BTreeSet::new();
        }
        let mut ports = relay.own().stage().observed_ports();
        ports.retain(|port| self.inbound.as_ref().is_none_or(|it| it.takes(*port)));
        ports
    }

    /// Waits until the ports are known, and are not the `current` ones.
    async fn next_ports(
        &self,
        driver: &RelayDriver,
        current: Option<&BTreeSet<u16>>,
    ) -> BTreeSet<u16> {
        let mut seen = None;
        loop {
            let is_new =
                |relay: &SidecarRelay| self.observation(relay).is_some_and(|it| Some(it) != seen);
            driver.until(|| driver.is(is_new)).await;

            let ports = driver.read(|relay| {
                seen = self.observation(relay);
                Some(self.ports(relay, seen?))
            });
            if let Some(ports) = ports.flatten().filter(|it| Some(it) != current) {
                return ports;
            }
        }
    }
}

/// Runs until dropped.
pub async fn follow(
    callers: Arc<PlainTextCallers>,
    driver: Arc<RelayDriver>,
    redirection: Redirection,
) {
    let mut ports = redirection.next_ports(&driver, None).await;
    loop {
        tracing::debug!(?ports, "observing the callers in plain text");
        callers.update(|state| {
            state.knows_ports = true;
            state.ledger.set_ports(&ports, now());
            Some(LedgerChange::Callers)
        });

        let look = async {
            look_for_bypasses(&callers, &redirection, &ports).await;
            pending().await
        };
        ports = tokio::select! {
            next = redirection.next_ports(&driver, Some(&ports)) => next,
            never = look => never,
        };
    }
}

/// Returns when none remains.
async fn look_for_bypasses(
    callers: &PlainTextCallers,
    redirection: &Redirection,
    ports: &BTreeSet<u16>,
) {
    let record = |found: &BTreeSet<CallerId>| {
        callers.update(|state| state.ledger.set_bypasses(found, now()));
    };
    if !redirection.may_be_bypassed || ports.is_empty() {
        return record(&BTreeSet::new());
    }

    let has_mesh_scope = redirection.stages.is_some();
    let excluded = redirection.inbound.iter();
    let excluded = excluded.flat_map(|it| it.exclude_networks.0.clone());
    let mut finder = BypassFinder::new(
        ports.clone(),
        excluded.collect(),
        redirection.has_local_strangers,
    );
    let began = Instant::now();

    finder.look().await;
    sleep(CONFIRMATION_DELAY).await;
    loop {
        record(&finder.look().await);
        if !finder.has_suspects() && (has_mesh_scope || began.elapsed() > RULES_DELAY) {
            return;
        }
        sleep(LOOK_INTERVAL).await;
    }
}
