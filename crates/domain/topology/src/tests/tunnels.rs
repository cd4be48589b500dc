use super::*;
use crate::{TunnelIngress, TunnelMap};
use ikada_model::tunnel::{MAX_CLOSED_INGRESSES, MAX_CLOSED_ZONES, MAX_OPEN_INGRESSES};

fn key(number: usize) -> String {
    format!("{number:064x}")
}

fn closed(name: &str, zone: &str, key_number: usize) -> Op {
    let spec = json!({
        "zone": zone,
        "networking": {"address": "192.0.2.10", "port": 10001, "closed": true},
        "availableServices": [offer("web", false)],
        "tunnel": {"key": key(key_number)},
    });
    put(Kind::ZoneIngress, name, &[], spec)
}

fn open(name: &str, zone: &str, address: &str, tunnel: Value) -> Op {
    let networking = json!({
        "address": address,
        "port": 10001,
        "advertisedAddress": "203.0.113.1",
        "advertisedPort": 443,
    });
    let spec = json!({"zone": zone, "networking": networking, "tunnel": tunnel});
    put(Kind::ZoneIngress, name, &[], spec)
}

fn entrance(name: &str, zone: &str, address: &str) -> Op {
    open(name, zone, address, json!({"ports": {"west": 23000}}))
}

fn names<'w>(ingresses: &[TunnelIngress<'w>]) -> Vec<&'w str> {
    ingresses.iter().map(|it| it.resource.name()).collect()
}

#[test]
fn a_closed_zone_is_dialled_once_at_each_own_ingress_that_has_a_port_and_an_address() {
    let reader = RecordingReader::new(world([
        closed("closed-1", "west", 1),
        closed("closed-2", "west", 2),
        entrance("by-ip", "", "192.0.2.1"),
        entrance("by-name", "east", "lb.example"),
        entrance("unresolved", "", "unknown.example"),
        entrance("wildcard", "", "0.0.0.0"),
        entrance("empty", "", ""),
        entrance("remote", "north", "192.0.2.2"),
        open("without-port", "", "192.0.2.3", json!({})),
    ]));
    let topology = reader.topology();

    let expected = ["192.0.2.1", "198.51.100.1"].map(|ip| DialAddress::at(ip, 23000));
    let offered = topology.offers("web").into_iter().map(|(at, _)| at);
    assert_eq!(Vec::from_iter(offered), expected);
    assert_eq!(topology.zone_ingresses("west"), expected.into());
    assert_eq!(topology.ingresses(["west"])["west"], expected.into());
}

#[test]
fn a_port_is_not_dialled_for_a_zone_that_is_no_longer_closed() {
    let reader = RecordingReader::new(world([
        ingress("remote", "west", "192.0.2.5", json!([])),
        entrance("own", "", "192.0.2.1"),
    ]));

    let expected = [DialAddress::at("192.0.2.5", 443)];
    assert_eq!(reader.topology().zone_ingresses("west"), expected.into());
}

#[test]
fn a_zone_with_both_kinds_of_ingress_is_reached_through_both() {
    let mut resources = vec![
        closed("closed", "west", 1),
        ingress("open", "west", "192.0.2.5", json!([])),
    ];
    let direct = vec![ZoneHop::ingress("west")];
    let tunnelled = vec![ZoneHop::ingress("east"), ZoneHop::ingress("west")];

    let without_entrance = world(resources.clone());
    let paths = paths_from_east(&without_entrance, CallTarget::Tag("web"));
    assert_eq!(paths, [direct.as_slice()]);

    resources.push(entrance("own", "", "192.0.2.1"));
    let reader = RecordingReader::new(world(resources));
    let paths = paths_from_east(&reader.world, CallTarget::Tag("web"));
    assert_eq!(paths, [tunnelled, direct]);
    assert_eq!(reader.topology().zone_ingresses("west").len(), 2);
}

