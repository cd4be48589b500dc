//! Reports of machines that each test describes. `tests/system/firewall/test_survey.py` has real
//! ones.

mod callers;
mod proposals;

use super::{
    advise_selector,
    containers::PublishedPort,
    enrolled::{EnrolledPort, EnrolledWorkload, MachineEnrollment},
    owner::SocketOwner,
    report::{MAX_PEERS, PeerSource, SurveyReport, SurveyedPort},
    snapshot::{ContainerNetwork, MachineSnapshot, OwnedConnection, OwnedListener, OwnerId},
    text,
};
use ikada_model::ident::dns1035_errors;
use ikada_text::escape::is_unsafe;
use proptest::prelude::*;
use std::net::{Ipv4Addr, SocketAddr};

/// Its address is 192.0.2.1, and its bridge has 172.17.0.1.
#[derive(Default)]
struct TestMachine {
    snapshot: MachineSnapshot,
    enrollment: MachineEnrollment,
}

impl TestMachine {
    fn add(&mut self, owner: SocketOwner) -> OwnerId {
        self.snapshot.owners.push(owner);
        self.snapshot.owners.len() - 1
    }

    fn process(&mut self, process: &str, user: &str, unit: &str) -> OwnerId {
        self.add(SocketOwner {
            process: Some(process.to_owned()),
            user: Some(user.to_owned()),
            uid: Some(if user == "root" { 0 } else { 1000 }),
            unit: Some(unit.to_owned()),
            ..SocketOwner::default()
        })
    }

    fn service(&mut self, unit: &str, addresses: &[&str]) -> OwnerId {
        let owner = self.process("java", "app", unit);
        self.listen(owner, addresses);
        owner
    }

    fn container(&mut self, name: &str) -> OwnerId {
        self.add(SocketOwner {
            container: Some(name.to_owned()),
            container_id: Some("0a".repeat(32)),
            ..SocketOwner::default()
        })
    }

    fn sidecar(&mut self, name: &str, port: u16, application_port: u16, unit: &str) -> OwnerId {
        self.enrollment.workloads.push(EnrolledWorkload {
            name: name.to_owned(),
            ports: vec![EnrolledPort {
                port,
                application_port,
            }],
            units: vec![unit.to_owned()],
            ..EnrolledWorkload::default()
        });
        self.process("envoy", "ikada-dp", &format!("ikada-dp@{name}.service"))
    }

    fn listen(&mut self, owner: OwnerId, addresses: &[&str]) {
        for address in addresses {
            let address = address.parse().unwrap();
            self.snapshot
                .listeners
                .push(OwnedListener { address, owner });
        }
    }

    fn connect(&mut self, owner: OwnerId, local: &str, remote: &str) {
        self.snapshot
            .connections
            .push(connection(owner, local, remote));
    }

    fn report(mut self) -> SurveyReport {
        let addresses = ["192.0.2.1", "172.17.0.1"].map(|ip| ip.parse().unwrap());
        self.snapshot.addresses = addresses.into();
        SurveyReport::new(&self.snapshot, &self.enrollment)
    }
}

fn connection(owner: OwnerId, local: &str, remote: &str) -> OwnedConnection {
    OwnedConnection {
        local: local.parse().unwrap(),
        remote: remote.parse().unwrap(),
        owner,
    }
}

fn port(report: &SurveyReport, number: u16) -> &SurveyedPort {
    let mut ports = report.ports.iter();
    ports.find(|it| it.port == number).unwrap()
}

fn peers(port: &SurveyedPort) -> Vec<String> {
    let texts = port.peers.iter().map(|peer| match &peer.source {
        PeerSource::Local(owner) => format!("{} {}", owner.label(), peer.connections),
        PeerSource::Workload(name) => format!("workload {name} {}", peer.connections),
        PeerSource::Address(ip) => format!("{ip} {}", peer.connections),
    });
    texts.collect()
}

fn commands(report: &SurveyReport) -> Vec<String> {
    let proposals = report.proposals.iter();
    let both = proposals.map(|it| format!("{}; {}", it.enroll, it.join));
    both.map(|it| it.replace("ikadactl enroll ", "").replace(" --adopt", ""))
        .map(|it| it.replace("ikada-dp join TOKEN --transparent-proxy ", ""))
        .collect()
}

