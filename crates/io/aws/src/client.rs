//! Sends requests to AWS, with a deadline and a bound on the response.

use crate::{Environment, Request};
use anyhow::{Context, Result};
use bytes::Bytes;
use ikada_net::{
    http_client::{read_body, system_cas},
    outgoing::{Redirects, Route, Rules},
    retry::Retries,
};
use ikada_pki::tls::{Trust, client_config};
use reqwest::StatusCode;
use serde::{Deserialize, de::DeserializeOwned};
use std::{
    fmt,
    sync::{Arc, OnceLock},
    time::Duration,
};

const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE: usize = 1 << 20;
const MAX_MESSAGE_CHARS: usize = 400;
/// AWS's services answer these with the status 400, and have not acted on the request.
const THROTTLING_CODES: [&str; 3] = [
    "Throttling",
    "ThrottlingException",
    "PriorRequestNotComplete",
];

/// It trusts `AWS_CA_BUNDLE`, the profile's `ca_bundle`, or else the system's CAs. It follows no
/// redirect, since a signature covers the address. Clones share their connections.
#[derive(Clone)]
pub struct Client {
    env: Arc<Environment>,
    rules: Rules,
    /// By scheme, since a machine without CAs must still reach the metadata services.
    http: Arc<[OnceLock<reqwest::Client>; 2]>,
}

pub struct Response {
    pub status: StatusCode,
    pub body: Bytes,
}

/// AWS's reason for a rejection. Find it with `anyhow::Error::downcast_ref`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceError {
    pub status: StatusCode,
    /// For example `AccessDenied`. It is empty if the response names none.
    pub code: String,
    pub message: String,
}

impl fmt::Display for ServiceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AWS answered {}", self.status.as_u16())?;
        [&self.code, &self.message]
            .into_iter()
            .filter(|part| !part.is_empty())
            .try_for_each(|part| write!(f, ": {part}"))
    }
}

impl std::error::Error for ServiceError {}

impl Client {
    pub fn new(env: &Environment) -> Self {
        Self::on(Route::Outside, env)
    }

    /// Gives each attempt this time instead of the default.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.rules.timeout = Some(timeout);
        self.http = Arc::default();
        self
    }

    /// A proxy would get its own machine's credentials from a metadata service.
    pub(crate) fn for_metadata(env: &Environment) -> Self {
        Self::on(Route::Direct, env)
    }

    fn on(route: Route, env: &Environment) -> Self {
        Self {
            env: Arc::new(env.clone()),
            rules: Rules {
                route,
                redirects: Redirects::Returned,
                timeout: Some(TIMEOUT),
            },
            http: Arc::default(),
        }
    }

    fn trusted_cas(&self) -> Result<String> {
        match self.env.setting("AWS_CA_BUNDLE", "ca_bundle")? {
            Some(path) => ikada_fs::read_text(path.as_ref())
                .with_context(|| format!("cannot read AWS_CA_BUNDLE or ca_bundle, {path}")),
            None => system_cas()
                .context("this system has no trusted CAs: install them or set AWS_CA_BUNDLE"),
        }
    }

    fn http(&self, tls: bool) -> Result<&reqwest::Client> {
        let cell = &self.http[usize::from(tls)];
        if let Some(client) = cell.get() {
            return Ok(client);
        }
        let bundle = tls.then(|| self.trusted_cas()).transpose()?;
        let config = client_config(bundle.as_deref().map_or(Trust::Anything, Trust::Bundle))?;
        let client = self.rules.builder(config).user_agent("ikada").build()?;
        Ok(cell.get_or_init(|| client))
    }

    /// Sends a request as it is, again if AWS throttles it, and returns a response of any status.
    pub async fn send(&self, request: &Request) -> Result<Response> {
        let origin = request.url.origin().ascii_serialization();
        let http = self.http(request.url.scheme() != "http")?;
        self.exchange(http, request)
            .await
            .with_context(|| format!("the request to {origin} failed"))
    }

    async fn exchange(&self, http: &reqwest::Client, request: &Request) -> Result<Response> {
        let mut retries = Retries::start(&request.method);
        loop {
            let mut builder = http.request(request.method.clone(), request.url.clone());
            for (name, value) in &request.headers {
                builder = builder.header(name, value);
            }
            let attempt = builder.body(request.body.clone()).build()?;
            let mut answer = self.rules.send_once(http, attempt).await?;
            let response = Response {
                status: answer.status(),
                body: read_body(&mut answer, MAX_RESPONSE, |_| Ok(())).await?,
            };
            let status = if response.is_throttled() {
                StatusCode::TOO_MANY_REQUESTS
            } else {
                response.status
            };
            match retries.delay_after(status, answer.headers()) {
                Some(delay) => tokio::time::sleep(delay).await,
                None => return Ok(response),
            }
        }
    }
}

