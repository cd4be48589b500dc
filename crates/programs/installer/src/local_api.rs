//! Calls the node of this machine as its administrator.

use anyhow::{Context, Result, anyhow, ensure};
use http::Method;
use ikada_cli::{ServerTrust, http_client};
use ikada_config::Config;
use ikada_model::JsonExt;
use serde_json::Value;
use std::{net::SocketAddr, time::Duration};

const TIMEOUT: Duration = Duration::from_secs(30);

pub struct LocalApi {
    client: reqwest::Client,
    base: String,
    /// A client for `/ready`, and its URL.
    readiness: Option<(reqwest::Client, String)>,
}

fn local(address: SocketAddr) -> String {
    if address.ip().is_unspecified() {
        format!("localhost:{}", address.port())
    } else {
        address.to_string()
    }
}

impl LocalApi {
    pub fn new(config: &Config) -> Result<LocalApi> {
        let (url, base) = match (&config.api.socket, config.api.http) {
            (Some(socket), _) => (
                format!("unix:{}", socket.display()),
                "http://localhost".to_owned(),
            ),
            (None, Some(address)) => (
                format!("http://{}", local(address)),
                format!("http://{}", local(address)),
            ),
            (None, None) => {
                return Err(anyhow!(
                    "this command needs apiServer.unixSocket or the API's HTTP port"
                ));
            }
        };
        let scheme = if config.diagnostics_tls.is_some() {
            "https"
        } else {
            "http"
        };
        // The request for readiness stays on this machine and carries no secret.
        let trust = ServerTrust {
            ca_pem: None,
            skip_verify: true,
        };
        let readiness = config
            .diagnostics
            .map(|address| format!("{scheme}://{}/ready", local(address)));
        let readiness = readiness
            .map(|url| http_client(&url, &trust, TIMEOUT).map(|client| (client, url)))
            .transpose()?;
        Ok(LocalApi {
            client: http_client(&url, &trust, TIMEOUT)?,
            base: base + config.api.base_path.trim_end_matches('/'),
            readiness,
        })
    }

    pub async fn call(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value> {
        let request = body.into_iter().fold(
            self.client.request(method, format!("{}{path}", self.base)),
            |request, body| request.json(body),
        );
        let response = request
            .send()
            .await
            .map_err(reqwest::Error::without_url)
            .context("the node's API does not answer")?;
        let status = response.status();
        let answer = response.json::<Value>().await.unwrap_or_default();
        let reasons = answer["invalid_parameters"]
            .items()
            .iter()
            .map(|p| format!("\n* {}: {}", p["field"], p["reason"]));
        let detail = answer["detail"].text();
        ensure!(
            status.is_success(),
            "the node answered {path} with {status}: {detail}{}",
            reasons.collect::<String>()
        );
        Ok(answer)
    }

    pub async fn get(&self, path: &str) -> Result<Value> {
        self.call(Method::GET, path, None).await
    }

    /// The error says why the node is not ready.
    pub async fn check_ready(&self) -> Result<()> {
        if let Some((client, url)) = &self.readiness {
            let response = client
                .get(url)
                .send()
                .await
                .map_err(|_| anyhow!("it is starting"))?;
            ensure!(
                response.status().is_success(),
                response.text().await.unwrap_or_default()
            );
        }
        self.get("/meshes?size=1").await.map(drop)
    }
}
