//! The mesh of a run with `--closed-zones`. Both closed zones have the service `stock`, so mTLS
//! would not reject a call that a tunnel leads to the wrong one.

use super::{AccessSchedule, CLIENT_ZONE, PRIMARY_ZONE, STANDBY_ZONE, ServiceProtocol};

/// The closed zone that has two ingresses.
pub const EAST: usize = PRIMARY_ZONE;
/// The only zone that accepts connections.
pub const OPEN_ZONE: usize = STANDBY_ZONE;
pub const NORTH: usize = CLIENT_ZONE;
pub const CLOSED_ZONES: [usize; 2] = [EAST, NORTH];

pub const OPEN_INGRESSES: [&str; 2] = ["ingress-west-1", "ingress-west-2"];
pub const EAST_INGRESSES: [&str; 2] = ["ingress-east-1", "ingress-east-2"];
pub const NORTH_INGRESS: &str = "ingress-north";

pub const INGRESSES: [(&str, usize); 5] = [
    (OPEN_INGRESSES[0], OPEN_ZONE),
    (OPEN_INGRESSES[1], OPEN_ZONE),
    (EAST_INGRESSES[0], EAST),
    (EAST_INGRESSES[1], EAST),
    (NORTH_INGRESS, NORTH),
];

/// The Dataplane, service, protocol and zone of each instance.
pub(super) const INSTANCES: [(&str, &str, ServiceProtocol, usize); 5] = [
    ("shop", "shop", ServiceProtocol::Http, OPEN_ZONE),
    ("web", "web", ServiceProtocol::Http, OPEN_ZONE),
    ("orders", "orders", ServiceProtocol::Http, EAST),
    ("stock-east", "stock", ServiceProtocol::Tcp, EAST),
    ("stock-north", "stock", ServiceProtocol::Tcp, NORTH),
];

/// The flows between Dataplanes. Only the last one needs no tunnel.
pub(super) const FLOWS: [(&str, &str, AccessSchedule); 8] = [
    ("shop", "orders", AccessSchedule::Always),
    ("shop", "stock-east", AccessSchedule::Always),
    ("web", "stock-north", AccessSchedule::Always),
    ("web", "orders", AccessSchedule::InEvenRounds),
    ("stock-north", "orders", AccessSchedule::Always),
    ("orders", "stock-north", AccessSchedule::Always),
    ("stock-north", "stock-east", AccessSchedule::InOddRounds),
    ("orders", "shop", AccessSchedule::Always),
];

/// Lists the flows by the names of their services.
pub(super) fn service_flows() -> [(&'static str, &'static str, AccessSchedule); 8] {
    FLOWS.map(|(client, service, access)| (service_of(client), service_of(service), access))
}

fn service_of(dataplane: &str) -> &str {
    let instance = INSTANCES.iter().find(|(name, ..)| *name == dataplane);
    instance.map_or(dataplane, |(_, service, ..)| service)
}
