//! The client of the identity provider: discovery, signing keys, and the authorization code flow.
//!
//! Nothing is fetched at start. The last keys stay in use while the provider is down, so an outage prevents only new logins.

use super::{
    ClientAuth, Identity, OidcOptions, challenge,
    claims::{Claims, Origin},
    jwt::{JwtError, PublicKey, signed_claims},
};
use ikada_pki::tls::{SYSTEM_CA_PATHS, Trust, client_config};
use parking_lot::Mutex;
use reqwest::{
    RequestBuilder, StatusCode, Url,
    header::{self, HeaderMap},
};
use serde::Deserialize;
use serde_json::Value;
use std::{
    error::Error,
    fmt,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

/// The time limit of one call to the provider.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The largest answer of the provider, in bytes.
const MAX_ANSWER: usize = 1 << 20;
/// The most redirects that lead to the discovery document or the keys.
const MAX_REDIRECTS: usize = 5;
/// The age at which the keys are fetched again, so that a withdrawn key stops working.
const MAX_AGE: Duration = Duration::from_secs(300);
/// The shortest time between two fetches. Anybody can send a token that no known key has signed.
const MIN_INTERVAL: Duration = Duration::from_secs(2);
/// The same while the known keys still serve.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Why a user is not logged in.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoginError {
    /// The token or the code is not acceptable.
    #[error("{0}")]
    Rejected(String),
    /// The provider cannot be reached, or its answer cannot be used.
    #[error("the identity provider is not available: {0}")]
    Unavailable(String),
    /// The settings cannot work.
    #[error("{0}")]
    Settings(String),
}

#[derive(Deserialize)]
struct Metadata {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    jwks_uri: String,
    userinfo_endpoint: Option<String>,
    #[serde(default)]
    token_endpoint_auth_methods_supported: Vec<String>,
}

struct Discovered {
    metadata: Metadata,
    keys: Vec<PublicKey>,
    at: Instant,
}

/// One identity provider.
pub struct Provider {
    options: OidcOptions,
    http: reqwest::Client,
    known: Mutex<Option<Arc<Discovered>>>,
    /// The end of the last fetch, and its error. It is locked during a fetch, so that there is one at a time.
    last_fetch: tokio::sync::Mutex<Option<(Instant, Option<LoginError>)>>,
}

impl fmt::Debug for Provider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.options.fmt(f)
    }
}

/// Parses a URL of the provider. Without TLS, anybody on the path could replace its keys.
fn secure_url(text: &str) -> Result<Url, String> {
    let url = Url::parse(text).map_err(|error| format!("{text:?} is not a URL: {error}"))?;
    let is_local = matches!(url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]"));
    if url.scheme() == "https" || (url.scheme() == "http" && is_local) { Ok(url) } else { Err(format!("{text:?} must begin with https://")) }
}

fn unavailable(error: reqwest::Error) -> LoginError {
    let causes = std::iter::successors(Some(&error as &dyn Error), |&error| error.source());
    LoginError::Unavailable(causes.map(ToString::to_string).collect::<Vec<_>>().join(": "))
}

/// A response of the provider.
struct Answer {
    url: Url,
    status: StatusCode,
    headers: HeaderMap,
    body: Vec<u8>,
}

impl Answer {
    async fn to(request: RequestBuilder) -> Result<Answer, LoginError> {
        let mut response = request.header(header::ACCEPT, "application/json").send().await.map_err(unavailable)?;
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(unavailable)? {
            body.extend_from_slice(&chunk);
            if body.len() > MAX_ANSWER {
                return Err(LoginError::Unavailable(format!("the answer of {} is larger than 1 MiB", response.url())));
            }
        }
        Ok(Answer { url: response.url().clone(), status: response.status(), headers: response.headers().clone(), body })
    }

    fn object(&self) -> Option<Value> {
        serde_json::from_slice(&self.body).ok().filter(Value::is_object)
    }

    fn unusable(&self) -> LoginError {
        let content = if self.status.is_success() { " and no usable JSON" } else { "" };
        LoginError::Unavailable(format!("{} answered with status {}{content}", self.url, self.status))
    }

    /// Whether the provider has refused the request, and would refuse it again.
    fn is_refusal(&self) -> bool {
        matches!(self.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) && !self.headers.contains_key(header::RETRY_AFTER)
    }
}

