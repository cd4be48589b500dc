use super::TestMachine;
use crate::survey::{
    callers::{PortUsage, RecentConnection},
    enrolled::EnrolledWorkload,
    snapshot::ContainerNetwork,
};
use ikada_dp_firewall::config::{SidecarPorts, Workload};
use std::{
    io::Read,
    net::{TcpListener, TcpStream},
    time::Duration,
};

const DB: &str = "192.0.2.1:5432";

fn machine_with_db() -> TestMachine {
    let mut machine = TestMachine::default();
    machine.snapshot.addresses = ["192.0.2.1".parse().unwrap()].into();
    machine.service("db.service", &["0.0.0.0:5432", "0.0.0.0:9187"]);
    machine
}

/// `recent` has the sources of connections to [`DB`] that have no owner.
fn usage(machine: TestMachine, recent: &[&str], whole_machine: bool) -> PortUsage {
    let joining = EnrolledWorkload {
        name: "db".to_owned(),
        units: vec!["db.service".to_owned()],
        whole_machine,
        ..EnrolledWorkload::default()
    };
    let recent = recent.iter().map(|source| RecentConnection {
        source: source.parse().unwrap(),
        destination: DB.parse().unwrap(),
    });

    PortUsage::new(
        &[5432].into(),
        &machine.snapshot,
        &recent.collect(),
        machine.enrollment,
        joining,
    )
}

fn callers(machine: TestMachine, recent: &[&str], whole_machine: bool) -> Vec<String> {
    let callers = usage(machine, recent, whole_machine).callers.into_iter();
    Vec::from_iter(callers.map(|it| format!("{:?} {}", it.place, it.address)))
}

#[test]
fn a_port_is_old_with_an_old_process_or_with_a_caller_on_an_old_machine() {
    let is_old = |process_minutes, machine_minutes, recent: &[&str]| {
        let mut machine = machine_with_db();
        let age = Duration::from_mins(process_minutes);
        machine.snapshot.port_ages = [(5432, age), (9187, Duration::MAX)].into();
        machine.snapshot.uptime = Duration::from_mins(machine_minutes);

        !usage(machine, recent, false).old_ports.is_empty()
    };

    assert!(is_old(61, 600, &[]));
    assert!(is_old(1, 600, &["192.0.2.8:40000"]));
    assert!(!is_old(59, 600, &[]));
    assert!(!is_old(1, 59, &["192.0.2.8:40000"]));
}

#[test]
fn open_and_closed_connections_to_the_port_are_callers() {
    let mut machine = machine_with_db();
    let backup = machine.service("backup.service", &[]);
    machine.connect(backup, "127.0.0.1:40000", "127.0.0.1:5432");
    machine.connect(0, DB, "192.0.2.9:40000");
    machine.connect(0, "192.0.2.1:9187", "192.0.2.7:40000");

    let found = callers(machine, &["192.0.2.8:40000", "192.0.2.1:40001"], false);

    let expected = [
        r#"Owner("backup.service") 127.0.0.1"#,
        "Local 192.0.2.1",
        "Remote 192.0.2.8",
        "Remote 192.0.2.9",
    ];
    assert_eq!(found, expected);
}

#[test]
fn the_joining_workload_and_sidecars_are_no_callers_and_another_workload_is_named() {
    let mut machine = machine_with_db();
    let shop = machine.service("shop.service", &[]);
    let sidecar = machine.sidecar("shop", 80, 80, "shop.service");
    machine.connect(0, "192.0.2.1:40000", DB);
    machine.connect(shop, "192.0.2.1:40001", DB);
    machine.connect(sidecar, "192.0.2.1:40002", DB);

    // The kernel tracks open connections too.
    let found = callers(machine, &["192.0.2.1:40000", "192.0.2.1:40001"], false);

    assert_eq!(found, [r#"Workload("shop") 192.0.2.1"#]);
}

#[test]
fn the_whole_machine_has_every_process_but_no_container_on_a_bridge() {
    let mut machine = machine_with_db();
    let backup = machine.service("backup.service", &[]);
    machine.connect(backup, "192.0.2.1:40000", DB);
    let owner = machine.container("job");
    machine.snapshot.containers.push(ContainerNetwork {
        owner,
        addresses: vec!["172.17.0.3".parse().unwrap()],
        ..ContainerNetwork::default()
    });

    let found = callers(machine, &["192.0.2.1:40001", "172.17.0.3:40000"], true);

    assert_eq!(found, [r#"Owner("container job") 172.17.0.3"#]);
}

#[test]
fn a_real_connection_is_seen_after_both_sides_have_closed_it() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let mut client = TcpStream::connect(("127.0.0.1", port)).unwrap();
    drop(listener.accept().unwrap());
    assert_eq!(client.read(&mut [0]).unwrap(), 0);
    drop(client);
    let joining = Workload {
        name: "db".to_owned(),
        units: vec!["db.service".to_owned()],
        users: Vec::new(),
        containers: Vec::new(),
        whole_machine: false,
        ports: SidecarPorts {
            inbound: 15006,
            outbound: 15001,
            dns: 15053,
        },
    };

    let usage = PortUsage::read(&[port].into(), &joining).unwrap();

    assert!(usage.callers.iter().any(|it| it.address.is_loopback()));
}
