//! The one rule for proxies, redirects, retries and timeouts of HTTP clients, which
//! `docs/operate/tuning.md` describes. A test in `ikada-testkit` fails if a client is built
//! elsewhere.

use crate::{
    http_client::after_failures,
    proxy::{Proxies, ProxyError},
    retry::Retries,
};
use http::StatusCode;
use reqwest::{ClientBuilder, RequestBuilder, Response, Url, redirect::Policy};
use std::{sync::Arc, time::Duration};

const MAX_REDIRECTS: usize = 10;
/// The addresses of a name share this time, or 60% of a shorter call. A silent first address would
/// otherwise use up the time of the whole call.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(6);

/// Whether the proxy variables apply to a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// They apply. It is for the services of others, such as Vault, AWS and OIDC providers.
    Outside,
    /// They do not apply. It is for the control plane, for what a sidecar calls beside Envoy, and
    /// for metadata services.
    Direct,
}

/// The redirects that a client follows. None of them leads from HTTPS to HTTP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Redirects {
    /// The caller gets the redirect as the response.
    Returned,
    /// Those that keep the scheme, the host and the port, since a request may carry credentials.
    SameAddress,
    /// Among those, only 307 and 308. The others would turn a POST into a GET.
    SameAddressAndMethod,
    /// Those to any address. It is only for requests without credentials.
    Anywhere,
}

/// What a client has to say about itself.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    pub route: Route,
    pub redirects: Redirects,
    /// The limit of one attempt, including the response's body. It is `None` only where the caller
    /// sets a deadline for each request.
    pub timeout: Option<Duration>,
}

/// Why a call got no response.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    #[error(transparent)]
    Proxy(#[from] ProxyError),
    #[error(transparent)]
    Direct(reqwest::Error),
    #[error("the call through the proxy {proxy} failed")]
    Proxied {
        proxy: String,
        source: reqwest::Error,
    },
}

/// Returns whether a redirect would send in plain text what was sent with TLS.
pub fn is_downgrade(from: &Url, to: &Url) -> bool {
    from.scheme() == "https" && to.scheme() != "https"
}

impl Redirects {
    /// Returns whether to follow a redirect, or why it fails the call.
    fn follows(self, status: StatusCode, from: &Url, to: &Url) -> Result<bool, String> {
        let target = to.origin().ascii_serialization();
        match self {
            Redirects::Returned => Ok(false),
            _ if is_downgrade(from, to) => Err(format!(
                "the redirect to {target} is not followed, since it has no TLS"
            )),
            Redirects::Anywhere => Ok(true),
            _ if from.origin() != to.origin() => Err(format!(
                "the redirect to another address, {target}, is not followed"
            )),
            Redirects::SameAddress => Ok(true),
            Redirects::SameAddressAndMethod => Ok(matches!(
                status,
                StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT
            )),
        }
    }

    fn policy(self, proxies: Arc<Proxies>) -> Policy {
        Policy::custom(move |attempt| {
            let previous = attempt.previous();
            let Some(from) = previous.last().filter(|_| previous.len() <= MAX_REDIRECTS) else {
                return attempt.error(format!("there are more than {MAX_REDIRECTS} redirects"));
            };
            match self.follows(attempt.status(), from, attempt.url()) {
                Ok(true) => match proxies.select(attempt.url()) {
                    Ok(_) => attempt.follow(),
                    Err(error) => attempt.error(error),
                },
                Ok(false) => attempt.stop(),
                Err(reason) => attempt.error(reason),
            }
        })
    }
}

impl Route {
    /// The proxy variables that apply on this route.
    pub fn proxies(self) -> Arc<Proxies> {
        match self {
            Route::Outside => Proxies::of_process(),
            Route::Direct => Arc::default(),
        }
    }
}

impl Rules {
    /// Starts a client. Its requests go to [`send`](Self::send), unless the caller has a loop of
    /// its own that tries other nodes.
    pub fn builder(self, tls: rustls::ClientConfig) -> ClientBuilder {
        self.builder_with(tls, self.route.proxies())
    }

    fn builder_with(self, tls: rustls::ClientConfig, proxies: Arc<Proxies>) -> ClientBuilder {
        let mut builder = after_failures(reqwest::Client::builder(), 0)
            .no_proxy()
            .use_preconfigured_tls(tls)
            .referer(false)
            .redirect(self.redirects.policy(proxies.clone()))
            .connect_timeout(CONNECT_TIMEOUT);
        if self.route == Route::Outside {
            // The error of an unusable variable cannot be returned here, so `send` checks for it.
            let select = move |url: &Url| Some(proxies.select(url).ok()??.into_url());
            builder = builder.proxy(reqwest::Proxy::custom(select));
        }
        match self.timeout {
            Some(timeout) => builder
                .timeout(timeout)
                .connect_timeout(CONNECT_TIMEOUT.min(timeout / 5 * 3)),
            None => builder,
        }
    }

