mod tunnels;

use crate::{
    AddressIndex, CallTarget, DialAddress, HostAddresses, PortRole, ResolvedHosts, Topology,
    TopologyInput, WorldReader, ZoneHop, ZonePath, ZoneReader, ZoneRole,
};
use ikada_model::{Json, Key, Kind, Resource, Tags, Timestamp, labels, mesh_service::Port};
use ikada_world::{Command, EntryMeta, Op, Put, ResourceIter, World};
use serde_json::{Value, json};
use std::cell::RefCell;

const MESH: &str = "m";
const FROM_GLOBAL: (&str, &str) = (labels::ORIGIN, "global");
const IN_EAST: (&str, &str) = (labels::ZONE, "east");
const IN_WEST: (&str, &str) = (labels::ZONE, "west");

fn put(kind: Kind, name: &str, labels: &[(&str, &str)], spec: Value) -> Op {
    let labels = labels
        .iter()
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
    let key = Key::new(kind, MESH, name);
    Op::Put(Put::new(key, labels.collect(), Json::from_value(&spec)))
}

fn mtls() -> Value {
    json!({"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]})
}

fn world_with_mesh(mesh: Value, resources: impl IntoIterator<Item = Op>) -> World {
    let mut ops = vec![put(Kind::Mesh, MESH, &[], mesh)];
    ops.extend(resources);

    let entry = EntryMeta {
        index: 1,
        time: Timestamp::ZERO,
    };
    let (world, _, outcome) = World::empty().apply(entry, &Command { id: [1; 16], ops });
    outcome.unwrap();
    world
}

fn world(resources: impl IntoIterator<Item = Op>) -> World {
    world_with_mesh(json!({"mtls": mtls()}), resources)
}

/// Its inbounds have these services, at the ports from 80 on.
fn sidecar(name: &str, labels: &[(&str, &str)], services: &[&str]) -> Op {
    let inbounds = (80..)
        .zip(services)
        .map(|(port, service)| json!({"port": port, "tags": {"kuma.io/service": service}}));
    let networking = json!({"address": "192.0.2.1", "inbound": Vec::from_iter(inbounds)});
    put(
        Kind::Dataplane,
        name,
        labels,
        json!({"networking": networking}),
    )
}

fn mesh_service(name: &str, labels: &[(&str, &str)], selector: Value) -> Op {
    put(
        Kind::MeshService,
        name,
        labels,
        json!({"selector": selector}),
    )
}

fn ingress(name: &str, zone: &str, advertised: &str, offers: Value) -> Op {
    let networking = json!({
        "address": "192.0.2.9",
        "port": 10001,
        "advertisedAddress": advertised,
        "advertisedPort": 443,
    });
    let spec = json!({"zone": zone, "networking": networking, "availableServices": offers});
    put(Kind::ZoneIngress, name, &[], spec)
}

fn offer(service: &str, is_external: bool) -> Value {
    json!({"mesh": MESH, "tags": {"kuma.io/service": service}, "externalService": is_external})
}

fn egress(name: &str, labels: &[(&str, &str)], address: &str) -> Op {
    let spec = json!({"networking": {"address": address, "port": 10002}});
    put(Kind::ZoneEgress, name, labels, spec)
}

fn egress_dataplane(advertised: &str, listener: &str) -> Op {
    let networking = json!({
        "address": "192.0.2.3",
        "advertisedAddress": advertised,
        "listeners": [
            {"type": "ZoneIngress", "address": listener, "port": 10001},
            {"type": "ZoneEgress", "address": listener, "port": 10002},
        ],
    });
    let labels = [(labels::LISTENER_ZONE_EGRESS, "enabled")];
    put(
        Kind::Dataplane,
        "proxy",
        &labels,
        json!({"networking": networking}),
    )
}

fn hosts() -> ResolvedHosts {
    let answer = ["198.51.100.1", "198.51.100.2"].map(|ip| ip.parse().unwrap());
    [("lb.example".to_owned(), HostAddresses::of(answer).unwrap())].into()
}

fn find<'w>(world: &'w World, kind: Kind, name: &str) -> &'w Resource {
    world.find(kind, MESH, name).unwrap()
}

