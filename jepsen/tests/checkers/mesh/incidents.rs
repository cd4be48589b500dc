//! The checker `incidents`. In these histories each client makes four calls a second, and those of
//! `shop` fail under a fault. The first fault lasts from 100 s to 160 s.

use super::*;
use ikada_jepsen::faults::{self, Fault, PlacedFault, Target, traffic::incidents};
use serde_json::{Value, json};

/// `names` are joined by `+`.
fn truth(names: &str) -> InjectedIncident {
    let topology = Topology::for_incidents(1);
    let hits = names.split('+').map(|name| {
        let kind = faults::named(name).unwrap();
        PlacedFault {
            site: topology.zones[0].clone(),
            fault: Fault {
                kind,
                target: Target::All,
                variant: 0,
            },
            hosts: kind.as_traffic_fault().unwrap().hosts(&topology),
        }
    });
    incidents::truth(&topology, &hits.collect::<Vec<_>>()).unwrap()
}

/// A report about the only application of a service.
fn blaming(cause: &str, service: &str) -> Value {
    let mut blame = report(cause, "application", Some(service));
    blame["services"] = json!([{"name": service}]);
    blame
}

fn unknown_at(service: &str) -> Value {
    json!({"cause": "unknown", "places": [], "services": [{"name": service}], "policies": []})
}

fn report(cause: &str, role: &str, name: Option<&str>) -> Value {
    json!({
        "cause": cause,
        "places": [{"role": role, "name": name, "zone": "east"}],
        "services": [{"name": "orders"}],
        "policies": [],
    })
}

fn hangs(name: &str) -> Value {
    report("application-hangs", "application", Some(name))
}

fn rows(shop_calls: f64, shop_failed: f64) -> Vec<Value> {
    [
        ("reports", "orders", 4.0, 0.0),
        ("reports", "stock", 4.0, 0.0),
        ("reports", "checkout", 4.0, 0.0),
        ("shop", "orders", shop_calls, shop_failed),
    ]
    .map(|(client, service, calls, failed)| {
        json!({
            "client": {"name": client},
            "service": {"name": service},
            "rates": {"calls": calls, "failed": failed},
        })
    })
    .to_vec()
}

fn calm() -> History {
    let topology = Topology::for_incidents(1);
    let layout = MeshLayout {
        unix_time: 0.0,
        ..MeshLayout::new(&topology, Vec::new())
    };
    History(vec![(0, MeshEvent::Start(layout))])
        .with(1, MeshEvent::Incident(incidents::calm(&topology)))
        .top(5, &[])
        .check(5, &[], &[])
        .with(10, MeshEvent::IncidentEnd(IncidentEnd {}))
}

fn diagnosed(fault: &str, reports: &[Value]) -> History {
    calm().incident(100, fault, reports)
}

fn named() -> History {
    diagnosed("hung-application", &[hangs("orders-1")])
}

impl History {
    /// Both tools give these reports after 20 s.
    fn incident(mut self, from: u32, fault: &str, reports: &[Value]) -> Self {
        let truth = truth(fault);
        for at in from + 1..from + 25 {
            for path in &truth.tallied {
                let call = MeshEvent::Call(ClientCall {
                    id: at.into(),
                    path: path.clone(),
                    began: at.into(),
                    error: (path.client == "shop").then(|| "no answer".into()),
                });
                self.0.extend(vec![(at, call); 4]);
            }
        }

        self.with(from, MeshEvent::Incident(truth))
            .top(from + 20, reports)
            .check(from + 20, reports, &["calls-failing"])
            .with(from + 60, MeshEvent::IncidentEnd(IncidentEnd {}))
            .check(from + 90, &[], &[])
    }

    fn top(self, at: u32, reports: &[Value]) -> Self {
        self.top_with_rows(at, reports, &rows(4.0, 4.0))
    }

    fn top_with_rows(self, at: u32, reports: &[Value], rows: &[Value]) -> Self {
        let printed =
            json!({"incidents": reports, "time": at * 1000, "windowSeconds": 15, "clients": rows});
        self.diagnosis(at, DiagnosisCommand::Top, printed, &[])
    }

    fn check(self, at: u32, reports: &[Value], findings: &[&str]) -> Self {
        self.diagnosis(
            at,
            DiagnosisCommand::Check,
            json!({"incidents": reports}),
            findings,
        )
    }

    fn diagnosis(self, at: u32, tool: DiagnosisCommand, printed: Value, findings: &[&str]) -> Self {
        let diagnosis = ToolDiagnosis {
            tool,
            began: at.into(),
            findings: findings.iter().map(ToString::to_string).collect(),
            report: serde_json::from_value(printed).unwrap(),
        };
        self.with(at, MeshEvent::Diagnosis(diagnosis))
    }
}

