//! Replaces a Kuma control plane under its running proxies, which know only its Service and its CA.
//!
//! The leader points Kuma's Service at this control plane when the store is complete, and either an
//! operator has asked for the switch, or the installation is not passive and Kuma has stopped.
//! Kuma's webhook configurations stay. They fail closed while the Service has no endpoint, so no
//! Pod is created without a sidecar, and the way back has nothing to recreate.

mod completeness;
mod copies;
mod inheritance;
mod services;

use crate::{ApiError, Runtime, leader::Leader};
use copies::GlobalCopies;
use ikada_api_types::kubernetes::{TakeoverFacts, TakeoverStage};
use ikada_config::Takeover;
use services::ServicePair;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a passive leader waits before it lists Kuma's state again.
const PASSIVE_REFRESH: Duration = Duration::from_secs(10);
const WAITING_POLL: Duration = Duration::from_secs(1);
const SERVING_POLL: Duration = Duration::from_secs(10);

/// Who serves Kuma's proxies.
#[derive(Clone, Debug, PartialEq)]
pub enum State {
    /// The leader cannot tell, for this reason.
    Unknown(String),
    /// Kuma does until the switch. This is what prevents the switch, if anything.
    Passive(Option<String>),
    /// Kuma has Pods, and so may have proxies, also after the switch.
    KumaRuns,
    /// Nobody does, for this reason.
    Waiting(String),
    Serving,
}

impl State {
    pub fn initial(takeover: Option<&Takeover>) -> State {
        match takeover {
            Some(_) => State::Unknown("the leader has just started".to_owned()),
            None => State::Serving,
        }
    }

    pub fn has_kuma_stopped(&self) -> bool {
        matches!(self, State::Waiting(_) | State::Serving)
    }
}

impl Runtime {
    /// Whether a Kuma may be connected to the global under the name of this zone.
    pub fn may_kuma_run(&self) -> bool {
        let leader = self.leader.lock().upgrade();

        self.settings.takeover.is_some()
            && leader.is_none_or(|leader| !leader.takeover.borrow().has_kuma_stopped())
    }
}

#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error("the Service {0} has no selector")]
    NoSelector(String),
    #[error("there is no Service {0}")]
    NoService(String),
    #[error("a list of the cluster is not current: {0}")]
    NotCurrent(String),
    #[error("it has rejected {0}")]
    Rejected(String),
    #[error("Kuma's copies of the global's resources were not stored: {0}")]
    Copies(String),
    #[error("the cluster has not been listed")]
    NotListed,
    #[error("the global has not sent the {0}. If the global no longer has it, delete Kuma's copy")]
    NotSynced(String),
    #[error("the Pod {0} has no proxy resource: see its Events")]
    NoProxy(String),
    #[error("Kuma's virtual IPs and insights were not stored: {0}")]
    Inheritance(String),
}

/// What the leader keeps between two steps.
struct Progress<'a> {
    leader: &'a Leader,
    takeover: &'a Takeover,
    began: Instant,
    copies: GlobalCopies,
    next_refresh: Instant,
}

impl Progress<'_> {
    /// Gives the store all that Kuma has.
    async fn catch_up(&mut self, services: &ServicePair) -> Result<(), Obstacle> {
        let leader = self.leader;
        completeness::check_lists(leader)?;

        if services.is_passive && leader.zone.admission.mode.is_federated() {
            self.copies.refresh(leader).await?;
        }
        completeness::check(leader, self.takeover, self.began).await?;
        if services.is_passive {
            completeness::check_nothing_is_missed(leader)?;
        }

        if inheritance::adopt(leader).await? {
            crate::completeness::settle(leader).await;
        }
        Ok(())
    }

    async fn switch(&mut self, services: &ServicePair) -> Result<(), Obstacle> {
        self.catch_up(services).await?;
        crate::completeness::mark_complete(self.leader).await;

        // Meanwhile the request may have been withdrawn, or Kuma may have started.
        let current = ServicePair::read(self.leader, self.takeover).await?;
        if let Some(current) = current.filter(ServicePair::may_redirect) {
            current.redirect(self.leader, self.takeover).await?;
        }
        Ok(())
    }

    async fn stay_passive(&mut self, services: &ServicePair, before: &State) -> State {
        // The writers and the sync must stop before Kuma's copies are read.
        if !matches!(before, State::Passive(_)) {
            return State::Passive(Some(Obstacle::NotListed.to_string()));
        }
        if !services.is_switch_requested && Instant::now() < self.next_refresh {
            return before.clone();
        }

        let outcome = if services.is_switch_requested {
            self.switch(services).await
        } else {
            self.catch_up(services).await
        };
        if !matches!(outcome, Err(Obstacle::NotListed)) {
            self.next_refresh = Instant::now() + PASSIVE_REFRESH;
        }

        State::Passive(outcome.err().map(|obstacle| obstacle.to_string()))
    }

    async fn advance(&mut self, before: &State) -> Result<State, Obstacle> {
        let Some(services) = ServicePair::read(self.leader, self.takeover).await? else {
            return Ok(State::Serving);
        };

        if services.is_redirected() && services.is_switch_requested {
            services::clear_switch_request(self.leader).await?;
        }

        Ok(if services.is_passive && !services.is_redirected() {
            self.stay_passive(&services, before).await
        } else if services.has_kumas_pods {
            State::KumaRuns
        } else if services.is_redirected() {
            State::Serving
        } else {
            State::Waiting(match self.switch(&services).await {
                Ok(()) => "Kuma's Service is being changed".to_owned(),
                Err(obstacle) => obstacle.to_string(),
            })
        })
    }
}

