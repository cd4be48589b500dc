//! Gets the proxy's token for the identity that its cloud gives it, and a new one before that
//! expires.

mod args;
mod jwt;

pub use args::{Auth, AuthType};

use crate::control_plane::{
    ControlPlaneSettings, Nodes, addresses, check_in::MAX_RESPONSE, token::Token,
};
use anyhow::{Context, anyhow, bail, ensure};
use ikada_aws::{Environment, Provider, Request};
use ikada_cli::{ServerTrust, client_with};
use ikada_dp_common::logging::ThrottledWarning;
use ikada_enroll::login::{
    AUDIENCE_HEADER, AwsProof, Challenge, GET_CALLER_IDENTITY, PATH, Proof, Response, audience,
};
use ikada_net::{
    backoff::Backoff,
    http_client::read_body,
    outgoing::{Redirects, Route, Rules},
};
use ikada_pki::token::unverified_validity;
use reqwest::{RequestBuilder, StatusCode, tls::TlsInfo};
use serde::de::DeserializeOwned;
use std::time::{Duration, Instant, SystemTime};

/// The control plane may wait for AWS three times.
const TIMEOUT: Duration = Duration::from_secs(40);
const SHORTEST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_RETRY: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
#[error("the control plane refused this proxy's identity: {0}")]
pub struct Refused(String);

pub struct Login {
    auth: Auth,
    trust: Box<dyn Fn() -> ServerTrust + Send + Sync>,
    nodes: Box<dyn Fn() -> Nodes + Send + Sync>,
    aws: Provider,
}

fn certificate(response: &reqwest::Response) -> Vec<u8> {
    response
        .extensions()
        .get::<TlsInfo>()
        .and_then(TlsInfo::peer_certificate)
        .unwrap_or_default()
        .to_vec()
}

async fn send(request: RequestBuilder) -> anyhow::Result<reqwest::Response> {
    Ok(request.send().await.map_err(reqwest::Error::without_url)?)
}

async fn read<T: DeserializeOwned>(mut response: reqwest::Response) -> anyhow::Result<T> {
    let body = read_body(&mut response, MAX_RESPONSE, |_| Ok(())).await?;
    let text = || String::from_utf8_lossy(&body).trim().to_owned();
    match response.status() {
        StatusCode::OK => serde_json::from_slice(&body)
            .ok()
            .context("its response cannot be read"),
        StatusCode::FORBIDDEN => bail!(Refused(text())),
        StatusCode::NOT_FOUND => bail!("it does not know --auth-type: it is Kuma or Kong Mesh"),
        status => bail!("it returned {status}: {}", text()),
    }
}

/// How long a token remains valid.
pub fn time_left(token: &str) -> Duration {
    let end = unverified_validity(token).and_then(|(_, end)| {
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(end.try_into().ok()?))
    });
    end.and_then(|end| end.duration_since(SystemTime::now()).ok())
        .unwrap_or_default()
}

impl Login {
    /// It is `None` without `--auth-type`.
    pub fn of(auth: &Auth, settings: &ControlPlaneSettings) -> anyhow::Result<Option<Login>> {
        if auth.auth_type.is_none() {
            return Ok(None);
        }
        let login = Login::new(auth, &settings.addresses, settings.trust()?)?;
        let settings = settings.clone();
        let own_settings = settings.clone();
        let first_trust = login.trust;
        // The relay may save another list of nodes, and other CAs, at any time.
        Ok(Some(Login {
            trust: Box::new(move || own_settings.trust().unwrap_or_else(|_| first_trust())),
            nodes: Box::new(move || Nodes::new(&settings)),
            ..login
        }))
    }

    pub fn new(auth: &Auth, cp_address: &str, trust: ServerTrust) -> anyhow::Result<Login> {
        let urls = addresses(cp_address);
        let is_verified = !trust.skip_verify
            && !urls.is_empty()
            && urls.iter().all(|url| url.starts_with("https://"));
        ensure!(
            is_verified,
            "--auth-type needs https:// addresses and no --skip-verify, or anybody could receive \
             this machine's identity"
        );
        auth.check()?;
        let aws = Provider::new(Environment::of_process());
        Ok(Login {
            auth: auth.clone(),
            trust: Box::new(move || trust.clone()),
            nodes: Box::new(move || Nodes::fixed(urls.clone())),
            aws,
        })
    }

