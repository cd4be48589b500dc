//! The discovery document and the signing keys of an issuer of JWTs.
//!
//! Nothing is fetched at start. The last keys stay in use while the issuer is down, so an outage
//! prevents only new logins.

use super::{
    LoginError,
    jwt::{JwtError, PublicKey, signed_claims},
};
use ikada_model::JsonExt;
use ikada_net::{
    http_client::{read_body, system_cas, with_causes},
    outgoing::{Redirects, Route, Rules, is_downgrade},
};
use ikada_pki::tls::{Trust, client_config};
use parking_lot::Mutex;
use reqwest::{
    RequestBuilder, StatusCode, Url,
    header::{self, HeaderMap},
};
use serde::Deserialize;
use serde_json::Value;
use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// Most requests carry secrets, so only [`Issuer::document`] follows redirects.
const RULES: Rules = Rules {
    route: Route::Outside,
    redirects: Redirects::Returned,
    timeout: Some(Duration::from_secs(5)),
};
/// The largest answer of the provider, in bytes.
const MAX_ANSWER: usize = 1 << 20;
/// The most redirects that lead to the discovery document or the keys.
const MAX_REDIRECTS: usize = 5;
/// The age at which the keys are fetched again, so that a withdrawn key stops working.
const MAX_AGE: Duration = Duration::from_secs(300);
/// The shortest time between two fetches. Anybody can send a token that no known key has signed.
pub(super) const MIN_INTERVAL: Duration = Duration::from_secs(2);
/// The same while the known keys still serve.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// What the tokens of an issuer are for.
pub(super) enum Purpose {
    Login,
    /// Such an issuer needs no endpoint but that of its keys. With their URL, it needs no discovery
    /// document either.
    Workloads {
        jwks_uri: Option<String>,
    },
}

impl Purpose {
    fn setting(&self) -> &'static str {
        match self {
            Purpose::Login => "apiServer.authn.oidc",
            Purpose::Workloads { .. } => "dpServer.authn.jwt.issuers[]",
        }
    }
}

#[derive(Default, Deserialize)]
pub(super) struct Metadata {
    issuer: String,
    #[serde(default)]
    pub authorization_endpoint: String,
    #[serde(default)]
    pub token_endpoint: String,
    jwks_uri: String,
    pub userinfo_endpoint: Option<String>,
    #[serde(default)]
    pub token_endpoint_auth_methods_supported: Vec<String>,
}

pub(super) struct Discovered {
    pub metadata: Metadata,
    keys: Vec<PublicKey>,
    at: Instant,
}

pub(super) struct Issuer {
    name: String,
    purpose: Purpose,
    pub(super) http: reqwest::Client,
    known: Mutex<Option<Arc<Discovered>>>,
    /// The end of the last fetch, and its error. It is locked during a fetch, so that there is one
    /// at a time.
    last_fetch: tokio::sync::Mutex<Option<(Instant, Option<LoginError>)>>,
}

/// Why a URL of the provider is not used.
#[derive(Debug, thiserror::Error)]
pub(super) enum UrlError {
    #[error("{text:?} is not a URL: {cause}")]
    Invalid {
        text: String,
        cause: <Url as std::str::FromStr>::Err,
    },
    #[error("{text:?} must begin with https://")]
    Insecure { text: String },
}

/// Parses a URL of the provider. Without TLS, anybody on the path could replace its keys.
pub(super) fn secure_url(text: &str) -> Result<Url, UrlError> {
    let url = Url::parse(text).map_err(|cause| UrlError::Invalid {
        text: text.to_owned(),
        cause,
    })?;
    let is_local = matches!(url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]"));
    if url.scheme() == "https" || (url.scheme() == "http" && is_local) {
        Ok(url)
    } else {
        Err(UrlError::Insecure {
            text: text.to_owned(),
        })
    }
}

fn unavailable(error: reqwest::Error) -> LoginError {
    LoginError::Unavailable(with_causes(&error))
}

/// A response of the provider.
pub(super) struct Answer {
    url: Url,
    pub status: StatusCode,
    headers: HeaderMap,
    pub body: Vec<u8>,
}