/// Returns if Kuma has started again, so that the tasks that write to the cluster stop.
pub async fn run(leader: &Leader) {
    let Some(takeover) = &leader.runtime.settings.takeover else {
        return std::future::pending().await;
    };
    let service = &takeover.service;
    let mut progress = Progress {
        leader,
        takeover,
        began: Instant::now(),
        copies: GlobalCopies::default(),
        next_refresh: Instant::now(),
    };
    loop {
        let before = leader.takeover.borrow().clone();
        let state = match progress.advance(&before).await {
            Ok(state) => state,
            Err(Obstacle::Api(_)) if before == State::Serving => State::Serving,
            Err(obstacle) if matches!(before, State::Passive(_)) => {
                State::Passive(Some(obstacle.to_string()))
            }
            Err(obstacle) => State::Unknown(obstacle.to_string()),
        };
        match &state {
            _ if state == before => {}
            State::Serving => tracing::info!(service, "serving the proxies of Kuma"),
            State::KumaRuns => tracing::warn!(service, "takeover waits until Kuma has stopped"),
            State::Passive(None) => tracing::info!(service, "passive, and ready for the switch"),
            State::Unknown(why) | State::Waiting(why) | State::Passive(Some(why)) => {
                tracing::info!(service, "takeover waits, because {why}")
            }
        }
        let is_serving = state == State::Serving;
        leader.takeover.send_replace(state);
        match is_serving {
            true => sleep(SERVING_POLL).await,
            false if before == State::Serving => return,
            false => sleep(WAITING_POLL).await,
        }
    }
}

/// Starts a task that writes objects which Kuma writes too, or from which the takeover reads.
pub async fn when_serving(leader: &Leader, task: impl Future<Output = ()>) {
    let mut state = leader.takeover.subscribe();
    state.wait_for(|state| *state == State::Serving).await.ok();
    task.await;
}

/// Whether a gateway's Deployment has Pods that Kuma has deployed. Applying it would restart them.
pub fn has_kumas_pods(leader: &Leader, namespace: &str, deployment: &str) -> bool {
    let workload = format!("deployment/{deployment}");
    let takeover = leader.runtime.settings.takeover.as_ref();
    takeover.is_some_and(|takeover| {
        let sidecars = leader.sidecars.lock();
        let mut proxies = sidecars.proxies_in(namespace);
        proxies.any(|proxy| proxy.workload == workload && takeover.is_url(&proxy.control_plane))
    })
}

pub fn facts(leader: &Leader) -> Option<TakeoverFacts> {
    let settings = &leader.runtime.settings;
    let takeover = settings.takeover.as_ref()?;
    let workloads = |dial_kuma: bool| {
        let proxies = leader.sidecars.lock().proxies();
        let mut all: Vec<String> = proxies
            .iter()
            .filter(|proxy| takeover.is_url(&proxy.control_plane) == dial_kuma)
            .map(|proxy| format!("{} in {}", proxy.workload, proxy.namespace))
            .collect();
        all.sort();
        all.dedup();
        all
    };
    let state = leader.takeover.borrow().clone();
    let stage = match state {
        State::KumaRuns => TakeoverStage::KumaRuns,
        State::Passive(obstacle) => TakeoverStage::Passive(obstacle),
        State::Unknown(why) | State::Waiting(why) => TakeoverStage::Waiting(why),
        // An empty list would say that nothing depends on Kuma. Another finding names the lists.
        State::Serving if !leader.guard.borrow().incomplete().is_empty() => return None,
        State::Serving if takeover.is_url(&settings.control_plane_url) => {
            TakeoverStage::Returning(workloads(false))
        }
        State::Serving => TakeoverStage::Moving(workloads(true)),
    };
    Some(TakeoverFacts {
        namespace: settings.system_namespace.clone(),
        service: takeover.service.clone(),
        stage,
    })
}
