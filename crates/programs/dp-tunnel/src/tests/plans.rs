//! Changes of the plan.

use super::{fixture::*, wire::Wire};
use ikada_model::tunnel::{LinkState, is_key};
use std::os::unix::fs::PermissionsExt;

#[tokio::test]
async fn the_key_and_the_sockets_are_private() {
    let (cloud, _site) = cloud_and_site().await;
    let config = &cloud.config;

    for path in [
        &config.key_file,
        &config.tunnel_socket,
        &config.handover_socket,
    ] {
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }
    until(|| cloud.report().key == cloud.key).await;
    assert!(is_key(&cloud.key));
}

#[tokio::test]
async fn a_key_is_rejected_until_the_plan_lists_it() {
    let mut cloud = Ingress::new("cloud").await;
    let mut site = Ingress::new("site").await;
    cloud.list_zone("site", None);
    site.dial(&cloud, cloud.wire.address);
    site.reaches(LinkState::Rejected).await;

    cloud.list_zone("site", Some(&site.key));

    site.reaches(LinkState::Up).await;
}

#[tokio::test]
async fn a_closed_ingress_whose_key_is_removed_loses_all_its_tunnels() {
    let (mut cloud, site) = cloud_and_site().await;
    let (mut client, mut server) = connect(&cloud, &site).await;

    cloud.change_plan(|plan| plan.closed_zones.get_mut("site").unwrap().keys.clear());

    assert_reset(&mut client).await;
    assert_reset(&mut server).await;
    until(|| cloud.wire.open() == 0).await;
}

#[tokio::test]
async fn an_open_ingress_that_is_removed_loses_all_its_tunnels() {
    let (cloud, mut site) = cloud_and_site().await;
    let (mut client, mut server) = connect(&cloud, &site).await;

    site.change_plan(|plan| plan.open_ingresses.clear());

    assert_reset(&mut client).await;
    assert_reset(&mut server).await;
    until(|| cloud.wire.open() == 0).await;
}

/// Takes `peer` from those that get tunnels, and lists it as withdrawn in `zone`.
fn withdraw(ingress: &mut Ingress, peer: &Ingress, zone: &str) {
    ingress.change_plan(|plan| {
        plan.open_ingresses.clear();
        for listed in plan.closed_zones.values_mut() {
            listed.keys.clear();
        }
        plan.withdrawn = [(zone.to_owned(), [peer.key.clone()].into())].into();
    });
}

#[tokio::test]
async fn a_withdrawn_ingress_keeps_its_calls_and_gets_no_new_tunnel_until_it_returns() {
    for is_open_withdrawn in [true, false] {
        let (mut cloud, mut site) = cloud_and_site().await;
        let (mut client, mut server) = connect(&cloud, &site).await;
        let (own, peer) = if is_open_withdrawn {
            (&mut site, &cloud)
        } else {
            (&mut cloud, &site)
        };
        let in_service = own.plan.clone();

        withdraw(own, peer, &peer.plan.zone);
        until(|| own.report().links.is_empty()).await;
        let wire = if is_open_withdrawn {
            &peer.wire
        } else {
            &own.wire
        };
        until(|| wire.open() == 1).await;
        assert_passes(&mut client, &mut server).await;

        own.change_plan(|plan| *plan = in_service);
        until_refusal_is(&cloud, "site", false).await;
        connect(&cloud, &site).await;
        assert_passes(&mut server, &mut client).await;
    }
}

#[tokio::test]
async fn the_calls_of_a_withdrawn_ingress_end_with_its_key_although_another_zone_claims_that() {
    for is_open_withdrawn in [true, false] {
        let (mut cloud, mut site) = cloud_and_site().await;
        let (mut client, mut server) = connect(&cloud, &site).await;
        let (own, peer) = if is_open_withdrawn {
            (&mut site, &cloud)
        } else {
            (&mut cloud, &site)
        };

        withdraw(own, peer, &peer.plan.zone);
        withdraw(own, peer, "shop");

        assert_reset(&mut client).await;
        assert_reset(&mut server).await;
    }
}

#[tokio::test]
async fn a_relayed_call_ends_when_either_of_its_zones_is_removed() {
    for removed in ["shop", "site"] {
        let (mut cloud, site) = cloud_and_site().await;
        let mut shop = Ingress::new("shop").await;
        shop.join(&mut cloud);
        shop.list_zone("site", None);
        shop.reaches(LinkState::Up).await;
        let (mut client, mut server) = connect(&shop, &site).await;

        cloud.change_plan(|plan| drop(plan.closed_zones.remove(removed)));

        assert_reset(&mut client).await;
        assert_reset(&mut server).await;
    }
}

#[tokio::test]
async fn a_new_address_of_an_open_ingress_cuts_no_call() {
    let (cloud, mut site) = cloud_and_site().await;
    let (mut client, mut server) = connect(&cloud, &site).await;
    let wire = Wire::to(cloud.config.tunnel_socket.clone()).await;

    site.change_plan(|plan| plan.open_ingresses[0].port = wire.address.port());

    until(|| wire.open() > 0 && cloud.wire.open() == 1).await;
    assert_passes(&mut client, &mut server).await;
    connect(&cloud, &site).await;
}

#[tokio::test]
async fn reports_go_on_while_nothing_changes() {
    let (cloud, _site) = cloud_and_site().await;
    cloud.reaches(LinkState::Up).await;

    until(|| {
        let reports = cloud.process.reports();
        reports.array_windows().any(|[one, next]| one == next)
    })
    .await;
}
