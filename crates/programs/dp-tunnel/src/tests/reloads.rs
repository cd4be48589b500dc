//! A process is replaced by its successor.

use super::fixture::*;
use crate::{WorkerEvent, message::Message};
use ikada_model::tunnel::LinkState;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UnixStream},
};

#[tokio::test]
async fn the_predecessors_carry_their_calls_and_end_with_them() {
    let (mut cloud, mut site) = cloud_and_site().await;
    let (mut client, mut server) = connect(&cloud, &site).await;

    let predecessors = [cloud.reload().await, site.reload().await];

    connect(&cloud, &site).await;
    assert_passes(&mut client, &mut server).await;
    assert_passes(&mut server, &mut client).await;
    let own = [std::process::id().cast_signed()];
    assert!(matches!(&cloud.process.events()[0], WorkerEvent::TookOverFrom(ids) if *ids == own));

    drop(client);
    drop(server);
    until(|| predecessors.iter().all(Process::has_ended)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_call_fails_while_the_ingresses_reload() {
    let (mut cloud, mut site) = cloud_and_site().await;
    let mut shop = Ingress::new("shop").await;
    shop.join(&mut cloud);
    shop.list_zone("site", None);
    shop.reaches(LinkState::Up).await;
    let _echo = site.echo();
    let ports = [cloud.port("site").await, shop.port("site").await];

    let mut predecessors = Vec::new();
    for round in 0..9 {
        let calls = ports.repeat(3).into_iter().map(|port| {
            tokio::spawn(async move {
                assert_echoes(&mut TcpStream::connect(port).await.unwrap()).await;
            })
        });
        let calls: Vec<_> = calls.collect();
        predecessors.push([&mut cloud, &mut site, &mut shop][round % 3].reload().await);
        for call in calls {
            call.await.unwrap();
        }
    }

    until(|| predecessors.iter().all(Process::has_ended)).await;
}

#[tokio::test]
async fn a_waiting_call_gets_a_tunnel_of_the_successor() {
    let mut cloud = Ingress::new("cloud").await;
    let mut site = Ingress::new("site").await;
    cloud.list_zone("site", Some(&site.key));
    let mut client = cloud.call("site").await;
    client.write_u8(7).await.unwrap();
    // The claim proves that the predecessor has accepted the call.
    let (mut unanswered, _) = site
        .greet(
            &cloud,
            Message::Offer {
                zone: "site".into(),
            },
        )
        .await;
    soon(unanswered.receive()).await.unwrap();

    let _predecessor = cloud.reload().await;
    site.dial(&cloud, cloud.wire.address);

    let mut server = soon(site.accept(7)).await;
    assert_passes(&mut server, &mut client).await;
}

#[tokio::test]
async fn a_revocation_reaches_the_calls_of_all_predecessors() {
    let (mut cloud, site) = cloud_and_site().await;
    let (mut oldest_client, _oldest_server) = connect(&cloud, &site).await;
    let oldest = cloud.reload().await;
    let (mut client, _server) = connect(&cloud, &site).await;
    let old = cloud.reload().await;

    cloud.change_plan(|plan| plan.closed_zones.clear());

    assert_reset(&mut oldest_client).await;
    assert_reset(&mut client).await;
    until(|| oldest.has_ended() && old.has_ended()).await;
}

#[tokio::test]
async fn a_successor_keeps_a_port_that_is_not_published_yet() {
    let (mut cloud, site) = cloud_and_site().await;
    let port = cloud.port("site").await;
    cloud.plan.closed_zones.get_mut("site").unwrap().port = None;

    let _predecessor = cloud.reload().await;

    connect(&cloud, &site).await;
    assert_eq!(cloud.process.reports()[0].ports["site"], port.port());
}

#[tokio::test]
async fn a_successor_that_dies_during_the_handover_changes_nothing() {
    let (cloud, site) = cloud_and_site().await;
    let mut successor = UnixStream::connect(&cloud.config.handover_socket)
        .await
        .unwrap();
    successor.write_u8(b'T').await.unwrap();
    soon(successor.read_u8()).await.unwrap();

    drop(successor);

    connect(&cloud, &site).await;
    assert!(!cloud.process.has_ended());
}
