//! Builds the client of the API server by the rule of `ikada_net::outgoing`. kube's own rules would
//! repeat failed writes, wait for any `Retry-After`, and reject a `NO_PROXY` that Go accepts.

use crate::api::ApiError;
use http::{Request, Response};
use hyper_util::{
    client::legacy,
    rt::{TokioExecutor, TokioTimer},
};
use ikada_net::{outgoing::Route, proxy::Proxy, retry::Retries};
use kube::{
    Client, Config,
    client::{Body, ConfigExt},
    config::{KubeConfigOptions, Kubeconfig, KubeconfigError},
};
use std::{fmt::Display, path::Path, time::Duration};
use tower::{BoxError, ServiceBuilder};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait for the head of a response. The API server itself ends a list after 60 s.
const HEAD_TIMEOUT: Duration = Duration::from_secs(90);

/// Reads the kubeconfig, or without one the service account of this Pod. It makes no call.
pub(crate) async fn client(kubeconfig: Option<&Path>) -> Result<Client, ApiError> {
    let (mut config, proxy) = match kubeconfig {
        Some(path) => read(path).await.map_err(|reason| unusable(path, reason))?,
        None => (in_cluster()?, None),
    };
    config.connect_timeout = Some(CONNECT_TIMEOUT);
    config.default_retry = false;
    config.proxy_url = None;
    let namespace = config.default_namespace.clone();
    let once = match proxy {
        Some(proxy) => tunneled(&config, &proxy)?,
        None => Client::try_from(config)?,
    };
    let service = tower::service_fn(move |request| Box::pin(send(once.clone(), request)));
    Ok(Client::new(service, namespace))
}

fn unusable(path: &Path, reason: impl Display) -> ApiError {
    let path = path.display();
    ApiError::Unreachable(format!("runtime.kubernetes.kubeconfig: {path}: {reason}"))
}

fn in_cluster() -> Result<Config, ApiError> {
    Config::incluster().map_err(|e| {
        ApiError::Unreachable(format!(
            "this is not a Pod with a service account ({e}); set runtime.kubernetes.kubeconfig"
        ))
    })
}

/// As in kubectl, the cluster's `proxy-url` comes before the variables, including `NO_PROXY`.
async fn read(path: &Path) -> Result<(Config, Option<Proxy>), BoxError> {
    // The parser's error quotes the lines around a mistake, which may have a token.
    let mut file = Kubeconfig::read_from(path).map_err(|e| match e {
        KubeconfigError::ReadConfig(cause, _) => BoxError::from(cause),
        _ => "it is not a kubeconfig".into(),
    })?;
    let proxy_url = take_proxy_url(&mut file);
    let config = Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?;
    let proxy = match proxy_url {
        Some(url) => Some(Proxy::parse("proxy-url", &url)?),
        None => {
            let server = config.cluster_url.to_string().parse()?;
            Route::Outside.proxies().select(&server)?
        }
    };
    Ok((config, proxy))
}

/// It leaves a placeholder, since kube would otherwise parse `HTTPS_PROXY` even where it is unused.
fn take_proxy_url(file: &mut Kubeconfig) -> Option<String> {
    let current = file.current_context.as_ref()?;
    let context = file.contexts.iter().find(|known| known.name == *current)?;
    let name = &context.context.as_ref()?.cluster;
    let cluster = file.clusters.iter_mut().find(|known| known.name == *name)?;
    let proxy_url = &mut cluster.cluster.as_mut()?.proxy_url;
    proxy_url
        .replace("http://unused.invalid".to_owned())
        .filter(|url| !url.is_empty())
}

fn tunneled(config: &Config, proxy: &Proxy) -> Result<Client, ApiError> {
    let tunnel = proxy
        .tunnel(CONNECT_TIMEOUT)
        .map_err(|e| ApiError::unreachable(&e))?;
    let http: legacy::Client<_, Body> = legacy::Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .build(config.rustls_https_connector_with_connector(tunnel)?);
    let proxy = proxy.to_string();
    let name_proxy = move |error: legacy::Error| {
        let cause = crate::api::innermost_cause(&error);
        BoxError::from(format!(
            "the call through the proxy {proxy} failed: {cause}"
        ))
    };
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(name_proxy)
        .service(http);
    Ok(Client::new(service, config.default_namespace.clone()))
}