fn instances(world: &World, own_zone: Option<&str>, service: &str) -> Vec<String> {
    Topology::new(world, MESH, own_zone)
        .instances(find(world, Kind::MeshService, service))
        .iter()
        .map(|it| format!("{}/{}", it.proxy.name(), it.position))
        .collect()
}

fn paths_from_east<'w>(world: &'w World, target: CallTarget<'w>) -> Vec<ZonePath<'w>> {
    let topology = Topology::new(world, MESH, Some("east"));
    Vec::from_iter(topology.paths(&topology.closed_zones(), "east", target))
}

/// The reader of the zone east.
struct RecordingReader {
    world: World,
    hosts: ResolvedHosts,
    inputs: RefCell<Vec<String>>,
}

impl RecordingReader {
    fn new(world: World) -> Self {
        RecordingReader {
            world,
            hosts: hosts(),
            inputs: RefCell::default(),
        }
    }

    fn topology(&self) -> Topology<'_, &Self> {
        let mesh = self.world.mesh(MESH).unwrap().view().unwrap();
        Topology::recorded(self, MESH, mesh, "east")
    }
}

impl<'w> WorldReader<'w> for &'w RecordingReader {
    fn world(self) -> &'w World {
        &self.world
    }

    fn record(self, _: &str, input: TopologyInput<'_>) {
        self.inputs.borrow_mut().push(format!("{input:?}"));
    }

    fn dataplanes_by_tags(self, mesh: &str, tags: &Tags) -> ResourceIter<'w> {
        self.world().dataplanes_by_tags(mesh, tags)
    }

    fn dataplanes_by_labels(self, mesh: &str, labels: &Tags) -> ResourceIter<'w> {
        self.world().dataplanes_by_labels(mesh, labels)
    }
}

impl<'w> ZoneReader<'w> for &'w RecordingReader {
    fn resolved(self, name: &str) -> Option<&'w HostAddresses> {
        self.hosts.get(name)
    }
}

#[test]
fn tags_select_single_inbounds_and_names_and_labels_select_all() {
    let world = world([
        sidecar("a", &[("app", "shop")], &["db", "web"]),
        sidecar("b", &[], &["web"]),
        mesh_service(
            "tags",
            &[],
            json!({"dataplaneTags": {"kuma.io/service": "web"}}),
        ),
        mesh_service("name", &[], json!({"dataplaneRef": {"name": "b"}})),
        mesh_service(
            "labels",
            &[],
            json!({"dataplaneLabels": {"matchLabels": {"app": "shop"}}}),
        ),
        mesh_service("empty", &[], json!({})),
    ]);

    assert_eq!(instances(&world, Some("east"), "tags"), ["a/1", "b/0"]);
    assert_eq!(instances(&world, Some("east"), "name"), ["b/0"]);
    assert_eq!(instances(&world, Some("east"), "labels"), ["a/0", "a/1"]);
    assert!(instances(&world, Some("east"), "empty").is_empty());
}

#[test]
fn a_mesh_service_selects_only_in_its_own_zone() {
    let by_tag = json!({"dataplaneTags": {"kuma.io/service": "web"}});
    let zone = world([
        sidecar("a", &[IN_EAST], &["web"]),
        mesh_service("web", &[IN_WEST, FROM_GLOBAL], by_tag.clone()),
    ]);
    let global = world([
        sidecar("a", &[IN_EAST], &["web"]),
        sidecar("b", &[IN_WEST], &["web"]),
        mesh_service("web", &[IN_WEST], by_tag),
    ]);

    assert!(instances(&zone, Some("east"), "web").is_empty());
    assert_eq!(instances(&global, None, "web"), ["b/0"]);
}

