//! Peers that are unknown, or want more than their share.

use super::fixture::*;
use crate::{
    context::{Limits, MIN_IDLE},
    identity::Identity,
    message::{Message, Rejection},
    transport::{Socket, Transport},
};
use futures::future::join_all;
use ikada_model::tunnel::{LinkState, alpn_protocol};
use ikada_net::proxy::Proxies;
use std::sync::Arc;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
};
use tokio_rustls::TlsConnector;

fn offer(zone: &str) -> Message {
    Message::Offer {
        zone: zone.to_owned(),
    }
}

fn relay(zone: &str, target: &str) -> Message {
    Message::Relay {
        zone: zone.to_owned(),
        target: target.to_owned(),
    }
}

async fn open_socket(open: &Ingress) -> UnixStream {
    UnixStream::connect(&open.config.tunnel_socket)
        .await
        .unwrap()
}

async fn assert_closed(stream: &mut UnixStream) {
    soon(stream.read_to_end(&mut Vec::new())).await.ok();
}

#[tokio::test]
async fn a_key_counts_only_for_the_zone_that_lists_it() {
    let (mut cloud, _site) = cloud_and_site().await;
    let shop = Ingress::new("shop").await;
    cloud.list_zone("shop", Some(&shop.key));
    cloud.port("shop").await;

    for greeting in [offer("site"), offer("unknown"), relay("site", "shop")] {
        let (_, answer) = shop.greet(&cloud, greeting).await;
        assert_eq!(answer, Message::Reject(Rejection::UnknownKey));
    }
}

#[tokio::test]
async fn a_zone_that_publishes_anothers_key_gets_none_of_its_tunnels() {
    let (mut cloud, site) = cloud_and_site().await;
    cloud.list_zone("copy", Some(&site.key));
    cloud.port("copy").await;

    connect(&cloud, &site).await;

    let links = cloud.report().links;
    assert_eq!(links[0].zone, "copy");
    assert_eq!(links[0].state, LinkState::Absent);
}

#[tokio::test]
async fn a_dialler_accepts_only_the_key_in_its_plan() {
    let (cloud, site) = cloud_and_site().await;
    let identity = Identity::load_or_create(&site.config.key_file).unwrap();
    let mut config = (**identity.connector(&site.key).unwrap().config()).clone();
    config.alpn_protocols = vec![alpn_protocol(&cloud.key).into_bytes()];
    let connector = TlsConnector::from(Arc::new(config));

    let transport = Transport::new(Socket::Unix(open_socket(&cloud).await));
    let handshake = connector.connect("open.test".try_into().unwrap(), transport);

    assert!(soon(handshake).await.is_err());
}

#[tokio::test]
async fn a_relay_leads_only_to_another_closed_zone() {
    let (cloud, site) = cloud_and_site().await;
    cloud.port("site").await;

    for target in ["site", "cloud", "127.0.0.1:22"] {
        let (_, answer) = site.greet(&cloud, relay("site", target)).await;
        assert_eq!(answer, Message::Reject(Rejection::NoTunnel));
    }
}

#[tokio::test]
async fn garbage_is_refused() {
    let (cloud, site) = cloud_and_site().await;
    let mut endless_hello = vec![22, 3, 1, 0x40, 0, 1, 0, 0xff, 0];
    endless_hello.resize(0x4005, 0);

    for garbage in [
        b"GET / HTTP/1.1\r\n\r\n".to_vec(),
        vec![0xff; 4096],
        endless_hello,
    ] {
        let mut stream = open_socket(&cloud).await;
        stream.write_all(&garbage).await.ok();
        assert_closed(&mut stream).await;
    }

    connect(&cloud, &site).await;
}

#[tokio::test]
async fn a_replayed_handshake_gets_no_tunnel() {
    let (cloud, site) = cloud_and_site().await;
    cloud.reaches(LinkState::Up).await;
    let recording = cloud.wire.state.recording.lock().clone();

    let mut stream = open_socket(&cloud).await;
    stream.write_all(&recording).await.unwrap();

    // It would be the newest tunnel, and get the call.
    assert_closed(&mut stream).await;
    connect(&cloud, &site).await;
}

