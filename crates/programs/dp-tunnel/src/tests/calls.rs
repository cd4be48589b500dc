//! What a call sees of a tunnel that works.

use super::{fixture::*, wire::Wire};
use crate::context::MIN_IDLE;
use futures::future::join_all;
use ikada_model::tunnel::LinkState;
use ikada_net::proxy::Proxies;
use std::time::Duration;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

fn payload() -> Vec<u8> {
    let block: Vec<u8> = (0..251).collect();
    block.repeat(24_000)
}

async fn assert_sends_all(from: &mut TcpStream, to: &mut TcpStream) {
    let payload = payload();
    let mut received = Vec::new();
    let send = async {
        from.write_all(&payload).await?;
        from.shutdown().await
    };
    soon(async { tokio::try_join!(send, to.read_to_end(&mut received)) })
        .await
        .unwrap();
    assert!(received == payload);
}

/// Writes until every buffer on the way is full. Returns the number of bytes.
async fn fill(stream: &mut TcpStream) -> usize {
    let chunk = vec![0; 1 << 20];
    let mut total = 0;
    while let Ok(written) = timeout(Duration::from_millis(300), stream.write(&chunk)).await {
        total += written.unwrap();
        assert!(total < 256 << 20, "the tunnel buffers without bound");
    }
    total
}

#[tokio::test]
async fn a_server_answers_in_full_after_the_clients_half_close() {
    let (cloud, site) = cloud_and_site().await;
    let (mut client, mut server) = connect(&cloud, &site).await;

    assert_sends_all(&mut client, &mut server).await;
    assert_sends_all(&mut server, &mut client).await;
}

#[tokio::test]
async fn a_client_sends_in_full_after_the_servers_half_close() {
    let (cloud, site) = cloud_and_site().await;
    let (mut client, mut server) = connect(&cloud, &site).await;

    assert_sends_all(&mut server, &mut client).await;
    assert_sends_all(&mut client, &mut server).await;
}

#[tokio::test]
async fn a_reset_passes_in_both_directions() {
    let (cloud, site) = cloud_and_site().await;

    let (client, mut server) = connect(&cloud, &site).await;
    reset(client);
    assert_reset(&mut server).await;

    let (mut client, server) = connect(&cloud, &site).await;
    reset(server);
    assert_reset(&mut client).await;
}

#[tokio::test]
async fn a_reset_passes_after_a_half_close() {
    let (cloud, site) = cloud_and_site().await;
    let (mut client, mut server) = connect(&cloud, &site).await;
    client.shutdown().await.unwrap();
    assert_eq!(soon(server.read(&mut [0])).await.unwrap(), 0);

    reset(client);

    until(|| server.take_error().unwrap().is_some()).await;
}

#[tokio::test]
async fn a_tunnel_that_is_cut_off_resets_both_ends() {
    let (mut cloud, site) = cloud_and_site().await;
    let (mut client, mut server) = connect(&cloud, &site).await;

    cloud.wire = Wire::to(cloud.config.tunnel_socket.clone()).await;

    assert_reset(&mut client).await;
    assert_reset(&mut server).await;
}

#[tokio::test]
async fn a_blocked_call_delays_no_other_and_loses_nothing() {
    let (cloud, site) = cloud_and_site().await;
    let (mut slow_client, mut slow_server) = connect(&cloud, &site).await;
    let written = fill(&mut slow_server).await;
    drop(slow_server);

    let (mut client, mut server) = connect(&cloud, &site).await;
    assert_passes(&mut server, &mut client).await;

    let mut received = Vec::new();
    soon(slow_client.read_to_end(&mut received)).await.unwrap();
    assert_eq!(received.len(), written);
}

#[tokio::test]
#[ignore = "long"]
async fn calls_that_are_idle_or_blocked_outlast_the_limit_of_silence() {
    let (cloud, site) = cloud_and_site().await;
    let (mut idle_client, mut idle_server) = connect(&cloud, &site).await;
    let (mut client, mut server) = connect(&cloud, &site).await;
    client.shutdown().await.unwrap();
    let written = fill(&mut server).await;

    tokio::time::sleep(Duration::from_secs(45)).await;

    assert_passes(&mut idle_client, &mut idle_server).await;
    server.shutdown().await.unwrap();
    assert_eq!(
        soon(client.read_to_end(&mut Vec::new())).await.unwrap(),
        written
    );
}

