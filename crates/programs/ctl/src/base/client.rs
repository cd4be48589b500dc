//! Calls to the control plane.

use crate::base::{
    args::Root,
    claims::TokenClaims,
    config::{self, ApiServer},
};
use anyhow::{Context, anyhow, bail};
use ikada_api_types::common::ErrorBody;
use ikada_cli::{ServerTrust, http_client};
use ikada_model::{Kind, Scope, escape::escape};
use reqwest::{Method, StatusCode};
use serde::Serialize;
use serde_json::Value;
use std::{
    collections::BTreeSet,
    sync::{Mutex, PoisonError},
    time::Duration,
};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

/// Largest answer that is read, in bytes.
const MAX_ANSWER: usize = 256 << 20;

/// Longest transfer; pauses in it are bounded separately.
const LONGEST: Duration = Duration::from_secs(24 * 3600);

/// A connection to one control plane.
pub struct Client {
    http: reqwest::Client,
    api: ApiServer,
    timeout: Duration,
}

/// An HTTP response of the control plane.
pub struct Answer {
    pub status: StatusCode,
    /// The `ikada-warning` header.
    pub warning: Option<String>,
    /// How many of those warnings hold for good.
    pub lasting_warnings: Option<usize>,
    /// The version of a resource. Kuma does not send it.
    pub etag: Option<String>,
    /// The `ikada-revision` header.
    pub revision: Option<u64>,
    pub body: String,
}

impl Answer {
    /// The answer, or the control plane's error as kumactl shows it: `<title> (<detail>)` and a
    /// line `* field: reason` per parameter.
    ///
    /// # Errors
    /// Status 400 and above.
    pub fn ok(self) -> anyhow::Result<Answer> {
        if self.status.as_u16() < 400 {
            return Ok(self);
        }
        let problem: ErrorBody = serde_json::from_str(&self.body).unwrap_or_default();
        if problem.title.is_empty() {
            bail!(
                "({}): {}",
                self.status.as_u16(),
                escape(self.body.trim_end())
            );
        }
        let detail = if problem.detail.is_empty() {
            problem.details
        } else {
            problem.detail
        };
        let mut parameters: Vec<_> = problem
            .invalid_parameters
            .into_iter()
            .map(|p| (p.field, p.reason))
            .collect();
        if parameters.is_empty() {
            parameters.extend(
                problem
                    .causes
                    .into_iter()
                    .map(|cause| (cause.field, cause.message)),
            );
        }
        // Lines are ours alone.
        let mut text = format!("{} ({})", escape(&problem.title), escape(&detail));
        for (field, reason) in parameters {
            text.push_str(&format!("\n* {}: {}", escape(&field), escape(&reason)));
        }
        Err(anyhow!(text))
    }
    /// Whether the control plane says that there is no such resource. An unknown path, as of a
    /// wrong address, is 404 too, without its error body.
    pub fn is_absent(&self) -> bool {
        self.status == StatusCode::NOT_FOUND
            && serde_json::from_str::<ErrorBody>(&self.body).is_ok_and(|p| !p.title.is_empty())
    }
    /// Like [`Answer::ok`], but the error says so if the server lacks this endpoint of Ikada's.
    pub fn ok_from_ikada(self, client: &Client, endpoint: &str) -> anyhow::Result<Answer> {
        if self.status == StatusCode::NOT_FOUND && !self.is_absent() {
            bail!(
                "{} has no {endpoint}: it is not an Ikada control plane, or it runs an older \
                 version",
                client.address()
            );
        }
        self.ok()
    }
    /// Parses the body as JSON.
    pub fn json(&self) -> anyhow::Result<Value> {
        serde_json::from_str(&self.body)
            .context("the control plane's answer is not JSON: is this the address of its API?")
    }
}

/// Percent-encodes one path segment or query value.
pub fn encode(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for b in text.bytes() {
        if b.is_ascii_alphanumeric() || b"-._~".contains(&b) {
            out.push(char::from(b));
        } else {
            out.push_str(&format!("%{b:02X}"));
        }
    }
    out
}

/// Adds a chunk of an event stream to its unfinished line, and takes the lines that are complete.
pub fn take_lines(buffer: &mut Vec<u8>, chunk: &[u8], max_bytes: usize) -> anyhow::Result<String> {
    buffer.extend_from_slice(chunk);
    if buffer.len() > max_bytes {
        bail!("the control plane sent an event of more than {max_bytes} bytes");
    }

    let last_break = buffer.iter().rposition(|byte| *byte == b'\n');
    let complete = buffer.drain(..last_break.map_or(0, |at| at + 1));
    Ok(String::from_utf8_lossy(complete.as_slice()).into_owned())
}