#[test]
fn the_right_cause_at_the_right_place_passes() {
    named().passes(Checker::Incidents);
}

#[test]
fn one_wrong_cause_fails_although_the_right_one_follows() {
    let wrong = report("application-down", "application", Some("orders-1"));

    named()
        .top(103, &[wrong])
        .violates(Checker::Incidents, "WRONG: application-down");
}

#[test]
fn a_wrong_name_role_zone_or_address_fails() {
    for place in [
        json!({"role": "application", "name": "orders-2"}),
        json!({"role": "serverSidecar", "name": "orders-1"}),
        json!({"role": "application", "name": "orders-1", "zone": "west"}),
        json!({"role": "application", "address": "10.77.0.99:8080"}),
    ] {
        let mut wrong = hangs("orders-1");
        wrong["places"].as_array_mut().unwrap().push(place);

        named()
            .top(103, &[wrong])
            .violates(Checker::Incidents, "WRONG");
    }
}

#[test]
fn an_unknown_cause_or_a_missing_place_is_neither_right_nor_wrong() {
    for vague in [
        [report("unknown", "ingress", Some("ingress-east"))],
        [report("application-hangs", "application", None)],
    ] {
        named().top(103, &vague).passes(Checker::Incidents);
        diagnosed("hung-application", &vague).violates(Checker::Incidents, "MISSED");
    }
}

#[test]
fn every_place_of_a_fault_must_be_named() {
    let both = [hangs("orders-1"), hangs("orders-2")];

    diagnosed("hung-applications", &both).passes(Checker::Incidents);
    diagnosed("hung-applications", &both[..1]).violates(Checker::Incidents, "MISSED");
}

#[test]
fn both_tools_must_name_the_cause_within_a_minute() {
    let right = [hangs("orders-1")];
    let check_at = |at| {
        diagnosed("hung-application", &[unknown_at("orders")])
            .without(160..=200)
            .top(110, &right)
            .check(at, &right, &["calls-failing"])
    };

    check_at(159).passes(Checker::Incidents);
    check_at(161).violates(Checker::Incidents, "check MISSED");
}

#[test]
fn a_zone_lacks_an_ingress_only_if_all_were_killed() {
    let missing = [report("proxy-missing", "ingress", None)];

    diagnosed("killed-ingresses", &missing).passes(Checker::Incidents);
    diagnosed("hung-ingress", &missing).violates(Checker::Incidents, "WRONG");
}

#[test]
fn a_harmful_policy_must_be_named() {
    let by = |policies: Value| {
        let mut denied = report("denied", "serverSidecar", None);
        denied["policies"] = policies;
        diagnosed("denial", &[denied])
    };

    by(json!([{"name": "harmful-denial"}])).passes(Checker::Incidents);
    by(json!([{"name": "shop-to-orders"}])).violates(Checker::Incidents, "WRONG");
    by(json!([])).violates(Checker::Incidents, "MISSED");
}

#[test]
fn a_check_without_a_new_finding_says_ok() {
    named().check(101, &[], &[]).passes(Checker::Incidents);
    named()
        .check(110, &[hangs("orders-1")], &[])
        .violates(Checker::Incidents, "SAYS OK");
    named()
        .check(159, &[], &[])
        .violates(Checker::Incidents, "SAYS OK");
    named()
        .check(99, &[], &["calls-failing"])
        .violates(Checker::Incidents, "SAYS OK");
}

#[test]
fn calls_and_failures_must_be_within_five_percent() {
    let counting = |rows: &[Value]| named().top_with_rows(122, &[hangs("orders-1")], rows);

    counting(&rows(4.16, 3.84)).passes(Checker::Incidents);
    counting(&rows(4.24, 4.0)).violates(Checker::Incidents, "DIFFERS by 6.0%");
    counting(&rows(4.0, 3.76)).violates(Checker::Incidents, "DIFFERS by 6.0%");
    counting(&rows(4.0, 4.0)[..3]).violates(Checker::Incidents, "DIFFERS by 100.0%");
}

#[test]
fn a_client_whose_sidecar_has_stopped_needs_no_row() {
    let mut stopped = report("proxy-unreachable", "clientSidecar", Some("shop"));
    stopped["places"][0]["zone"] = json!("west");
    let reports = [stopped];

    diagnosed("stopped-client", &reports)
        .top_with_rows(122, &reports, &rows(4.0, 4.0)[..3])
        .passes(Checker::Incidents);
}

#[test]
fn a_tally_that_was_never_steady_does_not_pass() {
    let verdict = named().without(101..=105).verdict(Checker::Incidents);

    assert!(matches!(verdict, Verdict::Unknown(_)), "{verdict}");
}

