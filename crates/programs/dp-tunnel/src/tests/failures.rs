//! Links that are slow, cut or forgotten, and ingresses that do not serve.

use super::{fixture::*, wire::Wire};
use crate::{
    WorkerOrder,
    call_stream::CallStream,
    context::{Limits, MIN_IDLE},
    listen::accept,
    message::{Message, Rejection},
    silence::TICK,
};
use futures::FutureExt;
use ikada_model::tunnel::LinkState;
use ikada_net::proxy::Proxies;
use nix::errno::Errno;
use std::{future::ready, net::SocketAddr, pin::pin, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream},
    time::sleep,
};

fn offer() -> Message {
    Message::Offer {
        zone: "site".to_owned(),
    }
}

/// An open ingress, and a closed one that is listed but dials only by hand.
async fn cloud_and_idle_site(limits: Limits) -> (Ingress, Ingress) {
    let mut cloud = Ingress::with("cloud", limits, Proxies::default()).await;
    let site = Ingress::new("site").await;
    cloud.list_zone("site", Some(&site.key));
    cloud.port("site").await;
    (cloud, site)
}

#[tokio::test]
async fn a_call_passes_right_after_a_nat_has_forgotten_the_tunnels() {
    let (cloud, site) = cloud_and_site().await;
    cloud.reaches(LinkState::Up).await;
    until(|| cloud.wire.open() >= MIN_IDLE).await;

    cloud.wire.forget_connections();

    let (mut client, mut server) = connect(&cloud, &site).await;
    assert_passes(&mut server, &mut client).await;
}

#[tokio::test]
async fn forgotten_tunnels_are_replaced_without_a_call() {
    let (cloud, _site) = cloud_and_site().await;
    until(|| cloud.wire.open() >= MIN_IDLE).await;

    cloud.wire.forget_connections();
    let dialled = cloud.wire.dialled();

    until(|| cloud.wire.dialled() >= dialled + MIN_IDLE).await;
}

#[tokio::test]
async fn a_link_that_turns_slow_carries_calls() {
    let (cloud, site) = cloud_and_site().await;
    cloud.reaches(LinkState::Up).await;

    *cloud.wire.state.delay.lock() = Duration::from_millis(400);

    let (mut client, mut server) = connect(&cloud, &site).await;
    assert_passes(&mut server, &mut client).await;
}

#[tokio::test]
async fn a_cut_link_is_reported_on_both_sides_and_recovers() {
    let (cloud, site) = cloud_and_site().await;
    cloud.reaches(LinkState::Up).await;
    site.reaches(LinkState::Up).await;

    cloud.wire.cut();
    cloud.reaches(LinkState::Absent).await;
    site.reaches(LinkState::Silent).await;

    cloud.wire.forget_connections();
    cloud.reaches(LinkState::Up).await;
    site.reaches(LinkState::Up).await;
}

#[tokio::test]
async fn an_unanswered_claim_is_hedged_and_gets_no_byte_of_the_call() {
    let (mut cloud, silent) = cloud_and_idle_site(limits()).await;
    let (mut tunnel, _) = silent.greet(&cloud, offer()).await;
    let mut client = cloud.call("site").await;
    client.write_u8(7).await.unwrap();
    assert!(matches!(
        soon(tunnel.receive()).await,
        Ok(Message::Claim { .. })
    ));

    let mut other = Ingress::new("site").await;
    other.join(&mut cloud);
    soon(other.accept(7)).await;

    let mut received = Vec::new();
    soon(tunnel.tls.read_to_end(&mut received))
        .await
        .unwrap_err();
    assert!(received.is_empty());
}

#[tokio::test]
async fn a_late_answer_still_gets_the_call() {
    let (cloud, site) = cloud_and_idle_site(limits()).await;
    let (mut late, _) = site.greet(&cloud, offer()).await;
    let mut client = cloud.call("site").await;
    client.write_u8(7).await.unwrap();
    soon(late.receive()).await.unwrap();
    let (mut hedge, _) = site.greet(&cloud, offer()).await;
    // Only a tunnel that was heard lately gets a second claim.
    soon(async {
        while hedge.send(&Message::Ping).is_ok() && hedge.receive().await.unwrap() == Message::Pong
        {
            sleep(Duration::from_millis(100)).await;
        }
    })
    .await;

    late.send(&Message::Accept).unwrap();

    assert_eq!(soon(CallStream::new(late).read_u8()).await.unwrap(), 7);
}

