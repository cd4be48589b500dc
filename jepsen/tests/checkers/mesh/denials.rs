//! Confirmed denials, streams, bare connections, and reloads and restarts of sidecars.
//!
//! In the good history the denial of `db` is confirmed at 112 s. The stream that the call 50 has
//! opened ends at 116 s.

use super::{History, path};
use ikada_jepsen::{facts::*, judge::Checker, mesh::rollout};
use serde_json::{Value, json};

const PROTOCOLS: [ServiceProtocol; 3] = [
    ServiceProtocol::Http,
    ServiceProtocol::Grpc,
    ServiceProtocol::Tcp,
];
const STREAM: u32 = 50;

fn without_stream(protocol: ServiceProtocol, outcome: RolloutOutcome) -> History {
    let mut history = super::good().rolled_out(112, outcome);
    if let (_, MeshEvent::Start(layout)) = &mut history.0[0] {
        layout.protocols.insert("db".into(), protocol);
    }
    history
}

fn confirmed(protocol: ServiceProtocol) -> History {
    without_stream(protocol, RolloutOutcome::Confirmed)
}

fn good(protocol: ServiceProtocol) -> History {
    confirmed(protocol)
        .stream_breaks(116, "db")
        .application_sees_end(116)
}

impl History {
    fn rolled_out(self, at: u32, outcome: RolloutOutcome) -> Self {
        let rollout = DenialRollout {
            path: path("db"),
            began: 110.0,
            outcome,
        };
        self.with(at, MeshEvent::Rollout(rollout))
    }

    fn stream_breaks(self, at: u32, service: &str) -> Self {
        let held = HeldConnection {
            path: path(service),
            began: STREAM.into(),
            stream: Some(STREAM.into()),
            error: Some("reset".into()),
        };
        self.served(STREAM, service)
            .with(at, MeshEvent::Connection(held))
    }

    fn application_sees_end(self, at: u32) -> Self {
        self.with(at, MeshEvent::StreamEnd(StreamEnd { id: STREAM.into() }))
    }

    fn accepts_bare(self, at: u32) -> Self {
        let bare = BareConnection {
            service: "db".into(),
            accepted: at.into(),
        };
        self.with(at, MeshEvent::BareConnection(bare))
    }

    fn interrupted(self, at: u32, service: &str, loss: TrafficLoss) -> Self {
        let interruption = ProxyInterruption {
            service: service.into(),
            began: (at - 5).into(),
            loss,
        };
        self.with(at, MeshEvent::Interruption(interruption))
    }
}

#[test]
fn no_call_may_arrive_after_a_confirmation() {
    for protocol in PROTOCOLS {
        good(protocol).served(111, "db").passes(Checker::Denials);
        good(protocol)
            .served(113, "db")
            .violates(Checker::Denials, "1.0 s after its denial was confirmed");
    }
}

#[test]
fn a_call_that_began_before_the_confirmation_may_arrive_after_it() {
    let history = good(ServiceProtocol::Http)
        .failed(111, "db")
        .arrives(113, 111);

    history.passes(Checker::Denials);
}

#[test]
fn after_a_warning_or_another_proxys_rejection_a_denial_is_due_within_a_minute() {
    let names = vec!["web".to_owned()];
    for outcome in [
        RolloutOutcome::Warned(names.clone()),
        RolloutOutcome::Rejected(names),
    ] {
        let history = || without_stream(ServiceProtocol::Tcp, outcome.clone());

        history().served(169, "db").cannot_show(Checker::Denials);
        history()
            .served(172, "db")
            .violates(Checker::Denials, "was committed");
        history()
            .stream_breaks(183, "db")
            .application_sees_end(183)
            .violates(Checker::Denials, "still had the stream");
    }
}

#[test]
fn a_sidecar_that_rejects_its_listener_must_follow_the_denial_within_seconds() {
    let history = || {
        without_stream(
            ServiceProtocol::Http,
            RolloutOutcome::Rejected(vec!["db".into()]),
        )
    };

    history().served(116, "db").cannot_show(Checker::Denials);
    history()
        .served(118, "db")
        .violates(Checker::Denials, "8.0 s after its denial was committed");
}

#[test]
fn a_confirmed_denial_outlasts_a_restart_without_the_control_plane() {
    let faults = ActiveFaults {
        stranded: vec!["db".into()],
        ..super::cut_off()
    };

    good(ServiceProtocol::Tcp)
        .with(101, MeshEvent::Faults(faults))
        .interrupted(125, "db", TrafficLoss::Calls)
        .served(126, "db")
        .violates(Checker::Denials, "14.0 s after its denial was confirmed");
}

