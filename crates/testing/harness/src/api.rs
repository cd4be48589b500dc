//! A client of a node's REST API.

use crate::{Node, WAIT_LIMIT, Wait};
use anyhow::{Context, Result, anyhow, bail};
use serde_json::Value;
use std::time::{Duration, Instant};

/// Installs the TLS provider that HTTP clients use. A second call does nothing.
pub fn init() {
    rustls::crypto::aws_lc_rs::default_provider()
        .install_default()
        .ok();
}

/// The REST API of a control plane.
#[derive(Clone)]
pub struct Api {
    /// Port on 127.0.0.1.
    pub port: u16,
    pub(crate) http: reqwest::Client,
}

/// An answer of the API.
#[derive(Debug)]
pub struct ApiAnswer {
    pub status: u16,
    /// Header `Ikada-Revision`.
    pub revision: u64,
    pub content_type: String,
    pub text: String,
}

impl ApiAnswer {
    /// Parses the body.
    pub fn json(&self) -> Result<Value> {
        serde_json::from_str(&self.text).with_context(|| format!("not JSON: {}", self.text))
    }
}

/// Returns the path of a resource in REST form.
pub fn path_of(resource: &Value) -> Result<String> {
    let text = |k: &str| resource.get(k).and_then(Value::as_str);
    let kind = text("type")
        .and_then(ikada_model::Kind::by_name)
        .ok_or_else(|| anyhow!("unknown type in {resource}"))?;
    let name = text("name").context("no name")?;
    let path = kind.descriptor().path;
    Ok(if kind.is_mesh_scoped() {
        format!(
            "/meshes/{}/{path}/{name}",
            text("mesh").unwrap_or("default")
        )
    } else {
        format!("/{path}/{name}")
    })
}

impl Api {
    /// Creates a client for a port on 127.0.0.1.
    pub fn new(port: u16) -> Result<Api> {
        init();
        Ok(Api {
            port,
            http: reqwest::Client::builder()
                .no_proxy()
                .timeout(WAIT_LIMIT)
                .build()?,
        })
    }

    /// Sends one request, with `body` as JSON.
    pub async fn request(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Result<ApiAnswer> {
        self.request_with(method, path, body, &[]).await
    }

    /// Sends one request with more headers.
    pub async fn request_with(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
        headers: &[(&str, &str)],
    ) -> Result<ApiAnswer> {
        let method: reqwest::Method = method.parse()?;
        let mut request = self
            .http
            .request(method, format!("http://127.0.0.1:{}{path}", self.port));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        if let Some(body) = body {
            request = request.json(body);
        }
        let response = request.send().await?;
        let header = |k: &str| {
            response
                .headers()
                .get(k)
                .and_then(|v| v.to_str().ok())
                .unwrap_or("")
                .to_owned()
        };
        let revision = header("ikada-revision").parse().unwrap_or(0);
        let content_type = header("content-type");
        Ok(ApiAnswer {
            status: response.status().as_u16(),
            revision,
            content_type,
            text: response.text().await?,
        })
    }

    pub async fn get(&self, path: &str) -> Result<ApiAnswer> {
        self.request("GET", path, None).await
    }

    /// Writes a resource, and returns the revision. It fails unless the write is accepted.
    pub async fn apply(&self, resource: &Value) -> Result<u64> {
        let answer = self
            .request("PUT", &path_of(resource)?, Some(resource))
            .await?;
        if !matches!(answer.status, 200 | 201) {
            bail!(
                "PUT {}: {} {}",
                path_of(resource)?,
                answer.status,
                answer.text
            );
        }
        Ok(answer.revision)
    }

    /// Writes every document of a YAML text, and returns the last revision.
    pub async fn apply_yaml(&self, yaml: &str) -> Result<u64> {
        let mut revision = 0;
        for document in ikada_model::yaml::parse_documents(yaml).map_err(|e| anyhow!("{e}"))? {
            if !document.is_null() {
                revision = self.apply(&document).await?;
            }
        }
        Ok(revision)
    }

    /// Creates the token of one Dataplane.
    pub async fn dataplane_token(&self, mesh: &str, name: &str) -> Result<String> {
        let body = serde_json::json!({"mesh": mesh, "name": name, "validFor": "24h"});
        let answer = self
            .request("POST", "/tokens/dataplane", Some(&body))
            .await?;
        if answer.status != 200 {
            bail!("POST /tokens/dataplane: {} {}", answer.status, answer.text);
        }
        Ok(answer.text)
    }
}

/// Returns the URL of a node's REST API.
pub fn api_url(cp: &Node) -> String {
    format!("http://127.0.0.1:{}", cp.api.port)
}

/// Waits until a GET of `path` returns JSON that is `wanted`, and returns how long that took.
pub async fn shows(cp: &Node, path: &str, wanted: impl Fn(&Value) -> bool) -> Result<Duration> {
    let start = Instant::now();
    let wait = Wait::new(path, WAIT_LIMIT);
    loop {
        let seen = match cp.api.get(path).await {
            Ok(answer) if answer.status == 200 && answer.json().is_ok_and(|body| wanted(&body)) => {
                return Ok(start.elapsed());
            }
            Ok(answer) => answer.text,
            Err(error) => format!("{error:#}"),
        };
        wait.retry(&seen)
            .await
            .with_context(|| cp.process.describe())?;
    }
}
