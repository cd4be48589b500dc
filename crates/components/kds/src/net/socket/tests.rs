use super::*;
use ikada_pki::{certificates_der, private_key_der};
use std::{net::Ipv4Addr, time::SystemTime};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional},
    net::{TcpListener, TcpSocket},
};
use tokio_rustls::{TlsAcceptor, rustls};

const LONG: Duration = Duration::from_secs(60);
const PASSWORD: &str = "hunter2";

async fn listener() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// A port that refuses connections while the socket exists.
fn closed_port() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

/// Starts a server that completes TLS handshakes.
async fn global() -> (SocketAddr, GlobalAccess) {
    let own = [Ipv4Addr::LOCALHOST.into()];
    let pair = ikada_pki::self_signed_server(&["global".into()], &own, SystemTime::now()).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(
            certificates_der(&pair.cert_pem).unwrap(),
            private_key_der(&pair.key_pem).unwrap(),
        );
    let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));

    let (listener, address) = listener().await;
    tokio::spawn(async move {
        while let Ok((tcp, _)) = listener.accept().await {
            tokio::spawn(acceptor.accept(tcp));
        }
    });
    let access = GlobalAccess {
        ca_pem: pair.cert_pem,
        token: "token".to_owned(),
        ..GlobalAccess::default()
    };
    (address, access)
}

fn proxy_at(address: SocketAddr) -> Result<Proxy, ProxyError> {
    Proxy::parse("HTTPS_PROXY", &format!("http://zone:{PASSWORD}@{address}"))
}

/// Starts a proxy that gives one request this answer, and then leads to `server`. The receiver
/// gets the request.
async fn proxy(
    answer: &'static str,
    server: SocketAddr,
) -> (SocketAddr, tokio::sync::oneshot::Receiver<String>) {
    let (listener, address) = listener().await;
    let (seen, request) = tokio::sync::oneshot::channel();
    tokio::spawn(async move {
        let (mut client, _) = listener.accept().await.unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(client.read_u8().await.unwrap());
        }
        seen.send(String::from_utf8(head).unwrap()).ok();

        client.write_all(answer.as_bytes()).await.unwrap();
        if answer.contains(" 200 ") {
            let mut server = TcpStream::connect(server).await.unwrap();
            copy_bidirectional(&mut client, &mut server).await.ok();
        }
    });
    (address, request)
}

async fn open(
    url: String,
    access: &GlobalAccess,
    proxy: Result<Proxy, ProxyError>,
    limit: Duration,
) -> Result<Option<SocketAddr>, String> {
    let dialer = GlobalDialer {
        address: &ikada_config_types::kds::parse_address(&url).unwrap(),
        access,
        limit,
    };
    let opened = dialer.open_either(proxy).await;
    opened.map(|socket| socket.peer).map_err(|why| why.0)
}

#[tokio::test]
async fn a_zone_that_reaches_its_global_directly_does_not_depend_on_its_proxy() {
    let (global, access) = global().await;
    let (_silent, silent) = listener().await;
    let (_closed, closed) = closed_port();
    let unsupported = Proxy::parse("HTTPS_PROXY", "socks5://127.0.0.1:1");

    for proxy in [proxy_at(silent), proxy_at(closed), unsupported] {
        let peer = open(format!("grpcs://{global}"), &access, proxy, LONG).await;
        assert_eq!(peer, Ok(Some(global)));
    }
}

#[tokio::test]
async fn the_proxy_is_used_if_the_direct_path_is_refused_or_silent() {
    let (global, access) = global().await;
    let (_silent, silent) = listener().await;
    let (_closed, closed) = closed_port();

    for blocked in [closed, silent] {
        let (proxy, request) = proxy("HTTP/1.1 200 OK\r\n\r\n", global).await;

        let peer = open(format!("grpcs://{blocked}"), &access, proxy_at(proxy), LONG).await;

        assert_eq!(peer, Ok(None));
        let request = request.await.unwrap();
        assert!(request.starts_with(&format!("CONNECT {blocked} ")));
        assert!(request.contains("Basic em9uZTpodW50ZXIy"));
    }
}