impl Answer {
    pub(super) async fn to(request: RequestBuilder) -> Result<Answer, LoginError> {
        let (client, request) = request
            .header(header::ACCEPT, "application/json")
            .build_split();
        let request = request.map_err(unavailable)?;
        let url = request.url().clone();
        let mut response = RULES
            .send(RequestBuilder::from_parts(client, request))
            .await
            .map_err(|error| {
                LoginError::Unavailable(format!("cannot call {url}: {}", with_causes(&error)))
            })?;
        let body = read_body(&mut response, MAX_ANSWER, |_| Ok(()))
            .await
            .map_err(|error| LoginError::Unavailable(format!("cannot read {url}: {error:#}")))?;
        Ok(Answer {
            url: response.url().clone(),
            status: response.status(),
            headers: response.headers().clone(),
            body: body.into(),
        })
    }

    pub(super) fn object(&self) -> Option<Value> {
        serde_json::from_slice(&self.body)
            .ok()
            .filter(Value::is_object)
    }

    pub(super) fn unusable(&self) -> LoginError {
        let content = if self.status.is_success() {
            " and no usable JSON"
        } else {
            ""
        };
        LoginError::Unavailable(format!(
            "{} answered with status {}{content}",
            self.url, self.status
        ))
    }

    /// Whether the provider has refused the request, and would refuse it again.
    pub(super) fn is_refusal(&self) -> bool {
        matches!(
            self.status,
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
        ) && !self.headers.contains_key(header::RETRY_AFTER)
    }
}

impl Issuer {
    /// Creates the client without contacting the issuer. Without `ca_pem`, the system's CAs apply.
    pub(super) fn new(
        name: &str,
        purpose: Purpose,
        ca_pem: Option<String>,
    ) -> Result<Issuer, LoginError> {
        let first = if let Purpose::Workloads {
            jwks_uri: Some(url),
        } = &purpose
        {
            url
        } else {
            name
        };
        let issuer = secure_url(first).map_err(|e| LoginError::Settings(e.to_string()))?;
        let cas = ca_pem.or_else(system_cas);
        let tls = match &cas {
            Some(pem) => client_config(Trust::Bundle(pem)),
            None if issuer.scheme() == "http" => client_config(Trust::Anything),
            None => {
                return Err(LoginError::Settings(format!(
                    "this system has no CA bundle: set {}.caFile",
                    purpose.setting()
                )));
            }
        };
        let tls = tls.map_err(|error| {
            LoginError::Settings(format!("the provider's CAs cannot be used: {error}"))
        })?;
        let http = RULES
            .builder(tls)
            .user_agent(concat!("ikada-cp/", env!("CARGO_PKG_VERSION")))
            .build()
            .map_err(|error| LoginError::Settings(error.to_string()))?;
        Ok(Issuer {
            name: name.to_owned(),
            purpose,
            http,
            known: Mutex::default(),
            last_fetch: tokio::sync::Mutex::default(),
        })
    }

    /// Fetches a public document. Only these requests follow redirects, because the others carry
    /// secrets.
    async fn document(&self, url: &str) -> Result<Value, LoginError> {
        let mut answer = Answer::to(self.http.get(url)).await?;
        for _ in 0..MAX_REDIRECTS {
            let location = answer
                .headers
                .get(header::LOCATION)
                .filter(|_| answer.status.is_redirection());
            let Some(next) =
                location.and_then(|location| answer.url.join(location.to_str().ok()?).ok())
            else {
                break;
            };
            if secure_url(next.as_str()).is_err() || is_downgrade(&answer.url, &next) {
                return Err(LoginError::Unavailable(format!(
                    "{url} redirects to {next}, which must begin with https://"
                )));
            }
            answer = Answer::to(self.http.get(next)).await?;
        }
        answer
            .object()
            .filter(|_| answer.status.is_success())
            .ok_or_else(|| answer.unusable())
    }

