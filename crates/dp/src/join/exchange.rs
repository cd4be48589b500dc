//! Exchanges an enrollment token for the control plane's CA and the proxy's own token.

use crate::control_plane::check_in::MAX_RESPONSE;
use anyhow::{Context, bail, ensure};
use ikada_cli::{ServerTrust, http_client};
use ikada_enroll::{ProxyInvitation, check_in, fingerprint};
use ikada_http_client::read_body;
use reqwest::{RequestBuilder, StatusCode};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);

pub struct Credentials {
    pub ca_pem: String,
    pub token: String,
}

/// The control plane has rejected the token, and its other nodes would too.
#[derive(Debug, thiserror::Error)]
#[error("the control plane rejected the token ({0}): create a new one with `ikadactl enroll`")]
struct Rejected(String);

async fn send(request: RequestBuilder) -> anyhow::Result<String> {
    let mut response = request.send().await.map_err(reqwest::Error::without_url)?;
    let text = String::from_utf8_lossy(&read_body(&mut response, MAX_RESPONSE, |_| Ok(())).await?).into_owned();
    match response.status() {
        StatusCode::OK => Ok(text),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => bail!(Rejected(text.trim().to_owned())),
        status => bail!("it returned {status}: {}", text.trim()),
    }
}

/// The CA arrives over a connection that is not verified. Only its hash makes it trusted, and the token is sent only after that.
async fn fetch_ca(url: &str, hash: &str) -> anyhow::Result<String> {
    let client = http_client(url, &ServerTrust { ca_pem: None, skip_verify: true }, TIMEOUT)?;
    let pem = send(client.get(format!("{url}{}", check_in::CA_PATH))).await?;
    ensure!(fingerprint(&pem) == hash, "its CA is not the one that the token names, so it is another control plane or needs --ca-cert-file");
    Ok(pem)
}

async fn with_node(url: &str, invitation: &ProxyInvitation, name: &str, ca_pem: Option<&str>) -> anyhow::Result<Credentials> {
    ensure!(url.starts_with("https://"), "the address does not begin with https://");
    let ca_pem = match ca_pem {
        Some(given) => given.to_owned(),
        None => fetch_ca(url, &invitation.ca_hash).await?,
    };
    let client = http_client(url, &ServerTrust { ca_pem: Some(ca_pem.clone()), skip_verify: false }, TIMEOUT)?;
    let request = client.post(format!("{url}{}", check_in::PATH)).header("authorization", &invitation.token);
    let text = send(request.json(&check_in::Request { renew_as: Some(name.to_owned()) })).await.map_err(|e| {
        let is_wrong_name = format!("{e:#}").contains("not valid for name");
        if is_wrong_name { e.context(crate::bootstrap::WRONG_NAME) } else { e }
    })?;
    let token = serde_json::from_str::<check_in::Response>(&text)?.token.context("it returned no token")?;
    Ok(Credentials { ca_pem, token })
}

/// Tries each node once.
pub async fn exchange(invitation: &ProxyInvitation, name: &str, ca_pem: Option<&str>) -> anyhow::Result<Credentials> {
    let mut reasons = String::new();
    for url in &invitation.addresses {
        match with_node(url, invitation, name, ca_pem).await {
            Err(e) if !e.is::<Rejected>() => reasons += &format!("\n* {url}: {e:#}"),
            result => return result,
        }
    }
    bail!("no node of the control plane could be used{reasons}")
}
