//! Finds credentials in the order of AWS's SDKs: variables, a web identity, the credentials file,
//! the container's endpoint, IMDSv2.

use crate::{Client, Environment, Request};
use anyhow::{Context, Result, bail, ensure};
use reqwest::{Method, Url};
use serde::Deserialize;
use std::{
    fmt,
    net::IpAddr,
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
    let time = OffsetDateTime::parse(&String::deserialize(deserializer)?, &Rfc3339)
        .map_err(serde::de::Error::custom)?;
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

    fn outlast(&self, time: Duration) -> bool {
        self.expires
            .is_none_or(|expires| expires > SystemTime::now() + time)
    }
}

/// The credentials of this machine or container. It caches them, and concurrent callers share one
/// lookup.
pub struct Provider {
    env: Environment,
    client: Client,
    last: Mutex<Option<(Instant, Result<Credentials, String>)>>,
}

impl Provider {
    pub fn new(env: Environment) -> Self {
        Self {
            client: Client::new(&env),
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
        let base = self
            .env
            .get("AWS_EC2_METADATA_SERVICE_ENDPOINT")
            .unwrap_or("http://169.254.169.254")
            .trim_end_matches('/');
        let url = |path: &str| {
            format!("{base}/latest/{path}")
                .parse::<Url>()
                .context("AWS_EC2_METADATA_SERVICE_ENDPOINT is not a URL")
        };
        let read = async {
            let session = Request::new(Method::PUT, url("api/token")?, "")
                .header("x-aws-ec2-metadata-token-ttl-seconds", "60");
            let session = self
                .client
                .send(&session.header("content-length", "0"))
                .await?;
            let request = Request::new(Method::GET, url(path)?, "")
                .header("x-aws-ec2-metadata-token", session.text()?.trim());
            anyhow::Ok(self.client.send(&request).await?.text()?.to_owned())
        };
        tokio::time::timeout(METADATA_TIMEOUT, read)
            .await
            .map_err(anyhow::Error::new)
            .flatten()
            .context("the instance metadata service failed")
    }

    /// The first source that is configured decides. Its failure does not lead to the next, whose
    /// role may differ.
    async fn look_up(&self) -> Result<Credentials> {
        let env = &self.env;
        if let Some(id) = env.get("AWS_ACCESS_KEY_ID") {
            let secret = env
                .get("AWS_SECRET_ACCESS_KEY")
                .context("AWS_ACCESS_KEY_ID is set without AWS_SECRET_ACCESS_KEY")?;
            return Ok(Credentials {
                session_token: env.get("AWS_SESSION_TOKEN").map(str::to_owned),
                ..Credentials::new(id, secret)
            });
        }
        if let Some(path) = env.get("AWS_WEB_IDENTITY_TOKEN_FILE") {
            return self
                .web_identity(path)
                .await
                .context("the web identity was not accepted");
        }
        let path = env
            .get("AWS_SHARED_CREDENTIALS_FILE")
            .map(str::to_owned)
            .or_else(|| Some(format!("{}/.aws/credentials", env.get("HOME")?)));
        let file = path
            .and_then(|path| std::fs::read_to_string(path).ok())
            .unwrap_or_default();
        match (
            profile(&file, env.get("AWS_PROFILE").unwrap_or("default")),
            env.get("AWS_PROFILE"),
        ) {
            (Some(found), _) => return Ok(found),
            (None, Some(name)) => {
                bail!("the credentials file has no access key for the profile {name:?}")
            }
            (None, None) => {}
        }
        if let Some(url) = container_url(env)? {
            return self
                .container(url)
                .await
                .context("the container's credentials endpoint failed");
        }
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

    async fn web_identity(&self, path: &str) -> Result<Credentials> {
        #[derive(Deserialize)]
        struct Answer {
            #[serde(rename = "AssumeRoleWithWebIdentityResult")]
            result: Assumed,
        }
        #[derive(Deserialize)]
        struct Assumed {
            #[serde(rename = "Credentials")]
            credentials: Credentials,
        }
        let token = read_token(path)?;
        let fields = [
            ("Action", "AssumeRoleWithWebIdentity"),
            ("Version", "2011-06-15"),
            (
                "RoleArn",
                self.env
                    .get("AWS_ROLE_ARN")
                    .context("AWS_ROLE_ARN is not set")?,
            ),
            (
                "RoleSessionName",
                self.env.get("AWS_ROLE_SESSION_NAME").unwrap_or("ikada"),
            ),
            ("WebIdentityToken", &token),
        ];
        let request = Request::form(
            self.env
                .endpoint("sts", self.env.region().unwrap_or("us-east-1"))?,
            &fields,
        );
        Ok(self
            .client
            .send(&request)
            .await?
            .xml::<Answer>()?
            .result
            .credentials)
    }

    async fn container(&self, url: Url) -> Result<Credentials> {
        let mut request = Request::new(Method::GET, url, "");
        let from_file = self
            .env
            .get("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")
            .map(read_token)
            .transpose()?;
        if let Some(token) = from_file
            .as_deref()
            .or_else(|| self.env.get("AWS_CONTAINER_AUTHORIZATION_TOKEN"))
        {
            request = request.header("authorization", token);
        }
        self.client.send(&request).await?.json()
    }
}

fn read_token(path: &str) -> Result<String> {
    Ok(std::fs::read_to_string(path)
        .with_context(|| format!("cannot read {path}"))?
        .trim()
        .to_owned())
}

/// The access key of a profile in the credentials file.
fn profile(file: &str, name: &str) -> Option<Credentials> {
    let header = format!("[{name}]");
    let section = file
        .lines()
        .map(str::trim)
        .skip_while(|line| *line != header)
        .skip(1)
        .take_while(|line| !line.starts_with('['));
    let get = |key: &str| {
        section
            .clone()
            .filter_map(|line| line.split_once('='))
            .find(|(k, _)| k.trim() == key)
            .map(|(_, value)| value.trim())
    };
    let session_token = get("aws_session_token").map(str::to_owned);
    Some(Credentials {
        session_token,
        ..Credentials::new(get("aws_access_key_id")?, get("aws_secret_access_key")?)
    })
}

/// As in AWS's SDKs, plain HTTP may only lead to this machine or to the agents of ECS and EKS.
fn container_url(env: &Environment) -> Result<Option<Url>> {
    let relative = env
        .get("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")
        .map(|path| format!("http://169.254.170.2{path}"));
    let Some(url) = relative
        .as_deref()
        .or_else(|| env.get("AWS_CONTAINER_CREDENTIALS_FULL_URI"))
    else {
        return Ok(None);
    };
    let url: Url = url
        .parse()
        .context("the container's credentials endpoint is not a URL")?;
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let local = [
        "localhost",
        "169.254.170.2",
        "169.254.170.23",
        "fd00:ec2::23",
    ]
    .contains(&host)
        || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    ensure!(
        local || url.scheme() == "https",
        "the container's credentials endpoint must use HTTPS, since {host} is not local"
    );
    Ok(Some(url))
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

    #[test]
    fn a_container_endpoint_elsewhere_needs_https() {
        let url = |name, value| container_url(&Environment::from_iter([(name, value)]));
        assert!(url("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://example.test/").is_err());
        assert!(url("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "@example.test/").is_err());
        assert!(
            url(
                "AWS_CONTAINER_CREDENTIALS_FULL_URI",
                "https://example.test/"
            )
            .is_ok()
        );
    }

    #[test]
    fn a_profile_takes_no_key_of_the_next() {
        let file = "[default]\naws_access_key_id = \
                    a\n[ci]\naws_access_key_id=b\naws_secret_access_key = c=\n";
        assert_eq!(
            (profile(file, "default"), profile(file, "ci")),
            (None, Some(Credentials::new("b", "c=")))
        );
    }
}
