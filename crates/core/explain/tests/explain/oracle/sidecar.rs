//! A real `ikada-dp`, which gives its Envoy only the services that are in use.
//!
//! The mode `on-first-use` replaces the firewall, because that needs root. A request enters the
//! outbound passthrough listener through a Unix socket, and names its virtual IP in a PROXY
//! protocol header.

use axum::{Json, Router, routing::post, serve::Listener};
use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_envoy::{Generated, type_urls};
use ikada_pki::{certificates_der, private_key_der, self_signed_server};
use serde_json::{Value, json};
use std::{io, net::SocketAddr, path::Path, process::Command, sync::Arc, time::SystemTime};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

struct TlsListener(TcpListener, TlsAcceptor);

impl Listener for TlsListener {
    type Io = TlsStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        loop {
            let (stream, address) = self.0.accept().await.unwrap();
            stream.set_nodelay(true).unwrap();
            if let Ok(stream) = self.1.accept(stream).await {
                return (stream, address);
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

/// Serves `xds` over TLS, with the bootstrap configuration that `bootstrap` makes for the server's
/// port. Adds the arguments with which the `command` of `ikada-dp` starts the sidecar.
pub async fn serve(
    xds: Router,
    bootstrap: impl FnOnce(u16) -> Value,
    status_port: u16,
    command: &mut Command,
) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let pair = self_signed_server(&[], &[[127, 0, 0, 1].into()], SystemTime::now()).unwrap();
    let builder = rustls::ServerConfig::builder_with_provider(Arc::new(
        rustls::crypto::aws_lc_rs::default_provider(),
    ));
    let builder = builder
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    let mut tls = builder
        .with_single_cert(
            certificates_der(&pair.cert_pem).unwrap(),
            private_key_der(&pair.key_pem).unwrap(),
        )
        .unwrap();
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let mut bootstrap = bootstrap(port);
    bootstrap["node"]["metadata"] = json!({"features": [ikada_first_use::FEATURE]});
    let trusted = json!({"trustedCa": {"inlineBytes": STANDARD.encode(&pair.cert_pem)}});
    bootstrap["staticResources"]["secrets"] =
        json!([{"name": "control-plane", "validationContext": trusted}]);
    let answer = Json(json!({"bootstrap": STANDARD.encode(bootstrap.to_string())}));
    let router = xds.route(
        "/bootstrap",
        post(move || std::future::ready(answer.clone())),
    );
    tokio::spawn(
        async move { axum::serve(TlsListener(listener, Arc::new(tls).into()), router).await },
    );

    command.args([
        "run",
        "--load-services=on-first-use",
        "--transparent-proxy",
        "--dns-enabled=false",
        "--name=client",
        "--mesh=default",
    ]);
    command.args([
        "--concurrency=1",
        "--drain-time=0s",
        "--log-level=error",
        "--envoy-log-level=critical",
    ]);
    command
        .arg(format!("--cp-address=https://127.0.0.1:{port}"))
        .env("KUMA_CONTROL_PLANE_CA_CERT", &pair.cert_pem);
    command.arg(format!("--readiness-port={status_port}"));
}

/// Moves the outbound passthrough listener to the socket. Protobuf merges concatenated messages.
pub fn redirected(resources: &[Generated], socket: &Path) -> Vec<Generated> {
    let config = json!({
        "@type": "type.googleapis.com/envoy.extensions.filters.listener.proxy_protocol.v3.ProxyProtocol",
    });
    let fields = json!({
        "address": {"pipe": {"path": socket}},
        "listenerFilters": [{"name": "proxy_protocol", "typedConfig": config}],
    });
    let fields = ikada_envoy::json::from_value(type_urls::LISTENER, &fields).unwrap();
    let is_entrance = |one: &Generated| {
        one.type_url == type_urls::LISTENER
            && one.name.contains("passthrough")
            && one.name.contains("outbound")
    };
    let moved = |one: &Generated| Generated {
        bytes: [&one.bytes[..], &fields].concat().into(),
        ..one.clone()
    };
    resources
        .iter()
        .map(|one| {
            if is_entrance(one) {
                moved(one)
            } else {
                one.clone()
            }
        })
        .collect()
}