#[test]
fn the_table_shows_ports_callers_workloads_and_commands() {
    let mut machine = TestMachine::default();
    let web = machine.service("web.service", &["0.0.0.0:80", "[::]:80"]);
    machine.service("db.service", &["0.0.0.0:5432"]);
    let sidecar = machine.sidecar("db", 5432, 5432, "db.service");
    machine.enrollment.workloads[0].processes = Some("unit db.service".to_owned());
    machine.listen(sidecar, &["0.0.0.0:15006"]);
    let job = machine.process("psql", "batch", "cron.service");
    machine.connect(web, "192.0.2.1:80", "192.0.2.9:40000");
    machine.connect(job, "127.0.0.1:40000", "127.0.0.1:5432");

    let expected = "\
PORT   ADDRESSES     PROCESS   USER   UNIT          STATUS           PEERS
80     0.0.0.0, ::   java      app    web.service   can be web       192.0.2.9 (1)
5432   0.0.0.0       java      app    db.service    enrolled as db   user batch (1)
Ikada's own programs also listen on 15006.

These only call:
PROCESS   USER    UNIT           WORKLOAD   CALLS
psql      batch   cron.service   -          127.0.0.1:5432 (1)

These are enrolled:
WORKLOAD   PORTS   PROCESSES
db         5432    unit db.service

To enroll a service, run its first command as an administrator, and the second here as root.
Machines with the same name become replicas of one service, so rename it if they are not.

  # Its peers need a sidecar or a permission before it becomes strict.
  ikadactl enroll web --port 80 --adopt
  ikada-dp join TOKEN --transparent-proxy --application-unit web.service

  ikadactl enroll batch
  ikada-dp join TOKEN --transparent-proxy --user batch
";
    assert_eq!(text::render(&machine.report()), expected);
}

#[test]
fn the_clients_of_an_inbound_are_the_peers_of_its_application() {
    let mut machine = TestMachine::default();
    let cart = machine.service("cart.service", &["127.0.0.1:8083"]);
    let sidecar = machine.sidecar("cart", 18083, 8083, "cart.service");
    machine.listen(sidecar, &["192.0.2.1:18083"]);
    machine.connect(sidecar, "192.0.2.1:18083", "192.0.2.9:40000");
    machine.connect(sidecar, "127.0.0.1:40001", "127.0.0.1:8083");
    machine.connect(cart, "127.0.0.1:8083", "127.0.0.1:40001");

    let report = machine.report();

    assert_eq!(peers(port(&report, 8083)), ["192.0.2.9 1"]);
    assert!(report.callers.is_empty());
}

#[test]
fn a_call_through_transparent_sidecars_counts_once() {
    let mut machine = TestMachine::default();
    let db = machine.service("db.service", &["0.0.0.0:5432"]);
    let inbound = machine.sidecar("db", 5432, 5432, "db.service");
    machine.listen(inbound, &["0.0.0.0:15006"]);
    machine.enrollment.transparent_ports = vec![15006];

    machine.connect(inbound, "192.0.2.1:15006", "192.0.2.9:40000");
    machine.connect(inbound, "192.0.2.9:40001", "192.0.2.1:5432");
    machine.connect(db, "192.0.2.1:5432", "192.0.2.9:40001");
    for (name, called) in [("shop", "127.0.0.1:5432"), ("cart", "240.0.0.1:5432")] {
        let unit = format!("{name}.service");
        let caller = machine.service(&unit, &[]);
        let sidecar = machine.sidecar(name, 1, 1, &unit);
        machine.connect(caller, "192.0.2.1:40002", called);
        machine.connect(sidecar, "192.0.2.1:40003", "192.0.2.1:5432");
    }

    let report = machine.report();

    let expected = ["shop.service 1", "workload cart 1", "192.0.2.9 1"];
    assert_eq!(peers(port(&report, 5432)), expected);
    assert!(port(&report, 15006).peers.is_empty());
}

