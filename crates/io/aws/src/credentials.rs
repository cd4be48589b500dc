//! Gets and caches the credentials of the [`Identity`] that the variables and the profile choose.

use crate::{
    Client, Environment, Identity, Request,
    identity::{Role, Source},
    process,
    profiles::read_text,
};
use anyhow::{Context, Result, ensure};
use reqwest::{Method, Url};
use serde::Deserialize;
use std::{
    fmt,
    time::{Duration, Instant, SystemTime},
};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use tokio::sync::Mutex;

/// Temporary credentials are replaced this long before they expire.
const REFRESH_BEFORE: Duration = Duration::from_secs(300);
/// The source is asked at most this often, also after a failure.
const MIN_INTERVAL: Duration = Duration::from_secs(2);
/// Credentials without an expiry are looked up again after this time, since their file may change.
const MAX_AGE: Duration = Duration::from_secs(60);
const METADATA_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Credentials {
    pub access_key_id: String,
    pub secret_access_key: String,
    #[serde(alias = "Token", default)]
    pub session_token: Option<String>,
    #[serde(rename = "Expiration", default, deserialize_with = "rfc3339")]
    pub expires: Option<SystemTime>,
}

fn rfc3339<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<SystemTime>, D::Error> {
    let Some(text) = Option::<String>::deserialize(deserializer)? else {
        return Ok(None);
    };
    let time = OffsetDateTime::parse(&text, &Rfc3339).map_err(serde::de::Error::custom)?;
    Ok(Some(time.into()))
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("expires", &self.expires)
            .finish_non_exhaustive()
    }
}

impl Credentials {
    pub fn new(access_key_id: &str, secret_access_key: &str) -> Self {
        Self {
            access_key_id: access_key_id.to_owned(),
            secret_access_key: secret_access_key.to_owned(),
            session_token: None,
            expires: None,
        }
    }

    pub(crate) fn outlast(&self, time: Duration) -> bool {
        self.expires
            .is_none_or(|expires| expires > SystemTime::now() + time)
    }
}

/// The credentials of this machine or container. It caches them, and concurrent callers share one
/// lookup.
pub struct Provider {
    env: Environment,
    sts: Client,
    metadata: Client,
    last: Mutex<Option<(Instant, Result<Credentials, String>)>>,
}

impl Provider {
    pub fn new(env: Environment) -> Self {
        Self {
            sts: Client::new(&env),
            metadata: Client::for_metadata(&env),
            env,
            last: Mutex::default(),
        }
    }

    /// If a refresh fails, the previous credentials are used until they expire.
    pub async fn credentials(&self) -> Result<Credentials> {
        let mut last = self.last.lock().await;
        let fresh = |at: &Instant, found: &Credentials| {
            if found.expires.is_some() {
                found.outlast(REFRESH_BEFORE)
            } else {
                at.elapsed() < MAX_AGE
            }
        };
        let found = match &*last {
            Some((at, found))
                if at.elapsed() < MIN_INTERVAL
                    || found.as_ref().is_ok_and(|found| fresh(at, found)) =>
            {
                found.clone()
            }
            _ => {
                let found = self
                    .look_up()
                    .await
                    .map_err(|e| format!("no AWS credentials: {e:#}"));
                let previous = last
                    .take()
                    .and_then(|(_, previous)| previous.ok())
                    .filter(|previous| previous.outlast(Duration::ZERO));
                last.insert((Instant::now(), found.or_else(|e| previous.ok_or(e))))
                    .1
                    .clone()
            }
        };
        found.map_err(anyhow::Error::msg)
    }

    /// Reads a path of the instance metadata service, such as `dynamic/instance-identity/pkcs7`.
    pub async fn instance_metadata(&self, path: &str) -> Result<String> {
        let disabled = self
            .env
            .get("AWS_EC2_METADATA_DISABLED")
            .is_some_and(|value| value.eq_ignore_ascii_case("true"));
        ensure!(
            !disabled,
            "AWS_EC2_METADATA_DISABLED forbids the instance metadata service"
        );
        let base = self.env.metadata_endpoint()?;
        let url = |path: &str| {
            format!("{base}/latest/{path}")
                .parse::<Url>()
                .context("AWS_EC2_METADATA_SERVICE_ENDPOINT is not a URL")
        };
        let read = async {
            let session = Request::new(Method::PUT, url("api/token")?, "")
                .header("x-aws-ec2-metadata-token-ttl-seconds", "60");
            let session = self
                .metadata
                .send(&session.header("content-length", "0"))
                .await?;
            let request = Request::new(Method::GET, url(path)?, "")
                .header("x-aws-ec2-metadata-token", session.text()?.trim());
            anyhow::Ok(self.metadata.send(&request).await?.text()?.to_owned())
        };
        tokio::time::timeout(METADATA_TIMEOUT, read)
            .await
            .map_err(anyhow::Error::new)
            .flatten()
            .context("the instance metadata service failed")
    }

    async fn look_up(&self) -> Result<Credentials> {
        let Identity { source, roles } = Identity::of(&self.env)?;
        let mut credentials = match source {
            Source::Keys(keys) => keys,
            Source::Process(words) => process::run(&words)
                .await
                .context("the profile's credential_process failed")?,
            Source::WebIdentity { role, token_file } => self
                .web_identity(&role, &token_file)
                .await
                .context("the web identity was not accepted")?,
            Source::Container {
                url,
                token,
                token_file,
            } => self
                .container(url, token, token_file)
                .await
                .context("the container's credentials endpoint failed")?,
            Source::Instance(_) => self.instance().await?,
        };
        for role in roles {
            credentials = self
                .assume(&role, &credentials)
                .await
                .with_context(|| format!("cannot assume the profile's role {}", role.arn))?;
        }
        Ok(credentials)
    }