#[tokio::test]
async fn a_call_that_the_only_ingress_declines_is_reset() {
    let (cloud, site) = cloud_and_idle_site(limits()).await;
    let (mut tunnel, _) = site.greet(&cloud, offer()).await;
    let mut client = cloud.call("site").await;
    soon(tunnel.receive()).await.unwrap();

    tunnel
        .send(&Message::Reject(Rejection::NotServing))
        .unwrap();

    assert_reset(&mut client).await;
}

#[tokio::test]
async fn calls_to_a_zone_that_has_long_been_silent_do_not_wait_and_are_then_refused() {
    let limits = Limits {
        expectation: Duration::ZERO,
        ..limits()
    };
    let (cloud, _site) = cloud_and_idle_site(limits).await;

    // On a starved machine, the port refuses this one already.
    if let Ok(mut client) = TcpStream::connect(cloud.port("site").await).await {
        assert_reset(&mut client).await;
    }
    until_refusal_is(&cloud, "site", true).await;
}

#[tokio::test]
async fn a_port_that_has_refused_calls_takes_them_again_also_after_a_reload() {
    for is_reloaded in [false, true] {
        let mut cloud = Ingress::new("cloud").await;
        let mut site = Ingress::new("site").await;
        cloud.list_zone("site", None);
        until_refusal_is(&cloud, "site", true).await;
        let reports = cloud.process.reports().len();
        until(|| cloud.process.reports().len() > reports + 1).await;
        let stranger = TcpSocket::new_v4().unwrap();
        stranger.bind(cloud.port("site").await).unwrap_err();

        if is_reloaded {
            cloud.reload().await;
        }
        site.join(&mut cloud);

        until_refusal_is(&cloud, "site", false).await;
        connect(&cloud, &site).await;
    }
}

#[tokio::test]
async fn a_closed_ingress_refuses_calls_while_no_open_one_accepts_it() {
    let (mut cloud, site) = cloud_and_site().await;
    let mut shop = Ingress::new("shop").await;
    shop.dial(&cloud, cloud.wire.address);
    shop.list_zone("site", None);
    until_refusal_is(&shop, "site", true).await;

    cloud.list_zone("shop", Some(&shop.key));

    until_refusal_is(&shop, "site", false).await;
    connect(&shop, &site).await;
}

#[tokio::test]
async fn a_call_waits_only_so_long_for_a_zone_that_is_expected() {
    let limits = Limits {
        call_wait: Duration::from_millis(200),
        ..limits()
    };
    let (cloud, _site) = cloud_and_idle_site(limits).await;

    assert_call_is_reset(&cloud, "site").await;
}

#[tokio::test]
async fn an_ingress_offers_no_tunnel_while_its_envoy_refuses_calls() {
    let (cloud, mut site) = cloud_and_site().await;
    let stopped = TcpSocket::new_v4().unwrap();
    stopped
        .bind(SocketAddr::new(site.plan.listener.ip(), 0))
        .unwrap();
    site.change_plan(|plan| plan.listener = stopped.local_addr().unwrap());
    site.reaches(LinkState::Up).await;

    assert_call_is_reset(&cloud, "site").await;
    site.reaches(LinkState::NotServing).await;
    until(|| cloud.wire.open() == 0).await;

    site.envoy = stopped.listen(128).unwrap();
    connect(&cloud, &site).await;
}

#[tokio::test]
async fn a_draining_ingress_keeps_its_calls_and_leaves_new_ones_to_another() {
    let (mut cloud, draining) = cloud_and_site().await;
    let (mut client, mut server) = connect(&cloud, &draining).await;

    draining.process.order(WorkerOrder::Drain);
    draining.reaches(LinkState::NotServing).await;
    until(|| cloud.wire.open() == 1).await;

    let mut other = Ingress::new("site").await;
    other.join(&mut cloud);
    connect(&cloud, &other).await;
    assert_passes(&mut client, &mut server).await;
}

#[tokio::test]
async fn a_relayed_call_skips_open_ingresses_that_are_silent_or_have_no_tunnel() {
    let (mut cloud, site) = cloud_and_site().await;
    let mut silent = Ingress::new("cloud").await;
    let mut empty = Ingress::new("cloud").await;
    let mut shop = Ingress::new("shop").await;
    for open in [&mut silent, &mut empty, &mut cloud] {
        shop.join(open);
    }
    shop.list_zone("site", None);
    shop.reaches(LinkState::Up).await;
    cloud.reaches(LinkState::Up).await;

    silent.wire.cut();

    // The open ingresses take turns at being asked first.
    for _ in 0..3 {
        connect(&shop, &site).await;
    }
}