/// Every request passes here, including the lists and watches of kube's watcher.
async fn send(once: Client, request: Request<Body>) -> Result<Response<Body>, BoxError> {
    let (head, mut body) = request.into_parts();
    let mut retries = Retries::start(&head.method);
    loop {
        let copy = body.try_clone();
        let attempt = once.send(Request::from_parts(head.clone(), body));
        let response = tokio::time::timeout(HEAD_TIMEOUT, attempt)
            .await
            .map_err(|_| format!("no answer within {HEAD_TIMEOUT:?}"))??;
        let delay = retries.delay_after(response.status(), response.headers());
        let Some((copy, delay)) = copy.zip(delay) else {
            return Ok(response);
        };
        drop(response);
        tokio::time::sleep(delay).await;
        body = copy;
    }
}

#[cfg(test)]
mod tests {
    use crate::api::{Api, NAMESPACES};
    use parking_lot::Mutex;
    use serde_json::{Value, json};
    use std::sync::Arc;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, TcpStream},
    };

    async fn read_head(stream: &mut TcpStream) -> String {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        String::from_utf8(head).unwrap()
    }

    /// Answers with these statuses in turn, also inside a tunnel, and records the requests.
    async fn server(statuses: &'static [u16]) -> (String, Arc<Mutex<Vec<String>>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let seen = Arc::<Mutex<Vec<String>>>::default();
        let requests = seen.clone();
        tokio::spawn(async move {
            for status in statuses {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut head = read_head(&mut stream).await;
                if head.starts_with("CONNECT") {
                    stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
                    head += &read_head(&mut stream).await;
                }
                requests.lock().push(head);
                let response = format!(
                    "HTTP/1.1 {status} X\r\nretry-after: 0\r\nconnection: close\r\n\r\n\
                     {{\"code\": {status}}}"
                );
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        (address, seen)
    }

    async fn connect(mut cluster: Value) -> Api {
        cluster["insecure-skip-tls-verify"] = true.into();
        let kubeconfig = json!({
            "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
            "clusters": [{"name": "c", "cluster": cluster}],
            "users": [{"name": "u", "user": {"token": "example"}}],
        });
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, kubeconfig.to_string()).unwrap();
        Api::connect(Some(file.path())).await.unwrap()
    }

    #[tokio::test]
    async fn a_throttled_read_is_repeated_and_a_failed_write_is_not() {
        let (address, seen) = server(&[429, 200, 503, 200]).await;
        let api = connect(json!({"server": format!("http://{address}")})).await;
        assert!(api.get(NAMESPACES, "", "shop").await.unwrap().is_some());
        let failure = api.delete(NAMESPACES, "", "shop", None).await.unwrap_err();
        assert!(failure.is(503));
        assert_eq!(seen.lock().len(), 3);
    }

    /// It runs the test above in a process that has the variables.
    #[test]
    fn proxy_variables_do_not_keep_an_exempt_server_from_being_called() {
        for proxy in ["http://127.0.0.1:0", "not a URL"] {
            let output = std::process::Command::new(std::env::current_exe().unwrap())
                .arg("a_throttled_read_is_repeated_and_a_failed_write_is_not")
                .envs([("HTTPS_PROXY", proxy), ("HTTP_PROXY", proxy)])
                .env("NO_PROXY", "127.0.0.1,")
                .output()
                .unwrap();
            let report = String::from_utf8_lossy(&output.stdout);
            assert!(report.contains("ok. 1 passed"), "{report}");
        }
    }

    #[tokio::test]
    async fn the_token_goes_through_the_tunnel_of_a_proxy() {
        let (address, seen) = server(&[200]).await;
        let proxy = format!("http://user:secret@{address}");
        let api = connect(json!({"server": "http://api.invalid:6443", "proxy-url": proxy})).await;
        api.get(NAMESPACES, "", "shop").await.unwrap();
        let seen = seen.lock()[0].clone();
        let (to_proxy, to_server) = seen.split_once("\r\n\r\n").unwrap();
        assert!(to_proxy.starts_with("CONNECT api.invalid:6443 "));
        assert!(to_proxy.contains("Basic ") && !to_proxy.contains("example"));
        assert!(to_server.starts_with("GET /api/v1/namespaces/shop "));
        assert!(to_server.contains("Bearer example") && !to_server.contains("Basic "));
    }
}
