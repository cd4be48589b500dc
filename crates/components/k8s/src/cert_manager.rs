//! Makes the CertificateRequests of the CA backend `certmanager`. Each is deleted once it has been
//! read.

use crate::{Api, ApiError, Collection};
use ikada_issuers::{
    IssueError,
    cert_manager::{Requests, is_final, pending_reason},
};
use ikada_k8s_resources::{Metadata, Object};
use ikada_model::{Timestamp, now};
use ikada_net::backoff::Backoff;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

const REQUESTS: Collection = Collection::new(
    "cert-manager.io/v1",
    "CertificateRequest",
    "certificaterequests",
);
const LABEL: &str = "ikada.io/certificate-request";
const POLLING: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// A request of this age was left by a crash, since no node waits that long. While a node makes
/// requests, it deletes the abandoned ones at this interval.
const ABANDONED: Duration = Duration::from_secs(600);

struct Client {
    api: Api,
    namespace: String,
    swept: Mutex<Option<Instant>>,
}

/// Lets the external CAs of this process use the cluster. It makes no call.
pub fn install(api: Api, system_namespace: &str) {
    ikada_issuers::cert_manager::install(Arc::new(Client {
        api,
        namespace: system_namespace.to_owned(),
        swept: Mutex::default(),
    }));
}

/// Deletes a request when it is dropped, as it is at the caller's deadline.
struct Pending<'a> {
    client: &'a Client,
    name: String,
    /// What the request waits for. The caller's error names only its deadline.
    waits_for: Option<String>,
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        if let Some(reason) = &self.waits_for {
            tracing::warn!(
                request = self.name,
                reason,
                "cert-manager has not finished a CertificateRequest"
            );
        }
        let api = self.client.api.clone();
        let namespace = self.client.namespace.clone();
        let name = self.name.clone();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move { api.delete(REQUESTS, &namespace, &name, None).await });
        }
    }
}

async fn sweep(api: Api, namespace: String) -> Result<(), ApiError> {
    for request in api.list(REQUESTS, &namespace, LABEL).await? {
        let metadata = Metadata::of(&request);
        let created = Timestamp::parse(&metadata.creation_timestamp);
        if created.is_ok_and(|created| {
            now().seconds() - created.seconds() > ABANDONED.as_secs().cast_signed()
        }) {
            api.delete(REQUESTS, &namespace, &metadata.name, None)
                .await?;
        }
    }
    Ok(())
}

fn failure(error: ApiError) -> IssueError {
    match error {
        ApiError::Status { code: 404, .. } => IssueError::Unavailable(
            "the cluster has no CertificateRequests: install cert-manager".to_owned(),
        ),
        ApiError::Status {
            code: 400 | 406 | 422,
            ..
        } => IssueError::Refused(error.to_string()),
        _ => IssueError::Unavailable(error.to_string()),
    }
}

impl Client {
    fn is_sweep_due(&self) -> bool {
        let mut swept = self.swept.lock();
        let is_due = swept.is_none_or(|at| at.elapsed() > ABANDONED);
        if is_due {
            *swept = Some(Instant::now());
        }
        is_due
    }
}

#[async_trait::async_trait]
impl Requests for Client {
    async fn submit(&self, spec: Value) -> Result<Value, IssueError> {
        if self.is_sweep_due() {
            tokio::spawn(sweep(self.api.clone(), self.namespace.clone()));
        }
        // The name is chosen here, so that the request is deleted also if the answer to its
        // creation is lost.
        let mut pending = Pending {
            client: self,
            name: format!("ikada-{:016x}", rand::random::<u64>()),
            waits_for: None,
        };
        let metadata = json!({"name": pending.name, "labels": {LABEL: "true"}});
        let request = json!({
            "apiVersion": REQUESTS.api_version,
            "kind": REQUESTS.kind,
            "metadata": metadata,
            "spec": spec,
        });
        let created = self
            .api
            .create(REQUESTS, &self.namespace, &request)
            .await
            .map_err(failure)?;
        let mut request = Object::of(&created);
        let mut backoff = POLLING;
        while !is_final(&request.status) {
            pending.waits_for = Some(pending_reason(&request.status));
            backoff.wait().await;
            let found = self
                .api
                .get(REQUESTS, &self.namespace, &pending.name)
                .await
                .map_err(failure)?;
            request = found.as_ref().map(Object::of).ok_or_else(|| {
                IssueError::Unavailable(
                    "the CertificateRequest was deleted before it was signed".to_owned(),
                )
            })?;
        }
        pending.waits_for = None;
        Ok(request.status)
    }
}