#[test]
fn a_global_finds_a_dataplane_by_its_name_in_the_zone() {
    let shown = (labels::DISPLAY_NAME, "db-0");
    let world = world([
        sidecar("vm-x1", &[IN_EAST, shown], &["db"]),
        sidecar(
            "pod-x2",
            &[IN_EAST, shown, (labels::NAMESPACE, "shop")],
            &["db"],
        ),
        sidecar("vm-x3", &[IN_WEST, shown], &["db"]),
        mesh_service("vm", &[IN_EAST], json!({"dataplaneRef": {"name": "db-0"}})),
        mesh_service(
            "pod",
            &[IN_EAST],
            json!({"dataplaneRef": {"name": "db-0.shop"}}),
        ),
    ]);

    assert_eq!(instances(&world, None, "vm"), ["vm-x1/0"]);
    assert_eq!(instances(&world, None, "pod"), ["pod-x2/0"]);
}

#[test]
fn a_vm_with_the_name_of_a_pod_is_no_instance_of_its_service() {
    let uid = (labels::KUBERNETES_UID, "1");
    let derived = [uid, (labels::MANAGED_BY, labels::KUBERNETES_CONTROLLER)];
    let service = || mesh_service("db", &derived, json!({"dataplaneRef": {"name": "db-0"}}));
    let with_vm = world([sidecar("db-0", &[], &["db"]), service()]);
    let with_pod = world([sidecar("db-0", &[uid], &["db"]), service()]);

    assert!(instances(&with_vm, Some("east"), "db").is_empty());
    assert_eq!(instances(&with_pod, Some("east"), "db"), ["db-0/0"]);
}

#[test]
fn a_port_leads_only_to_the_inbound_that_its_target_port_names() {
    let world = world([sidecar("a", &[], &["web"])]);
    let topology = Topology::new(&world, MESH, Some("east"));
    let instance = topology.tagged_instances("web").next().unwrap();
    let serves = |port| instance.serves(&serde_json::from_value::<Port>(port).unwrap());

    assert!(serves(json!({"port": 1, "targetPort": 80})));
    assert!(!serves(json!({"port": 80, "targetPort": 81})));
    assert!(!serves(json!({"port": 80, "targetPort": "http"})));
    assert!(!serves(json!({"port": 80})));
}

#[test]
fn generation_and_the_answers_agree_on_the_address_of_an_egress_listener() {
    for (advertised, listener, dialled) in [
        ("192.0.2.1", "192.0.2.2", "192.0.2.1"),
        ("", "192.0.2.2", "192.0.2.2"),
        ("", "0.0.0.0", "192.0.2.3"),
        ("::", "::", "192.0.2.3"),
    ] {
        let reader = RecordingReader::new(world([egress_dataplane(advertised, listener)]));
        let topology = Topology::new(&reader.world, MESH, Some("east"));
        let address = format!("{dialled}:10002");

        let generated = reader.topology().egress_dataplanes();
        assert_eq!(generated[0].1, [DialAddress::at(dialled, 10002)]);

        let proxies = topology.zone_proxies();
        assert_eq!(proxies[0].dialled(), None);
        assert_eq!(proxies[1].dialled().unwrap().to_string(), address);

        let index = AddressIndex::new(&topology, &reader.hosts);
        let role = index.owners(&address)[0].role;
        assert_eq!(role, PortRole::Zone(ZoneRole::Egress));
    }
}

#[test]
fn a_zone_knows_its_own_proxies_and_the_ingresses_of_others() {
    let address = json!({"address": "2001:db8::1", "port": 443});
    let world = world([
        ingress("own", "", "", json!([])),
        ingress("remote", "west", "lb.example", json!([])),
        egress("egress", &[], "192.0.2.4"),
        put(
            Kind::MeshZoneAddress,
            "address",
            &[IN_WEST, FROM_GLOBAL],
            address,
        ),
    ]);

    let proxies = Topology::new(&world, MESH, Some("east")).zone_proxies();
    let found = proxies
        .iter()
        .map(|it| (it.hop(), it.dialled().map(|at| at.to_string())));

    let at = |address: &str| Some(address.to_owned());
    let expected = [
        (ZoneHop::ingress("east"), None),
        (ZoneHop::ingress("west"), at("lb.example:443")),
        (ZoneHop::egress("east"), at("192.0.2.4:10002")),
        (ZoneHop::ingress("west"), at("[2001:db8::1]:443")),
    ];
    assert_eq!(Vec::from_iter(found), expected);
}

