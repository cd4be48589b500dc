//! Reads the Services of both control planes, and points Kuma's at this one.

use super::Obstacle;
use crate::{
    ApiError,
    api::{PODS, SERVICES},
    leader::Leader,
};
use ikada_api_types::kubernetes::TakeoverFacts;
use ikada_config::Takeover;
use ikada_k8s_resources::lenient;
use ikada_model::Labels;
use k8s_openapi::api::core::v1::{Pod, Service};
use serde_json::{Map, Value, json};

/// An annotation of Kuma's Service, with the selector of Kuma's Pods.
const FORMER_SELECTOR: &str = "ikada.io/former-selector";

async fn service(leader: &Leader, name: &str) -> Result<Option<Service>, ApiError> {
    let system = &leader.zone.system_namespace;
    let found = leader.runtime.api.get(SERVICES, system, name).await?;
    Ok(found.as_ref().map(lenient::read))
}

fn selector_of(service: &Service, name: &str) -> Result<Labels, Obstacle> {
    service
        .spec
        .as_ref()
        .and_then(|spec| spec.selector.clone())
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

fn annotation<'a>(service: &'a Service, key: &str) -> Option<&'a String> {
    service.metadata.annotations.as_ref()?.get(key)
}

pub(super) struct ServicePair {
    kumas: Service,
    kumas_selector: Labels,
    own_selector: Labels,
    pub is_passive: bool,
    pub is_switch_requested: bool,
    pub has_kumas_pods: bool,
}

impl ServicePair {
    /// Returns `None` if Kuma has been uninstalled.
    pub async fn read(leader: &Leader, takeover: &Takeover) -> Result<Option<Self>, Obstacle> {
        let own_name = &leader.runtime.settings.service_name;
        let own = service(leader, own_name)
            .await?
            .ok_or_else(|| Obstacle::NoService(own_name.clone()))?;
        let is_passive = annotation(&own, TakeoverFacts::PASSIVE).is_some();

        let kumas = match service(leader, &takeover.service).await? {
            Some(kumas) => kumas,
            // A wrong name must not start the writers beside Kuma.
            None if is_passive => return Err(Obstacle::NoService(takeover.service.clone())),
            None => return Ok(None),
        };

        let own_selector = selector_of(&own, own_name)?;
        let kumas_selector = selector_of(&kumas, &takeover.service)?;
        let has_kumas_pods = match annotation(&kumas, FORMER_SELECTOR) {
            _ if kumas_selector != own_selector => {
                has_pods(leader, &as_text(&kumas_selector)).await?
            }
            Some(former) => has_pods(leader, former).await?,
            None => false,
        };

        Ok(Some(ServicePair {
            is_switch_requested: annotation(&own, TakeoverFacts::SWITCH).is_some(),
            kumas,
            kumas_selector,
            own_selector,
            is_passive,
            has_kumas_pods,
        }))
    }

    pub fn is_redirected(&self) -> bool {
        self.kumas_selector == self.own_selector
    }

    pub fn may_redirect(&self) -> bool {
        let is_due = if self.is_passive {
            self.is_switch_requested
        } else {
            !self.has_kumas_pods
        };

        is_due && !self.is_redirected()
    }

    pub async fn redirect(&self, leader: &Leader, takeover: &Takeover) -> Result<(), ApiError> {
        let patch = redirection(&self.kumas, &self.kumas_selector, &self.own_selector);
        let system = &leader.zone.system_namespace;

        let api = &leader.runtime.api;
        api.merge(SERVICES, system, &takeover.service, &patch)
            .await
            .map(drop)
    }
}

/// A request counts once, so that an operator can give the Service back to Kuma.
pub(super) async fn clear_switch_request(leader: &Leader) -> Result<(), ApiError> {
    let patch = json!({"metadata": {"annotations": {TakeoverFacts::SWITCH: null}}});
    let settings = &leader.runtime.settings;

    let api = &leader.runtime.api;
    api.merge(
        SERVICES,
        &settings.system_namespace,
        &settings.service_name,
        &patch,
    )
    .await
    .map(drop)
}