#[test]
fn every_path_to_a_closed_zone_needs_an_own_ingress() {
    let of_west = [IN_WEST, FROM_GLOBAL];
    let world = world_with_mesh(
        json!({"mtls": mtls(), "routing": {"zoneEgress": true}}),
        [
            closed("closed", "west", 1),
            mesh_service("db", &of_west, json!({})),
            put(Kind::MeshExternalService, "bound", &of_west, json!({})),
        ],
    );
    let paths =
        |kind, name| paths_from_east(&world, CallTarget::Resource(find(&world, kind, name)));
    let own = ZoneHop::ingress("east");
    let remote = ZoneHop::ingress("west");

    assert_eq!(paths(Kind::MeshService, "db"), [[own, remote]]);
    assert_eq!(
        paths(Kind::MeshExternalService, "bound"),
        [[own, remote, ZoneHop::egress("west")]]
    );
    assert_eq!(
        paths_from_east(&world, CallTarget::Tag("web")),
        [[ZoneHop::egress("east"), own, remote]]
    );
}

#[test]
fn a_zone_knows_only_its_own_entrances_at_an_address_that_zones_share() {
    let world = world([
        closed("closed", "west", 1),
        entrance("a", "east", "192.0.2.1"),
        entrance("b", "north", "192.0.2.1"),
    ]);
    let index = |own_zone| AddressIndex::new(&Topology::new(&world, MESH, own_zone), &hosts());

    let of_zone = index(Some("east"));
    let [owner] = &of_zone.owners("192.0.2.1:23000")[..] else {
        panic!("the entrance does not have one owner");
    };
    assert_eq!(owner.proxy.name(), "a");
    assert_eq!(owner.role, PortRole::Tunnel);
    assert_eq!(owner.closed_zone.as_deref(), Some("west"));
    assert_eq!(index(None).owners("192.0.2.1:23000").len(), 2);
}

#[test]
fn a_closed_zone_dials_each_key_of_an_open_ingress_in_another_zone() {
    let with_key = |name, zone, number| open(name, zone, "192.0.2.1", json!({"key": key(number)}));
    let world = world([
        closed("closed", "west", 1),
        closed("other-closed", "south", 2),
        with_key("own", "west", 3),
        with_key("a", "east", 5),
        with_key("b", "east", 4),
        with_key("copy-of-b", "east", 4),
        entrance("without-key", "east", "192.0.2.1"),
    ]);

    let dialled = TunnelMap::new(&world, None).dialled_from("west");
    assert_eq!(names(&dialled), ["b", "a"]);
}

#[test]
fn at_the_limit_each_open_zone_is_still_dialled() {
    let of_east = (0..MAX_OPEN_INGRESSES + 5).map(|number| {
        let tunnel = json!({"key": key(number)});
        open(&format!("east-{number}"), "east", "192.0.2.1", tunnel)
    });
    let newcomer = open("north", "north", "192.0.2.1", json!({"key": key(99)}));
    let world = world(of_east.chain([newcomer]));

    let dialled = TunnelMap::new(&world, None).dialled_from("west");

    assert_eq!(dialled.len(), MAX_OPEN_INGRESSES);
    assert_eq!(dialled.last().unwrap().zone, "north");
}

#[test]
fn at_the_limit_an_ingress_keeps_the_closed_zones_for_which_it_has_a_port() {
    let others = (0..MAX_CLOSED_ZONES).map(|n| closed(&format!("c{n}"), &format!("site-{n}"), n));
    let of_west = (0..20).map(|n| closed(&format!("west-{n}"), "west", n));
    let own = entrance("own", "", "192.0.2.1");
    let world = world(others.chain(of_west).chain([own]));
    let tunnels = TunnelMap::new(&world, Some("east"));

    let served = tunnels.served_by(&tunnels.ingresses("east")[0]);

    assert_eq!(served.len(), MAX_CLOSED_ZONES);
    assert_eq!(served.last(), Some(&"west"));
    assert_eq!(tunnels.accepted_of("west").len(), MAX_CLOSED_INGRESSES);
}