#[tokio::test]
async fn the_pool_grows_for_a_burst_of_calls() {
    let (cloud, site) = cloud_and_site().await;
    let _echo = site.echo();

    let mut clients = join_all((0..40).map(|_| cloud.call("site"))).await;
    join_all(clients.iter_mut().map(assert_echoes)).await;

    until(|| cloud.wire.open() > clients.len() + MIN_IDLE).await;
}

#[tokio::test]
#[ignore = "long"]
async fn the_pool_shrinks_after_a_burst() {
    let (cloud, site) = cloud_and_site().await;
    let _echo = site.echo();

    let mut clients = join_all((0..16).map(|_| cloud.call("site"))).await;
    join_all(clients.iter_mut().map(assert_echoes)).await;
    until(|| cloud.wire.open() > clients.len() + MIN_IDLE).await;
    drop(clients);

    until(|| cloud.wire.open() == MIN_IDLE).await;
}

#[tokio::test]
async fn calls_are_spread_over_the_ingresses_of_a_zone() {
    let (mut cloud, first) = cloud_and_site().await;
    let mut second = Ingress::new("site").await;
    second.join(&mut cloud);

    let mut is_used = [false; 2];
    soon(async {
        for byte in (0..=u8::MAX).cycle() {
            let mut client = cloud.call("site").await;
            client.write_u8(byte).await.unwrap();
            tokio::select! {
                _ = first.accept(byte) => is_used[0] = true,
                _ = second.accept(byte) => is_used[1] = true,
            }
            if is_used == [true; 2] {
                break;
            }
        }
    })
    .await;
}

#[tokio::test]
async fn a_closed_zone_calls_another_through_an_open_one() {
    let (mut cloud, site) = cloud_and_site().await;
    let mut shop = Ingress::new("shop").await;
    shop.join(&mut cloud);
    shop.list_zone("site", None);
    shop.reaches(LinkState::Up).await;
    cloud.reaches(LinkState::Up).await;

    let (mut client, mut server) = connect(&shop, &site).await;
    assert_sends_all(&mut client, &mut server).await;
    assert_sends_all(&mut server, &mut client).await;

    let (mut client, server) = connect(&shop, &site).await;
    reset(server);
    assert_reset(&mut client).await;
}

async fn site_behind_proxy(cloud: &mut Ingress, password: &str) -> Ingress {
    let url = format!("http://user:{password}@{}", cloud.wire.address);
    let proxies = Proxies::new(|name| (name == "HTTPS_PROXY").then(|| url.clone()));
    let mut site = Ingress::with("site", limits(), proxies).await;
    cloud.list_zone("site", Some(&site.key));
    site.change_plan(|plan| {
        plan.is_closed = true;
        plan.open_ingresses.push(ikada_model::tunnel::OpenIngress {
            zone: "cloud".to_owned(),
            key: cloud.key.clone(),
            host: "open.test".to_owned(),
            port: 443,
        });
    });
    site
}

#[tokio::test]
async fn tunnels_pass_an_http_proxy_and_the_report_names_it() {
    let mut cloud = Ingress::new("cloud").await;
    let site = site_behind_proxy(&mut cloud, "secret").await;

    let (mut client, mut server) = connect(&cloud, &site).await;
    assert_passes(&mut server, &mut client).await;

    let detail = format!(
        "through the proxy http://{} (HTTPS_PROXY)",
        cloud.wire.address
    );
    until(|| site.report().links.iter().any(|link| link.detail == detail)).await;
}

#[tokio::test]
async fn a_proxy_that_denies_the_tunnel_is_reported_with_its_status() {
    let mut cloud = Ingress::new("cloud").await;
    let site = site_behind_proxy(&mut cloud, "mistyped").await;

    site.reaches(LinkState::ProxyFailed).await;

    until(|| site.report().links[0].detail.contains("status 407")).await;
    assert!(!format!("{:?}", site.process.reports()).contains("mistyped"));
}
