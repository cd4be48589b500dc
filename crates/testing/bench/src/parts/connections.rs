//! Memory of the control plane per connected proxy, by layer: `bench-parts connections [N]`.
//!
//! The listener and the discovery service are the real ones; resources come from a source that has
//! them ready, so that nothing of meshes counts. The clients are in a child process. They stop at a
//! layer (`tcp`, `tls`, `h2`, `stream`: everything subscribed, answered and idle).

use async_trait::async_trait;
use bytes::{Buf, Bytes, BytesMut};
use envoy_types::pb::envoy::{
    config::core::v3::Node,
    service::discovery::v3::{DeltaDiscoveryRequest, DeltaDiscoveryResponse},
};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo};
use ikada_cp::listen;
use ikada_xds::{
    Ads, Interner, Resource, Session, Snapshot, SnapshotBuilder, Source, StreamOpen, content_hash,
    type_url,
};
use prost::Message;
use std::{
    convert::Infallible,
    io::{BufRead, Write},
    net::SocketAddr,
    process::{Command, Stdio},
    sync::Arc,
    time::Duration,
};
use tokio::{
    net::{TcpSocket, TcpStream},
    sync::{Semaphore, watch},
};
use tokio_rustls::{
    TlsConnector,
    rustls::{
        ClientConfig, DigitallySignedStruct, Error as TlsError, SignatureScheme,
        client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
    },
};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tower::ServiceExt;

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Resources per proxy that are its own; the others are everybody's.
const OWN: usize = 6;
const SHARED: [(&str, usize, usize); 4] = [
    (type_url::CLUSTER, 24, 900),
    (type_url::ENDPOINTS, 20, 1500),
    (type_url::LISTENER, 22, 2500),
    (type_url::ROUTE, 0, 0),
];

struct Ready {
    interner: Interner,
}

struct Open(watch::Sender<Option<Arc<Snapshot>>>);

#[async_trait]
impl Source for Ready {
    type Session = Open;
    async fn open(&self, open: StreamOpen) -> Result<Open, Status> {
        let mut b = SnapshotBuilder::new(&self.interner);
        let mut put = |type_url, name: String, size: usize| {
            let body = Bytes::from(vec![name.len() as u8; size]);
            b.insert(Resource {
                name: name.as_str().into(),
                type_url,
                version: content_hash([name.as_bytes()]),
                body,
            });
        };
        for (url, count, size) in SHARED {
            (0..count).for_each(|i| {
                put(
                    url,
                    format!("outbound-of-some-service-with-a-name-{i}"),
                    size,
                )
            });
        }
        for i in 0..OWN {
            put(
                type_url::LISTENER,
                format!("{}-inbound-{i}", open.node.id),
                1200,
            );
        }
        let snapshot = b.build().map_err(|e| Status::internal(e.to_string()))?;
        Ok(Open(watch::Sender::new(Some(Arc::new(snapshot)))))
    }
}

impl Session for Open {
    fn snapshots(&self) -> watch::Receiver<Option<Arc<Snapshot>>> {
        self.0.subscribe()
    }
}

fn resident() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let kb = status
        .lines()
        .find_map(|l| l.strip_prefix("VmRSS:"))
        .and_then(|l| l.split_whitespace().next()?.parse().ok());
    kb.unwrap_or(0)
}

pub fn run(args: &[String]) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    match args.first().map(String::as_str) {
        Some("client") => runtime.block_on(clients(args)),
        Some("server") => runtime.block_on(server(args)),
        n => {
            let n = n.unwrap_or("2000");
            println!("| clients stay at | proxies | KB each |\n|---|---|---|");
            // Each in a process of its own: what one leaves behind would be used by the next.
            for stage in ["tcp", "tls", "h2", "stream"] {
                Command::new(std::env::current_exe()?)
                    .args(["connections", "server", stage, n])
                    .status()?;
            }
            Ok(())
        }
    }
}