#[test]
fn a_published_port_has_the_peers_of_its_container_and_of_docker_proxy() {
    let mut machine = TestMachine::default();
    let web = machine.container("web");
    let job = machine.container("job");
    let proxy = machine.process("docker-proxy", "root", "docker.service");
    machine.listen(web, &["[::]:8080"]);
    machine.connect(proxy, "[2001:db8::1]:8080", "[2001:db8::9]:40000");
    machine.connect(proxy, "172.17.0.1:40001", "172.17.0.2:80");
    machine.snapshot.containers = vec![
        ContainerNetwork {
            owner: web,
            addresses: vec!["172.17.0.2".parse().unwrap()],
            published: vec![PublishedPort {
                host: "[::]:8080".parse().unwrap(),
                container_port: 80,
            }],
            listening_ports: [80].into(),
            connections: ["172.17.0.1:40001", "172.17.0.3:40002", "192.0.2.9:40003"]
                .map(|remote| connection(web, "172.17.0.2:80", remote))
                .into(),
        },
        ContainerNetwork {
            addresses: vec!["172.17.0.3".parse().unwrap()],
            connections: vec![connection(job, "172.17.0.3:40002", "172.17.0.2:80")],
            ..ContainerNetwork::default()
        },
    ];

    let report = machine.report();

    let expected = ["container job 1", "192.0.2.9 1", "2001:db8::9 1"];
    assert_eq!(peers(port(&report, 8080)), expected);
    let expected = ["web --port 8080; --container web", "job; --container job"];
    assert_eq!(commands(&report), expected);
}

#[test]
fn of_many_peers_the_busiest_are_listed() {
    let mut machine = TestMachine::default();
    let owner = machine.service("web.service", &["0.0.0.0:80"]);
    for number in (0..100_000).chain([99_999]) {
        machine.snapshot.connections.push(OwnedConnection {
            local: SocketAddr::from(([192, 0, 2, 1], 80)),
            remote: SocketAddr::from((Ipv4Addr::from_bits((10 << 24) + number), 40000)),
            owner,
        });
    }

    let report = machine.report();

    assert_eq!(peers(&report.ports[0])[0], "10.1.134.159 2");
    assert_eq!(report.ports[0].omitted_peers, 100_000 - MAX_PEERS);
    assert!(text::render(&report).contains(" and 99997 more\n"));
}

#[test]
fn join_is_told_the_flag_for_the_owner_of_its_port() {
    let mut machine = TestMachine::default();
    machine.service("a\\x2db.service", &["0.0.0.0:80"]);
    let shell = machine.process("nc\u{1b}", "root", "session-1.scope");
    machine.listen(shell, &["0.0.0.0:81"]);

    let advice = [80, 81, 82].map(|port| advise_selector(&machine.snapshot, port));

    let expected = [
        r#"Port 80 belongs to the unit a\x2db.service: give --application-unit "a\\x2db.service""#,
        r"Port 81 belongs to the process nc\u{1b} of user root, which no flag selects",
        "Nothing listens on port 82",
    ];
    assert_eq!(advice, expected);
}

proptest! {
    #![proptest_config(crate::seeded())]

    #[test]
    fn any_name_stays_text_and_one_argument(
        name in "[-a-cA0 _@.$`'\"\\\\;\n\u{1b}\u{202e}é]{1,40}",
    ) {
        let mut machine = TestMachine::default();
        let unit = format!("{name}.service");
        let owners = [
            machine.process(&name, &name, &unit),
            machine.process(&name, &name, "cron.service"),
            machine.container(&name),
        ];
        for owner in owners {
            machine.listen(owner, &[&format!("0.0.0.0:{}", 80 + owner)]);
            machine.connect(owner, "127.0.0.1:40000", "127.0.0.1:80");
        }

        let report = machine.report();

        let text = text::render(&report);
        prop_assert!(!text.contains(|c| c != '\n' && is_unsafe(c)));
        prop_assert_eq!(report.proposals.is_empty(), name.contains(is_unsafe));
        for proposal in &report.proposals {
            prop_assert!(dns1035_errors(&proposal.service).is_empty());

            let words = shlex::split(&proposal.join).unwrap();
            let flag = words[4..].join("=");
            let (_, value) = flag.split_once('=').unwrap();
            prop_assert!(value == name || value == unit);
            prop_assert!(words.get(5).is_none_or(|word| !word.starts_with('-')));
        }
    }
}