impl Provider {
    /// Creates the client without contacting the provider.
    ///
    /// # Errors
    /// The issuer is not an HTTPS URL, or there are no usable CAs.
    pub fn new(options: OidcOptions) -> Result<Provider, LoginError> {
        let issuer = secure_url(&options.issuer).map_err(LoginError::Settings)?;
        let cas = options.ca_pem.clone().or_else(|| SYSTEM_CA_PATHS.iter().find_map(|path| std::fs::read_to_string(path).ok()));
        let tls = match &cas {
            Some(pem) => client_config(Trust::Bundle(pem)),
            None if issuer.scheme() == "http" => client_config(Trust::Anything),
            None => return Err(LoginError::Settings("this system has no CA bundle: set apiServer.authn.oidc.caFile".to_owned())),
        };
        let tls = tls.map_err(|error| LoginError::Settings(format!("the provider's CAs cannot be used: {error}")))?;
        let mut http = reqwest::Client::builder().use_preconfigured_tls(tls).timeout(TIMEOUT).redirect(reqwest::redirect::Policy::none());
        http = http.user_agent(concat!("ikada-cp/", env!("CARGO_PKG_VERSION")));
        if issuer.scheme() == "http" {
            http = http.no_proxy();
        }
        let http = http.build().map_err(|error| LoginError::Settings(error.to_string()))?;
        Ok(Provider { options, http, known: Mutex::default(), last_fetch: tokio::sync::Mutex::default() })
    }

    /// Its settings.
    pub fn options(&self) -> &OidcOptions {
        &self.options
    }

    /// Fetches a public document. Only these requests follow redirects, because the others carry secrets.
    async fn document(&self, url: &str) -> Result<Value, LoginError> {
        let mut answer = Answer::to(self.http.get(url)).await?;
        for _ in 0..MAX_REDIRECTS {
            let location = answer.headers.get(header::LOCATION).filter(|_| answer.status.is_redirection());
            let Some(next) = location.and_then(|location| answer.url.join(location.to_str().ok()?).ok()) else { break };
            if secure_url(next.as_str()).is_err() || (answer.url.scheme() == "https" && next.scheme() != "https") {
                return Err(LoginError::Unavailable(format!("{url} redirects to {next}, which must begin with https://")));
            }
            answer = Answer::to(self.http.get(next)).await?;
        }
        answer.object().filter(|_| answer.status.is_success()).ok_or_else(|| answer.unusable())
    }

    async fn discover(&self) -> Result<Discovered, LoginError> {
        let url = format!("{}/.well-known/openid-configuration", self.options.issuer.trim_end_matches('/'));
        let metadata: Metadata = serde_json::from_value(self.document(&url).await?)
            .map_err(|error| LoginError::Unavailable(format!("{url} is not a discovery document: {error}")))?;
        if metadata.issuer != self.options.issuer {
            // Entra ID's endpoints `common` and `organizations` answer with a template.
            let advice =
                if metadata.issuer.contains("{tenantid}") { "that, with the id of your tenant in place of {tenantid}" } else { "exactly that" };
            return Err(LoginError::Unavailable(format!("it calls itself {:?}: set apiServer.authn.oidc.issuer to {advice}", metadata.issuer)));
        }
        for url in [&metadata.authorization_endpoint, &metadata.token_endpoint, &metadata.jwks_uri].into_iter().chain(&metadata.userinfo_endpoint) {
            secure_url(url).map_err(LoginError::Unavailable)?;
        }
        let set = self.document(&metadata.jwks_uri).await?;
        let keys: Vec<_> = set["keys"].as_array().into_iter().flatten().filter_map(PublicKey::from_jwk).take(100).collect();
        if keys.is_empty() {
            return Err(LoginError::Unavailable(format!("{} has no signing keys", metadata.jwks_uri)));
        }
        Ok(Discovered { metadata, keys, at: Instant::now() })
    }