    async fn instance(&self) -> Result<Credentials> {
        let roles = self
            .instance_metadata("meta-data/iam/security-credentials/")
            .await?;
        let role = roles.lines().next().context("the instance has no role")?;
        let document = self
            .instance_metadata(&format!("meta-data/iam/security-credentials/{role}"))
            .await?;
        serde_json::from_str(&document)
            .ok()
            .context("the instance metadata service returned no credentials")
    }

    fn region(&self) -> &str {
        self.env.region().unwrap_or("us-east-1")
    }

    fn role_request(&self, action: &str, role: &Role, token: Option<&str>) -> Result<Request> {
        let session_name = role.session_name.as_deref().unwrap_or("ikada");
        let fields = [
            ("Action", Some(action)),
            ("Version", Some("2011-06-15")),
            ("RoleArn", Some(&role.arn)),
            ("RoleSessionName", Some(session_name)),
            ("ExternalId", role.external_id.as_deref()),
            ("DurationSeconds", role.duration_seconds.as_deref()),
            ("WebIdentityToken", token),
        ];
        let fields: Vec<_> = fields
            .into_iter()
            .filter_map(|(name, value)| Some((name, value?)))
            .collect();
        let url = self.env.endpoint("sts", self.region())?;
        Ok(Request::form(url, &fields))
    }

    async fn call_sts(&self, request: &Request) -> Result<Credentials> {
        #[derive(Deserialize)]
        struct Answer {
            #[serde(rename = "AssumeRoleResult", alias = "AssumeRoleWithWebIdentityResult")]
            result: Assumed,
        }
        #[derive(Deserialize)]
        struct Assumed {
            #[serde(rename = "Credentials")]
            credentials: Credentials,
        }
        let answer: Answer = self.sts.send(request).await?.xml()?;
        Ok(answer.result.credentials)
    }

    async fn assume(&self, role: &Role, with: &Credentials) -> Result<Credentials> {
        let request = self.role_request("AssumeRole", role, None)?;
        self.call_sts(&request.sign(with, self.region(), "sts", SystemTime::now()))
            .await
    }

    async fn web_identity(&self, role: &Role, token_file: &str) -> Result<Credentials> {
        let token = read_token(token_file)?;
        let request = self.role_request("AssumeRoleWithWebIdentity", role, Some(&token))?;
        self.call_sts(&request).await
    }

    async fn container(
        &self,
        url: Url,
        token: Option<String>,
        token_file: Option<String>,
    ) -> Result<Credentials> {
        let mut request = Request::new(Method::GET, url, "");
        let from_file = token_file.as_deref().map(read_token).transpose()?;
        if let Some(token) = from_file.or(token) {
            request = request.header("authorization", &token);
        }
        self.metadata.send(&request).await?.json()
    }
}

fn read_token(path: &str) -> Result<String> {
    Ok(read_text(path.as_ref())?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    /// Serves credentials on loopback as the metadata services do, and records the requests.
    async fn metadata_server() -> (String, Arc<Mutex<Vec<String>>>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let seen = Arc::<Mutex<Vec<String>>>::default();
        let requests = seen.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(stream.read_u8().await.unwrap());
                }
                let head = String::from_utf8(head).unwrap();
                let body = match head.split(' ').nth(1).unwrap() {
                    "/latest/api/token" => "session",
                    "/latest/meta-data/iam/security-credentials/" => "web\n",
                    _ => {
                        r#"{"AccessKeyId": "id", "SecretAccessKey": "secret", "Token": "token", "Expiration": "2999-01-01T00:00:00Z"}"#
                    }
                };
                requests.lock().await.push(head);
                stream
                    .write_all(
                        format!(
                            "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: \
                             {}\r\n\r\n{body}",
                            body.len()
                        )
                        .as_bytes(),
                    )
                    .await
                    .unwrap();
            }
        });
        (address, seen)
    }

    #[tokio::test]
    async fn the_first_configured_source_is_asked_once() {
        let (address, seen) = metadata_server().await;
        let mut variables = vec![("AWS_EC2_METADATA_SERVICE_ENDPOINT", address.clone())];
        let instance = Provider::new(variables.iter().cloned().collect());
        let (first, second) = tokio::join!(instance.credentials(), instance.credentials());
        assert_eq!(first.unwrap().session_token.as_deref(), Some("token"));
        assert!(!format!("{:?}", second.unwrap()).contains("secret"));
        let requests = std::mem::take(&mut *seen.lock().await);
        assert_eq!(requests.len(), 4);
        assert!(
            requests[3].starts_with("GET /latest/meta-data/iam/security-credentials/web ")
                && requests[3].contains("metadata-token: session")
        );

        variables.extend([
            (
                "AWS_CONTAINER_CREDENTIALS_FULL_URI",
                format!("{address}/task"),
            ),
            ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "t".to_owned()),
        ]);
        Provider::new(variables.iter().cloned().collect())
            .credentials()
            .await
            .unwrap();
        assert!(matches!(
            &seen.lock().await[..],
            [only] if only.starts_with("GET /task ") && only.contains("authorization: t")
        ));

        variables.extend([
            ("AWS_ACCESS_KEY_ID", "a".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", "b".to_owned()),
        ]);
        assert_eq!(
            Provider::new(variables.into_iter().collect())
                .credentials()
                .await
                .unwrap(),
            Credentials::new("a", "b")
        );
    }
}
