//! A stopped or dead proxy loses its Dataplane, and no fault of the control plane takes the last
//! instances from a service.

use super::*;
use ikada_model::{
    Dataplane,
    dataplane::{JoinStage, addresses::AddressRecord},
    kinds::zone_ingress::ZoneIngress,
    labels::{FAILING, NOT_READY, OFFLINE},
};
use ikada_world::Fitness;
use std::net::SocketAddr;
use tokio::time::{advance, sleep};

const DELAY: Duration = Duration::from_secs(10);
const MOMENT: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
/// Longer than every timeout but the cleanup age.
const OUTAGE: Duration = Duration::from_secs(1200);
const CLEANUP_AGE: Duration = Duration::from_secs(5400);
const IKADA: &str = "ikada-dp-1";
const STOCK: &str = "2.14.0";

fn address(machine: usize) -> SocketAddr {
    format!("192.0.2.{machine}:4000").parse().unwrap()
}

/// Nodes over one store. The proxy `pN` runs on machine N, and the nodes get proxies in turn.
struct Cluster {
    bench: Bench,
    nodes: Vec<Arc<Proxies>>,
    services: Vec<&'static str>,
    version: &'static str,
    /// What the next streams say.
    stage: Option<JoinStage>,
    sessions: HashMap<usize, session::ProxySession>,
    stop: CancellationToken,
}

impl Cluster {
    async fn new(nodes: usize, version: &'static str, services: &'static str) -> Cluster {
        let mut cluster = Cluster {
            bench: Bench::new(DELAY).await,
            nodes: Vec::new(),
            services: services.split(' ').collect(),
            version,
            stage: None,
            sessions: HashMap::new(),
            stop: CancellationToken::new(),
        };
        let mesh = Key::new(Kind::Mesh, "", "default");
        cluster.put(mesh, json!({})).await;
        cluster.replace_nodes(nodes);
        for machine in 0..cluster.services.len() {
            cluster.connect(machine, address(machine)).await;
        }
        sleep(MOMENT).await;
        cluster
    }

    async fn put(&self, key: Key, spec: Value) {
        let put = Put::new(key, Labels::new(), Json::from(spec));
        self.bench.apply(vec![Op::Put(put)]).await;
    }

    /// The nodes so far vanish without closing their subscriptions.
    fn replace_nodes(&mut self, count: usize) {
        std::mem::take(&mut self.stop).cancel();
        self.nodes.drain(..).for_each(|node| node.begin_stop());
        for _ in 0..count {
            let mut options = self.bench.proxies.options.clone();
            options.instance_id = uuid::Uuid::new_v4().to_string();
            options.insights.cleanup_age = CLEANUP_AGE;
            options.zone_proxies.cleanup_age = CLEANUP_AGE;
            let node = Proxies::new(self.bench.store.clone(), options, Arc::default());
            tokio::spawn(node.clone().run_cleanup(self.stop.clone()));
            self.nodes.push(node);
        }
    }

    fn node(&self, machine: usize) -> &Arc<Proxies> {
        &self.nodes[machine % self.nodes.len()]
    }

    async fn connect(&mut self, machine: usize, source: SocketAddr) {
        let name = format!("p{machine}");
        let (kind, mut sent) = match self.services[machine] {
            "egress" => (
                "egress",
                json!({"type": "ZoneEgress", "networking": {"port": 10002}}),
            ),
            "ingress" => {
                let networking =
                    json!({"port": 10001, "advertisedAddress": "a.test", "advertisedPort": 443});
                (
                    "ingress",
                    json!({"type": "ZoneIngress", "networking": networking}),
                )
            }
            service => ("dataplane", resource(service)),
        };
        sent["name"] = json!(name);
        sent["networking"]["address"] = json!(address(machine).ip());
        let metadata = json!({
            "dataplane.proxyType": kind,
            "dataplane.resource": sent.to_string(),
            "version": self.version,
        });

        let open = StreamOpen {
            peer: Some(source),
            stage: self.stage.map(|stage| stage.as_str().to_owned()),
            ..self.bench.opening(&name, &metadata, false)
        };
        let session = ProxySource(self.node(machine).clone()).open(open).await;
        self.sessions.insert(machine, session.unwrap());
        self.node(machine).flush_insights().await;
    }

