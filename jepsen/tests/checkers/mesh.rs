//! The checkers of a mesh accept a good history, and find each thing that is changed for the worse.
//!
//! In that history n1 is cut off from 100 s to 200 s. `web` is always allowed and `vault` never.
//! `db` is denied at 110 s, and allowed again at 210 s.

mod denials;
mod failover;
mod incidents;
mod tunnels;

use ikada_jepsen::{
    check::{Verdict, linear::Bounds},
    facts::*,
    history::{self, Event, Process, Type},
    judge::{Checker, judge_all},
    topology::Topology,
};

const CHECKERS: [Checker; 5] = [
    Checker::Calls,
    Checker::Denials,
    Checker::Verdicts,
    Checker::Recovery,
    Checker::Duplicates,
];

struct History(Vec<(u32, MeshEvent)>);

fn path(service: &str) -> CallPath {
    CallPath {
        client: "app".into(),
        service: service.into(),
    }
}

fn cut_off() -> ActiveFaults {
    ActiveFaults {
        names: vec!["n1 cut off".into()],
        degraded: vec![String::new()],
        ..ActiveFaults::default()
    }
}

fn reading(at: u32, tool: HealthCommand, level: HealthLevel) -> ToolReading {
    ToolReading {
        tool,
        node: "n1".into(),
        began: at.into(),
        level,
        tolerates: Some((level == HealthLevel::Ok).into()),
        said: format!("{level:?}"),
    }
}

fn page() -> ActiveAlert {
    ActiveAlert {
        name: "IkadaNoLeader".into(),
        summary: String::new(),
        critical: true,
        firing: true,
        range: 0.0,
    }
}

fn started() -> History {
    let layout = MeshLayout::new(&Topology::alone(1), vec![path("web"), path("db")]);
    History(vec![(0, MeshEvent::Start(layout))])
}

fn good() -> History {
    let trial = ToleranceTrial {
        status: reading(10, HealthCommand::Status, HealthLevel::Ok),
        stopped: "n2".into(),
        error: None,
    };
    let history = started()
        .says(10, HealthCommand::Status, HealthLevel::Ok)
        .with(11, MeshEvent::Trial(trial))
        .with(100, MeshEvent::Faults(cut_off()))
        .write(110, Some(false), WriteOutcome::Committed)
        .served(150, "web")
        .failed(171, "db")
        .says(180, HealthCommand::Status, HealthLevel::Critical)
        .alerts(180, vec![page()])
        .with(200, MeshEvent::Faults(ActiveFaults::default()))
        .write(210, Some(true), WriteOutcome::Committed)
        .served(211, "web")
        .failed(212, "vault")
        .says(213, HealthCommand::Status, HealthLevel::Ok)
        .says(213, HealthCommand::Check, HealthLevel::Ok)
        .alerts(213, Vec::new())
        .held(230, "web", None);
    (220..230).fold(history, |history, at| {
        history.failed(at - 90, "db").served(at, "db")
    })
}

impl History {
    fn with(mut self, at: u32, fact: MeshEvent) -> Self {
        self.0.push((at, fact));
        self.0.sort_by_key(|(at, _)| *at);
        self
    }

    fn without(mut self, times: std::ops::RangeInclusive<u32>) -> Self {
        self.0.retain(|(at, _)| !times.contains(at));
        self
    }

    /// A call's id is its time.
    fn call(self, at: u32, service: &str, error: Option<String>) -> Self {
        self.with(
            at,
            MeshEvent::Call(ClientCall {
                id: at.into(),
                path: path(service),
                began: at.into(),
                error,
            }),
        )
    }

    fn arrives(self, at: u32, id: u32) -> Self {
        self.with(
            at,
            MeshEvent::Arrival(CallArrival {
                id: id.into(),
                instance: "vm-1".into(),
                is_get: false,
            }),
        )
    }

    fn served(self, at: u32, service: &str) -> Self {
        self.arrives(at, at).call(at, service, None)
    }

    fn failed(self, at: u32, service: &str) -> Self {
        self.call(at, service, Some("503".into()))
    }

    fn held(self, at: u32, service: &str, error: Option<&str>) -> Self {
        let error = error.map(str::to_owned);
        self.with(
            at,
            MeshEvent::Connection(HeldConnection {
                path: path(service),
                began: 1.0,
                stream: None,
                error,
            }),
        )
    }

    fn write(self, at: u32, allows_db: Option<bool>, outcome: WriteOutcome) -> Self {
        let permission = allows_db.map(|allows| PathPermission {
            path: path("db"),
            allows,
        });
        self.with(
            at,
            MeshEvent::Write(ApiWrite {
                node: "n1".into(),
                began: at.into(),
                outcome,
                permission,
            }),
        )
    }