    /// Fetches the metadata and the keys, unless the last attempt ended less than `interval` before this call.
    async fn refresh(&self, interval: Duration) -> Result<Arc<Discovered>, LoginError> {
        let called = Instant::now();
        let mut last = self.last_fetch.lock().await;
        if last.as_ref().is_none_or(|(at, _)| *at + interval <= called) {
            // Set first, so that callers who disconnect during a fetch cannot cause one each.
            *last = Some((Instant::now(), Some(LoginError::Unavailable("the last request to it did not complete".to_owned()))));
            let error = self.discover().await.map(|found| *self.known.lock() = Some(Arc::new(found))).err();
            if let Some(error) = &error {
                tracing::warn!(issuer = self.options.issuer, %error, "OIDC discovery failed");
            }
            *last = Some((Instant::now(), error));
        }
        match last.as_ref().and_then(|(_, error)| error.clone()) {
            Some(error) => Err(error),
            None => self.known().ok_or_else(|| LoginError::Unavailable("its keys are not known yet".to_owned())),
        }
    }

    fn known(&self) -> Option<Arc<Discovered>> {
        self.known.lock().clone()
    }

    /// Fetches the keys if none of them has signed this bearer token, or if they are old. Call it before [`Provider::verify`].
    ///
    /// # Errors
    /// The key is unknown, and the provider is down.
    pub async fn fetch_keys_for(&self, token: &str) -> Result<(), LoginError> {
        if self.options.bearer_tokens { self.fetch_keys(token, MIN_INTERVAL).await } else { Ok(()) }
    }

    async fn fetch_keys(&self, token: &str, interval: Duration) -> Result<(), LoginError> {
        let interval = match self.signed_claims(token) {
            Err(JwtError::UnknownKey) => return self.refresh(interval).await.map(drop),
            // A provider may replace a key that has no id, or reuse the id.
            Err(JwtError::Signature) => interval,
            // Only one request waits for the refresh of old keys.
            Ok(_) if self.known().is_some_and(|known| known.at.elapsed() > MAX_AGE) && self.last_fetch.try_lock().is_ok() => RETRY_INTERVAL,
            _ => return Ok(()),
        };
        // If this fails, the known keys decide.
        self.refresh(interval).await.ok();
        Ok(())
    }

    /// Verifies a bearer token with the known keys.
    ///
    /// # Errors
    /// Bearer tokens are off, or its signature or its claims are not acceptable.
    pub fn verify(&self, token: &str) -> Result<Identity, LoginError> {
        if !self.options.bearer_tokens {
            return Err(LoginError::Rejected("apiServer.authn.oidc.bearerTokens is off: log in, or use a user token".to_owned()));
        }
        self.claims(token, Origin::Bearer)?.identity()
    }

    fn signed_claims(&self, token: &str) -> Result<Value, JwtError> {
        signed_claims(token, self.known().as_ref().map_or(&[][..], |known| &known.keys))
    }

