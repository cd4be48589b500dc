//! The REST API of a control plane, as far as scenarios need it.

use anyhow::{Context, Result, anyhow, bail};
use ikada_cli::{ServerTrust, http_client};
use ikada_model::Kind;
use serde_json::{Value, json};
use std::time::Duration;

/// Longest time of a request.
const TIMEOUT: Duration = Duration::from_secs(60);
/// A batch ends at this size. The store allows 1,900,000 bytes, including what it adds.
const BATCH_BYTES: usize = 500_000;

/// A client.
#[derive(Clone)]
pub struct Api {
    base: String,
    token: Option<String>,
    http: reqwest::Client,
}

/// Path of a resource in REST form.
fn path_of(resource: &Value, mesh: &str) -> Result<String> {
    let text = |k: &str| resource.get(k).and_then(Value::as_str);
    let kind = text("type")
        .and_then(Kind::by_name)
        .ok_or_else(|| anyhow!("unknown type in {resource}"))?;
    let name = text("name").context("a resource has no name")?;
    let path = kind.descriptor().path;
    Ok(if kind.is_mesh_scoped() {
        format!("/meshes/{}/{path}/{name}", text("mesh").unwrap_or(mesh))
    } else {
        format!("/{path}/{name}")
    })
}

impl Api {
    /// For a URL; `token` is a user token, which a control plane on this machine does not ask for.
    ///
    /// # Errors
    /// The URL is none, the CA cannot be used.
    pub fn new(url: &str, token: Option<String>, trust: &ServerTrust) -> Result<Api> {
        let http = http_client(url, trust, TIMEOUT)?;
        Ok(Api {
            base: url.trim_end_matches('/').to_owned(),
            token,
            http,
        })
    }

    async fn ask(
        &self,
        method: reqwest::Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(u16, String)> {
        let mut request = self
            .http
            .request(method.clone(), format!("{}{path}", self.base));
        if let Some(token) = &self.token {
            request = request.bearer_auth(token);
        }
        if let Some(body) = body {
            request = request.json(body);
        }
        let response = request
            .send()
            .await
            .with_context(|| format!("{method} {path}"))?;
        Ok((response.status().as_u16(), response.text().await?))
    }

    /// Puts a resource in REST form.
    ///
    /// # Errors
    /// It is not accepted.
    pub async fn put(&self, resource: &Value, mesh: &str) -> Result<()> {
        let path = path_of(resource, mesh)?;
        match self
            .ask(reqwest::Method::PUT, &path, Some(resource))
            .await?
        {
            (200 | 201, _) => Ok(()),
            (status, text) => bail!("PUT {path}: {status} {text}"),
        }
    }

    /// Puts many resources in batches, which only Ikada has.
    ///
    /// # Errors
    /// One of them is not accepted.
    pub async fn put_all(&self, resources: impl Iterator<Item = Value>) -> Result<()> {
        let mut resources = resources.peekable();
        while resources.peek().is_some() {
            let mut batch = Vec::new();
            let mut bytes = 0;
            while let Some(resource) = resources.next_if(|_| bytes < BATCH_BYTES) {
                bytes += serde_json::to_vec(&resource)?.len();
                batch.push(resource);
            }
            let body = Value::from_iter([("resources", batch)]);
            let (status, text) = self
                .ask(reqwest::Method::POST, "/_batch", Some(&body))
                .await?;
            if status != 200 {
                bail!("POST /_batch: {status} {text:.1000}");
            }
        }
        Ok(())
    }

    /// Deletes a resource; that it is not there is fine.
    ///
    /// # Errors
    /// It is refused.
    pub async fn delete(&self, kind: &str, mesh: &str, name: &str) -> Result<()> {
        let path = path_of(&json!({"type": kind, "name": name}), mesh)?;
        match self.ask(reqwest::Method::DELETE, &path, None).await? {
            (200 | 204 | 404, _) => Ok(()),
            (status, text) => bail!("DELETE {path}: {status} {text}"),
        }
    }

    /// A resource; `None` when it is not there.
    ///
    /// # Errors
    /// There is another answer than these two.
    pub async fn get(&self, kind: &str, mesh: &str, name: &str) -> Result<Option<Value>> {
        let path = path_of(&json!({"type": kind, "name": name}), mesh)?;
        match self.ask(reqwest::Method::GET, &path, None).await? {
            (200, text) => Ok(Some(
                serde_json::from_str(&text).with_context(|| format!("GET {path}"))?,
            )),
            (404, _) => Ok(None),
            (status, text) => bail!("GET {path}: {status} {text}"),
        }
    }

    /// A token for the dataplanes of a mesh, or of one service of it.
    ///
    /// # Errors
    /// It is refused.
    pub async fn dataplane_token(&self, mesh: &str, service: Option<&str>) -> Result<String> {
        let mut body = json!({"mesh": mesh, "type": "dataplane", "validFor": "720h"});
        if let Some(service) = service {
            body["tags"] = json!({"kuma.io/service": [service]});
        }
        match self
            .ask(reqwest::Method::POST, "/tokens/dataplane", Some(&body))
            .await?
        {
            (200, text) => Ok(text.trim().to_owned()),
            (status, text) => bail!("POST /tokens/dataplane: {status} {text}"),
        }
    }
}
