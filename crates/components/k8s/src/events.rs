//! Writes Events of type Warning. Nobody waits for them, and those that exceed the queue or fail
//! are only logged.

use crate::{
    api::{Api, EVENTS},
    object::Reference,
    takeover::State,
};
use ikada_k8s_resources::Metadata;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::sync::mpsc::{Sender, channel};

const QUEUE: usize = 1024;
const PAUSE: Duration = Duration::from_millis(50);
const MAX_MESSAGE: usize = 1024;

pub struct Events(Sender<Value>);

/// The start of a message that an Event or a condition can hold.
pub fn shortened(message: &str) -> &str {
    &message[..message.floor_char_boundary(MAX_MESSAGE)]
}

impl Events {
    /// Starts a task that ends after the returned value is dropped. It writes nothing beside Kuma.
    pub fn start(api: Api, mut takeover: tokio::sync::watch::Receiver<State>) -> Events {
        let (sender, mut receiver) = channel::<Value>(QUEUE);
        tokio::spawn(async move {
            takeover.wait_for(State::has_kuma_stopped).await.ok();

            while let Some(event) = receiver.recv().await.filter(|_| !receiver.is_closed()) {
                if let Err(error) = api
                    .create(EVENTS, &Metadata::of(&event).namespace, &event)
                    .await
                {
                    tracing::debug!(%error, "an Event was not written");
                }
                tokio::time::sleep(PAUSE).await;
            }
        });
        Events(sender)
    }

    pub fn warn(&self, Reference { id, uid }: &Reference, reason: &str, message: &str) {
        let message = shortened(message);
        tracing::warn!(
            kind = id.collection.kind,
            namespace = id.namespace,
            name = id.name,
            reason,
            "{message}"
        );
        let now = ikada_model::now().to_string();
        // Kubernetes keeps the Events of cluster-scoped objects in `default`.
        let namespace = if id.namespace.is_empty() {
            "default"
        } else {
            &id.namespace
        };
        let event = json!({
            "apiVersion": "v1",
            "kind": "Event",
            "type": "Warning",
            "reason": reason,
            "message": message,
            "metadata": {"generateName": "ikada-", "namespace": namespace},
            "involvedObject": {
                "apiVersion": id.collection.api_version,
                "kind": id.collection.kind,
                "namespace": id.namespace,
                "name": id.name,
                "uid": uid,
            },
            "source": {"component": "ikada-cp"},
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
        });
        self.0.try_send(event).ok();
    }
}
