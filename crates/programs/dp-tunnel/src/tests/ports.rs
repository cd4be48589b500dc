//! The choice of ports.

use super::fixture::*;
use crate::ports::candidates;
use ikada_model::tunnel::{ClosedZone, LinkState, PORTS};
use tokio::net::TcpListener;

/// Lists the zone of a closed ingress, without a port.
fn list_unpublished(open: &mut Ingress, closed: &Ingress) {
    let listed = ClosedZone {
        keys: vec![closed.key.clone()],
        port: None,
    };
    open.change_plan(|plan| drop(plan.closed_zones.insert(closed.plan.zone.clone(), listed)));
}

#[test]
fn a_zone_tries_every_port_once() {
    let mut ports: Vec<u16> = candidates("site").collect();
    assert_ne!(ports.first().copied(), candidates("shop").next());

    ports.sort_unstable();
    assert_eq!(ports, Vec::from_iter(PORTS));
}

#[tokio::test]
async fn a_port_is_reported_from_the_first_tunnel_on() {
    let mut cloud = Ingress::new("cloud").await;
    let mut site = Ingress::new("site").await;
    list_unpublished(&mut cloud, &site);
    cloud.reaches(LinkState::Absent).await;
    assert_eq!(cloud.report().ports, [].into());

    site.dial(&cloud, cloud.wire.address);
    let port = cloud.port("site").await.port();
    assert!(PORTS.contains(&port));

    cloud.change_plan(|plan| plan.closed_zones.get_mut("site").unwrap().keys.clear());
    until(|| cloud.report().links.is_empty()).await;
    assert_eq!(cloud.report().ports["site"], port);
}

#[tokio::test]
async fn a_closed_ingress_reports_its_ports_once_a_link_is_up() {
    let mut cloud = Ingress::new("cloud").await;
    let mut shop = Ingress::new("shop").await;
    cloud.list_zone("shop", None);
    shop.dial(&cloud, cloud.wire.address);
    shop.change_plan(|plan| {
        drop(
            plan.closed_zones
                .insert("site".into(), ClosedZone::default()),
        )
    });
    shop.reaches(LinkState::Rejected).await;
    assert_eq!(shop.report().ports, [].into());

    cloud.list_zone("shop", Some(&shop.key));

    shop.port("site").await;
}

#[tokio::test]
async fn a_zone_skips_ports_that_are_taken_or_published_or_were_anothers() {
    let mut cloud = Ingress::new("cloud").await;
    let mut site = Ingress::new("site").await;
    let wanted: Vec<u16> = candidates("site").take(3).collect();
    let _taken = TcpListener::bind((cloud.plan.listener.ip(), wanted[0])).await;
    for (zone, port) in [("published", wanted[1]), ("former", wanted[2])] {
        let listed = ClosedZone {
            keys: Vec::new(),
            port: Some(port),
        };
        cloud.change_plan(|plan| drop(plan.closed_zones.insert(zone.to_owned(), listed)));
    }
    cloud.change_plan(|plan| drop(plan.closed_zones.remove("former")));

    list_unpublished(&mut cloud, &site);
    site.dial(&cloud, cloud.wire.address);

    assert!(!wanted.contains(&cloud.port("site").await.port()));
}

#[tokio::test]
async fn a_published_port_that_is_taken_is_named_and_retried() {
    let mut cloud = Ingress::new("cloud").await;
    let port = ikada_testkit::free_port().unwrap();
    let taken = TcpListener::bind((cloud.plan.listener.ip(), port))
        .await
        .unwrap();
    let listed = ClosedZone {
        keys: Vec::new(),
        port: Some(port),
    };
    cloud.change_plan(|plan| drop(plan.closed_zones.insert("site".to_owned(), listed)));

    until(|| cloud.report().problem.is_some()).await;
    assert!(
        cloud
            .report()
            .problem
            .unwrap()
            .contains(&format!("port {port}"))
    );
    assert_eq!(cloud.report().ports, [].into());

    drop(taken);
    assert_eq!(cloud.port("site").await.port(), port);
    assert_eq!(cloud.report().problem, None);
}