    fn claims(&self, token: &str, origin: Origin<'_>) -> Result<Claims<'_>, LoginError> {
        let signed = self.signed_claims(token).map_err(|error| LoginError::Rejected(format!("the provider's token is not valid: {error}")))?;
        Claims::validate(&self.options, signed, origin, SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64())
    }

    /// The address at which a browser logs in. `verifier` is the secret of this attempt: the state and the nonce are derived from it.
    ///
    /// # Errors
    /// The provider is down.
    pub async fn authorization_url(&self, redirect_uri: &str, verifier: &str) -> Result<String, LoginError> {
        let known = self.refresh(MIN_INTERVAL).await?;
        let mut url = secure_url(&known.metadata.authorization_endpoint).map_err(LoginError::Unavailable)?;
        url.query_pairs_mut().extend_pairs([
            ("response_type", "code"),
            ("client_id", self.options.client_id.as_str()),
            ("redirect_uri", redirect_uri),
            ("scope", self.options.scopes.join(" ").as_str()),
            ("state", Provider::state(verifier).as_str()),
            ("nonce", nonce(verifier).as_str()),
            ("code_challenge", challenge(verifier).as_str()),
            ("code_challenge_method", "S256"),
        ]);
        Ok(url.into())
    }

    /// The `state` with which the provider returns the browser of this attempt.
    pub fn state(verifier: &str) -> String {
        challenge(&format!("state {verifier}"))
    }

    /// Exchanges an authorization code for the user's identity.
    ///
    /// # Errors
    /// The provider is down or rejects the code, or its token is not acceptable.
    pub async fn redeem(&self, code: &str, redirect_uri: &str, verifier: &str) -> Result<Identity, LoginError> {
        let known = match self.known() {
            Some(known) => known,
            None => self.refresh(MIN_INTERVAL).await?,
        };
        let form = [("grant_type", "authorization_code"), ("code", code), ("redirect_uri", redirect_uri), ("code_verifier", verifier)];
        let answer = self.request_tokens(&known.metadata, &form).await?;
        let is_final = !answer.status.is_server_error() && answer.status != StatusCode::TOO_MANY_REQUESTS;
        let tokens = answer.object().filter(|_| is_final).ok_or_else(|| answer.unusable())?;
        let Some(token) = tokens["id_token"].as_str().filter(|_| answer.status.is_success()) else {
            let text = |field: &str| tokens[field].as_str().unwrap_or_default();
            return Err(LoginError::Rejected(format!("the provider issued no ID token: {} {}", text("error"), text("error_description"))));
        };
        // This token comes from the provider itself, so a new key is a reason to fetch at once.
        self.fetch_keys(token, Duration::ZERO).await?;
        let mut claims = self.claims(token, Origin::Login { nonce: &nonce(verifier) })?;
        let source = known.metadata.userinfo_endpoint.as_ref().zip(tokens["access_token"].as_str());
        if let Some((url, access_token)) = source.filter(|_| claims.is_incomplete()) {
            let user_info = self.user_info(url, access_token).await.map_err(|error| match error {
                LoginError::Unavailable(cause) => {
                    LoginError::Unavailable(format!("the user's name or groups could not be read from UserInfo: {cause}"))
                }
                other => other,
            });
            if let Some(user_info) = user_info? {
                claims.add_user_info(user_info)?;
            }
        }
        claims.identity()
    }

    async fn request_tokens(&self, metadata: &Metadata, form: &[(&str, &str)]) -> Result<Answer, LoginError> {
        let (id, post) = (self.options.client_id.as_str(), || self.http.post(&metadata.token_endpoint));
        let Some(secret) = self.options.client_secret.as_deref() else {
            return Answer::to(post().form(&[form, &[("client_id", id)]].concat())).await;
        };
        let supported = &metadata.token_endpoint_auth_methods_supported;
        let offers_basic = supported.is_empty() || supported.iter().any(|method| method == "client_secret_basic");
        if self.options.client_auth.map_or(offers_basic, |chosen| chosen == ClientAuth::Basic) {
            let answer = Answer::to(post().basic_auth(form_encoded(id), Some(form_encoded(secret))).form(form)).await?;
            // The metadata lists what the provider can do, but a client may be registered for only one method.
            let is_wrong_method = answer.status == StatusCode::UNAUTHORIZED || answer.object().is_some_and(|body| body["error"] == "invalid_client");
            if self.options.client_auth.is_some() || !is_wrong_method {
                return Ok(answer);
            }
        }
        Answer::to(post().form(&[form, &[("client_id", id), ("client_secret", secret)]].concat())).await
    }

    /// The UserInfo response. It is `None` if the provider does not serve this client, as AD FS does where the access token is for another resource.
    /// Any other failure is an error, because a session would lack its groups for hours.
    async fn user_info(&self, url: &str, access_token: &str) -> Result<Option<Value>, LoginError> {
        let answer = Answer::to(self.http.get(url).bearer_auth(access_token)).await?;
        if answer.is_refusal() {
            tracing::warn!(url, status = answer.status.as_u16(), "OIDC UserInfo refused the access token; the login has only the ID token's claims");
            return Ok(None);
        }
        let signed = || self.signed_claims(std::str::from_utf8(&answer.body).ok()?.trim()).ok();
        answer.object().or_else(signed).filter(|_| answer.status.is_success()).map(Some).ok_or_else(|| answer.unusable())
    }
}

fn nonce(verifier: &str) -> String {
    challenge(&format!("nonce {verifier}"))
}

/// OAuth encodes the client's id and secret as form values before it uses them for basic authentication.
fn form_encoded(text: &str) -> String {
    text.bytes().map(|b| if b.is_ascii_alphanumeric() || b"-._*".contains(&b) { char::from(b).to_string() } else { format!("%{b:02X}") }).collect()
}