#[tokio::test]
async fn a_message_out_of_place_ends_the_tunnel() {
    let (cloud, site) = cloud_and_site().await;
    cloud.port("site").await;
    let (mut tunnel, _) = site.greet(&cloud, offer("site")).await;

    tunnel.send(&Message::Claim { waiting: 0 }).unwrap();

    soon(tunnel.receive()).await.unwrap_err();
}

#[tokio::test]
async fn a_flood_of_handshakes_displaces_the_oldest_and_keeps_no_ingress_out() {
    let limits = Limits {
        handshakes: 8,
        ..limits()
    };
    let mut cloud = Ingress::with("cloud", limits, Proxies::default()).await;
    let mut site = Ingress::new("site").await;
    cloud.list_zone("site", Some(&site.key));

    let mut flood = Vec::new();
    for _ in 0..100 {
        flood.push(open_socket(&cloud).await);
    }
    // Unlike the timeout, the limit has closed them before any later connection is answered.
    site.greet(&cloud, offer("site")).await;
    for stream in flood.drain(..92) {
        let read = std::io::Read::read(&mut stream.into_std().unwrap(), &mut [0]);
        assert_eq!(read.unwrap(), 0);
    }

    site.dial(&cloud, cloud.wire.address);
    connect(&cloud, &site).await;
}

#[tokio::test]
async fn too_many_idle_tunnels_displace_only_their_own() {
    let limits = Limits {
        spare_tunnels: 4,
        ..limits()
    };
    let mut cloud = Ingress::with("cloud", limits, Proxies::default()).await;
    let greedy = Ingress::new("greedy").await;
    cloud.list_zone("greedy", Some(&greedy.key));
    cloud.port("greedy").await;

    let mut greeted = Vec::new();
    for _ in 0..MIN_IDLE + 4 {
        greeted.push(greedy.greet(&cloud, offer("greedy")).await);
    }

    assert_eq!(
        greeted.last().unwrap().1,
        Message::Welcome { is_crowded: true }
    );
    soon(greeted[0].0.receive()).await.unwrap_err();
    let mut site = Ingress::new("site").await;
    site.join(&mut cloud);
    connect(&cloud, &site).await;
}

/// An open ingress with room for this many calls, and two closed ones.
async fn small_cloud(calls: usize) -> [Ingress; 3] {
    let limits = Limits { calls, ..limits() };
    let mut cloud = Ingress::with("cloud", limits, Proxies::default()).await;
    let mut site = Ingress::new("site").await;
    let mut shop = Ingress::new("shop").await;
    site.join(&mut cloud);
    shop.join(&mut cloud);
    cloud.reaches(LinkState::Up).await;
    [cloud, site, shop]
}

#[tokio::test]
async fn a_zone_with_all_its_calls_leaves_room_for_another() {
    let [cloud, site, shop] = small_cloud(4).await;
    let _echo = site.echo();
    let mut clients = join_all((0..3).map(|_| cloud.call("site"))).await;
    join_all(clients.iter_mut().map(assert_echoes)).await;

    soon(async {
        while !cloud
            .report()
            .links
            .iter()
            .any(|link| link.state == LinkState::Full)
        {
            assert_call_is_reset(&cloud, "site").await;
            tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        }
    })
    .await;

    connect(&cloud, &shop).await;
}

#[tokio::test]
async fn relayed_calls_cannot_fill_the_share_of_their_target() {
    let [cloud, site, shop] = small_cloud(8).await;
    let _echo = site.echo();

    let relayed = join_all((0..3).map(|_| shop.greet(&cloud, relay("shop", "site")))).await;
    let (_, answer) = shop.greet(&cloud, relay("shop", "site")).await;

    assert!(relayed.iter().all(|(_, answer)| *answer == Message::Accept));
    assert_eq!(answer, Message::Reject(Rejection::Full));
    assert_echoes(&mut cloud.call("site").await).await;
}

#[test]
fn one_zone_can_have_ten_thousand_calls_under_the_units_limit_of_files() {
    assert!(Limits::for_open_files(200_000).relays_of_zone() >= 10_000);
}
