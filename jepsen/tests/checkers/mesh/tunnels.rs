//! The checker of the tunnels to closed zones.
//!
//! In the good history a NAT drops its state from 99 s to 100 s, which hits `tcp` and `http`, but
//! not `other`. From 200 s to 220 s, `tcp` has no route.

use super::{History, path};
use ikada_jepsen::{facts::*, judge::Checker, topology::Topology};

fn faults(name: &str, blocked: Vec<CallPath>) -> MeshEvent {
    MeshEvent::Faults(ActiveFaults {
        names: vec![name.into()],
        blocked,
        ..ActiveFaults::default()
    })
}

fn loss(fault: &str, began: f64, is_silent: bool) -> MeshEvent {
    MeshEvent::TunnelLoss(TunnelLoss {
        fault: fault.into(),
        began,
        paths: vec![path("tcp"), path("http")],
        is_silent,
    })
}

fn good() -> History {
    let services = ["tcp", "http", "other"];
    let mut layout = MeshLayout::new(&Topology::alone(1), services.map(path).to_vec());
    layout.routes = Vec::from(services.map(|service| CallRoute {
        path: path(service),
        instance: "vm-1".into(),
        is_pooled: service == "http",
    }));

    History(vec![(0, MeshEvent::Start(layout))])
        .with(99, faults("dropped-nat", Vec::new()))
        .with(100, loss("dropped-nat", 99.0, true))
        .served(101, "tcp")
        .with(104, MeshEvent::Faults(ActiveFaults::default()))
        .with(200, faults("cut-site", vec![path("tcp")]))
        .failed(210, "tcp")
        .with(220, MeshEvent::Faults(ActiveFaults::default()))
}

impl History {
    fn broken_stream(self, began: u32, at: u32, service: &str) -> Self {
        let held = HeldConnection {
            path: path(service),
            began: began.into(),
            stream: Some(1),
            error: Some("closed".into()),
        };
        self.with(at, MeshEvent::Connection(held))
    }
}

#[test]
fn a_nat_drop_needs_a_call_right_after_it() {
    good().passes(Checker::Tunnels);
    good()
        .without(101..=101)
        .served(103, "tcp")
        .cannot_show(Checker::Tunnels);
}

#[test]
fn a_run_without_faults_shows_nothing() {
    good()
        .without(99..=220)
        .served(50, "tcp")
        .cannot_show(Checker::Tunnels);
}

#[test]
fn a_new_connection_must_succeed_from_the_moment_of_the_fault() {
    good().failed(99, "tcp").passes(Checker::Tunnels);
    good()
        .failed(100, "tcp")
        .violates(Checker::Tunnels, "the call 100 had a healthy route");
    good()
        .failed(99, "other")
        .violates(Checker::Tunnels, "app -> other");
}

#[test]
fn a_request_may_get_a_broken_connection_until_its_sidecar_has_noticed() {
    let killed = || good().with(300, loss("killed-open-ingress", 300.0, false));

    good().failed(129, "http").passes(Checker::Tunnels);
    good()
        .failed(130, "http")
        .violates(Checker::Tunnels, "app -> http");
    killed().failed(301, "http").passes(Checker::Tunnels);
    killed()
        .failed(302, "http")
        .violates(Checker::Tunnels, "app -> http");
}

#[test]
fn calls_must_pass_thirty_seconds_after_their_route_is_repaired() {
    good().failed(249, "tcp").passes(Checker::Tunnels);
    good()
        .failed(250, "tcp")
        .violates(Checker::Tunnels, "after cut-site");
    good()
        .failed(211, "other")
        .violates(Checker::Tunnels, "under cut-site");
}

#[test]
fn only_a_connection_that_was_open_through_the_lost_part_may_break() {
    good()
        .broken_stream(50, 120, "tcp")
        .passes(Checker::Tunnels);

    for (began, at, service) in [(102, 120, "tcp"), (50, 131, "tcp"), (50, 120, "other")] {
        good()
            .broken_stream(began, at, service)
            .violates(Checker::Tunnels, "nothing that was lost");
    }
}

#[test]
fn no_fault_excuses_a_call_that_reaches_another_instance() {
    let arrival = CallArrival {
        id: 210,
        instance: "vm-2".into(),
        is_get: false,
    };

    good()
        .with(210, MeshEvent::Arrival(arrival))
        .violates(Checker::Tunnels, "for vm-1 reached vm-2");
}