async fn server(args: &[String]) -> Result<(), Failure> {
    let [_, stage, n] = args else {
        return Err("arguments".into());
    };
    let pair = ikada_pki::self_signed_server(
        &["localhost".to_owned()],
        &[],
        std::time::SystemTime::now(),
    )?;
    let mut tls = tokio_rustls::rustls::ServerConfig::builder()
        .with_no_client_auth()
        .with_single_cert(
            vec![CertificateDer::from_pem_slice(pair.cert_pem.as_bytes())?],
            PrivateKeyDer::from_pem_slice(pair.key_pem.as_bytes())?,
        )?;
    tls.send_tls13_tickets = 0;
    tls.alpn_protocols = vec![b"h2".to_vec()];
    let budget = listen::connection_budget();
    let listener = listen::bind("127.0.0.1:0".parse()?, "example", "-")?;
    let address = listener.local_addr()?;
    let ads = ikada_xds::service(
        Arc::new(Ready {
            interner: Interner::default(),
        }),
        ikada_xds::Options::default(),
    );
    let options = listen::Options {
        liveness: None,
        rejections: None,
        is_grpc: false,
        name: "example",
        tls: Some(Arc::new(tls)),
        head: Duration::from_secs(600),
        timeouts: None,
        limiter: listen::ConnectionLimiter::new(budget, Some(budget)),
        limit_setting: "-",
        grace: Duration::from_secs(1),
    };
    tokio::spawn(listen::serve(
        listener,
        options,
        move |request| handle(ads.clone(), request),
        CancellationToken::new(),
    ));
    let before = resident();
    let mut child = Command::new(std::env::current_exe()?)
        .args(["connections", "client", &address.to_string(), stage, n])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut said = String::new();
    let mut out = std::io::BufReader::new(child.stdout.take().ok_or("no output")?);
    let said =
        tokio::task::spawn_blocking(move || out.read_line(&mut said).map(|_| said)).await??;
    let connected: u64 = said.trim().parse()?;
    // What was needed only to connect is given back by then.
    tokio::time::sleep(Duration::from_secs(15)).await;
    println!(
        "| {stage} | {connected} | {:.1} |",
        (resident() - before.min(resident())) as f64 / connected.max(1) as f64
    );
    drop(child.stdin.take());
    child.wait()?;
    Ok(())
}

async fn handle(ads: Ads<Ready>, request: hyper::Request<Incoming>) -> listen::Reply {
    match ads.oneshot(request).await {
        Ok(r) => r.map(|b| b.map_err(Into::into).boxed_unsync()),
        Err(never) => match never {},
    }
}

/// Takes any server.
#[derive(Debug)]
struct Any;

impl ServerCertVerifier for Any {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        Ok(ServerCertVerified::assertion())
    }
    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        Ok(HandshakeSignatureValid::assertion())
    }
    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        Ok(HandshakeSignatureValid::assertion())
    }
    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![
            SignatureScheme::ECDSA_NISTP256_SHA256,
            SignatureScheme::RSA_PSS_SHA256,
        ]
    }
}

async fn clients(args: &[String]) -> Result<(), Failure> {
    listen::connection_budget();
    let [_, address, stage, n] = args else {
        return Err("arguments".into());
    };
    let address: SocketAddr = address.parse()?;
    let n: usize = n.parse()?;
    let mut config = ClientConfig::builder()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Any))
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let tls = TlsConnector::from(Arc::new(config));
    let at_a_time = Arc::new(Semaphore::new(64));
    let mut tasks = Vec::new();
    for i in 0..n {
        let tls = tls.clone();
        let stage = stage.clone();
        let at_a_time = at_a_time.clone();
        tasks.push(tokio::spawn(async move {
            let _permit = at_a_time.acquire().await?;
            client(i, address, &stage, tls).await
        }));
    }
    let mut kept = Vec::new();
    for t in tasks {
        kept.push(t.await??);
    }
    println!("{}", kept.len());
    std::io::stdout().flush()?;
    tokio::task::spawn_blocking(|| std::io::stdin().lines().count()).await?;
    Ok(())
}

