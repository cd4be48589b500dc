//! A single check-in on a connection of its own, for when there is no forwarder.

use super::check_in::MAX_RESPONSE;
use anyhow::bail;
use ikada_cli::{ServerTrust, http_client};
use ikada_enroll::check_in::{PATH, Request, Response};
use ikada_net::http_client::read_body;
use reqwest::{RequestBuilder, StatusCode, header::HeaderMap};
use std::time::Duration;

pub const TIMEOUT: Duration = Duration::from_secs(10);

/// The control plane has rejected the token, and its other nodes would too.
#[derive(Debug, thiserror::Error)]
#[error("the control plane rejected the token ({0}): create a new one with `ikadactl enroll`")]
pub struct Rejected(String);

/// Returns the body of a successful response.
pub async fn send(request: RequestBuilder) -> anyhow::Result<String> {
    let mut response = request.send().await.map_err(reqwest::Error::without_url)?;
    let text = String::from_utf8_lossy(&read_body(&mut response, MAX_RESPONSE, |_| Ok(())).await?)
        .into_owned();
    match response.status() {
        StatusCode::OK => Ok(text),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => bail!(Rejected(text.trim().to_owned())),
        status => bail!("it returned {status}: {}", text.trim()),
    }
}

pub async fn check_in(
    url: &str,
    trust: &ServerTrust,
    token: &str,
    headers: HeaderMap,
    request: &Request,
) -> anyhow::Result<Response> {
    let request = http_client(url, trust, TIMEOUT)?
        .post(format!("{url}{PATH}"))
        .headers(headers)
        .header("authorization", token)
        .json(request);
    Ok(serde_json::from_str(&send(request).await?)?)
}
