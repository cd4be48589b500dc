//! Calls the Kubernetes API server, with the installer's service account.

use anyhow::{Context, ensure};
use ikada_net::outgoing::{Redirects, Route, Rules};
use ikada_pki::tls::{Trust, client_config};
use reqwest::Method;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use std::time::Duration;

const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const RULES: Rules = Rules {
    route: Route::Direct,
    redirects: Redirects::Returned,
    timeout: Some(Duration::from_secs(3)),
};
const MAX_OBJECT: usize = 8 << 20;
const WATCH: Duration = Duration::from_secs(600);

/// One line of a watch.
#[derive(Deserialize)]
struct Event {
    #[serde(rename = "type")]
    kind: String,
    object: Object,
}

/// The part of a Pod or a DaemonSet that the plugin and its installer read.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Object {
    pub metadata: Metadata,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metadata {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub owner_references: Vec<OwnerReference>,
    /// They stay JSON, like those that a container runtime passes to the plugin.
    pub annotations: Value,
    pub deletion_timestamp: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct OwnerReference {
    pub controller: bool,
}

/// The installer keeps a copy on the node for the plugin.
#[derive(Serialize, Deserialize)]
pub struct Credentials {
    server: String,
    ca: String,
    token: String,
}

impl Credentials {
    /// Reads this container's credentials. The kubelet renews the token in its file.
    pub fn of_pod() -> anyhow::Result<Credentials> {
        let variable = |name: &str| {
            std::env::var(name).with_context(|| format!("{name} is not set: run this in a Pod"))
        };
        let file = |name: &str| {
            std::fs::read_to_string(format!("{ACCOUNT}/{name}"))
                .with_context(|| format!("cannot read {ACCOUNT}/{name}"))
        };
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port = variable("KUBERNETES_SERVICE_PORT")?;
        let server = format!("https://{}", ikada_model::url::join_host_port(&host, port));
        Ok(Credentials {
            server,
            ca: file("ca.crt")?,
            token: file("token")?,
        })
    }

    /// Posts the `body` if there is one.
    async fn request(
        &self,
        rules: Rules,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<reqwest::Response> {
        let method = body.map_or(Method::GET, |_| Method::POST);
        let mut request = rules
            .builder(client_config(Trust::Bundle(&self.ca))?)
            .user_agent(ikada_dp_common::USER_AGENT)
            .build()?
            .request(method, format!("{}{path}", self.server))
            .bearer_auth(self.token.trim());
        if let Some(body) = body {
            request = request.json(body);
        }
        rules
            .send(request)
            .await
            .with_context(|| format!("cannot reach {}{path}", self.server))
    }

    /// Deletes a Pod, unless it has been replaced or a PodDisruptionBudget forbids that.
    pub async fn evict(&self, pod: &Metadata) -> anyhow::Result<()> {
        let path = format!(
            "/api/v1/namespaces/{}/pods/{}/eviction",
            pod.namespace, pod.name
        );
        let eviction = json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"namespace": pod.namespace, "name": pod.name},
            "deleteOptions": {"preconditions": {"uid": pod.uid}},
        });
        let response = self.request(RULES, &path, Some(&eviction)).await?;
        response.error_for_status()?;
        Ok(())
    }

    /// Returns `None` if the API server answers that the object does not exist.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<Option<T>> {
        let response = self.request(RULES, path, None).await?;
        if response.status().as_u16() == 404 {
            return Ok(None);
        }
        let body = ikada_net::http_client::read_body(
            &mut response.error_for_status()?,
            MAX_OBJECT,
            |_| Ok(()),
        )
        .await?;
        Ok(Some(serde_json::from_slice(&body)?))
    }

    /// Watches one object for up to [`WATCH`], and reports after each event whether it is deleted.
    pub async fn watch_deletion(
        &self,
        collection: &str,
        name: &str,
        report: impl Fn(bool),
    ) -> anyhow::Result<()> {
        let rules = Rules {
            timeout: Some(WATCH + Duration::from_secs(10)),
            ..RULES
        };
        let path = format!(
            "{collection}?watch=true&timeoutSeconds={}&fieldSelector=metadata.name%3D{name}",
            WATCH.as_secs()
        );
        let mut response = self.request(rules, &path, None).await?.error_for_status()?;
        let mut unread = Vec::new();
        while let Some(chunk) = response.chunk().await? {
            unread.extend_from_slice(&chunk);
            while let Some(end) = unread.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = unread.drain(..=end).collect();
                let event: Event = serde_json::from_slice(&line)?;
                let is_terminating = event.object.metadata.deletion_timestamp.is_some();
                report(event.kind == "DELETED" || is_terminating);
            }
            ensure!(unread.len() <= MAX_OBJECT, "an event is too large");
        }
        Ok(())
    }
}