    async fn close(&self, machines: std::ops::Range<usize>) {
        for machine in machines {
            self.sessions[&machine].closed(&client_left());
            self.node(machine).flush_insights().await;
        }
    }

    fn silence(&self, machines: std::ops::Range<usize>) {
        for machine in machines {
            self.node(machine).liveness().silent(address(machine));
        }
    }

    async fn announce(&self, machine: usize) {
        let id = self.bench.id(&format!("p{machine}"));
        self.node(machine)
            .announce_stop(&id, None, None, false)
            .await
            .unwrap();
    }

    /// All nodes learn every second of this time that proxies wait at one of them.
    async fn have_waiting_proxies_for(&self, time: Duration) {
        for _ in 0..time.as_secs() {
            for node in &self.nodes {
                node.liveness().note_waiting_proxies();
            }
            sleep(MOMENT).await;
        }
    }

    async fn registered_after(&self, time: Duration) -> usize {
        sleep(time).await;
        let world = self.bench.store.world();
        world.list(Kind::Dataplane).count() + world.list(Kind::ZoneEgress).count()
    }
}

#[tokio::test(start_paused = true)]
async fn proxies_that_leave_together_in_any_way_stay_until_the_last_is_back() {
    for (nodes, version, leaving) in [(1, IKADA, 5), (1, STOCK, 2), (3, IKADA, 2), (3, STOCK, 3)] {
        for is_silent in [false, true] {
            let mut cluster = Cluster::new(nodes, version, "a egress b c d").await;
            if is_silent {
                cluster.silence(0..leaving);
            }
            for machine in 0..leaving {
                cluster.close(machine..machine + 1).await;
                sleep(3 * MOMENT).await;
            }

            for machine in 0..leaving {
                let registered = cluster.registered_after(7 * MINUTE).await;
                assert_eq!(registered, 5, "{nodes} nodes, {version}, {is_silent}");
                cluster.connect(machine, address(machine)).await;
            }
            cluster.stop.cancel();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn announced_stops_take_the_delay_and_are_no_crowd() {
    let cluster = Cluster::new(2, STOCK, "a b c d").await;
    cluster.announce(0).await;
    cluster.announce(1).await;
    cluster.close(0..4).await;
    cluster.announce(3).await;
    cluster.announce(2).await;
    assert_eq!(cluster.registered_after(DELAY - MOMENT).await, 4);
    assert_eq!(cluster.registered_after(2 * MOMENT).await, 0);

    let cluster = Cluster::new(2, STOCK, "a b").await;
    cluster.close(0..1).await;
    sleep(MOMENT).await;
    cluster.announce(1).await;
    cluster.close(1..2).await;
    assert_eq!(cluster.registered_after(DELAY + MOMENT).await, 0);
}

#[tokio::test]
async fn a_stop_cannot_be_announced_without_a_valid_token() {
    let b = grants::bench().await;
    for token in [None, Some("x")] {
        let answer = b
            .proxies
            .announce_stop(&b.id("web"), token, None, false)
            .await;
        assert_eq!(answer.unwrap_err().code(), tonic::Code::Unauthenticated);
    }
}

#[tokio::test(start_paused = true)]
async fn a_proxy_that_leaves_alone_is_deleted_if_it_has_a_replica_or_has_stopped_as_in_kuma() {
    for (version, services, is_silent) in [
        (STOCK, "a b", false),
        (STOCK, "a a", true),
        (IKADA, "a a", false),
        (IKADA, "a a", true),
        (IKADA, "egress egress", false),
    ] {
        let cluster = Cluster::new(2, version, services).await;
        cluster.silence(0..is_silent.into());
        cluster.close(0..1).await;
        assert_eq!(cluster.registered_after(DELAY - MOMENT).await, 2);
        assert_eq!(cluster.registered_after(2 * MOMENT).await, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn the_last_instance_of_a_service_stays_unless_it_has_stopped() {
    for (version, is_silent) in [(IKADA, true), (IKADA, false), (STOCK, true)] {
        for nodes in [1, 3] {
            let cluster = Cluster::new(nodes, version, "a b b").await;
            cluster.silence(0..is_silent.into());
            cluster.close(0..1).await;

            assert_eq!(cluster.registered_after(OUTAGE).await, 3);
            cluster.stop.cancel();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_last_resort_is_an_instance_but_no_replica() {
    for services in ["a b", "a a"] {
        let cluster = Cluster::new(1, IKADA, services).await;
        for name in ["p0", "p1"] {
            let stored = cluster.bench.dataplane(name).unwrap();
            let mut spec = stored.spec.parsed();
            spec["networking"]["inbound"][0]["state"] = "NotReady".into();
            let mut put = Put::new(stored.key.clone(), stored.labels.clone(), Json::from(spec));
            put.labels.insert(NOT_READY.to_owned(), FAILING.to_owned());
            cluster.bench.apply(vec![Op::Put(put)]).await;
        }

        cluster.silence(0..1);
        cluster.close(0..1).await;

        assert_eq!(cluster.registered_after(OUTAGE).await, 2, "{services}");
        cluster.stop.cancel();
    }
}

#[tokio::test(start_paused = true)]
async fn the_only_proxy_behind_a_dead_balancer_stays() {
    let mut cluster = Cluster::new(1, IKADA, "a b").await;
    cluster.connect(0, address(200)).await;
    cluster.close(0..1).await;
    assert_eq!(cluster.registered_after(OUTAGE).await, 2);
}

#[tokio::test(start_paused = true)]
async fn dead_machines_are_removed_once_replicas_have_taken_their_calls_for_a_minute() {
    let cluster = Cluster::new(1, STOCK, "b b b b b b").await;
    let by_name = json!({"selector": {"dataplaneRef": {"name": "p1"}}, "ports": [{"port": 8080}]});
    cluster
        .put(Key::new(Kind::MeshService, "default", "primary"), by_name)
        .await;

    cluster.silence(1..4);
    cluster.close(1..4).await;
    assert_eq!(cluster.registered_after(MINUTE).await, 6);
    assert_eq!(cluster.registered_after(2 * DELAY).await, 4);
    assert!(cluster.bench.dataplane("p1").is_some());
}

#[tokio::test(start_paused = true)]
async fn the_fewer_instances_return_the_longer_the_others_stay() {
    for (returning, minutes) in [(1, 15), (2, 15), (3, 1)] {
        let mut cluster = Cluster::new(1, IKADA, "a a a a a").await;
        cluster.close(0..5).await;
        assert_eq!(cluster.registered_after(OUTAGE).await, 5);

        for machine in 0..returning {
            cluster.connect(machine, address(machine)).await;
        }
        assert_eq!(cluster.registered_after(minutes * MINUTE - DELAY).await, 5);
        assert_eq!(cluster.registered_after(2 * DELAY).await, returning);
        cluster.stop.cancel();
    }
}

#[tokio::test(start_paused = true)]
async fn the_last_instance_on_a_lost_node_stays_until_fit_leaders_have_seen_the_cleanup_age() {
    let mut cluster = Cluster::new(1, IKADA, "a b b b").await;
    cluster.replace_nodes(1);
    for machine in 2..4 {
        cluster.connect(machine, address(machine)).await;
    }
    let world = cluster.bench.store.world();
    cluster.nodes[0]
        .finalize(&world, &BTreeSet::new(), &cluster.stop)
        .await;
    assert_eq!(cluster.registered_after(61 * MINUTE).await, 3);

    cluster.replace_nodes(1);
    cluster.bench.store.set_fitness(Fitness {
        doubtful_clock: Some("a year ahead".into()),
        ..Fitness::default()
    });
    assert_eq!(cluster.registered_after(CLEANUP_AGE).await, 3);

    cluster.bench.store.set_fitness(Fitness::default());
    assert_eq!(cluster.registered_after(29 * MINUTE).await, 3);
    assert_eq!(cluster.registered_after(2 * MINUTE).await, 2);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_paused_or_unfit_keeps_a_proxy_that_left_alone() {
    let cluster = Cluster::new(1, STOCK, "a b c").await;
    advance(25 * MOMENT).await;
    cluster.close(0..1).await;
    assert_eq!(cluster.registered_after(OUTAGE).await, 3);

    cluster.bench.store.set_fitness(Fitness {
        stale: Some("no quorum".into()),
        ..Fitness::default()
    });
    cluster.close(1..2).await;
    cluster.bench.store.set_fitness(Fitness::default());
    assert_eq!(cluster.registered_after(OUTAGE).await, 3);

    cluster.close(2..3).await;
    assert_eq!(cluster.registered_after(DELAY + MOMENT).await, 2);
}

#[tokio::test(start_paused = true)]
async fn a_replaced_proxy_stays_until_no_proxy_has_waited_for_a_minute() {
    for version in [IKADA, STOCK] {
        let cluster = Cluster::new(2, version, "a a a").await;
        cluster.close(0..1).await;

        cluster.have_waiting_proxies_for(3 * MINUTE).await;

        assert_eq!(cluster.registered_after(MINUTE - 2 * MOMENT).await, 3);
        assert_eq!(cluster.registered_after(2 * DELAY).await, 2);
        cluster.stop.cancel();
    }
}

#[tokio::test(start_paused = true)]
async fn a_proxy_has_not_left_alone_if_others_have_just_waited() {
    let cluster = Cluster::new(2, IKADA, "a a a").await;
    cluster.have_waiting_proxies_for(MOMENT).await;
    sleep(MINUTE / 2).await;

    cluster.close(0..1).await;

    assert_eq!(cluster.registered_after(2 * DELAY).await, 3);
}

#[tokio::test(start_paused = true)]
async fn waiting_proxies_delay_neither_an_announced_stop_nor_the_cleanup_age() {
    let cluster = Cluster::new(1, IKADA, "a a a").await;
    cluster.announce(0).await;
    cluster.close(0..2).await;

    cluster.have_waiting_proxies_for(DELAY + MOMENT).await;
    assert_eq!(cluster.registered(), ["p1", "p2"]);

    cluster.have_waiting_proxies_for(CLEANUP_AGE - MINUTE).await;
    assert_eq!(cluster.registered(), ["p1", "p2"]);

    cluster.have_waiting_proxies_for(2 * MINUTE).await;
    assert_eq!(cluster.registered(), ["p2"]);
}

#[tokio::test(start_paused = true)]
async fn the_times_of_a_node_with_a_wrong_clock_neither_age_a_proxy_nor_hide_its_move() {
    const PAST: &str = "2001-01-01T00:00:00Z";
    const FUTURE: &str = "2200-01-01T00:00:00Z";
    for subscription in [
        json!({"connectTime": PAST, "disconnectTime": PAST}),
        json!({"connectTime": FUTURE, "disconnectTime": FUTURE}),
        json!({"connectTime": FUTURE}),
    ] {
        let mut cluster = Cluster::new(1, IKADA, "a").await;
        let id = cluster.bench.id("p0");
        cluster.replace_nodes(1);
        cluster
            .put(id.insight(), json!({"subscriptions": [subscription]}))
            .await;
        assert_eq!(cluster.registered_after(2 * MINUTE).await, 1);

        cluster.connect(0, address(0)).await;
        assert!(!cluster.nodes[0].is_elsewhere(&cluster.bench.store.world(), &id));
    }
}

impl Cluster {
    /// New nodes start from the store as from a backup, in which all proxies are online.
    async fn restore(&mut self) {
        super::completeness::mark_restored(&self.bench).await;
        self.replace_nodes(2);
        sleep(MOMENT).await;
    }

    fn is_complete(&self) -> bool {
        self.nodes[0].is_store_complete(&self.bench.store.world())
    }

    fn registered(&self) -> Vec<String> {
        let world = self.bench.store.world();
        let dataplanes = world.list(Kind::Dataplane);
        dataplanes.map(|proxy| proxy.name().to_owned()).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn a_restore_deletes_replaced_instances_before_the_store_is_complete() {
    let mut cluster = Cluster::new(1, IKADA, "web web db client").await;
    cluster.services.push("web");
    cluster.restore().await;

    cluster.connect(3, address(3)).await;
    sleep(MINUTE / 2).await;
    cluster.connect(4, address(4)).await;
    sleep(MINUTE / 2 - MOMENT).await;
    assert!(!cluster.is_complete());
    sleep(3 * MOMENT).await;

    assert!(cluster.is_complete());
    assert_eq!(cluster.registered(), ["p2", "p3", "p4"]);
}

#[tokio::test(start_paused = true)]
async fn a_restore_waits_while_more_proxies_return() {
    let mut cluster = Cluster::new(1, IKADA, "a a a a a a a a a a").await;
    cluster.restore().await;

    for machine in 0..10 {
        cluster.connect(machine, address(machine)).await;
        sleep(DELAY).await;
        assert!(!cluster.is_complete());
    }
    sleep(3 * DELAY).await;

    assert!(cluster.is_complete());
    assert_eq!(cluster.registered().len(), 10);
}

#[tokio::test(start_paused = true)]
async fn a_restore_deletes_no_proxy_that_may_be_waiting() {
    let mut cluster = Cluster::new(1, IKADA, "a a a").await;
    cluster.restore().await;
    cluster.connect(0, address(0)).await;

    cluster.have_waiting_proxies_for(2 * MINUTE).await;
    assert!(!cluster.is_complete());
    cluster.have_waiting_proxies_for(MINUTE).await;

    assert!(cluster.is_complete());
    assert_eq!(cluster.registered(), ["p0", "p1", "p2"]);
}

#[tokio::test(start_paused = true)]
async fn a_restore_deletes_a_replaced_version_but_no_last_instance_of_a_service() {
    let mut cluster = Cluster::new(1, IKADA, "web web web db").await;
    let version = json!({"kuma.io/service": "web", "version": "v1"});
    let other_service = json!({"kuma.io/service": "admin"});
    for (name, tags) in [("p0", version), ("p1", other_service)] {
        let stored = cluster.bench.dataplane(name).unwrap();
        let mut spec = stored.spec.parsed();
        let inbounds = spec["networking"]["inbound"].as_array_mut().unwrap();
        inbounds.push(json!({"port": 8081, "tags": tags}));
        cluster.put(stored.key.clone(), spec).await;
    }
    cluster.restore().await;

    cluster.connect(2, address(2)).await;
    sleep(MINUTE + DELAY).await;

    assert_eq!(cluster.registered(), ["p1", "p2", "p3"]);
}

#[tokio::test(start_paused = true)]
async fn a_restore_waits_an_hour_for_the_first_proxy() {
    let mut cluster = Cluster::new(1, IKADA, "web web").await;
    cluster.restore().await;

    sleep(59 * MINUTE).await;
    assert!(!cluster.is_complete());
    sleep(2 * MINUTE).await;

    assert!(cluster.is_complete());
    assert_eq!(cluster.registered(), ["p0", "p1"]);
}

#[tokio::test(start_paused = true)]
async fn a_proxy_of_the_backup_does_not_keep_its_name_from_a_later_one() {
    let mut cluster = Cluster::new(1, IKADA, "web").await;
    cluster.restore().await;
    let mut moved = resource("p0");
    moved["networking"]["address"] = json!(address(9).ip());
    let metadata = json!({"dataplane.resource": moved.to_string()});

    let node = cluster.node(0);
    let session = cluster.bench.try_connect(node, "p0", &metadata, true).await;

    assert!(session.is_ok());
}

impl Cluster {
    /// Two instances of a service, of which `p0` is a sidecar in this stage.
    async fn with_stage(stage: JoinStage) -> Cluster {
        let mut cluster = Cluster::new(1, IKADA, "a a").await;
        cluster.stage = Some(stage);
        cluster.connect(0, address(0)).await;
        cluster
    }

    fn is_first_an_endpoint(&self) -> bool {
        let proxy = self.bench.dataplane("p0").unwrap();
        proxy.view::<Dataplane>().unwrap().networking.inbound[0].is_endpoint(&proxy.labels)
    }
}

#[tokio::test(start_paused = true)]
async fn a_joined_sidecar_that_stops_or_dies_is_no_endpoint_and_stays_listed_for_a_reboot() {
    for has_stopped in [true, false] {
        let cluster = Cluster::with_stage(JoinStage::Joined).await;
        if has_stopped {
            cluster.announce(0).await;
        }
        cluster.close(0..1).await;

        assert_eq!(cluster.registered_after(DELAY + MOMENT).await, 2);
        assert!(!cluster.is_first_an_endpoint());
        assert_eq!(cluster.registered_after(9 * MINUTE).await, 2);
        assert_eq!(cluster.registered_after(3 * MINUTE).await, 1);
        cluster.stop.cancel();
    }
}

#[tokio::test(start_paused = true)]
async fn a_sidecar_that_was_taken_out_is_an_endpoint_when_it_returns() {
    let mut cluster = Cluster::with_stage(JoinStage::Joined).await;
    cluster.announce(0).await;
    cluster.close(0..1).await;
    sleep(2 * MINUTE).await;

    cluster.connect(0, address(0)).await;

    assert_eq!(cluster.registered_after(OUTAGE).await, 2);
    assert!(cluster.is_first_an_endpoint());
}

#[tokio::test(start_paused = true)]
async fn a_sidecar_that_has_left_is_deleted_after_the_delay() {
    for (stage, leaves) in [(JoinStage::Unlisted, false), (JoinStage::Joined, true)] {
        let cluster = Cluster::with_stage(stage).await;
        let id = cluster.bench.id("p0");
        let announced = cluster.node(0).announce_stop(&id, None, None, leaves);
        announced.await.unwrap();
        cluster.close(0..1).await;

        assert_eq!(cluster.registered_after(DELAY + MOMENT).await, 1);
        cluster.stop.cancel();
    }
}

#[tokio::test(start_paused = true)]
async fn a_sidecar_that_is_taken_out_keeps_its_own_address_and_loses_a_floating_one() {
    let cluster = Cluster::with_stage(JoinStage::Joined).await;
    let id = cluster.bench.id("p0");
    let own = (address(0).ip(), true);
    let record = AddressRecord::of([own, (address(200).ip(), true)]);
    let proved = cluster
        .node(0)
        .relabel(&id, |_, labels| record.write(labels));
    proved.await.unwrap();

    cluster.close(0..1).await;
    sleep(DELAY + MOMENT).await;

    let stored = cluster.bench.dataplane("p0").unwrap();
    assert_eq!(
        AddressRecord::read(&stored.labels),
        AddressRecord::of([own])
    );
}

#[tokio::test(start_paused = true)]
async fn a_sole_instance_stays_listed_unless_it_has_said_that_it_stops() {
    for has_stopped in [false, true] {
        let mut cluster = Cluster::new(1, IKADA, "a b").await;
        cluster.stage = Some(JoinStage::Joined);
        cluster.connect(0, address(0)).await;
        let id = cluster.bench.id("p0");
        let record = AddressRecord::of([(address(0).ip(), true)]);
        let proved = cluster
            .node(0)
            .relabel(&id, |_, labels| record.write(labels));
        proved.await.unwrap();

        if has_stopped {
            cluster.announce(0).await;
        }
        cluster.close(0..1).await;
        sleep(20 * MINUTE).await;

        let stored = cluster.bench.dataplane("p0");
        let kept = stored.map(|it| AddressRecord::read(&it.labels));
        assert_eq!(kept, (!has_stopped).then_some(record));
        cluster.stop.cancel();
    }
}

#[tokio::test(start_paused = true)]
async fn an_absent_ingress_keeps_the_key_of_its_tunnels_until_the_cleanup_age() {
    let mut cluster = Cluster::new(1, IKADA, "ingress ingress").await;
    let key = Key::new(Kind::ZoneIngress, "", "p0");
    let store = cluster.bench.store.clone();
    let stored = || store.world().get(&key).cloned();
    let mut spec = stored().unwrap().spec.parsed();
    spec["tunnel"] = json!({"key": "a".repeat(64)});
    let published = Put::replacing(&stored().unwrap(), Json::from(spec));
    cluster.bench.apply(vec![Op::Put(published)]).await;
    let in_service = stored().unwrap();

    cluster.close(0..1).await;
    sleep(OUTAGE).await;

    let withdrawn = stored().unwrap();
    let ingress = withdrawn.view::<ZoneIngress>().unwrap();
    assert_eq!(withdrawn.label(NOT_READY), Some(OFFLINE));
    assert_eq!(ingress.advertised(), None);
    assert!(ingress.tunnel_key().is_some());

    cluster.connect(0, address(0)).await;
    assert_eq!(stored().unwrap().labels, in_service.labels);
    assert_eq!(stored().unwrap().spec.parsed(), in_service.spec.parsed());

    cluster.close(0..1).await;
    sleep(CLEANUP_AGE + MINUTE).await;
    assert!(stored().is_none());
}
