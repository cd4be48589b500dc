//! The property `harm` holds in the simulation, and its bounds catch defects of the model.

use ikada_jepsen::{
    check::Verdict,
    harm::{
        bounds::{HarmBound, HarmFindings},
        fault::{FAULT_NAMES, HarmStepRequest},
        scenario::PlanRequest,
        simulation::{ModelDefect, SimulationOptions},
    },
};
use std::ops::Range;

const SEEDS: Range<u64> = 0..300;

fn listed(step: &str) -> SimulationOptions {
    SimulationOptions {
        request: PlanRequest {
            steps: vec![step.parse().unwrap()],
            allows_known_harms: false,
        },
        ..SimulationOptions::default()
    }
}

#[track_caller]
fn assert_violates(findings: &HarmFindings, bound: HarmBound) {
    let verdict = findings.verdict(bound);
    assert!(matches!(verdict, Verdict::Invalid(_)), "{verdict:?}");
}

fn evaluate_defect(defect: ModelDefect) -> HarmFindings {
    let options = SimulationOptions {
        defect: Some(defect),
        ..SimulationOptions::default()
    };
    options.evaluate(SEEDS).unwrap()
}

#[test]
fn the_mesh_does_no_harm() {
    let findings = SimulationOptions::default().evaluate(SEEDS).unwrap();

    for bound in HarmBound::ALL {
        assert_eq!(findings.verdict(bound), Verdict::Valid);
    }
}

#[test]
fn a_suspicion_that_removes_the_instance_is_caught() {
    let findings = evaluate_defect(ModelDefect::SuspicionRemovesForFiveMinutes);

    assert_violates(&findings, HarmBound::Failures);
    assert_violates(&findings, HarmBound::Share);
}

#[test]
fn five_retries_of_errors_are_caught() {
    let findings = evaluate_defect(ModelDefect::ErrorsAreRetriedFiveTimes);

    assert_violates(&findings, HarmBound::Load);
}

#[test]
fn deleting_the_last_instance_is_caught() {
    let findings = evaluate_defect(ModelDefect::SilenceDeletesTheLastInstance);

    assert_violates(&findings, HarmBound::Failures);
}

#[test]
fn a_stopped_tcp_port_that_accepts_handshakes_is_caught() {
    let findings = evaluate_defect(ModelDefect::StoppedTcpPortAcceptsHandshakes);

    assert_violates(&findings, HarmBound::Failures);
}

#[test]
fn a_request_timeout_is_caught() {
    let findings = evaluate_defect(ModelDefect::RequestsTimeOut);

    assert_violates(&findings, HarmBound::LongCalls);
}

#[test]
fn a_listed_step_can_be_a_known_harm() {
    let options = listed("stopped@back-1:12-40+nodes-down:30-90");

    assert_violates(&options.evaluate(0..1).unwrap(), HarmBound::Share);
}

#[test]
fn a_bound_without_evidence_is_unknown() {
    let findings = listed("none").evaluate(0..1).unwrap();

    for bound in [HarmBound::Failures, HarmBound::Share, HarmBound::Load] {
        assert!(matches!(findings.verdict(bound), Verdict::Unknown(_)));
    }
}

#[test]
fn the_seeds_have_every_kind_of_fault() {
    let options = SimulationOptions::default();
    let steps = SEEDS.flat_map(|seed| options.plan(seed).unwrap());
    let faults: Vec<_> = steps.flat_map(|step| step.faults).collect();

    for name in FAULT_NAMES {
        assert!(faults.iter().any(|it| it.kind == name.kind), "{name:?}");
    }
}

#[test]
fn a_step_prints_as_it_is_listed() {
    let text = "stopped@db:12-52+restart@back-1:45-48";

    assert_eq!(listed(text).plan(1).unwrap()[0].to_string(), text);
}

#[test]
fn an_impossible_step_is_rejected() {
    for text in ["", "melting", "frozen:9-3", "frozen:x", "nodes-down@db"] {
        assert!(text.parse::<HarmStepRequest>().is_err(), "{text}");
    }
    for text in ["frozen@db-9", "cut-standby"] {
        assert!(listed(text).plan(1).is_err(), "{text}");
    }
}