/// Path of all resources of a kind, in the mesh when the kind lives in one.
pub fn collection(kind: Kind, mesh: &str) -> String {
    let d = kind.descriptor();
    match d.scope {
        Scope::Mesh => format!("/meshes/{}/{}", encode(mesh), d.path),
        Scope::Global => format!("/{}", d.path),
    }
}

/// Path of one resource.
pub fn item(kind: Kind, mesh: &str, name: &str) -> String {
    format!("{}/{}", collection(kind, mesh), encode(name))
}

/// The kind that an argument names: kumactl's arguments, else a type name, path or short name.
///
/// # Errors
/// There is no such kind; the text names close ones.
pub fn kind(arg: &str) -> anyhow::Result<Kind> {
    let found = Kind::by_arg(arg)
        .or_else(|| Kind::by_name(arg))
        .or_else(|| Kind::by_path(arg))
        .or_else(|| Kind::by_short(arg));
    let found = found.or_else(|| Kind::all().find(|kind| kind.name().eq_ignore_ascii_case(arg)));
    if let Some(kind) = found.filter(|k| !k.descriptor().path.is_empty()) {
        return Ok(kind);
    }
    let lower = arg.to_ascii_lowercase();
    let spellings = Kind::all()
        .filter(|k| !k.descriptor().path.is_empty())
        .flat_map(|k| {
            [
                k.descriptor().plural.to_owned(),
                k.name().to_ascii_lowercase(),
            ]
        });
    if let Some(meant) = ikada_model::spelling::closest(arg, spellings) {
        bail!("there is no resource type {arg:?}: did you mean {meant}?");
    }
    let close: Vec<&str> = Kind::all()
        .map(|k| k.descriptor().plural)
        .filter(|p| {
            !p.is_empty()
                && !lower.is_empty()
                && (p.contains(&lower) || lower.contains(p.trim_end_matches('s')))
        })
        .take(5)
        .collect();
    let hint = if close.is_empty() {
        "see `ikadactl get --help`".to_owned()
    } else {
        format!("did you mean {}?", close.join(", "))
    };
    bail!("there is no resource type {arg:?}: {hint}")
}

/// What to do about a failed connection whose library text does not say it.
fn hint(reason: &str) -> &'static str {
    if reason.contains("InvalidContentType") {
        return " (this port does not speak TLS: use http://)";
    }
    if reason.contains("invalid HTTP version") {
        return " (this port does not speak HTTP; if it speaks TLS, use https://)";
    }
    if reason.contains("UnknownIssuer") {
        return " (name its CA with --ca-cert-file)";
    }
    ""
}

/// The warnings about stale zones that this run has printed.
static STALE_ZONES: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Whether an answer of this run has named a stale zone.
pub fn has_seen_stale_zones() -> bool {
    let printed = STALE_ZONES.lock().unwrap_or_else(PoisonError::into_inner);
    !printed.is_empty()
}

/// Prints each zone that a global's answer names as stale, once in a run. It happens here so that
/// no command can leave it out.
fn warn_of_stale_zones(response: &reqwest::Response) {
    let header = response.headers().get("ikada-stale-zones");
    let Some(messages) = header.and_then(|value| value.to_str().ok()) else {
        return;
    };
    let mut printed = STALE_ZONES.lock().unwrap_or_else(PoisonError::into_inner);
    for message in messages.split("; ") {
        if printed.insert(message.to_owned()) {
            super::output::warn(message);
        }
    }
}

impl Client {
    /// Connects to the control plane that flags and configuration name.
    ///
    /// # Errors
    /// Bad configuration.
    pub fn new(root: &Root) -> anyhow::Result<Client> {
        let mut api = config::target(root)?;
        api.headers
            .extend(root.read.clone().map(|value| config::Header {
                key: "ikada-read".into(),
                value,
            }));
        Client::to(api, root.api_timeout)
    }
    /// Connects to the given API server.
    ///
    /// # Errors
    /// Bad address or CA.
    pub fn to(mut api: ApiServer, timeout: Duration) -> anyhow::Result<Client> {
        while api.url.ends_with('/') {
            api.url.pop();
        }
        let ca_pem = match api.ca_cert_file.as_str() {
            "" => None,
            file => Some(
                ikada_fs::read_text(file.as_ref())
                    .with_context(|| format!("cannot read the CA certificate {file}"))?,
            ),
        };
        let trust = ServerTrust {
            ca_pem,
            skip_verify: api.skip_verify,
        };
        Ok(Client {
            http: http_client(&api.url, &trust, timeout)?,
            api,
            timeout,
        })
    }
    /// Whether its requests have a token that a user key of the control plane has signed.
    pub fn has_user_token(&self) -> bool {
        let token = self.api.auth_conf.get("token");
        let claims = token.and_then(|token| ikada_pki::token::unverified_claims(token));
        // The tokens of an OIDC provider name it.
        claims.is_some_and(|claims| claims.get("iss").is_none())
    }

