//! A forwarder before TLS servers whose state the test sets.

use super::*;
use crate::control_plane::{StreamForwarder, forwarder::body};
use futures::{StreamExt, stream};
use http::{Request, Response};
use http_body_util::{BodyExt, StreamBody};
use hyper::{
    body::{Frame, Incoming},
    server::conn::http2,
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use ikada_dp_common::grpc::Body;
use ikada_enroll::check_in::{NodeState, REVISION_HEADER, STATE_HEADER};
use ikada_pki::{certificates_der, private_key_der, self_signed_server};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

const XDS: &str = "/AggregatedDiscoveryService";
const HEALTH: &str = "/HealthDiscoveryService";
const LIMIT: Duration = Duration::from_secs(60);

/// Two nodes, which a load balancer takes in turn.
struct Cluster {
    states: [NodeState; 2],
    dials: usize,
}

/// Names the node, repeats the sidecar's revision, and keeps a stream open after one message.
fn answer(node: usize, state: NodeState, request: &Request<Incoming>) -> Response<Body> {
    let mut response = Response::builder()
        .header(STATE_HEADER, state.header())
        .header("node", node);
    if let Some(revision) = request.headers().get(REVISION_HEADER) {
        response = response.header(REVISION_HEADER, revision);
    }
    if ![XDS, HEALTH].contains(&request.uri().path()) {
        return response.body(body(Vec::new())).unwrap();
    }
    let frames = stream::iter([Ok(Frame::data("message".into()))]).chain(stream::pending());
    response.body(Body::new(StreamBody::new(frames))).unwrap()
}

async fn start(states: [(bool, u64); 2]) -> (Arc<StreamForwarder>, Arc<Mutex<Cluster>>) {
    let states = states.map(|(is_fit, revision)| NodeState { is_fit, revision });
    let cluster = Arc::new(Mutex::new(Cluster { states, dials: 0 }));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();

    let now = std::time::SystemTime::now();
    let pair = self_signed_server(&["localhost".to_owned()], &[address.ip()], now).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(
            certificates_der(&pair.cert_pem).unwrap(),
            private_key_der(&pair.key_pem).unwrap(),
        );
    tokio::spawn(balance(
        listener,
        Arc::new(config.unwrap()).into(),
        cluster.clone(),
    ));

    let nodes = Nodes::fixed(vec![format!("https://{address}")]);
    let forwarder =
        Arc::new(StreamForwarder::new(nodes, None, Arc::default(), &pair.cert_pem).unwrap());
    let running = forwarder.clone();
    tokio::spawn(async move { running.keep_connected().await });
    (forwarder, cluster)
}

async fn balance(listener: TcpListener, tls: TlsAcceptor, cluster: Arc<Mutex<Cluster>>) {
    for node in [0, 1].into_iter().cycle() {
        let Ok(stream) = tls.accept(listener.accept().await.unwrap().0).await else {
            continue;
        };
        cluster.lock().dials += 1;
        let cluster = cluster.clone();
        let service = service_fn(move |request| {
            let state = cluster.lock().states[node];
            std::future::ready(Ok::<_, !>(answer(node, state, &request)))
        });
        let server = http2::Builder::new(TokioExecutor::new());
        tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
    }
}

async fn open(forwarder: &StreamForwarder, path: &str) -> Response<Body> {
    let request = Request::post(path).body(body(Vec::new())).unwrap();
    let mut response = forwarder.open(request).await.unwrap();
    response.body_mut().frame().await.unwrap().unwrap();
    response
}

#[tokio::test]
async fn a_sidecar_starts_on_the_fit_node_behind_a_balancer() {
    let (forwarder, _) = start([(false, 7), (true, 7)]).await;

    assert_eq!(open(&forwarder, XDS).await.headers()["node"], "1");
}

#[tokio::test]
async fn all_streams_stay_on_an_unfit_node_until_a_fit_one_has_caught_up() {
    let (forwarder, cluster) = start([(true, 7), (true, 6)]).await;
    let streams = [open(&forwarder, XDS).await, open(&forwarder, HEALTH).await];
    let first = forwarder.upstream.current().unwrap();

    cluster.lock().states[0].is_fit = false;
    forwarder.note_policies();
    let has_searched = async {
        while cluster.lock().dials < 3 {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(LIMIT, has_searched).await.unwrap();
    assert!(!first.is_closed());

    cluster.lock().states[1].revision = 8;
    for stream in streams {
        assert!(timeout(LIMIT, stream.into_body().collect()).await.is_ok());
    }
    let xds = open(&forwarder, XDS).await;
    assert_eq!(xds.headers()["node"], "1");
    assert_eq!(xds.headers()[REVISION_HEADER], "7");
    assert_eq!(open(&forwarder, HEALTH).await.headers()["node"], "1");
}