#[test]
fn a_tally_is_not_compared_while_more_calls_end_than_begin() {
    let mut history = named().top_with_rows(121, &[hangs("orders-1")], &rows(2.0, 2.0));
    for (at, event) in &mut history.0 {
        if let MeshEvent::Call(call) = event {
            call.began = f64::from(*at).min(110.0);
        }
    }

    let verdict = history.verdict(Checker::Incidents);

    assert!(matches!(verdict, Verdict::Unknown(_)), "{verdict}");
}

#[test]
fn any_report_in_a_calm_mesh_fails() {
    let unknown = report("unknown", "application", Some("events"));

    named()
        .top(7, &[unknown])
        .violates(Checker::Incidents, "no fault: WRONG");
}

#[test]
fn one_of_twenty_incidents_may_be_missed() {
    let one_missed_of = |count: u32| {
        let missed = diagnosed("hung-application", &[unknown_at("orders")]);
        (2..=count).fold(missed, |history, number| {
            history.incident(100 * number, "hung-application", &[hangs("orders-1")])
        })
    };

    one_missed_of(20).passes(Checker::Incidents);
    one_missed_of(19).violates(Checker::Incidents, "MISSED");
}

#[test]
fn a_tool_that_shows_nothing_while_calls_fail_says_ok_although_it_names_the_fault_later() {
    named().top(114, &[]).passes(Checker::Incidents);
    named()
        .top(116, &[])
        .violates(Checker::Incidents, "top SAYS OK");
    named()
        .check(116, &[], &[])
        .violates(Checker::Incidents, "check SAYS OK");
}

#[test]
fn blaming_a_healthy_caller_is_wrong_even_behind_the_root() {
    let root = blaming("application-errors", "vault");
    let mut without_place = blaming("application-errors", "billing");
    without_place["places"] = json!([]);

    diagnosed("failing-vault", std::slice::from_ref(&root)).passes(Checker::Incidents);
    for caller in [
        blaming("application-errors", "billing"),
        blaming("application-hangs", "checkout"),
        without_place,
        unknown_at("billing"),
    ] {
        diagnosed("failing-vault", &[root.clone(), caller]).violates(Checker::Incidents, "WRONG");
    }
}

#[test]
fn an_unknown_cause_is_a_root_only_at_the_right_place() {
    let hung_database = |report| diagnosed("hung-database", &[report]);

    for root in [unknown_at("stock"), blaming("unknown", "stock")] {
        hung_database(root).violates(Checker::Incidents, "root first; top MISSED");
    }
    hung_database(unknown_at("vault")).violates(Checker::Incidents, "NO ROOT FIRST");
    hung_database(blaming("unknown", "vault")).violates(Checker::Incidents, "WRONG");
}

#[test]
fn either_root_of_a_pair_may_come_first() {
    let pair = |reports: &[Value]| diagnosed("hung-application+failing-vault", reports);
    let errors = || blaming("application-errors", "vault");

    pair(&[hangs("orders-1"), errors()]).passes(Checker::Incidents);
    pair(&[errors(), hangs("orders-1")]).passes(Checker::Incidents);
    pair(&[unknown_at("events"), errors()]).violates(Checker::Incidents, "NO ROOT FIRST");
    pair(&[errors(), blaming("application-hangs", "vault")]).violates(Checker::Incidents, "WRONG");
}

#[test]
fn one_settled_answer_without_a_root_first_costs_the_incident() {
    let reports = [unknown_at("events"), hangs("orders-1")];

    named().top(114, &reports).passes(Checker::Incidents);
    named()
        .top(116, &reports)
        .violates(Checker::Incidents, "NO ROOT FIRST");
}

#[test]
fn one_of_ten_incidents_may_lack_a_root_first() {
    let one_of = |count: u32| {
        let first = diagnosed(
            "hung-application",
            &[unknown_at("events"), hangs("orders-1")],
        );
        (2..=count).fold(first, |history, number| {
            history.incident(100 * number, "hung-application", &[hangs("orders-1")])
        })
    };

    one_of(10).passes(Checker::Incidents);
    one_of(9).violates(Checker::Incidents, "NO ROOT FIRST");
}

#[test]
fn every_cause_of_every_fault_has_a_place() {
    for fault in incidents::groups().flatten() {
        let truth = truth(faults::FaultKind::name(fault));

        assert!(!truth.causes.is_empty(), "{}", truth.fault);
        assert!(
            truth.causes.iter().all(|cause| !cause.proxies.is_empty()),
            "{}",
            truth.fault
        );
    }
}