#[test]
fn a_denied_stream_must_end_in_time_on_both_sides() {
    for protocol in PROTOCOLS {
        let ends = |client, application| {
            confirmed(protocol)
                .stream_breaks(client, "db")
                .application_sees_end(application)
        };

        ends(124, 124).passes(Checker::Denials);
        ends(116, 125).violates(Checker::Denials, "the application still had the stream");
        ends(125, 116).violates(Checker::Denials, "the client still had the stream");
    }
}

#[test]
fn a_stream_whose_end_the_application_never_saw_is_still_open() {
    confirmed(ServiceProtocol::Grpc)
        .stream_breaks(116, "db")
        .violates(Checker::Denials, "the application still had the stream");
}

#[test]
fn a_stream_may_outlast_a_denial_that_is_lifted_in_time() {
    confirmed(ServiceProtocol::Tcp)
        .failed(113, "db")
        .write(120, Some(true), WriteOutcome::Committed)
        .stream_breaks(300, "db")
        .application_sees_end(300)
        .cannot_show(Checker::Denials);
}

#[test]
fn a_denied_client_must_not_cause_a_bare_connection() {
    good(ServiceProtocol::Tcp)
        .accepts_bare(171)
        .violates(Checker::Denials, "only a denied call explains");
}

#[test]
fn a_call_before_the_confirmation_explains_one_bare_connection() {
    let history = || {
        good(ServiceProtocol::Tcp)
            .failed(111, "db")
            .failed(113, "db")
            .accepts_bare(113)
    };

    history().passes(Checker::Denials);
    history()
        .accepts_bare(113)
        .violates(Checker::Denials, "only a denied call explains");
}

#[test]
fn a_bare_connection_without_a_call_makes_the_verdict_unknown() {
    good(ServiceProtocol::Tcp)
        .accepts_bare(160)
        .cannot_show(Checker::Denials);
}

#[test]
fn each_protocol_needs_a_confirmation_and_a_stream_that_a_denial_ended() {
    for protocol in PROTOCOLS {
        good(protocol)
            .without(112..=112)
            .cannot_show(Checker::Denials);
        confirmed(protocol).cannot_show(Checker::Denials);
        good(protocol)
            .interrupted(118, "db", TrafficLoss::Calls)
            .cannot_show(Checker::Denials);
    }
}

#[test]
fn an_allowed_stream_must_survive_a_denial_and_a_first_reload() {
    let history = || super::good().stream_breaks(116, "web");

    history().violates(Checker::Calls, "a connection app -> web");
    history()
        .interrupted(115, "web", TrafficLoss::KeepAlive)
        .violates(Checker::Calls, "a connection app -> web");
    history()
        .interrupted(115, "web", TrafficLoss::Streams)
        .passes(Checker::Calls);
}

#[test]
fn only_a_restart_on_its_path_may_fail_a_call() {
    let fails_after = |service, loss| {
        super::good()
            .interrupted(60, service, loss)
            .failed(61, "web")
    };

    fails_after("web", TrafficLoss::Calls).passes(Checker::Calls);
    fails_after("app", TrafficLoss::Calls).passes(Checker::Calls);
    fails_after("db", TrafficLoss::Calls).violates(Checker::Calls, "call 61");
    fails_after("web", TrafficLoss::Streams).violates(Checker::Calls, "call 61");
    fails_after("web", TrafficLoss::Calls)
        .failed(91, "web")
        .violates(Checker::Calls, "call 91");
}

#[test]
fn only_a_complete_rollout_without_a_warning_is_a_confirmation() {
    let outcome = |answer: Value| rollout::outcome(answer.to_string().as_bytes());
    let db = |state: &str| json!([{"name": "db", "state": state}]);
    let syncing = json!([{"name": "east", "state": "syncing"}]);

    assert_eq!(
        outcome(json!({"pending": 0, "proxies": []})),
        Some(RolloutOutcome::Confirmed)
    );
    assert_eq!(
        outcome(json!({"pending": 0, "proxies": [], "warnings": ["offline"]})),
        Some(RolloutOutcome::Warned(vec!["offline".into()]))
    );
    assert_eq!(
        outcome(json!({"pending": 1, "proxies": db("rejected")})),
        Some(RolloutOutcome::Rejected(vec!["db".into()]))
    );
    assert_eq!(
        outcome(json!({"pending": 1, "proxies": db("unacknowledged")})),
        None
    );
    assert_eq!(
        outcome(json!({"pending": 0, "proxies": [], "zones": syncing})),
        None
    );
    assert_eq!(outcome(json!({"detail": "no leader"})), None);
}