#[tokio::test]
async fn an_address_that_refuses_connections_is_reported() {
    let cloud = Ingress::new("cloud").await;
    let mut site = Ingress::new("site").await;
    let unused = TcpSocket::new_v4().unwrap();
    unused.bind("127.0.0.1:0".parse().unwrap()).unwrap();

    site.dial(&cloud, unused.local_addr().unwrap());

    site.reaches(LinkState::Refused).await;
}

#[tokio::test]
async fn another_program_at_the_address_is_reported() {
    let cloud = Ingress::new("cloud").await;
    let mut site = Ingress::new("site").await;
    let web = TcpListener::bind("127.0.0.1:0").await.unwrap();
    site.dial(&cloud, web.local_addr().unwrap());

    tokio::spawn(async move {
        while let Ok((mut stream, _)) = web.accept().await {
            stream
                .write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")
                .await
                .ok();
            stream.read_to_end(&mut Vec::new()).await.ok();
        }
    });

    site.reaches(LinkState::WrongPeer).await;
}

#[tokio::test]
async fn another_ingress_at_the_address_is_reported() {
    let cloud = Ingress::new("cloud").await;
    let mut other = Ingress::new("cloud").await;
    let mut site = Ingress::new("site").await;
    other.list_zone("site", Some(&site.key));
    let wire = Wire::to(other.config.tunnel_socket.clone()).await;

    site.dial(&cloud, wire.address);

    site.reaches(LinkState::WrongPeer).await;
}

#[tokio::test]
#[ignore = "long"]
async fn an_idle_tunnel_that_stays_silent_is_closed() {
    let (cloud, site) = cloud_and_idle_site(limits()).await;

    let (mut tunnel, _) = site.greet(&cloud, offer()).await;

    soon(tunnel.receive()).await.unwrap_err();
}

#[tokio::test]
async fn an_error_of_accept_is_followed_by_a_pause() {
    let mut results = vec![Ok(((), ()))];
    results.extend((0..4).map(|_| Err(Errno::EMFILE.into())));

    let mut accepting = pin!(accept(|| ready(results.pop().unwrap())));

    assert!(accepting.as_mut().now_or_never().is_none());
    soon(accepting).await;
}

#[tokio::test]
#[ignore = "long"]
async fn calls_whose_tunnels_a_nat_has_forgotten_are_reset_at_both_ends() {
    let (cloud, site) = cloud_and_site().await;
    let (mut client, mut server) = connect(&cloud, &site).await;
    let (mut half_closed, mut answering) = connect(&cloud, &site).await;
    half_closed.shutdown().await.unwrap();
    assert_eq!(soon(answering.read(&mut [0])).await.unwrap(), 0);

    cloud.wire.forget_connections();
    client.write_u8(1).await.unwrap();

    assert_reset(&mut client).await;
    assert_reset(&mut server).await;
    assert_reset(&mut half_closed).await;
    until(|| answering.take_error().unwrap().is_some()).await;
}

#[tokio::test]
#[ignore = "long"]
async fn a_call_that_a_nat_has_forgotten_is_reset_before_one_whose_link_is_cut() {
    // A pause of the machine looks like a cut link, so one of several attempts has to show it.
    for _ in 0..3 {
        let (cloud, site) = cloud_and_site().await;
        // These correct the round trip after a slow first handshake.
        for _ in 0..16 {
            connect(&cloud, &site).await;
        }
        let (cut_cloud, cut_site) = cloud_and_site().await;
        let (cut_client, cut_server) = connect(&cut_cloud, &cut_site).await;
        cut_cloud.wire.cut();
        sleep(2 * TICK).await;
        let (mut client, mut server) = connect(&cloud, &site).await;

        cloud.wire.forget_connections();

        assert_reset(&mut client).await;
        assert_reset(&mut server).await;
        let mut cut_ends = [&cut_client, &cut_server].into_iter();
        if cut_ends.all(|end| end.take_error().unwrap().is_none()) {
            return;
        }
    }
    panic!("the forgotten call has waited as long as the one whose link is cut");
}

#[tokio::test]
async fn an_open_ingress_that_does_not_answer_gets_only_two_dials_at_a_time() {
    let cloud = Ingress::new("cloud").await;
    let mut site = Ingress::new("site").await;
    let paused = TcpListener::bind("127.0.0.1:0").await.unwrap();
    site.dial(&cloud, paused.local_addr().unwrap());

    let mut dials = Vec::new();
    for _ in 0..3 {
        dials.push(soon(paused.accept()).await.unwrap().0.into_std().unwrap());
    }

    // The first has timed out before the third was made.
    std::io::Read::read_to_end(&mut dials[0], &mut Vec::new()).unwrap();
}
