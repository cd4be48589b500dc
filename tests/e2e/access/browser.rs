//! The identity provider, and a browser behind a reverse proxy that sends each request to the next
//! node.

use ikada_harness::{Node, Process, WAIT_LIMIT, init, wait_until, workspace};
use reqwest::{Method, RequestBuilder, Response, Url, redirect::Policy};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    env,
    path::{Path, PathBuf},
    process::Command,
};

/// The public address of the API. No request goes to this name.
pub const ROOT_URL: &str = "https://proxy.test/mesh/api";
/// The secret of the provider's clients, as `tests/fixtures/oidc/provider.mjs` has it.
pub const CLIENT_SECRET: &str = "secret: with+odd%characters";

/// Starts the provider from `IKADA_OIDC_DIR`, or else the one that `make test` installed. Each
/// start has a new signing key.
pub async fn start_provider(dir: &Path, port: u16, has_claims_in_id_token: bool) -> Process {
    let installed =
        env::var_os("IKADA_OIDC_DIR").map_or_else(|| workspace().join(".venv/oidc"), PathBuf::from);
    assert!(
        installed.join("node_modules").is_dir(),
        "there is no OIDC provider in {}: run `make test-tools`",
        installed.display()
    );
    let mut command = Command::new("node");
    command
        .arg(workspace().join("tests/fixtures/oidc/provider.mjs"))
        .arg(installed)
        .arg(port.to_string())
        .arg(format!("{ROOT_URL}/auth/callback"));
    command.env("CLAIMS_IN_ID_TOKEN", has_claims_in_id_token.to_string());
    let process = Process::start("oidc-provider", &mut command, &dir.join("provider.log")).unwrap();
    let listens = || async {
        tokio::net::TcpStream::connect(("127.0.0.1", port))
            .await
            .is_ok()
    };
    wait_until("the provider", WAIT_LIMIT, listens)
        .await
        .unwrap();
    process
}

pub struct Browser {
    http: reqwest::Client,
    ports: Vec<u16>,
    requests: usize,
    /// The values of the cookies by their path and name.
    cookies: BTreeMap<(String, String), String>,
    /// The last `Set-Cookie` line of each name.
    pub set_cookies: BTreeMap<String, String>,
}

impl Browser {
    pub fn new(nodes: &[Node]) -> Browser {
        init();
        let http = reqwest::Client::builder()
            .no_proxy()
            .redirect(Policy::none())
            .pool_max_idle_per_host(0)
            .timeout(WAIT_LIMIT)
            .build()
            .unwrap();
        Browser {
            http,
            ports: nodes.iter().map(|node| node.api.port).collect(),
            requests: 0,
            cookies: BTreeMap::new(),
            set_cookies: BTreeMap::new(),
        }
    }

    /// A request with the cookies of its URL.
    pub fn request(&mut self, method: Method, url: &str) -> RequestBuilder {
        let path = Url::parse(url).unwrap().path().to_owned();
        let cookies = self
            .cookies
            .iter()
            .filter(|((prefix, _), _)| path.starts_with(prefix.as_str()));
        let cookies = cookies
            .map(|((_, name), value)| format!("{name}={value}"))
            .collect::<Vec<_>>()
            .join("; ");
        self.requests += 1;
        let request = match url.strip_prefix(ROOT_URL) {
            Some(rest) => {
                let node = format!(
                    "http://127.0.0.1:{}{rest}",
                    self.ports[self.requests % self.ports.len()]
                );
                self.http
                    .request(method, node)
                    .header("x-forwarded-for", "192.0.2.7")
            }
            None => {
                assert!(
                    url.starts_with("http://127.0.0.1:"),
                    "{url} is not a server of this test"
                );
                self.http.request(method, url)
            }
        };
        request.header("cookie", cookies)
    }

    pub async fn send(&mut self, request: RequestBuilder) -> Response {
        let response = request.send().await.unwrap();
        for line in response
            .headers()
            .get_all("set-cookie")
            .iter()
            .map(|line| line.to_str().unwrap())
        {
            let (name, value) = line.split(';').next().unwrap().split_once('=').unwrap();
            let path = line
                .split("; ")
                .find_map(|part| part.strip_prefix("Path=").or(part.strip_prefix("path=")))
                .unwrap_or("/");
            self.set_cookies.insert(name.to_owned(), line.to_owned());
            self.cookies
                .insert((path.to_owned(), name.to_owned()), value.to_owned());
        }
        self.cookies.retain(|_, value| !value.is_empty());
        response
    }

    pub async fn get(&mut self, url: &str) -> Response {
        let request = self.request(Method::GET, url);
        self.send(request).await
    }

    /// Follows redirects and fills in the provider's forms. It returns the URL of the control
    /// plane's callback without visiting it.
    pub async fn authenticate(&mut self, start: &str, login: &str) -> String {
        let mut url = start.to_owned();
        while !url.starts_with(&format!("{ROOT_URL}/auth/callback")) {
            let mut response = self.get(&url).await;
            if !response.status().is_redirection() {
                let page = response.text().await.unwrap();
                let prompt = ["login", "consent"]
                    .into_iter()
                    .find(|prompt| page.contains(&format!("name=\"prompt\" value=\"{prompt}\"")));
                let form = [
                    ("prompt", prompt.unwrap_or_else(|| panic!("{url}: {page}"))),
                    ("login", login),
                    ("password", "any"),
                ];
                let request = self.request(Method::POST, &url).form(&form);
                response = self.send(request).await;
            }
            url = Url::parse(&url)
                .unwrap()
                .join(location(&response))
                .unwrap()
                .into();
        }
        url
    }

    /// Logs in, and returns the answer of the control plane's callback.
    pub async fn log_in(&mut self, start: &str, login: &str) -> Response {
        let callback = self.authenticate(start, login).await;
        self.get(&callback).await
    }

    /// Gets an ID token from the provider, as another application does.
    pub async fn id_token(&mut self, issuer: &str, client: &str, login: &str) -> String {
        // The example of RFC 7636.
        let verifier = "dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk";
        let challenge = "E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM";
        let redirect = format!("{ROOT_URL}/auth/callback");
        let query = format!(
            "response_type=code&scope=openid+email+profile&code_challenge_method=S256&\
             code_challenge={challenge}"
        );
        let callback = self
            .authenticate(
                &format!("{issuer}/auth?{query}&client_id={client}&redirect_uri={redirect}"),
                login,
            )
            .await;
        let code = Url::parse(&callback)
            .unwrap()
            .query_pairs()
            .find(|(name, _)| name == "code")
            .unwrap()
            .1
            .into_owned();
        let form = [
            ("grant_type", "authorization_code"),
            ("code", code.as_str()),
            ("redirect_uri", redirect.as_str()),
            ("code_verifier", verifier),
        ];
        let secret = CLIENT_SECRET
            .replace('%', "%25")
            .replace('+', "%2B")
            .replace(':', "%3A")
            .replace(' ', "+");
        let request = self
            .http
            .post(format!("{issuer}/token"))
            .basic_auth(client, Some(secret))
            .form(&form);
        let tokens: Value = request.send().await.unwrap().json().await.unwrap();
        tokens["id_token"]
            .as_str()
            .unwrap_or_else(|| panic!("{tokens}"))
            .to_owned()
    }
}

pub fn location(response: &Response) -> &str {
    response
        .headers()
        .get("location")
        .unwrap_or_else(|| panic!("no redirect: {response:?}"))
        .to_str()
        .unwrap()
}