#[tokio::test]
async fn an_error_names_the_failed_step_of_each_path_and_no_password() {
    let (_, access) = global().await;
    let (impostor, _) = global().await;
    let (_closed, closed) = closed_port();
    let mut cases = vec![(closed, "cannot connect to it")];
    for (answer, step) in [
        ("HTTP/1.1 407 hunter2\r\n\r\n", "status 407: check the user"),
        ("HTTP/1.1 403 Forbidden\r\n\r\n", "status 403: let it allow"),
        ("HTTP/1.0 503 Unavailable\r\n\r\n", "status 503"),
        ("SSH-2.0-hunter2\r\n", "no HTTP response"),
        ("", "no HTTP response"),
        ("HTTP/1.1 200 OK\r\n\r\n", "TLS has failed"),
    ] {
        cases.push((proxy(answer, impostor).await.0, step));
    }

    for (proxy, step) in cases {
        let opened = open(format!("grpcs://{closed}"), &access, proxy_at(proxy), LONG).await;

        let error = opened.unwrap_err();
        let (proxied, direct) = error.split_once("; directly: ").unwrap();
        assert!(proxied.starts_with(&format!("through the proxy http://{proxy} (HTTPS_PROXY)")));
        assert!(proxied.contains(step), "{error}");
        assert!(direct.starts_with("cannot connect"), "{error}");
        assert!(!error.contains(PASSWORD), "{error}");
    }
}

#[tokio::test]
async fn an_error_names_the_step_that_got_no_answer() {
    let (_, access) = global().await;
    let (_silent, silent) = listener().await;
    let limit = Duration::from_millis(500);

    let opened = open(
        format!("grpcs://{silent}"),
        &access,
        proxy_at(silent),
        limit,
    )
    .await;

    let error = opened.unwrap_err();
    assert!(error.contains(diagnosis::NO_PROXY_ANSWER), "{error}");
    assert!(error.contains(diagnosis::NO_TLS_ANSWER), "{error}");
}

#[tokio::test]
async fn an_error_names_the_host_that_does_not_resolve() {
    // No name server is asked about this name.
    let opened = connect_to_any("no\0name", 1, LONG, diagnosis::of_tcp).await;

    assert!(opened.unwrap_err().0.starts_with("cannot resolve no"));
}

#[tokio::test]
async fn a_proxy_never_gets_a_connection_that_it_could_read() {
    let (_closed, closed) = closed_port();

    for (scheme, skip_verify) in [("grpc", false), ("grpcs", true)] {
        let (proxy, mut request) = proxy("HTTP/1.1 200 OK\r\n\r\n", closed).await;
        let access = GlobalAccess {
            skip_verify,
            ..GlobalAccess::default()
        };

        let url = format!("{scheme}://{closed}");
        let opened = open(url, &access, proxy_at(proxy), LONG).await;

        assert!(opened.unwrap_err().contains(diagnosis::PROXY_NEEDS_TLS));
        assert!(request.try_recv().is_err());
    }
}

#[tokio::test]
async fn a_zone_without_a_token_waits_for_a_slow_direct_path() {
    let (global, mut access) = global().await;
    access.token.clear();
    let (proxy, _request) = proxy("HTTP/1.1 200 OK\r\n\r\n", global).await;
    let (listener, slow) = listener().await;
    tokio::spawn(async move {
        let (mut client, _) = listener.accept().await.unwrap();
        tokio::time::sleep(HEAD_START * 2).await;
        let mut server = TcpStream::connect(global).await.unwrap();
        copy_bidirectional(&mut client, &mut server).await.ok();
    });

    let peer = open(format!("grpcs://{slow}"), &access, proxy_at(proxy), LONG).await;

    assert_eq!(peer, Ok(Some(slow)));
}