    async fn with_node(&self, url: &str, jwt: Option<&str>) -> anyhow::Result<String> {
        let rules = Rules {
            route: Route::Direct,
            redirects: Redirects::Returned,
            timeout: Some(TIMEOUT),
        };
        let client = client_with(rules, url, &(self.trust)())?
            .tls_info(true)
            .default_headers((self.nodes)().incarnations.request_headers(None))
            .build()?;
        let url = format!("{url}{PATH}");
        if let Some(jwt) = jwt {
            return Ok(read::<Response>(
                send(client.post(url).json(&Proof::Jwt(jwt.to_owned()))).await?,
            )
            .await?
            .token);
        }
        let credentials = self.aws.credentials().await?;
        let response = send(client.get(&url)).await?;
        let shown = certificate(&response);
        let challenge = read::<Challenge>(response).await?;
        let audience = audience(&challenge.cluster, &shown);
        // Only the host is taken from the control plane, so it cannot have another request signed.
        let request = Request::form(
            reqwest::Url::parse(&challenge.sts_url)?.join("/")?,
            &GET_CALLER_IDENTITY,
        )
        .header(AUDIENCE_HEADER, &audience);
        ensure!(
            challenge
                .cluster
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-'),
            "it has no usable cluster id"
        );
        let mut headers = request
            .sign(&credentials, &challenge.region, "sts", SystemTime::now())
            .headers;
        let [date, authorization] =
            ["x-amz-date", "authorization"].map(|name| headers.remove(name).unwrap_or_default());
        let proof = Proof::Aws(AwsProof {
            audience,
            date,
            authorization,
            session_token: credentials.session_token,
        });
        let response = send(client.post(url).json(&proof)).await?;
        ensure!(
            certificate(&response) == shown,
            "another node has answered the second request"
        );
        Ok(read::<Response>(response).await?.token)
    }

    /// Tries each node once. A refusal counts only if no node accepts, since the nodes' settings
    /// differ while they are being changed.
    pub async fn token(&self) -> anyhow::Result<String> {
        let jwt = if self.auth.auth_type == Some(AuthType::Aws) {
            None
        } else {
            Some(jwt::fetch(&self.auth).await?)
        };
        let mut errors = Vec::new();
        for url in (self.nodes)().in_order(0) {
            match self.with_node(&url, jwt.as_deref()).await {
                Ok(token) => return Ok(token),
                Err(e) => errors.push(e.context(url)),
            }
        }
        let text = errors
            .iter()
            .map(|e| format!("{e:#}"))
            .collect::<Vec<_>>()
            .join("; ");
        Err(errors
            .into_iter()
            .find(|e| e.is::<Refused>())
            .unwrap_or_else(|| anyhow!(text)))
    }

    /// Tries until it is refused, or `limit` is over.
    pub async fn token_within(&self, limit: Duration) -> anyhow::Result<String> {
        let start = Instant::now();
        let warning = ThrottledWarning::default();
        let mut backoff = Backoff::new(SHORTEST_PAUSE, LONGEST_RETRY / 3);
        loop {
            match self.token().await {
                Err(e) if !e.is::<Refused>() && start.elapsed() < limit => {
                    warning.log(format_args!("cannot log in, trying again: {e:#}"))
                }
                outcome => return outcome.context("cannot log in"),
            }
            backoff.wait().await;
        }
    }

    /// The same, but a token that is `held` and still valid bridges an outage.
    pub async fn token_or(&self, held: Option<String>, limit: Duration) -> anyhow::Result<String> {
        let Some(held) = held.filter(|held| time_left(held) > TIMEOUT) else {
            return self.token_within(limit).await;
        };
        match tokio::time::timeout(limit, self.token()).await {
            Ok(Err(e)) if e.is::<Refused>() => Err(e),
            Ok(Ok(token)) => Ok(token),
            _ => Ok(held),
        }
    }

    /// Logs in again after a quarter of the token's remaining life, until dropped. A refusal that
    /// leaves the proxy without a valid token calls `on_refused`.
    pub async fn repeat(self, token: Token, on_refused: impl Fn()) {
        let warning = ThrottledWarning::default();
        let mut longest = Duration::MAX;
        loop {
            // The wall clock counts, because timers stand still while a machine is suspended.
            let since = SystemTime::now();
            let left = time_left(&token.current());
            let pause = if left.is_zero() {
                LONGEST_RETRY / 3
            } else {
                (left / 4).clamp(SHORTEST_PAUSE, longest)
            };
            while let Some(rest) = since
                .elapsed()
                .ok()
                .and_then(|elapsed| pause.checked_sub(elapsed))
            {
                let request = token.login_request.notified();
                if tokio::time::timeout(rest.min(LONGEST_RETRY), request)
                    .await
                    .is_ok()
                {
                    break;
                }
            }
            let outcome = self.token().await.and_then(|new| token.replace(new));
            longest = if outcome.is_ok() {
                Duration::MAX
            } else {
                LONGEST_RETRY
            };
            if let Err(e) = outcome {
                if e.is::<Refused>() && left.is_zero() {
                    on_refused();
                }
                warning.log(format_args!(
                    "cannot log in again, and the token expires in {} s: {e:#}",
                    time_left(&token.current()).as_secs()
                ));
            }
        }
    }
}