    fn says(self, at: u32, tool: HealthCommand, level: HealthLevel) -> Self {
        self.with(at, MeshEvent::Reading(reading(at, tool, level)))
    }

    fn alerts(self, at: u32, alerts: Vec<ActiveAlert>) -> Self {
        self.with(at, MeshEvent::Alerts(ActiveAlerts { alerts }))
    }

    /// Goes through the text of a history, as `ikada-chaos check` does.
    fn events(&self) -> Vec<Event> {
        let mut text = String::new();
        for (index, (at, fact)) in (0..).zip(&self.0) {
            let (f, value) = fact.to_edn();
            let time = u64::from(*at) * 1_000_000_000;
            let event = Event {
                process: Process::Mesh,
                kind: Type::Info,
                f,
                value,
                index,
                time,
                extra: Vec::new(),
            };
            text += &event.to_edn().to_string();
        }

        history::parse(&text).unwrap()
    }

    fn verdict(&self, checker: Checker) -> Verdict {
        judge_all(&self.events(), &[checker], Bounds::default())
            .unwrap()
            .remove(0)
            .verdict
    }

    #[track_caller]
    fn passes(&self, checker: Checker) {
        assert_eq!(self.verdict(checker), Verdict::Valid, "{checker:?}");
    }

    #[track_caller]
    fn violates(&self, checker: Checker, part: &str) {
        let verdict = self.verdict(checker);
        assert!(matches!(verdict, Verdict::Invalid(_)), "{verdict}");
        assert!(verdict.to_string().contains(part), "{verdict}");
    }

    #[track_caller]
    fn cannot_show(&self, checker: Checker) {
        let verdict = self.verdict(checker);
        assert!(
            matches!(verdict, Verdict::Unknown(_)),
            "{checker:?}: {verdict}"
        );
    }
}

#[test]
fn a_good_history_passes() {
    for checker in CHECKERS {
        good().passes(checker);
    }
}

#[test]
fn a_checker_without_evidence_does_not_pass() {
    for checker in CHECKERS {
        History(Vec::new()).cannot_show(checker);
        started().cannot_show(checker);
    }
    good().without(230..=230).cannot_show(Checker::Calls);
    good().without(171..=171).cannot_show(Checker::Denials);
    good().without(180..=180).cannot_show(Checker::Verdicts);
    good().without(10..=10).cannot_show(Checker::Verdicts);
    good().without(11..=11).cannot_show(Checker::Verdicts);
    good().without(100..=100).cannot_show(Checker::Denials);
    good().without(213..=213).cannot_show(Checker::Recovery);
}

#[test]
fn failed_calls_make_one_finding_with_their_times_faults_and_the_last_status() {
    let history = good().failed(181, "web").failed(205, "web");

    history.violates(Checker::Calls, "app -> web: the allowed call 181 failed");
    history.violates(
        Checker::Calls,
        "2 times until 205.0 s, under n1 cut off since 100.0 s",
    );
    history.violates(Checker::Calls, "last status on n1: Critical");
}

#[test]
fn an_answer_must_come_from_the_application() {
    good()
        .call(50, "web", None)
        .violates(Checker::Calls, "by no application");
}

#[test]
fn a_newly_allowed_call_may_fail_for_a_minute() {
    good().failed(269, "db").passes(Checker::Calls);
    good()
        .failed(271, "db")
        .violates(Checker::Calls, "after n1 cut off");
}

#[test]
fn only_a_denial_may_close_a_connection() {
    good().held(120, "db", Some("reset")).passes(Checker::Calls);
    good()
        .held(120, "web", Some("reset"))
        .violates(Checker::Calls, "reset");
}

#[test]
fn a_denial_is_due_after_a_minute() {
    good().served(169, "db").passes(Checker::Denials);
    good()
        .served(172, "db")
        .violates(Checker::Denials, "62.0 s after its denial");
}

#[test]
fn writing_a_denial_again_does_not_postpone_it() {
    let history = good().write(160, Some(false), WriteOutcome::Committed);

    history
        .served(172, "db")
        .violates(Checker::Denials, "62.0 s");
}

#[test]
fn a_denied_call_must_not_arrive_even_after_its_client_has_got_an_error() {
    good()
        .arrives(215, 212)
        .violates(Checker::Denials, "never allowed");
}

#[test]
fn a_write_lifts_a_denial_unless_it_was_rejected() {
    let after = |outcome| good().write(175, Some(true), outcome).served(176, "db");

    after(WriteOutcome::Unknown("504".into())).passes(Checker::Denials);
    after(WriteOutcome::Rejected("503".into())).violates(Checker::Denials, "app -> db");
}