    async fn metadata(&self) -> Result<Metadata, LoginError> {
        if let Purpose::Workloads {
            jwks_uri: Some(url),
        } = &self.purpose
        {
            return Ok(Metadata {
                jwks_uri: url.clone(),
                ..Metadata::default()
            });
        }
        let url = format!(
            "{}/.well-known/openid-configuration",
            self.name.trim_end_matches('/')
        );
        let metadata: Metadata =
            serde_json::from_value(self.document(&url).await?).map_err(|error| {
                LoginError::Unavailable(format!("{url} is not a discovery document: {error}"))
            })?;
        if metadata.issuer != self.name {
            // Entra ID's endpoints `common` and `organizations` answer with a template.
            let advice = if metadata.issuer.contains("{tenantid}") {
                "that, with the id of your tenant in place of {tenantid}"
            } else {
                "exactly that"
            };
            return Err(LoginError::Unavailable(format!(
                "it calls itself {:?}: set {}.issuer to {advice}",
                metadata.issuer,
                self.purpose.setting()
            )));
        }
        let of_login = [&metadata.authorization_endpoint, &metadata.token_endpoint]
            .into_iter()
            .chain(&metadata.userinfo_endpoint);
        for url in of_login
            .filter(|_| matches!(self.purpose, Purpose::Login))
            .chain([&metadata.jwks_uri])
        {
            if url.is_empty() {
                return Err(LoginError::Unavailable(
                    "its discovery document lacks an endpoint that a login needs".to_owned(),
                ));
            }
            secure_url(url).map_err(|e| LoginError::Unavailable(e.to_string()))?;
        }
        Ok(metadata)
    }

    async fn discover(&self) -> Result<Discovered, LoginError> {
        let metadata = self.metadata().await?;
        let set = self.document(&metadata.jwks_uri).await?;
        let keys: Vec<_> = set["keys"]
            .items()
            .iter()
            .filter_map(PublicKey::from_jwk)
            .take(100)
            .collect();
        if keys.is_empty() {
            return Err(LoginError::Unavailable(format!(
                "{} has no signing keys",
                metadata.jwks_uri
            )));
        }
        Ok(Discovered {
            metadata,
            keys,
            at: Instant::now(),
        })
    }

    /// Fetches the metadata and the keys, unless the last attempt ended less than `interval` before
    /// this call.
    pub(super) async fn refresh(&self, interval: Duration) -> Result<Arc<Discovered>, LoginError> {
        let called = Instant::now();
        let mut last = self.last_fetch.lock().await;
        if last.as_ref().is_none_or(|(at, _)| *at + interval <= called) {
            // Set first, so that callers who disconnect during a fetch cannot cause one each.
            *last = Some((
                Instant::now(),
                Some(LoginError::Unavailable(
                    "the last request to it did not complete".to_owned(),
                )),
            ));
            let error = self
                .discover()
                .await
                .map(|found| *self.known.lock() = Some(Arc::new(found)))
                .err();
            if let Some(error) = &error {
                tracing::warn!(issuer = self.name, %error, "OIDC discovery failed");
            }
            *last = Some((Instant::now(), error));
        }
        match last.as_ref().and_then(|(_, error)| error.clone()) {
            Some(error) => Err(error),
            None => self
                .known()
                .ok_or_else(|| LoginError::Unavailable("its keys are not known yet".to_owned())),
        }
    }

    pub(super) fn known(&self) -> Option<Arc<Discovered>> {
        self.known.lock().clone()
    }

    /// Fetches the keys if none of them has signed this token, or if they are old.
    pub(super) async fn fetch_keys(
        &self,
        token: &str,
        interval: Duration,
    ) -> Result<(), LoginError> {
        let interval = match self.signed_claims(token) {
            Err(JwtError::UnknownKey) => return self.refresh(interval).await.map(drop),
            // A provider may replace a key that has no id, or reuse the id.
            Err(JwtError::Signature) => interval,
            // Only one request waits for the refresh of old keys.
            Ok(_)
                if self
                    .known()
                    .is_some_and(|known| known.at.elapsed() > MAX_AGE)
                    && self.last_fetch.try_lock().is_ok() =>
            {
                RETRY_INTERVAL
            }
            _ => return Ok(()),
        };
        // If this fails, the known keys decide.
        self.refresh(interval).await.ok();
        Ok(())
    }

    pub(super) fn signed_claims(&self, token: &str) -> Result<Value, JwtError> {
        signed_claims(
            token,
            self.known().as_ref().map_or(&[][..], |known| &known.keys),
        )
    }
}
