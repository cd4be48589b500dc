//! The first report of a health discovery stream.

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

fn report(&(cluster, status): &(&str, HealthStatus)) -> RequestType {
    let endpoints_health = vec![EndpointHealth {
        health_status: status as i32,
        ..Default::default()
    }];
    let locality_endpoints_health = vec![LocalityEndpointsHealth {
        endpoints_health,
        ..Default::default()
    }];
    let cluster_endpoints_health = vec![ClusterEndpointsHealth {
        cluster_name: cluster.to_owned(),
        locality_endpoints_health,
    }];
    RequestType::EndpointHealthResponse(EndpointHealthResponse {
        cluster_endpoints_health,
        ..Default::default()
    })
}

/// A stream with these reports, to its end.
async fn tell(b: &Bench, name: &str, reports: &[(&str, HealthStatus)]) {
    let node = Some(Node {
        id: format!("default.{name}"),
        ..Default::default()
    });
    let all = [RequestType::HealthCheckRequest(HealthCheckRequest {
        node,
        ..Default::default()
    })]
    .into_iter()
    .chain(reports.iter().map(report));
    let requests: Vec<_> = all
        .map(|request| HealthCheckRequestOrEndpointHealthResponse {
            request_type: Some(request),
        })
        .collect();
    let mut client = HealthDiscoveryServiceClient::new(crate::health::service(b.proxies.clone()));
    let mut answers = client
        .stream_health_check(tokio_stream::iter(requests))
        .await
        .unwrap()
        .into_inner();
    while answers.message().await.unwrap().is_some() {}
}

#[tokio::test]
async fn only_a_first_report_that_envoy_is_not_ready_is_passed_over() {
    let b = Bench::new(Duration::from_secs(3600)).await;
    b.mesh(json!({})).await;
    let [ready, unready] =
        [HealthStatus::Healthy, HealthStatus::Unhealthy].map(|status| ("kuma:envoy:admin", status));
    let cases = [
        ("starting", vec![unready], false),
        ("stuck", vec![unready, unready], true),
        ("draining", vec![ready, unready], true),
        (
            "without-app",
            vec![("localhost:80", HealthStatus::Unhealthy)],
            true,
        ),
    ];
    let mut sessions = Vec::new();
    for (name, reports, _) in &cases {
        sessions.push(b.connect(name).await);
        tell(&b, name, reports).await;
    }
    // All that was found is written at once.
    let stop = CancellationToken::new();
    tokio::spawn(b.proxies.clone().run_health(stop.clone()));
    let is_out = |name: &str| b.dataplane(name).unwrap().spec.text().contains("NotReady");
    eventually("states are written", LIMIT, || is_out("stuck")).await;
    for (name, _, out) in cases {
        assert_eq!(is_out(name), out, "{name}");
    }
    stop.cancel();
}