#[test]
fn a_mesh_zone_address_is_preferred_and_an_unresolved_ingress_is_left_out() {
    let address = json!({"address": "192.0.2.7", "port": 7});
    let reader = RecordingReader::new(world([
        ingress("a", "west", "192.0.2.5", json!([])),
        put(
            Kind::MeshZoneAddress,
            "address",
            &[IN_WEST, FROM_GLOBAL],
            address,
        ),
        ingress("b", "north", "lb.example", json!([])),
        ingress("c", "north", "unknown.example", json!([])),
    ]));
    let found = reader.topology().ingresses(["west", "north"]);

    assert_eq!(found["west"], [DialAddress::at("192.0.2.7", 7)].into());
    assert_eq!(found["north"].len(), 1);
    assert_eq!(crate::count_addresses(found["north"].clone()), 2);
}

#[test]
fn a_draining_egress_gets_calls_only_if_none_is_ready() {
    let draining = || {
        egress(
            "b",
            &[(labels::NOT_READY, labels::TERMINATING)],
            "192.0.2.2",
        )
    };
    let failing = || egress("c", &[(labels::NOT_READY, labels::BY_WATCH)], "192.0.2.3");

    for (egresses, serving) in [
        (vec![egress("a", &[], "192.0.2.1"), draining()], "192.0.2.1"),
        (vec![draining(), failing()], "192.0.2.2"),
        (vec![failing()], "192.0.2.3"),
    ] {
        let reader = RecordingReader::new(world(egresses));
        let expected = DialAddress::at(serving, 10002);
        assert_eq!(reader.topology().serving_egresses(), [expected].into());
    }
}

