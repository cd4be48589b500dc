//! Shows an injection only to the API server, which by default has no credential for a webhook.
//!
//! The leader puts a twin before each injection webhook. The twin's path ends in a random key,
//! which only the readers of the configuration know. The twin injects, and the original then allows
//! a Pod that needs nothing more. The originals stay as they are, because Helm or a GitOps tool
//! owns them.
//!
//! A twin ignores failures, so a node of 0.6.0 may answer it with 404, also after a rollback. The
//! API server then shows no error with the key to the Pod's creator, and the original fails closed.

use super::{Webhook, registration::MUTATING};
use crate::{ApiError, Runtime};
use ikada_model::JsonExt;
use ikada_pki::MacKey;
use ikada_world::Capability;
use serde_json::Value;
use std::time::{Duration, Instant};

/// How the name of a twin begins.
const TWIN: &str = "keyed.";
/// How long a node accepts a key without reading it again, and so after it was replaced.
const KEY_MEMORY: Duration = Duration::from_secs(10);

/// The end of a twin's path.
#[derive(Clone)]
pub(crate) struct InjectionKey(String);

fn is_twin(webhook: &Value) -> bool {
    webhook["name"].text().starts_with(TWIN)
}

/// The JSON pointer to the field that has a webhook's path.
fn path_pointer(webhook: &Value) -> &'static str {
    if webhook["clientConfig"]["url"].is_string() {
        "/clientConfig/url"
    } else {
        "/clientConfig/service/path"
    }
}

fn path_of(webhook: &Value) -> &str {
    let path = webhook.pointer(path_pointer(webhook));
    path.and_then(Value::as_str).unwrap_or_default()
}

/// The key that a path of the injection webhook has.
pub(super) fn key_in(path: &str) -> Option<&str> {
    let (start, key) = path.rsplit_once('/')?;
    (start.ends_with(Webhook::Inject.path()) && !key.is_empty()).then_some(key)
}

impl InjectionKey {
    pub(super) fn random() -> InjectionKey {
        InjectionKey(format!("{:032x}", u128::from_be_bytes(ikada_pki::random())))
    }

    /// The key of a MutatingWebhookConfiguration.
    pub(super) fn of(configuration: &Value) -> Option<InjectionKey> {
        let webhooks = configuration["webhooks"].items().iter();
        let key = webhooks
            .filter(|it| is_twin(it))
            .find_map(|it| key_in(path_of(it)))?;
        Some(InjectionKey(key.to_owned()))
    }

    /// The same, if the API server calls a twin before each original. Between an edit of the
    /// originals and the leader's repair, a demand for the key could block all new Pods.
    fn in_force(configuration: &Value) -> Option<InjectionKey> {
        let key = InjectionKey::of(configuration)?;
        let registered = configuration["webhooks"].items();

        let mut wanted = registered.to_vec();
        key.set_twins(&mut wanted);
        (wanted == registered).then_some(key)
    }

    /// Takes the same time wherever the two differ.
    fn is(&self, shown: &str) -> bool {
        let mac = MacKey::derive(self.0.as_bytes(), "comparison");
        mac.verify(&[shown.as_bytes()], &mac.code(&[self.0.as_bytes()]))
    }

    fn twin_of(&self, webhook: &Value) -> Option<Value> {
        let path = path_of(webhook);
        if !path.ends_with(Webhook::Inject.path()) {
            return None;
        }

        let mut twin = webhook.clone();
        *twin.pointer_mut(path_pointer(webhook))? = format!("{path}/{}", self.0).into();
        twin["name"] = format!("{TWIN}{}", webhook["name"].text()).into();
        twin["failurePolicy"] = "Ignore".into();
        Some(twin)
    }

    /// Replaces the twins among these webhooks.
    pub(super) fn set_twins(&self, webhooks: &mut Vec<Value>) {
        for webhook in std::mem::take(webhooks) {
            if !is_twin(&webhook) {
                webhooks.extend(self.twin_of(&webhook));
                webhooks.push(webhook);
            }
        }
    }
}

impl Runtime {
    /// Whether a caller that has shown this key, or none, may learn what a Pod gets.
    pub(super) async fn may_see_injection(&self, shown: Option<&str>) -> Result<bool, ApiError> {
        // Kuma's webhooks have no twins, and a twin's call may have gone to an old node.
        let members = self.store.member_capabilities();
        if self.settings.takeover.is_some() || members.lacking(Capability::InjectionKey).is_some() {
            return Ok(true);
        }

        let is_shown = |key: &InjectionKey| shown.is_some_and(|shown| key.is(shown));
        let remembered = self.injection_key.lock().clone();
        if remembered.is_some_and(|(key, read)| read.elapsed() < KEY_MEMORY && is_shown(&key)) {
            return Ok(true);
        }

        let name = &self.settings.webhook_configuration;
        let key = match self.fetch(MUTATING, "", name).await {
            Ok(configuration) => configuration.as_ref().and_then(InjectionKey::in_force),
            // The leader cannot add twins either.
            Err(error) if error.is(403) => None,
            Err(error) => return Err(error),
        };
        *self.injection_key.lock() = key.clone().map(|key| (key, Instant::now()));
        Ok(key.as_ref().is_none_or(is_shown))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn in_pod(path: &str) -> Value {
        json!({"service": {"name": "ikada-control-plane", "path": path}, "caBundle": "Y2E="})
    }

    fn on_vms(path: &str) -> Value {
        json!({"url": format!("https://cp.example:5443{path}"), "caBundle": "Y2E="})
    }

    fn webhook(name: &str, client: Value) -> Value {
        json!({"name": name, "clientConfig": client, "failurePolicy": "Fail", "timeoutSeconds": 10})
    }

    #[test]
    fn a_twin_precedes_each_injection_webhook_and_follows_its_changes() {
        for client in [in_pod, on_vms] {
            let key = InjectionKey::random();
            let defaults = webhook("defaults.ikada.io", client(Webhook::Default.path()));
            let mut original = webhook("inject.ikada.io", client(Webhook::Inject.path()));
            let path = format!("/inject-sidecar/{}", key.0);
            let mut twin = webhook("keyed.inject.ikada.io", client(&path));
            twin["failurePolicy"] = "Ignore".into();
            let mut webhooks = vec![defaults.clone(), original.clone()];
            assert!(InjectionKey::of(&json!({"webhooks": webhooks})).is_none());

            key.set_twins(&mut webhooks);

            assert_eq!(webhooks, [defaults.clone(), twin.clone(), original.clone()]);
            assert!(InjectionKey::in_force(&json!({"webhooks": webhooks})).is_some());
            assert_eq!(Webhook::at(&path), Some(Webhook::Inject));

            // An upgrade of the chart edits the original, and may put it first.
            original["timeoutSeconds"] = 5.into();
            let mut webhooks = vec![defaults.clone(), original.clone(), twin.clone()];
            let registered = InjectionKey::of(&json!({"webhooks": webhooks})).unwrap();
            assert!(InjectionKey::in_force(&json!({"webhooks": webhooks})).is_none());

            registered.set_twins(&mut webhooks);

            twin["timeoutSeconds"] = 5.into();
            assert_eq!(webhooks, [defaults, twin, original]);
        }
    }

    #[test]
    fn only_the_whole_key_counts() {
        let key = InjectionKey::random();

        assert!(key.is(&key.0));
        for other in ["", &key.0[1..], &InjectionKey::random().0] {
            assert!(!key.is(other));
        }
        assert_eq!(key_in("/inject-sidecar"), None);
        assert_eq!(key_in("/inject-sidecar/"), None);
    }
}
