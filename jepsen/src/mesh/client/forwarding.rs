//! The calls that an application makes to answer one of its own.

use super::{CallOptions, ClientConnection, FlowClient, next_call_id};
use anyhow::anyhow;
use http::StatusCode;
use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::time::timeout;

/// An application's client of the next service in a chain.
pub struct ForwardingClient {
    client: FlowClient,
    time_limit: Duration,
    idle: Mutex<Vec<ClientConnection>>,
}

impl ForwardingClient {
    pub fn new(client: FlowClient, time_limit: Duration) -> Arc<ForwardingClient> {
        Arc::new(ForwardingClient {
            client,
            time_limit,
            idle: Mutex::default(),
        })
    }

    /// Makes and records one call. The error is the status that the application answers with.
    pub async fn call(self: Arc<Self>, is_get: bool) -> Result<(), StatusCode> {
        let id = next_call_id();
        let began = self.client.shared.recorder.seconds();
        let options = CallOptions {
            is_get,
            ..CallOptions::default()
        };

        let mut connection = self.idle().pop();
        let call = self.client.call_reusing(&mut connection, id, options);
        let outcome = timeout(self.time_limit, call).await;
        if let Some(reusable @ ClientConnection::Http(_)) = connection {
            self.idle().push(reusable);
        }

        let (result, answer) = match outcome {
            Ok(Ok(())) => (Ok(()), Ok(())),
            Ok(Err(error)) => (Err(error), Err(StatusCode::INTERNAL_SERVER_ERROR)),
            Err(_) => (Err(anyhow!("no answer")), Err(StatusCode::GATEWAY_TIMEOUT)),
        };
        self.client.record_call(id, began, result);
        answer
    }

    fn idle(&self) -> MutexGuard<'_, Vec<ClientConnection>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