    /// Base address.
    pub fn address(&self) -> &str {
        &self.api.url
    }

    /// Sends a request; every status is an answer.
    ///
    /// # Errors
    /// The control plane cannot be reached.
    pub async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<Answer> {
        self.send(self.request(method, path, body)).await
    }

    /// Sends a POST. Every status is an answer.
    ///
    /// # Errors
    /// As [`call`](Self::call).
    pub async fn post(&self, path: &str, body: &impl Serialize) -> anyhow::Result<Answer> {
        let request = self.request(Method::POST, path, None).json(body);
        self.send(request).await
    }

    async fn send(&self, request: reqwest::RequestBuilder) -> anyhow::Result<Answer> {
        self.answer(request.send().await.map_err(|e| self.unreachable(e))?)
            .await
    }

    /// GET of something that may be long. Its head has to come in time; the caller bounds the rest.
    ///
    /// # Errors
    /// As [`call`](Self::call), and every status that is no success.
    pub async fn stream(&self, path: &str) -> anyhow::Result<reqwest::Response> {
        self.open(self.request(Method::GET, path, None), Duration::ZERO)
            .await
    }

    /// The same for any method, and for an answer whose head may take `longer` than others.
    ///
    /// # Errors
    /// As [`stream`](Self::stream).
    pub async fn slow_call(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        longer: Duration,
    ) -> anyhow::Result<reqwest::Response> {
        self.open(self.request(method, path, body), longer).await
    }

    /// [`slow_call`](Self::slow_call) for a POST.
    ///
    /// # Errors
    /// As [`stream`](Self::stream).
    pub async fn slow_post(
        &self,
        path: &str,
        body: &impl Serialize,
        longer: Duration,
    ) -> anyhow::Result<reqwest::Response> {
        let request = self.request(Method::POST, path, None).json(body);
        self.open(request, longer).await
    }

    async fn open(
        &self,
        request: reqwest::RequestBuilder,
        longer: Duration,
    ) -> anyhow::Result<reqwest::Response> {
        let response = tokio::time::timeout(
            self.timeout.saturating_add(longer),
            request.timeout(LONGEST).send(),
        )
        .await;
        let response = response.map_err(|_| {
            anyhow!(
                "cannot reach the control plane at {}: no answer in time (--api-timeout)",
                self.api.url
            )
        })?;
        let response = response.map_err(|e| self.unreachable(e))?;
        if response.status().is_success() {
            warn_of_stale_zones(&response);
            return Ok(response);
        }
        self.answer(response).await?.ok()?;
        bail!(
            "the control plane's answer is neither a success nor an error: is this the address of \
             its API?"
        )
    }

    fn request(&self, method: Method, path: &str, body: Option<&Value>) -> reqwest::RequestBuilder {
        let base = if self.api.url.starts_with("unix:") {
            "http://localhost"
        } else {
            self.api.url.as_str()
        };
        let mut request = self
            .http
            .request(method, format!("{base}{path}"))
            .header("accept", "application/json");
        for h in &self.api.headers {
            request = request.header(&h.key, &h.value);
        }
        if self.api.auth_type == "tokens" {
            let token = self.api.auth_conf.get("token").map_or("", String::as_str);
            request = request.header("authorization", format!("Bearer {token}"));
        }
        if let Some(body) = body {
            request = request.json(body);
        }
        request
    }