#[test]
fn a_lookup_that_finds_nothing_is_recorded() {
    let by_name = mesh_service("db", &[], json!({"dataplaneRef": {"name": "db-0"}}));
    let reader = RecordingReader::new(world([by_name]));
    let topology = reader.topology();

    topology.instances(find(&reader.world, Kind::MeshService, "db"));
    assert_eq!(reader.inputs.take(), [r#"Dataplane("db-0")"#]);

    topology.offers("web");
    assert_eq!(reader.inputs.take(), [r#"Offers("web")"#, "ZoneProxies"]);

    topology.ingresses(["west"]);
    assert!(reader.inputs.take().contains(&"MeshZoneAddresses".into()));
}

#[test]
fn a_tag_passes_the_egress_only_in_a_mesh_that_routes_by_it_and_has_mtls() {
    let routing = json!({"zoneEgress": true});
    let by_ingress = vec![ZoneHop::ingress("west")];
    let by_both = vec![ZoneHop::egress("east"), ZoneHop::ingress("west")];

    for (mesh, path) in [
        (json!({"mtls": mtls()}), &by_ingress),
        (json!({"routing": routing}), &by_ingress),
        (json!({"mtls": mtls(), "routing": routing}), &by_both),
    ] {
        let remote = ingress("a", "west", "", json!([offer("web", false)]));
        let world = world_with_mesh(mesh, [remote, sidecar("local", &[], &["web"])]);
        assert_eq!(
            paths_from_east(&world, CallTarget::Tag("web")),
            [path.as_slice()]
        );
    }
}

#[test]
fn another_zone_cannot_make_an_external_service_of_a_local_one() {
    let mesh = json!({"mtls": mtls(), "routing": {"zoneEgress": true}});
    let offers = json!([offer("web", true), offer("api", true)]);
    let remote = ingress("a", "west", "192.0.2.5", offers);
    let reader = RecordingReader::new(world_with_mesh(
        mesh,
        [remote, sidecar("local", &[], &["web"])],
    ));

    assert!(!reader.topology().is_external("web"));
    assert!(paths_from_east(&reader.world, CallTarget::Tag("web")).is_empty());

    let path = [
        ZoneHop::egress("east"),
        ZoneHop::ingress("west"),
        ZoneHop::egress("west"),
    ];
    assert!(reader.topology().is_external("api"));
    assert_eq!(
        paths_from_east(&reader.world, CallTarget::Tag("api")),
        [path]
    );
}

#[test]
fn a_multi_zone_service_has_a_path_to_each_other_zone_with_a_member() {
    let app = ("app", "web");
    let selector = json!({"selector": {"meshService": {"matchLabels": {"app": "web"}}}});
    let world = world([
        mesh_service("own", &[app], json!({})),
        mesh_service("member", &[app, IN_WEST, FROM_GLOBAL], json!({})),
        mesh_service("other", &[(labels::ZONE, "north"), FROM_GLOBAL], json!({})),
        put(Kind::MeshMultiZoneService, "web", &[], selector),
    ]);

    let target = CallTarget::Resource(find(&world, Kind::MeshMultiZoneService, "web"));
    assert_eq!(
        paths_from_east(&world, target),
        [[ZoneHop::ingress("west")]]
    );
}

#[test]
fn an_external_service_is_called_by_the_egress_of_the_zone_that_it_is_bound_to() {
    let kind = Kind::MeshExternalService;
    let world = world([
        put(kind, "any", &[FROM_GLOBAL], json!({})),
        put(kind, "direct", &[], json!({"direct": true})),
        put(
            kind,
            "bound",
            &[IN_WEST, FROM_GLOBAL],
            json!({"direct": true}),
        ),
    ]);
    let paths = |name| paths_from_east(&world, CallTarget::Resource(find(&world, kind, name)));

    assert_eq!(paths("any"), [[ZoneHop::egress("east")]]);
    assert!(paths("direct").is_empty());
    assert_eq!(
        paths("bound"),
        [[ZoneHop::ingress("west"), ZoneHop::egress("west")]]
    );
}

#[test]
fn an_ingress_owns_all_addresses_of_its_name_and_others_own_the_first() {
    let world = world([
        ingress("a", "west", "lb.example", json!([])),
        ingress("b", "west", "lb.example", json!([])),
        egress("egress", &[], "lb.example"),
        sidecar("web", &[], &["db", "web"]),
    ]);

    let index = AddressIndex::new(&Topology::new(&world, MESH, Some("east")), &hosts());
    let owners = |address| {
        let all = index.owners(address).into_iter();
        Vec::from_iter(all.map(|it| format!("{} {}", it.proxy.name(), it.port)))
    };

    assert_eq!(owners("198.51.100.2:443"), ["a 10001", "b 10001"]);
    assert_eq!(owners("198.51.100.1:10002"), ["egress 10002"]);
    assert!(owners("198.51.100.2:10002").is_empty());
    assert_eq!(index.owners("192.0.2.1:81")[0].role, PortRole::Inbound(1));
}

mod listing {
    use super::*;
    use crate::{NotListed, ServiceInstance};

    const RECORDED: (&str, &str) = (labels::INSTANCES, labels::BY_ADDRESS);
    const MAIN: (&str, &str) = ("address.ikada.io/192.0.2.1", "proven");
    const FLOATING: (&str, &str) = ("address.ikada.io/192.0.2.100", "proven");
    const BRIDGE: (&str, &str) = ("address.ikada.io/172.17.0.1", "unproven");

    fn one_inbound() -> Value {
        json!({"address": "192.0.2.1", "inbound": [{"port": 80}]})
    }

    /// Each claimed address of a Dataplane, with the reason if it is not listed.
    fn claims(labels: &[(&str, &str)], networking: Value) -> Vec<String> {
        let spec = json!({"networking": networking});
        let world = world([put(Kind::Dataplane, "web", labels, spec)]);
        let proxy = world.find(Kind::Dataplane, MESH, "web").unwrap();

        ServiceInstance::all_of(proxy)
            .flat_map(|instance| instance.claimed_addresses())
            .map(|claim| match claim.not_listed {
                None => claim.address.to_string(),
                Some(reason) => format!("{} {reason:?}", claim.address),
            })
            .collect()
    }

    #[test]
    fn only_proven_addresses_are_listed() {
        assert_eq!(claims(&[], one_inbound()), ["192.0.2.1:80 Unproven"]);
        assert_eq!(
            claims(&[RECORDED, MAIN, FLOATING, BRIDGE], one_inbound()),
            ["192.0.2.1:80", "172.17.0.1:80 Unproven", "192.0.2.100:80"]
        );
    }

    #[test]
    fn a_pod_is_listed_at_both_addresses_unless_its_port_is_excluded() {
        let pod = (labels::ENV, "kubernetes");
        let second = ("address.ikada.io/2001-db8--1", "proven");
        let excluded = ("exclusion.ikada.io/port-80", "true");

        assert_eq!(
            claims(&[pod, RECORDED, second], one_inbound()),
            ["192.0.2.1:80", "[2001:db8::1]:80"]
        );
        assert_eq!(
            claims(&[pod, excluded], one_inbound()),
            ["192.0.2.1:80 ExcludedPort"]
        );
    }

    #[test]
    fn a_machine_is_listed_from_the_second_stage_of_its_join() {
        let at = |stage| {
            claims(
                &[RECORDED, MAIN, (labels::JOIN_STAGE, stage)],
                one_inbound(),
            )
        };

        assert_eq!(at("unlisted"), ["192.0.2.1:80 Stage"]);
        assert_eq!(at("listed"), ["192.0.2.1:80"]);
    }

    #[test]
    fn an_inbound_that_names_an_address_is_listed_only_there() {
        let other = ("address.ikada.io/192.0.2.2", "proven");
        let inbounds = json!([{"port": 80}, {"port": 81, "address": "192.0.2.2"}]);
        let networking = json!({"address": "192.0.2.1", "inbound": inbounds});

        assert_eq!(
            claims(&[RECORDED, MAIN, other, FLOATING], networking),
            ["192.0.2.1:80", "192.0.2.100:80", "192.0.2.2:81"]
        );
    }

    #[test]
    fn an_unready_inbound_stays_listed_and_one_without_a_listener_never_is() {
        let inbounds = json!([
            {"port": 80, "state": "NotReady"},
            {"port": 81, "state": "Ignored"},
            {"port": 49151},
            {"port": 82, "address": "127.0.0.1"},
        ]);
        let sidecar = json!({"address": "192.0.2.1", "inbound": inbounds});
        let mut gateway = one_inbound();
        gateway["gateway"] = json!({});

        assert_eq!(claims(&[RECORDED, MAIN], sidecar), ["192.0.2.1:80"]);
        assert!(claims(&[RECORDED, MAIN], gateway).is_empty());
    }

    #[test]
    fn the_index_knows_every_claimant_of_an_address() {
        let world = world([
            sidecar("new", &[RECORDED, FLOATING], &["web"]),
            sidecar("old", &[RECORDED, (FLOATING.0, "unproven")], &["web"]),
        ]);
        let topology = Topology::new(&world, MESH, Some("east"));
        let index = AddressIndex::new(&topology, &ResolvedHosts::new());

        let claimants = index.claimants("192.0.2.100:80".parse().unwrap());

        let found = claimants.iter().map(|it| (it.proxy.name(), it.is_listed));
        assert_eq!(Vec::from_iter(found), [("new", true), ("old", false)]);
        let old = ServiceInstance::all_of(&claimants[1].proxy).next().unwrap();
        assert_eq!(
            old.claimed_addresses()[1].not_listed,
            Some(NotListed::Unproven)
        );
    }
}
