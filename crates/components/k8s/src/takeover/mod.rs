//! Replaces a Kuma control plane under its running proxies, which know only its Service and its CA.
//!
//! When Kuma has stopped and the store is complete, the leader points Kuma's Service at this
//! control plane. Kuma's webhook configurations stay. They fail closed while the Service has no
//! endpoint, so no Pod is created without a sidecar, and the way back has nothing to recreate.

mod completeness;
mod inheritance;

use crate::{
    ApiError,
    api::{PODS, SERVICES},
    leader::Leader,
};
use ikada_api_types::kubernetes::{TakeoverFacts, TakeoverStage};
use ikada_config::Takeover;
use ikada_k8s_resources::lenient;
use ikada_model::Labels;
use k8s_openapi::api::core::v1::{Pod, Service};
use serde_json::{Map, Value, json};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// An annotation of Kuma's Service, with the selector of Kuma's Pods.
const FORMER_SELECTOR: &str = "ikada.io/former-selector";
/// An annotation of a gateway's Deployment that lets the leader replace Kuma's Pods.
pub const REPLACE_GATEWAY: &str = "ikada.io/replace-proxies";
const WAITING_POLL: Duration = Duration::from_secs(1);
const SERVING_POLL: Duration = Duration::from_secs(10);

/// Who serves Kuma's proxies.
#[derive(Clone, Debug, PartialEq)]
pub enum State {
    KumaRuns,
    /// Nobody does, for this reason.
    Waiting(String),
    Serving,
}

impl State {
    pub fn initial(takeover: Option<&Takeover>) -> State {
        match takeover {
            Some(_) => State::Waiting("the leader has just started".to_owned()),
            None => State::Serving,
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error("the Service {0} has no selector")]
    NoSelector(String),
    #[error("the cluster has not been listed")]
    NotListed,
    #[error("the global has not sent the {0}. If the global no longer has it, delete Kuma's copy")]
    NotSynced(String),
    #[error("the Pod {0} has no proxy resource: see its Events")]
    NoProxy(String),
    #[error("Kuma's virtual IPs and insights were not stored: {0}")]
    Inheritance(String),
}

async fn service(leader: &Leader, name: &str) -> Result<Option<Service>, ApiError> {
    let system = &leader.zone.system_namespace;
    let found = leader.runtime.api.get(SERVICES, system, name).await?;
    Ok(found.as_ref().map(lenient::read))
}

fn selector_of(service: Option<&Service>, name: &str) -> Result<Labels, Obstacle> {
    service
        .and_then(|service| service.spec.as_ref()?.selector.clone())
        .filter(|selector| !selector.is_empty())
        .ok_or_else(|| Obstacle::NoSelector(name.to_owned()))
}

/// The form that lists and `kubectl set selector` take.
fn as_text(selector: &Labels) -> String {
    let pairs = selector.iter().map(|(key, value)| format!("{key}={value}"));
    pairs.collect::<Vec<_>>().join(",")
}

async fn has_pods(leader: &Leader, selector: &str) -> Result<bool, ApiError> {
    let system = &leader.zone.system_namespace;
    let pods = leader.runtime.api.list(PODS, system, selector).await?;
    Ok(pods.iter().map(lenient::read::<Pod>).any(|pod| {
        let phase = pod.status.and_then(|status| status.phase);
        !matches!(phase.as_deref(), Some("Succeeded" | "Failed"))
    }))
}

/// The merge patch that replaces a Service's selector, unless the Service has changed meanwhile.
fn redirection(service: &Service, former: &Labels, own: &Labels) -> Value {
    let removed = former.keys().map(|key| (key.clone(), Value::Null));
    let added = own.iter().map(|(key, value)| (key.clone(), json!(value)));
    json!({
        "metadata": {
            "resourceVersion": service.metadata.resource_version,
            "annotations": {FORMER_SELECTOR: as_text(former)},
        },
        "spec": {"selector": removed.chain(added).collect::<Map<_, _>>()},
    })
}

async fn advance(leader: &Leader, takeover: &Takeover, began: Instant) -> Result<State, Obstacle> {
    // Kuma has been uninstalled.
    let Some(kumas) = service(leader, &takeover.service).await? else {
        return Ok(State::Serving);
    };
    let own_name = &leader.runtime.settings.service_name;
    let own = selector_of(service(leader, own_name).await?.as_ref(), own_name)?;
    let selector = selector_of(Some(&kumas), &takeover.service)?;
    if selector == own {
        let annotations = kumas.metadata.annotations.unwrap_or_default();
        return Ok(match annotations.get(FORMER_SELECTOR) {
            Some(former) if has_pods(leader, former).await? => State::KumaRuns,
            _ => State::Serving,
        });
    }
    if has_pods(leader, &as_text(&selector)).await? {
        return Ok(State::KumaRuns);
    }
    completeness::check(leader, takeover, began).await?;
    if inheritance::adopt(leader).await? {
        crate::completeness::settle(leader).await;
    }
    let patch = redirection(&kumas, &selector, &own);
    let system = &leader.zone.system_namespace;
    let api = &leader.runtime.api;
    api.merge(SERVICES, system, &takeover.service, &patch)
        .await?;
    Ok(State::Serving)
}

/// Returns if Kuma has started again, so that the tasks that write to the cluster stop.
pub async fn run(leader: &Leader) {
    let Some(takeover) = &leader.runtime.settings.takeover else {
        return std::future::pending().await;
    };
    let service = &takeover.service;
    let began = Instant::now();
    loop {
        let before = leader.takeover.borrow().clone();
        let state = match advance(leader, takeover, began).await {
            Ok(state) => state,
            Err(Obstacle::Api(_)) if before == State::Serving => State::Serving,
            Err(obstacle) => State::Waiting(obstacle.to_string()),
        };
        match &state {
            _ if state == before => {}
            State::Serving => tracing::info!(service, "serving the proxies of Kuma"),
            State::KumaRuns => tracing::warn!(service, "takeover waits until Kuma has stopped"),
            State::Waiting(why) => tracing::info!(service, "takeover waits, because {why}"),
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
        State::Waiting(why) => TakeoverStage::Waiting(why),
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