#[test]
fn a_stranded_proxy_may_miss_a_new_denial_but_must_keep_an_old_one() {
    let stranded_at = |at| {
        let faults = ActiveFaults {
            stranded: vec!["db".into()],
            ..cut_off()
        };
        good()
            .without(210..=229)
            .with(at, MeshEvent::Faults(faults))
            .failed(400, "db")
    };

    stranded_at(111).served(319, "db").passes(Checker::Denials);
    stranded_at(111)
        .served(321, "db")
        .violates(Checker::Denials, "app -> db");
    stranded_at(175)
        .served(190, "db")
        .violates(Checker::Denials, "app -> db");
}

#[test]
fn no_tool_may_say_ok_after_a_minute_of_a_fault() {
    for tool in [HealthCommand::Check, HealthCommand::Status] {
        good()
            .says(159, tool, HealthLevel::Ok)
            .passes(Checker::Verdicts);
        good()
            .says(161, tool, HealthLevel::Ok)
            .violates(Checker::Verdicts, "hides the fault");
    }
}

#[test]
fn the_status_must_report_a_dead_balancer() {
    let faults = ActiveFaults {
        degraded: Vec::new(),
        without_proxies: vec![String::new()],
        ..cut_off()
    };
    let says = |faults: ActiveFaults, level: HealthLevel| {
        good()
            .with(400, MeshEvent::Faults(faults))
            .says(470, HealthCommand::Status, level)
    };

    says(faults.clone(), HealthLevel::Ok).violates(Checker::Verdicts, "hides");
    says(faults, HealthLevel::Warning).passes(Checker::Verdicts);
    says(cut_off(), HealthLevel::Warning).violates(Checker::Verdicts, "succeeds");
}

#[test]
fn only_check_must_report_a_lost_link_to_the_global() {
    let faults = ActiveFaults {
        degraded: Vec::new(),
        impaired: vec![String::new()],
        ..cut_off()
    };
    let impaired = || good().with(400, MeshEvent::Faults(faults.clone()));

    impaired()
        .says(470, HealthCommand::Status, HealthLevel::Ok)
        .passes(Checker::Verdicts);
    impaired()
        .says(470, HealthCommand::Check, HealthLevel::Ok)
        .violates(Checker::Verdicts, "hides");
}

#[test]
fn a_lasting_fault_needs_an_alert_about_the_present() {
    let pending = ActiveAlert {
        firing: false,
        ..page()
    };
    let about_the_past = ActiveAlert {
        range: 900.0,
        ..page()
    };

    good().alerts(170, vec![pending]).passes(Checker::Verdicts);
    good()
        .alerts(170, vec![about_the_past])
        .violates(Checker::Verdicts, "none is pending");
}

#[test]
fn nothing_may_page_without_a_fault() {
    good().alerts(319, vec![page()]).passes(Checker::Verdicts);
    for at in [50, 321] {
        good()
            .alerts(at, vec![page()])
            .violates(Checker::Verdicts, "pages");
        good()
            .says(at, HealthCommand::Check, HealthLevel::Critical)
            .violates(Checker::Verdicts, "pages");
    }
}

#[test]
fn a_promise_that_a_node_may_fail_must_hold() {
    let tried = |error| {
        let status = reading(120, HealthCommand::Status, HealthLevel::Ok);
        good().with(
            190,
            MeshEvent::Trial(ToleranceTrial {
                status,
                stopped: "n2".into(),
                error,
            }),
        )
    };

    tried(None).passes(Checker::Verdicts);
    tried(Some("503".into())).violates(Checker::Verdicts, "without n2 no write succeeded");
}

#[test]
fn everything_must_work_two_minutes_after_the_last_fault() {
    let rejected = WriteOutcome::Rejected("503".into());

    good()
        .failed(319, "web")
        .served(321, "web")
        .passes(Checker::Recovery);
    good()
        .failed(321, "web")
        .violates(Checker::Recovery, "calls app -> web");
    good()
        .served(321, "vault")
        .violates(Checker::Recovery, "a denied call succeeds");
    good()
        .write(321, None, rejected)
        .violates(Checker::Recovery, "writes on n1");
    good()
        .says(321, HealthCommand::Check, HealthLevel::Warning)
        .violates(Checker::Recovery, "check");
    good()
        .alerts(321, vec![page()])
        .violates(Checker::Recovery, "IkadaNoLeader");
}

#[test]
fn a_run_that_ends_early_must_have_seen_everything_work() {
    good().failed(240, "web").cannot_show(Checker::Recovery);
    good().failed(240, "db").cannot_show(Checker::Recovery);
    good()
        .with(240, MeshEvent::Faults(cut_off()))
        .cannot_show(Checker::Recovery);
}

#[test]
fn a_proxy_that_has_missed_every_change_has_not_recovered() {
    let frozen = good().without(171..=171).served(171, "db");

    frozen.cannot_show(Checker::Recovery);
}