#[derive(Deserialize, Default)]
struct Reason {
    #[serde(rename = "Code", default)]
    code: String,
    #[serde(rename = "Message", default)]
    message: String,
    #[serde(rename = "Error")]
    inner: Option<Box<Reason>>,
}

impl Reason {
    /// Services differ in the names of the fields, and some send several.
    fn from_json(text: &str) -> Option<Self> {
        let body: serde_json::Value = serde_json::from_str(text).ok()?;
        let first = |names: [&str; 2]| {
            names
                .into_iter()
                .find_map(|name| body[name].as_str())
                .unwrap_or_default()
                .to_owned()
        };
        Some(Self {
            code: first(["__type", "Code"]),
            message: first(["message", "Message"]),
            inner: None,
        })
    }
}

impl Response {
    fn is_throttled(&self) -> bool {
        self.text().is_err_and(|error| {
            let error = error.downcast_ref::<ServiceError>();
            error.is_some_and(|error| THROTTLING_CODES.contains(&error.code.as_str()))
        })
    }

    /// The body of a success, or a [`ServiceError`].
    pub fn text(&self) -> Result<&str> {
        let text = std::str::from_utf8(&self.body);
        if self.status.is_success() {
            return text.context("the response is not UTF-8");
        }
        // The count of tags bounds the depth to which the XML parser recurses.
        let text = text
            .ok()
            .filter(|text| text.matches('<').count() < 100)
            .unwrap_or_default();
        let reason: Reason = Reason::from_json(text)
            .or_else(|| quick_xml::de::from_str(text).ok())
            .unwrap_or_default();
        let Reason { code, message, .. } = match reason.inner {
            Some(inner) => *inner,
            None => reason,
        };
        // A rejected signature is answered with the canonical request, which has the session token,
        // after the first line.
        let line = |text: &str| {
            text.chars()
                .take_while(|c| !c.is_control())
                .take(MAX_MESSAGE_CHARS)
                .collect()
        };
        Err(ServiceError {
            status: self.status,
            code: line(code.rsplit('#').next().unwrap_or_default()),
            message: line(&message),
        }
        .into())
    }

    /// The parser's message is left out, as it may quote a credential.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        serde_json::from_str(self.text()?)
            .ok()
            .context("the response is not the expected JSON")
    }

    /// `T` stands for the root element.
    pub fn xml<T: DeserializeOwned>(&self) -> Result<T> {
        quick_xml::de::from_str(self.text()?)
            .ok()
            .context("the response is not the expected XML")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejection_has_the_first_line_of_its_reason_in_either_protocol() {
        let reason = |body: &'static str| {
            Response {
                status: StatusCode::FORBIDDEN,
                body: body.into(),
            }
            .text()
            .unwrap_err()
            .to_string()
        };
        assert_eq!(
            reason(r#"{"__type": "com.amazon#Denied", "message": "no\nx-amz-security-token:t"}"#),
            "AWS answered 403: Denied: no"
        );
        let xml = "<ErrorResponse><Error><Type>Sender</Type><Code>Denied</Code><Message>no</\
                   Message></Error></ErrorResponse>";
        assert_eq!(reason(xml), "AWS answered 403: Denied: no");
        assert_eq!(reason("<html>"), "AWS answered 403");
    }
}