    /// Reads a whole response.
    ///
    /// # Errors
    /// It breaks off, or is too long.
    pub async fn answer(&self, mut response: reqwest::Response) -> anyhow::Result<Answer> {
        warn_of_stale_zones(&response);
        let status = response.status();
        let header = |name: &str| response.headers().get(name)?.to_str().ok();
        let lasting_warnings = header("ikada-lasting-warnings").and_then(|v| v.parse().ok());
        let warning = header("ikada-warning").map(str::to_owned);
        let etag = header("etag").map(str::to_owned);
        let revision = header("ikada-revision").and_then(|v| v.parse().ok());

        let mut bytes = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|e| self.unreachable(e))? {
            if bytes.len() + chunk.len() > MAX_ANSWER {
                bail!("the control plane's answer is longer than {MAX_ANSWER} bytes");
            }
            bytes.extend_from_slice(&chunk);
        }
        let answer = Answer {
            status,
            warning,
            lasting_warnings,
            etag,
            revision,
            body: String::from_utf8(bytes).unwrap_or_else(|error| error.into_utf8_lossy()),
        };
        match (status == StatusCode::UNAUTHORIZED)
            .then(|| self.past_expiry())
            .flatten()
        {
            Some(age) => answer.ok().map_err(|e| {
                anyhow!("{e}: the token expired {age} ago, so log in again or get a new one")
            }),
            None => Ok(answer),
        }
    }

    /// How long ago the token expired, if it has. The control plane does not say why it refuses
    /// one.
    fn past_expiry(&self) -> Option<String> {
        let expiry = TokenClaims::of(self.api.auth_conf.get("token")?).expiry?;
        let then = OffsetDateTime::from_unix_timestamp(expiry).ok()?;
        let now = OffsetDateTime::now_utc();
        (then < now).then(|| super::table::age(then.format(&Rfc3339).ok().as_deref(), now))
    }

    fn unreachable(&self, error: reqwest::Error) -> anyhow::Error {
        let reason = self.reason(error);
        anyhow!(
            "cannot reach the control plane at {}: {reason}{}",
            self.api.url,
            hint(&reason)
        )
    }

    /// Returns the cause of a failed request, without the address.
    pub fn reason(&self, error: reqwest::Error) -> String {
        // The innermost cause says what happened (refused, certificate, time out); the outer ones
        // repeat the address.
        let mut cause: &dyn std::error::Error = &error;
        while let Some(inner) = cause.source() {
            cause = inner;
        }
        if error.is_timeout() {
            "no answer in time (--api-timeout)".to_owned()
        } else {
            cause.to_string()
        }
    }

    /// GET.
    ///
    /// # Errors
    /// As [`call`](Self::call).
    pub async fn get(&self, path: &str) -> anyhow::Result<Answer> {
        self.call(Method::GET, path, None).await
    }

    pub async fn put(&self, path: &str, body: &Value) -> anyhow::Result<Answer> {
        self.call(Method::PUT, path, Some(body)).await
    }

    pub async fn delete(&self, path: &str) -> anyhow::Result<Answer> {
        self.call(Method::DELETE, path, None).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(status: u16, body: &str) -> String {
        let answer = Answer {
            status: StatusCode::from_u16(status).unwrap(),
            warning: None,
            lasting_warnings: None,
            etag: None,
            revision: None,
            body: body.to_owned(),
        };
        answer.ok().err().map(|e| e.to_string()).unwrap()
    }

    #[test]
    fn errors_look_like_kumactls() {
        let body = r#"{"type":"/std-errors","status":400,"title":"Could not process a resource","detail":"Resource is not valid",
            "invalid_parameters":[{"field":"mesh","reason":"cannot be empty"},{"field":"name","reason":"bad"}]}"#;
        assert_eq!(
            error(400, body),
            "Could not process a resource (Resource is not valid)\n* mesh: cannot be empty\n* \
             name: bad"
        );
        let old = r#"{"title":"T","details":"D","causes":[{"field":"f","message":"m"}]}"#;
        assert_eq!(error(400, old), "T (D)\n* f: m");
        assert_eq!(error(502, "Bad Gateway\n"), "(502): Bad Gateway");
        let evil = r#"{"title":"T","detail":"\u001b[2Jx\ny","invalid_parameters":[{"field":"\u009b","reason":"\r"}]}"#;
        assert_eq!(error(400, evil), "T (\\u{1b}[2Jx\\ny)\n* \\u{9b}: \\r");
        let absent = |body: &str| {
            Answer {
                status: StatusCode::NOT_FOUND,
                warning: None,
                lasting_warnings: None,
                etag: None,
                revision: None,
                body: body.to_owned(),
            }
            .is_absent()
        };
        assert!(absent(old) && !absent("404: Page Not Found") && !absent("{}"));
    }

    #[test]
    fn kinds_by_many_names() {
        assert_eq!(kind("dataplanes").unwrap(), Kind::Dataplane);
        assert_eq!(kind("MeshTimeout").unwrap(), Kind::MeshTimeout);
        assert_eq!(kind("mt").unwrap(), Kind::MeshTimeout);
        assert!(
            kind("meshtimeoutz")
                .unwrap_err()
                .to_string()
                .contains("did you mean")
        );
        assert!(kind("Config").is_err());
        assert_eq!(
            item(Kind::Dataplane, "a b", "x/y"),
            "/meshes/a%20b/dataplanes/x%2Fy"
        );
        assert_eq!(item(Kind::Zone, "ignored", "z"), "/zones/z");
    }
}
