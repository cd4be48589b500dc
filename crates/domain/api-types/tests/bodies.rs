//! The methods of the bodies. Unit tests would compile all the derived code a second time.

use ikada_api_types::{
    events::EventKind,
    incarnation::Incarnation,
    top::{Failure, FailureSymptom},
};
use serde_json::json;

#[test]
fn the_names_of_kinds_are_those_of_json() {
    for name in EventKind::NAMES.into_iter().chain(["unknown"]) {
        let kind: EventKind = serde_json::from_value(name.into()).unwrap();
        assert_eq!(kind.name(), name);
    }
}

#[test]
fn only_a_later_cluster_of_the_same_lineage_replaces_one() {
    let read = |text: &str| Incarnation::from_header(text.as_bytes());
    let second = read("l/b/5/true/more").unwrap();
    assert_eq!(second.header(), "l/b/5/true");
    for (other, replaces) in [
        ("l/c/6/false", true),
        ("l/a/0/false", false),
        ("l/b/6/true", false),
        ("m/c/6/true", false),
    ] {
        assert_eq!(
            second.is_replaced_by(&read(other).unwrap()),
            replaces,
            "{other}"
        );
    }
    for odd in [
        "",
        "l/b/5",
        "l//5/true",
        "l/b/-1/true",
        "l/b\n/5/true",
        &format!("{}/b/5/true", "l".repeat(65)),
    ] {
        assert_eq!(read(odd), None, "{odd}");
    }
}

#[test]
fn a_failure_has_one_of_the_causes_that_released_clients_decode() {
    use FailureSymptom::*;

    for (symptom, cause, refinement) in [
        (Denied, "denied", None),
        (Timeout, "timeout", None),
        (NoHealthyEndpoint, "noHealthyEndpoint", None),
        (ConnectionFailed, "connectionFailed", None),
        (Closed, "connectionFailed", Some("closed")),
        (CircuitBreaker, "circuitBreaker", None),
        (RateLimit, "rateLimit", None),
        (Application, "application", None),
        (InjectedFault, "unknown", Some("injectedFault")),
        (NoRoute, "unknown", Some("noRoute")),
        (Rejected, "unknown", Some("rejected")),
        (Unanswered, "unknown", Some("unanswered")),
        (Unknown, "unknown", None),
    ] {
        let mut expected = json!({"cause": cause, "rate": 1.0});
        if let Some(refinement) = refinement {
            expected["symptom"] = json!(refinement);
        }

        assert_eq!(json!(Failure::new(symptom, 1.0)), expected);

        let decoded: Failure = serde_json::from_value(expected).unwrap();
        assert_eq!(decoded.exact_symptom(), symptom);
    }
}

#[test]
fn the_cause_stands_for_a_symptom_of_a_later_version() {
    let later = json!({"cause": "timeout", "symptom": "idle", "rate": 1.0});

    let failure: Failure = serde_json::from_value(later).unwrap();

    assert_eq!(failure.exact_symptom(), FailureSymptom::Timeout);
}