    /// Sends a request, and repeats it as [`Retries`] allows. It returns a response of any status.
    /// An error leaves out the URL, which may have a credential.
    pub async fn send(self, request: RequestBuilder) -> Result<Response, SendError> {
        let (client, request) = request.build_split();
        let mut request = request.map_err(|e| SendError::Direct(e.without_url()))?;
        let mut retries = Retries::start(request.method());
        loop {
            let copy = request.try_clone();
            let response = self.send_once(&client, request).await?;
            let delay = retries.delay_after(response.status(), response.headers());
            let Some((copy, delay)) = copy.zip(delay) else {
                return Ok(response);
            };
            drop(response);
            tokio::time::sleep(delay).await;
            request = copy;
        }
    }

    /// Sends a request once, for a protocol that has its own signs of throttling.
    pub async fn send_once(
        self,
        client: &reqwest::Client,
        request: reqwest::Request,
    ) -> Result<Response, SendError> {
        let proxy = self.route.proxies().select(request.url())?;
        client.execute(request).await.map_err(|error| match proxy {
            Some(proxy) => SendError::Proxied {
                proxy: proxy.to_string(),
                source: error.without_url(),
            },
            None => SendError::Direct(error.without_url()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxy::tests::proxies;
    use parking_lot::Mutex;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    const RULES: Rules = Rules {
        route: Route::Outside,
        redirects: Redirects::SameAddress,
        timeout: Some(Duration::from_secs(60)),
    };

    fn client(variables: &[(&str, &str)]) -> reqwest::Client {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
        let builder = RULES.builder_with(tls, Arc::new(proxies(variables)));
        builder.build().unwrap()
    }

    /// Gives each connection the next status and headers. It returns its address and the requests.
    async fn server(answers: &'static [&str]) -> (String, Arc<Mutex<Vec<String>>>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let seen = Arc::<Mutex<Vec<String>>>::default();
        let requests = seen.clone();
        tokio::spawn(async move {
            for answer in answers {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(stream.read_u8().await.unwrap());
                }
                requests.lock().push(String::from_utf8(head).unwrap());
                let response = format!("HTTP/1.1 {answer}\r\nconnection: close\r\n\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        (address, seen)
    }

    #[tokio::test]
    async fn calls_go_through_the_proxy_unless_they_stay_on_this_machine() {
        let (address, seen) = server(&["200 OK", "403 Forbidden", "200 OK"]).await;
        let client = client(&[("ALL_PROXY", &format!("user:p%40ss@{address}"))]);
        client.get("http://vault.invalid/a").send().await.unwrap();
        let tunneled = client.get("https://vault.invalid/a").send().await;
        assert!(tunneled.is_err());
        let local = client.get(format!("http://{address}/a"));
        local.send().await.unwrap();

        let seen = seen.lock();
        assert!(seen[0].starts_with("GET http://vault.invalid/a "));
        assert!(seen[1].starts_with("CONNECT vault.invalid:443 "));
        assert!(seen[2].starts_with("GET /a "));
        let has_password = seen.iter().map(|head| head.contains("dXNlcjpwQHNz"));
        assert_eq!(Vec::from_iter(has_password), [true, true, false]);
    }

    #[tokio::test]
    async fn a_throttled_write_is_repeated_and_a_failed_one_is_not() {
        let (address, seen) = server(&["429 Slow", "503 Down\r\nretry-after: 0", "200 OK"]).await;
        let request = client(&[]).post(format!("http://{address}/"));
        assert_eq!(RULES.send(request).await.unwrap().status(), 503);
        assert_eq!(seen.lock().len(), 2);
    }

    #[test]
    fn no_redirect_drops_tls_and_only_a_public_download_changes_its_address() {
        let follows = |redirects: Redirects, to: &str| {
            let from = "https://a.test/x".parse().unwrap();
            redirects
                .follows(StatusCode::FOUND, &from, &to.parse().unwrap())
                .ok()
        };
        for (redirects, same, other, plain) in [
            (Redirects::Returned, Some(false), Some(false), Some(false)),
            (Redirects::SameAddress, Some(true), None, None),
            (Redirects::SameAddressAndMethod, Some(false), None, None),
            (Redirects::Anywhere, Some(true), Some(true), None),
        ] {
            assert_eq!(follows(redirects, "https://a.test/y"), same);
            assert_eq!(follows(redirects, "https://a.test:444/x"), other);
            assert_eq!(follows(redirects, "http://a.test:443/x"), plain);
        }
    }
}
