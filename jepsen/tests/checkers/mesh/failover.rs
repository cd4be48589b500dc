//! The checkers and the table under a fault on the path of calls.
//!
//! In the good history an application hangs from 100 s to 145 s. That disturbs the paths `local`
//! and `remote`, each of which has 100 successful calls at 135 s.

use super::{History, cut_off, path};
use ikada_jepsen::{
    facts::*, failover_table::FailoverTable, judge::Checker, timeline::MeshTimeline,
    topology::Topology,
};

fn hang() -> ActiveFaults {
    ActiveFaults {
        names: vec!["east: hung-application".into()],
        traffic_fault: Some("hung-application".into()),
        disturbed: vec![path("local"), path("remote")],
        ..ActiveFaults::default()
    }
}

fn good() -> History {
    let allowed = ["local", "remote", "slow"].map(path).to_vec();
    let mut layout = MeshLayout::new(&Topology::alone(1), allowed);
    layout.failover = Some(FailoverPaths {
        local: path("local"),
        remote: path("remote"),
        slow: vec![path("slow")],
    });

    History(vec![(0, MeshEvent::Start(layout))])
        .many_served(1, 50, 70, "slow")
        .with_hang(100)
        .failed(120, "vault")
        .held(400, "slow", None)
}

fn arrival(id: u64, instance: &str, is_get: bool) -> MeshEvent {
    MeshEvent::Arrival(CallArrival {
        id,
        instance: instance.into(),
        is_get,
    })
}

impl History {
    fn with_hang(self, at: u32) -> Self {
        self.with(at, MeshEvent::Faults(hang()))
            .many_served(100, at + 35, at + 35, "local")
            .many_served(100, at + 35, at + 35, "remote")
            .with(at + 45, MeshEvent::Faults(ActiveFaults::default()))
    }

    /// Turns each hang into the fault of this name.
    fn under(mut self, name: &str) -> Self {
        for (_, event) in &mut self.0 {
            if let MeshEvent::Faults(faults) = event
                && let Some(fault) = &mut faults.traffic_fault
            {
                *fault = name.to_owned();
            }
        }
        self
    }

    fn many_failed(self, count: usize, at: u32, service: &str) -> Self {
        (0..count).fold(self, |history, _| history.failed(at, service))
    }

    fn many_served(mut self, count: usize, began: u32, at: u32, service: &str) -> Self {
        for _ in 0..count {
            let id = u64::from(at) * 10_000 + self.0.len() as u64;
            let call = ClientCall {
                id,
                path: path(service),
                began: began.into(),
                error: None,
            };
            self.0.push((began, arrival(id, service, false)));
            self.0.push((at, MeshEvent::Call(call)));
        }
        self.0.sort_by_key(|(at, _)| *at);
        self
    }

    fn failed_twice(self, at: u32, service: &str) -> Self {
        self.failed(at, service).failed(at + 1, service)
    }

    #[track_caller]
    fn has_table_row(&self, row: &str) {
        let mut table = FailoverTable::default();
        table
            .add_run(&MeshTimeline::of(&self.events()).unwrap())
            .unwrap();
        assert!(table.to_string().contains(row), "{table}");
    }
}

#[test]
fn one_call_in_a_hundred_may_fail_after_thirty_seconds() {
    good()
        .failed_twice(128, "local")
        .failed(130, "local")
        .passes(Checker::Failover);
    good()
        .failed_twice(130, "remote")
        .violates(Checker::Failover, "app -> remote: 2 of 102 calls failed");
}

#[test]
fn forty_percent_may_fail_only_where_real_calls_try_the_application() {
    let losing = |count, fault| good().under(fault).many_failed(count, 135, "local");

    for fault in [
        "deadlocked-application",
        "failing-applications",
        "closing-application",
    ] {
        losing(66, fault).passes(Checker::Failover);
        losing(67, fault).violates(Checker::Failover, "67 of 167 calls failed");
    }
    for fault in ["exited-application", "hung-applications", "hung-sidecar"] {
        losing(2, fault).violates(Checker::Failover, "2 of 102 calls failed");
    }
}

#[test]
fn the_table_shows_the_share_that_a_fault_keeps_losing() {
    good()
        .under("deadlocked-application")
        .many_failed(25, 135, "local")
        .has_table_row("| One application deadlocks | keeps losing 20% | 25 | 0 | 0 |");
}

#[test]
fn successes_after_the_repair_or_under_another_fault_hide_no_failure() {
    good()
        .failed_twice(140, "local")
        .many_served(100, 144, 146, "local")
        .with_hang(200)
        .violates(Checker::Failover, "2 of 102");
}

#[test]
fn failures_after_the_repair_count_until_the_next_fault() {
    let failing = || good().failed_twice(160, "local");

    failing().violates(Checker::Failover, "after east: hung-application");
    failing().with_hang(155).passes(Checker::Failover);
}

#[test]
fn failover_is_unknown_without_a_long_fault_enough_calls_or_a_slow_service() {
    super::good().cannot_show(Checker::Failover);
    for at in [70, 100, 135] {
        good().without(at..=at).cannot_show(Checker::Failover);
    }
}

#[test]
fn a_slow_service_must_keep_its_calls() {
    good()
        .served(80, "slow")
        .violates(Checker::Failover, "ejected: the call 80 went to vm-1");
}

#[test]
fn only_a_get_may_arrive_twice() {
    let repeated = |instance, is_get| {
        good()
            .with(110, arrival(7, "vm-1", is_get))
            .with(150, arrival(7, instance, is_get))
    };

    repeated("vm-2", true).passes(Checker::Duplicates);
    for instance in ["vm-1", "vm-2"] {
        repeated(instance, false).violates(Checker::Duplicates, "7 had already reached vm-1");
    }
}

#[test]
fn a_fault_excuses_only_its_own_paths_and_only_for_a_while() {
    good()
        .failed(101, "local")
        .failed(174, "local")
        .held(110, "local", Some("reset"))
        .passes(Checker::Calls);

    for (at, service) in [(99, "local"), (176, "local"), (110, "slow")] {
        good()
            .failed(at, service)
            .violates(Checker::Calls, "failed");
        good()
            .held(at, service, Some("reset"))
            .violates(Checker::Calls, "reset");
    }
}

#[test]
fn a_denial_holds_during_a_failover() {
    good().passes(Checker::Denials);
    good().without(120..=120).cannot_show(Checker::Denials);
    good()
        .served(121, "vault")
        .violates(Checker::Denials, "never allowed");
}

#[test]
fn the_tools_need_no_fault_of_a_node_but_must_report_one() {
    let asked = || good().says(10, HealthCommand::Check, HealthLevel::Warning);

    asked().passes(Checker::Verdicts);
    asked()
        .with(200, MeshEvent::Faults(cut_off()))
        .says(270, HealthCommand::Check, HealthLevel::Ok)
        .violates(Checker::Verdicts, "hides the fault");
}

#[test]
fn the_table_has_the_worst_figures_of_each_fault() {
    let history = good()
        .failed_twice(103, "local")
        .with_hang(200)
        .failed(212, "local");

    history.has_table_row("| One application freezes | 12 | 2 | 0 | 0 |");
    history.has_table_row("| All applications freeze | not measured |");
}

#[test]
fn the_table_gives_no_time_for_calls_that_did_not_recover() {
    good()
        .failed_twice(143, "remote")
        .has_table_row("| One application freezes | 0 | 0 | not in time | 2 |");
}
