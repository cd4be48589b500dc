use super::{TestMachine, commands, port};
use crate::survey::{owner::SocketOwner, proposals::ProposalWarning, report::PortStatus};

#[test]
fn ssh_the_resolver_ikada_and_root_get_no_command() {
    let mut machine = TestMachine::default();
    for (process, user, unit, number) in [
        ("sshd", "root", "ssh.service", 2222),
        ("systemd-resolve", "dns", "systemd-resolved.service", 5355),
        ("ikada-cp", "ikada", "ikada-cp.service", 5678),
        ("nc", "root", "session-1.scope", 7000),
        ("docker-proxy", "root", "docker.service", 8000),
    ] {
        let owner = machine.process(process, user, unit);
        machine.listen(owner, &[&format!("0.0.0.0:{number}")]);
        machine.connect(owner, "192.0.2.1:40000", "192.0.2.9:443");
    }
    let tunnel = machine.process("sshd", "alice", "session-2.scope");
    machine.connect(tunnel, "192.0.2.1:40001", "192.0.2.9:443");

    let report = machine.report();

    use PortStatus::*;
    let statuses: Vec<_> = report.ports.iter().map(|it| it.status).collect();
    assert_eq!(statuses, [Ssh, Resolver, Ikada, NoSelector, NoSelector]);
    assert!(report.proposals.is_empty());
}

#[test]
fn a_unit_that_runs_the_programs_of_others_is_not_selected() {
    for unit in [
        "cron.service",
        "user@1000.service",
        "session-4.scope",
        "run-u12.service",
        "run-p812-i813.service",
        "web@3-192.0.2.1:80-192.0.2.9:40000.service",
    ] {
        let mut machine = TestMachine::default();
        machine.service(unit, &["0.0.0.0:80"]);

        assert_eq!(
            commands(&machine.report()),
            ["app --port 80; --user app"],
            "{unit}"
        );
    }
}

#[test]
fn people_nobody_and_updates_are_listed_as_callers_and_get_no_command() {
    let mut machine = TestMachine::default();
    let owners = [
        machine.process("curl", "alice", "session-1.scope"),
        machine.process("ikada-dp", "bob", "cron.service"),
        machine.process("http", "_apt", "apt-daily.service"),
        machine.process("sh", "nobody", "cron.service"),
        machine.process("report", "batch", "session-2.scope"),
    ];
    machine.snapshot.owners[owners[3]].uid = Some(65534);
    machine.snapshot.owners[owners[4]].is_cron_job = true;
    for owner in owners {
        machine.connect(owner, "192.0.2.1:40000", "192.0.2.9:443");
    }

    let report = machine.report();

    assert_eq!(report.callers.len(), owners.len());
    assert_eq!(commands(&report), ["batch; --user batch"]);
}

#[test]
fn a_proposal_says_whose_identity_it_changes() {
    let mut machine = TestMachine::default();
    machine.service("cron.service", &["0.0.0.0:80"]);
    let units = vec!["php-fpm.service".to_owned()];
    machine.snapshot.units_by_user = [(1000, units.iter().cloned().collect())].into();
    machine.sidecar("host", 81, 81, "");
    machine.enrollment.workloads[0].whole_machine = true;

    let workload = "host".to_owned();
    let expected = [
        ProposalWarning::SharesUser { units },
        ProposalWarning::LeavesWorkload { workload },
    ];
    assert_eq!(machine.report().proposals[0].warnings, expected);
}

#[test]
fn the_user_of_an_unknown_process_is_not_selected() {
    let mut machine = TestMachine::default();
    let owner = machine.add(SocketOwner {
        uid: Some(1000),
        ..SocketOwner::default()
    });
    machine.listen(owner, &["0.0.0.0:80"]);

    assert!(machine.report().proposals.is_empty());
}

#[test]
fn a_port_on_loopback_is_proposed_only_if_its_owner_has_no_other() {
    let mut machine = TestMachine::default();
    machine.service("web.service", &["[::]:80", "[::]:443", "127.0.0.1:5005"]);
    machine.service("db@15-main.service", &["127.0.0.1:5432", "[::1]:5432"]);
    let container = machine.container("cache");
    machine.listen(container, &["127.0.0.1:6379"]);

    let report = machine.report();

    let expected = [
        "web --port 80 --port 443; --application-unit web.service",
        "db --port 5432; --application-unit db@15-main.service --service-address 127.0.0.1",
    ];
    assert_eq!(commands(&report), expected);
    assert_eq!(
        report.proposals[1].warnings,
        [ProposalWarning::OpensLoopback]
    );
    assert_eq!(port(&report, 5005).status, PortStatus::OnlyLocal);
    assert_eq!(port(&report, 6379).status, PortStatus::OnlyLocal);
}

#[test]
fn no_name_or_port_is_proposed_twice_or_taken_from_a_workload() {
    let mut machine = TestMachine::default();
    machine.sidecar("web", 80, 80, "old.service");
    machine.service("old.service", &["0.0.0.0:80", "0.0.0.0:81"]);
    machine.service("web@a.service", &["192.0.2.1:82"]);
    machine.service("web@b.service", &["172.17.0.1:82", "0.0.0.0:83"]);

    let report = machine.report();

    let expected = [
        "web-2 --port 82; --application-unit web@a.service --service-address 192.0.2.1",
        "web-3 --port 83; --application-unit web@b.service",
    ];
    assert_eq!(commands(&report), expected);
    assert_eq!(port(&report, 81).status, PortStatus::OwnerEnrolled);
}
