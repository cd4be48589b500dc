//! The client against HTTP collectors that answer in chosen ways.

use crate::*;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use ikada_pki::{certificates_der, private_key_der, self_signed_server};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::{net::TcpSocket, time::Instant};

const OPTIONS: Options = Options {
    user_agent: "test",
    route: crate::Route::Outside,
    retries_unanswered: false,
    open_file: |path| std::fs::File::open(path),
};

/// A status, headers and a body. The status 0 closes the connection without a response. `HOST` in a
/// header is the collector's address.
type Reply = (u16, &'static [(&'static str, &'static str)], &'static [u8]);
type Paths = Arc<Mutex<Vec<String>>>;

/// A port that refuses connections until somebody listens on it, and a client for it.
fn bound(options: Options) -> (TcpSocket, Client) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let url = format!("http://{}/v1/traces", socket.local_addr().unwrap())
        .parse()
        .unwrap();
    (
        socket,
        Client::new(Signal::Traces, Destination::new(url), options),
    )
}

/// Gives these replies in order. Returns the paths that were requested.
fn listen(socket: TcpSocket, replies: &'static [Reply]) -> Paths {
    let listener = socket.listen(16).unwrap();
    let paths = Paths::default();
    let seen = paths.clone();
    let service = service_fn(move |request: http::Request<Incoming>| {
        let seen = seen.clone();
        async move {
            let (head, body) = request.into_parts();
            assert_eq!(body.collect().await.unwrap().to_bytes(), "span");
            let mut seen = seen.lock();
            let (status, headers, body) = replies[seen.len()];
            seen.push(head.uri.path().to_owned());
            let response = http::Response::builder().status(status);
            let host = head.headers["host"].to_str().unwrap();
            let response = headers.iter().fold(response, |response, (name, value)| {
                response.header(*name, value.replace("HOST", host))
            });
            response.body(Full::<Bytes>::from(body))
        }
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(
                http1::Builder::new().serve_connection(TokioIo::new(stream), service.clone()),
            );
        }
    });
    paths
}

fn collector(options: Options, replies: &'static [Reply]) -> (Client, Paths) {
    let (socket, client) = bound(options);
    (client, listen(socket, replies))
}

fn retrying_for(seconds: u64) -> Deadline {
    Deadline {
        retry_until: Instant::now() + Duration::from_secs(seconds),
        abort_at: None,
    }
}

async fn send(client: &Client) -> Result<Option<PartialSuccess>, ExportError> {
    client.send("span".into(), retrying_for(60), |_| {}).await
}

#[tokio::test]
async fn a_collector_with_tls_is_checked() {
    let dir = tempfile::tempdir().unwrap();
    let pair =
        || self_signed_server(&[], &[[127, 0, 0, 1].into()], std::time::SystemTime::now()).unwrap();
    let own = pair();
    let other = pair();
    let config = rustls::ServerConfig::builder_with_provider(
        rustls::crypto::aws_lc_rs::default_provider().into(),
    )
    .with_safe_default_protocol_versions()
    .unwrap()
    .with_no_client_auth();
    let config = config
        .with_single_cert(
            certificates_der(&own.cert_pem).unwrap(),
            private_key_der(&own.key_pem).unwrap(),
        )
        .unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}/v1/logs", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let Ok(stream) = acceptor.accept(stream).await else {
                continue;
            };
            let service = service_fn(|_| async { http::Response::builder().body(String::new()) });
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    });
    for (ca, is_accepted) in [(&own.cert_pem, true), (&other.cert_pem, false)] {
        std::fs::write(dir.path().join("ca.pem"), ca).unwrap();
        let to = Destination {
            ca_file: Some(dir.path().join("ca.pem")),
            ..Destination::new(url.parse().unwrap())
        };
        assert_eq!(
            Client::new(Signal::Logs, to, OPTIONS)
                .send(Bytes::new(), retrying_for(0), |_| {})
                .await
                .is_ok(),
            is_accepted
        );
    }
}

#[tokio::test]
async fn a_request_is_retried_and_redirected_until_it_is_accepted() {
    let (client, paths) = collector(
        OPTIONS,
        &[
            (429, &[("retry-after", "0")], b""),
            (502, &[], b""),
            (308, &[("location", "/new")], b""),
            (200, &[], b"\x0a\x02\x08\x03"),
        ],
    );
    assert_eq!(send(&client).await.unwrap().unwrap().rejected, 3);
    assert_eq!(
        *paths.lock(),
        ["/v1/traces", "/v1/traces", "/v1/traces", "/new"]
    );
}

#[tokio::test]
async fn final_errors_and_lossy_redirects_are_not_retried() {
    let (client, paths) = collector(
        Options {
            retries_unanswered: true,
            ..OPTIONS
        },
        &[
            (400, &[], b""),
            (500, &[], b""),
            (302, &[("location", "/login")], b""),
            (307, &[("location", "https://HOST/")], b""),
        ],
    );
    for (count, reason) in (1..).zip(["400", "500", "302", "another address, https://127.0.0.1"]) {
        let error = send(&client).await.unwrap_err().to_string();
        assert!(
            error.contains(reason) && !error.contains("/v1/traces") && paths.lock().len() == count,
            "{error}"
        );
    }
}

#[tokio::test]
async fn an_unanswered_request_is_sent_again_only_if_the_program_accepts_duplicates() {
    for (retries_unanswered, requests) in [(false, 1), (true, 2)] {
        let (client, paths) = collector(
            Options {
                retries_unanswered,
                ..OPTIONS
            },
            &[(0, &[], b""), (200, &[], b"")],
        );
        assert_eq!(
            (send(&client).await.is_ok(), paths.lock().len()),
            (retries_unanswered, requests)
        );
    }
}

#[tokio::test]
async fn retry_after_holds_back_other_requests_too() {
    let (client, paths) = collector(OPTIONS, &[(503, &[("retry-after", "120")], b"")]);
    assert!(send(&client).await.unwrap_err().to_string().contains("503"));
    assert!(matches!(send(&client).await, Err(ExportError::Paused)));
    assert_eq!(paths.lock().len(), 1);
}

#[tokio::test]
async fn a_collector_that_starts_late_gets_the_request() {
    let (socket, client) = bound(OPTIONS);
    let mut socket = Some(socket);
    let mut paths = Vec::new();
    let sent = client
        .send("span".into(), retrying_for(60), |_| {
            paths.extend(
                socket
                    .take()
                    .map(|socket| listen(socket, &[(200, &[], b"")])),
            )
        })
        .await;
    assert_eq!((sent.unwrap(), paths[0].lock().len()), (None, 1));
}

#[tokio::test]
async fn a_kept_connection_that_ends_costs_no_request() {
    const CLOSING: Reply = (200, &[("connection", "close")], b"");
    let (client, paths) = collector(OPTIONS, &[(200, &[], b""), CLOSING, CLOSING]);
    for _ in 0..3 {
        send(&client).await.unwrap();
    }
    assert_eq!(paths.lock().len(), 3);
}
