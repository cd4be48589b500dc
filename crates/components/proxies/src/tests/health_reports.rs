//! What the reports of a health discovery stream, and their absence, do to a Dataplane.

use super::*;
use envoy_types::pb::envoy::{
    config::core::v3::{HealthStatus, Node},
    service::health::v3::{
        ClusterEndpointsHealth, EndpointHealth, EndpointHealthResponse, HealthCheckRequest,
        HealthCheckRequestOrEndpointHealthResponse, LocalityEndpointsHealth,
        health_check_request_or_endpoint_health_response::RequestType,
        health_discovery_service_client::HealthDiscoveryServiceClient,
    },
};
use ikada_message::message;
use ikada_model::{
    Dataplane,
    dataplane::InboundAvailability::{self, LastResort, Ready, TakenOut},
    labels::{BY_WATCH, FAILING, NOT_READY, SUSPECTED},
};
use ikada_xds::PeerAddr;
use tokio::{sync::mpsc, time::sleep};
use tokio_stream::{StreamExt, wrappers::ReceiverStream};

type CheckResult = (&'static str, HealthStatus);
const READY: CheckResult = ("kuma:envoy:admin", HealthStatus::Healthy);
const UNREADY: CheckResult = ("kuma:envoy:admin", HealthStatus::Unhealthy);
const WATCHING: CheckResult = ("kuma:readiness", HealthStatus::Healthy);
const DRAINING: CheckResult = ("kuma:readiness", HealthStatus::Unhealthy);
const CALLS_FAIL: CheckResult = ("system_probe_answers", HealthStatus::Unhealthy);
const PROBE_FAILS: CheckResult = ("localhost:80", HealthStatus::Unhealthy);

fn cluster_health(&(cluster, status): &CheckResult) -> ClusterEndpointsHealth {
    let endpoints_health = vec![message!(EndpointHealth {
        health_status: status as i32,
    })];
    message!(ClusterEndpointsHealth {
        cluster_name: cluster.to_owned(),
        locality_endpoints_health: vec![message!(LocalityEndpointsHealth { endpoints_health })],
    })
}

struct ReportingProxy {
    requests: mpsc::Sender<RequestType>,
    _session: session::ProxySession,
}

impl ReportingProxy {
    async fn connect(bench: &Bench, name: &str) -> ReportingProxy {
        Self::connect_from(bench, name, "127.0.0.1:4000").await
    }

    async fn connect_from(bench: &Bench, name: &str, peer: &str) -> ReportingProxy {
        let session = bench.connect(name).await;
        let (requests, receiver) = mpsc::channel(8);
        let first = RequestType::HealthCheckRequest(message!(HealthCheckRequest {
            node: Some(message!(Node {
                id: format!("default.{name}"),
            })),
        }));
        requests.send(first).await.unwrap();

        let stream = ReceiverStream::new(receiver).map(|request| {
            message!(HealthCheckRequestOrEndpointHealthResponse {
                request_type: Some(request),
            })
        });
        let mut request = tonic::Request::new(stream);
        request
            .extensions_mut()
            .insert(PeerAddr(peer.parse().unwrap()));
        let service = crate::health::service(bench.proxies.clone());
        let mut client = HealthDiscoveryServiceClient::new(service);
        let mut answers = client
            .stream_health_check(request)
            .await
            .unwrap()
            .into_inner();
        tokio::spawn(async move { while let Ok(Some(_)) = answers.message().await {} });
        ReportingProxy {
            requests,
            _session: session,
        }
    }

    /// Sends this report every second.
    async fn report(&self, seconds: u32, checks: &[CheckResult]) {
        for _ in 0..seconds {
            let report = RequestType::EndpointHealthResponse(message!(EndpointHealthResponse {
                cluster_endpoints_health: checks.iter().map(cluster_health).collect(),
            }));
            self.requests.send(report).await.unwrap();
            sleep(Duration::from_secs(1)).await;
        }
    }
}

async fn start() -> (Bench, ReportingProxy) {
    let bench = Bench::new(Duration::from_secs(3600)).await;
    bench.mesh(json!({})).await;
    tokio::spawn(bench.proxies.clone().run_health(CancellationToken::new()));
    let web = ReportingProxy::connect(&bench, "web").await;
    (bench, web)
}

fn availability(bench: &Bench, name: &str) -> InboundAvailability {
    let stored = bench.dataplane(name).unwrap();
    stored.view::<Dataplane>().unwrap().networking.inbound[0].availability(&stored.labels)
}

#[tokio::test(start_paused = true)]
async fn a_starting_envoy_stays_in_service_however_often_it_reports() {
    let (bench, web) = start().await;

    web.report(6, &[UNREADY]).await;
    assert_eq!(availability(&bench, "web"), Ready);

    web.report(6, &[UNREADY]).await;
    assert_eq!(availability(&bench, "web"), TakenOut);
}

#[tokio::test(start_paused = true)]
async fn only_the_watch_leaves_a_last_resort() {
    let (bench, web) = start().await;
    for (checks, expected) in [
        (vec![UNREADY, DRAINING], TakenOut),
        (vec![READY, WATCHING], Ready),
        (vec![UNREADY, WATCHING], LastResort),
        (vec![UNREADY, DRAINING], TakenOut),
        (vec![UNREADY, WATCHING], LastResort),
        (vec![UNREADY, WATCHING, PROBE_FAILS], TakenOut),
        (vec![READY], Ready),
        (vec![UNREADY], TakenOut),
    ] {
        web.report(2, &checks).await;
        assert_eq!(availability(&bench, "web"), expected, "{checks:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_last_resort_stays_one_until_its_proxy_restarts() {
    let (bench, web) = start().await;
    web.report(12, &[UNREADY, WATCHING, CALLS_FAIL]).await;

    drop(web);
    let metadata = json!({
        "dataplane.type": "dataplane",
        "dataplane.resource": resource("web").to_string(),
    });
    let session = bench
        .connect_as(&bench.proxies, "web", &metadata, true)
        .await;
    assert_eq!(availability(&bench, "web"), LastResort);
    assert_eq!(
        bench.dataplane("web").unwrap().label(NOT_READY),
        Some(FAILING)
    );

    drop(session);
    let _session = bench.connect("web").await;
    assert_eq!(availability(&bench, "web"), Ready);
}

#[tokio::test(start_paused = true)]
async fn failing_calls_are_a_suspicion_and_a_lasting_stop_is_none() {
    let (bench, web) = start().await;
    web.report(1, &[READY, WATCHING]).await;
    for (seconds, checks, reason, suspected) in [
        (20, vec![UNREADY, WATCHING], BY_WATCH, None),
        (13, vec![UNREADY, WATCHING], FAILING, None),
        (
            3,
            vec![UNREADY, WATCHING, CALLS_FAIL],
            FAILING,
            Some("true"),
        ),
        (3, vec![UNREADY, WATCHING], BY_WATCH, None),
    ] {
        web.report(seconds, &checks).await;

        let stored = bench.dataplane("web").unwrap();
        assert_eq!(stored.label(NOT_READY), Some(reason));
        assert_eq!(stored.label(SUSPECTED), suspected);
    }
}

#[tokio::test(start_paused = true)]
async fn silence_behind_a_load_balancer_counts_only_while_it_passes_other_reports() {
    let (bench, web) = start().await;
    let far = ReportingProxy::connect_from(&bench, "far", "192.0.2.9:1").await;
    far.report(1, &[READY]).await;

    web.report(60, &[READY]).await;
    assert_eq!(availability(&bench, "far"), Ready);

    let other = ReportingProxy::connect_from(&bench, "other", "192.0.2.9:2").await;
    other.report(5, &[READY]).await;
    assert_eq!(availability(&bench, "far"), LastResort);
}

#[tokio::test(start_paused = true)]
async fn a_proxy_that_alone_sends_no_reports_is_a_last_resort() {
    let (bench, web) = start().await;
    let other = ReportingProxy::connect(&bench, "other").await;
    web.report(1, &[READY]).await;
    other.report(1, &[READY]).await;

    sleep(Duration::from_secs(60)).await;
    assert_eq!(availability(&bench, "web"), Ready);
    assert_eq!(availability(&bench, "other"), Ready);

    other.report(20, &[READY]).await;
    assert_eq!(availability(&bench, "web"), LastResort);
    assert!(bench.dataplane("web").unwrap().label(SUSPECTED).is_some());

    web.report(2, &[READY]).await;
    assert_eq!(availability(&bench, "web"), Ready);

    web.report(2, &[UNREADY, DRAINING]).await;
    other.report(60, &[READY]).await;
    assert_eq!(availability(&bench, "web"), TakenOut);
}