async fn client(
    i: usize,
    address: SocketAddr,
    stage: &str,
    tls: TlsConnector,
) -> Result<Box<dyn std::any::Any + Send>, Failure> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(SocketAddr::from(([127, 0, 0, 2 + (i % 100) as u8], 0)))?;
    let tcp: TcpStream = socket.connect(address).await?;
    if stage == "tcp" {
        return Ok(Box::new(tcp));
    }
    let io = tls.connect(ServerName::try_from("localhost")?, tcp).await?;
    if stage == "tls" {
        return Ok(Box::new(io));
    }
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(io)).await?;
    let task = tokio::spawn(connection);
    if stage == "h2" {
        // A round trip, so that the other side is there.
        let request = hyper::Request::post("https://localhost/other").body(
            http_body_util::Empty::<Bytes>::new()
                .map_err(|e| match e {})
                .boxed(),
        )?;
        sender
            .send_request(request)
            .await?
            .into_body()
            .collect()
            .await?;
        return Ok(Box::new((sender, task)));
    }
    let (tx, mut rx) = tokio::sync::mpsc::unbounded_channel::<Bytes>();
    let body = StreamBody::new(futures_stream(move |cx| {
        rx.poll_recv(cx)
            .map(|o| o.map(|b| Ok::<_, Infallible>(Frame::data(b))))
    }));
    let path = format!(
        "https://localhost{}/DeltaAggregatedResources",
        ikada_xds::PATH
    );
    let request = hyper::Request::post(path)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(BodyExt::boxed(body))?;
    let node = Some(Node {
        id: format!("default.proxy-{i}"),
        user_agent_name: "x".repeat(3000),
        ..Default::default()
    });
    for (at, url) in [type_url::CLUSTER, type_url::LISTENER, type_url::ENDPOINTS]
        .into_iter()
        .enumerate()
    {
        let names = if at == 2 {
            (0..20)
                .map(|i| format!("outbound-of-some-service-with-a-name-{i}"))
                .collect()
        } else {
            vec![]
        };
        let node = node.clone().filter(|_| at == 0);
        tx.send(message(&DeltaDiscoveryRequest {
            node,
            type_url: url.into(),
            resource_names_subscribe: names,
            ..Default::default()
        }))?;
    }
    let mut answers = sender.send_request(request).await?.into_body();
    let mut buffer = BytesMut::new();
    let mut types = 0;
    while types < 3 {
        let frame = answers.frame().await.ok_or("the stream ended")??;
        buffer.extend_from_slice(frame.data_ref().ok_or("trailers")?);
        while let Some((p, _)) = buffer.split_first_chunk::<5>() {
            let len = u32::from_be_bytes([p[1], p[2], p[3], p[4]]) as usize;
            if buffer.len() < 5 + len {
                break;
            }
            buffer.advance(5);
            let r = DeltaDiscoveryResponse::decode(buffer.split_to(len).freeze())?;
            tx.send(message(&DeltaDiscoveryRequest {
                type_url: r.type_url,
                response_nonce: r.nonce,
                ..Default::default()
            }))?;
            types += 1;
        }
    }
    Ok(Box::new((sender, task, tx, answers)))
}

fn message(m: &impl Message) -> Bytes {
    let body = m.encode_to_vec();
    let mut out = vec![0];
    out.extend_from_slice(&(body.len() as u32).to_be_bytes());
    out.extend_from_slice(&body);
    out.into()
}

fn futures_stream<T>(
    f: impl FnMut(&mut std::task::Context<'_>) -> std::task::Poll<Option<T>>,
) -> impl tokio_stream::Stream<Item = T> {
    struct S<F>(F);
    impl<F> Unpin for S<F> {}
    impl<T, F: FnMut(&mut std::task::Context<'_>) -> std::task::Poll<Option<T>>>
        tokio_stream::Stream for S<F>
    {
        type Item = T;
        fn poll_next(
            mut self: std::pin::Pin<&mut Self>,
            cx: &mut std::task::Context<'_>,
        ) -> std::task::Poll<Option<T>> {
            (self.0)(cx)
        }
    }
    S(f)
}
