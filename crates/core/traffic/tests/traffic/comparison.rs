use crate::world;
use ikada_api_types::{explain::Verdict, watched_write::CallVerdict};
use ikada_traffic::{Affected, Comparison, Directory, Loss, ProxyStats, Unexamined};
use serde_json::json;
use std::time::{Duration, Instant};

/// Requests, answers with 5xx, and answers with 403.
type Counts = [u64; 3];

fn page([requests, errors, denials]: Counts, epoch: u64) -> ProxyStats {
    let lines = [("completed", requests), ("5xx", errors), ("403", denials)]
        .map(|(name, count)| format!("cluster.api.upstream_rq_{name}: {count}\n"));
    ProxyStats::parse(&format!(
        "server.hot_restart_epoch: {epoch}\ncluster.db.upstream_rq_completed: {requests}\n{}",
        lines.concat()
    ))
}

/// A change to the inbound of `api`, and optionally to the outbound that leads there from `web`,
/// which has the index 2.
fn comparison(predicted: Option<Verdict>, changes_web: bool) -> Comparison {
    let names = ["api", "db", "web"].map(str::to_owned);
    let sidecar = |name: &String| {
        let inbound = json!({"port": 80, "tags": {"kuma.io/service": name}});
        json!({
            "type": "Dataplane",
            "name": name,
            "networking": {"address": "10.0.0.1", "inbound": [inbound]},
        })
    };
    let denials = predicted
        .map(|verdict| (("web".to_owned(), "api".to_owned()), verdict))
        .into_iter()
        .collect();
    let directory = Directory::of(&world(names.iter().map(sidecar)), "default", Some("east"));
    let clients = changes_web
        .then(|| {
            (
                2,
                Some(directory.destinations("api").iter().cloned().collect()),
            )
        })
        .into_iter()
        .collect();
    Comparison::new(
        directory,
        Affected {
            clients,
            servers: [0].into(),
            denials,
            names: names.into(),
            ..Affected::default()
        },
    )
}

/// The periods are the time since Envoy started, the seconds before the change, and the time after
/// it.
fn verdict(predicted: Option<Verdict>, periods: [Counts; 3]) -> CallVerdict {
    verdict_of(comparison(predicted, true), periods)
}

fn verdict_of(mut comparison: Comparison, periods: [Counts; 3]) -> CallVerdict {
    let mut total = [0; 3];
    for (period, counts) in periods.into_iter().enumerate() {
        total = std::array::from_fn(|at| total[at] + counts[at]);
        comparison.add(2, &page(total, 0));
        if period == 1 {
            comparison.mark_change();
        }
    }
    let calls: Vec<_> = comparison.calls("default").collect();
    assert_eq!(
        calls
            .iter()
            .map(|call| call.service.as_str())
            .collect::<Vec<_>>(),
        ["api"]
    );
    calls[0].verdict
}

#[test]
fn a_call_that_was_not_examined_is_judged_unless_its_denial_may_be_meant() {
    let judge = |unexamined, after: Counts| {
        let inbound = |name| json!([{"port": 80, "tags": {"kuma.io/service": name}}]);
        let sidecars = ["api", "shop", "web"].map(|name| {
            let networking = json!({"address": "10.0.0.1", "inbound": inbound(name)});
            json!({"type": "Dataplane", "name": name, "networking": networking})
        });
        let affected = Affected {
            unexamined: Some(unexamined),
            names: ["api", "shop", "web"].map(str::to_owned).into(),
            ..Affected::default()
        };
        let directory = Directory::of(&world(sidecars), "default", Some("east"));
        let periods = [[1000, 0, 0], [100, 0, 0], after];
        verdict_of(Comparison::new(directory, affected), periods) == CallVerdict::Worse
    };

    assert!(judge(Unexamined::MayFail, [100, 100, 0]));
    assert!(judge(Unexamined::MayFail, [100, 0, 100]));
    assert!(!judge(Unexamined::MayFail, [100, 0, 0]));
    assert!(judge(Unexamined::MayBeDenied, [100, 100, 0]));
    assert!(!judge(Unexamined::MayBeDenied, [100, 0, 100]));
}

#[test]
fn only_a_clear_rise_is_worse() {
    use CallVerdict::{NotWorse, TooLittleTraffic, Worse};
    for (what, periods, wanted) in [
        ("all fail", [[0, 0, 0], [20, 0, 0], [6, 6, 0]], Worse),
        ("all are denied", [[0, 0, 0], [20, 0, 0], [6, 0, 6]], Worse),
        (
            "a small rise after a long healthy time",
            [[100_000, 10, 0], [40, 0, 0], [400, 20, 0]],
            Worse,
        ),
        (
            "a rise after an earlier outage",
            [[1000, 900, 0], [100, 0, 0], [100, 50, 0]],
            Worse,
        ),
        (
            "a new destination that is broken",
            [[0, 0, 0], [0, 0, 0], [30, 30, 0]],
            Worse,
        ),
        (
            "an outage that began before",
            [[100_000, 0, 0], [10, 10, 0], [100, 100, 0]],
            NotWorse,
        ),
        (
            "the usual errors",
            [[10_000, 1500, 0], [100, 11, 0], [100, 19, 0]],
            NotWorse,
        ),
        (
            "a few errors",
            [[100_000, 0, 0], [100, 0, 0], [100, 4, 0]],
            NotWorse,
        ),
        (
            "few calls",
            [[1000, 0, 0], [2, 0, 0], [19, 0, 0]],
            TooLittleTraffic,
        ),
        (
            "a rise that may be chance",
            [[0, 0, 0], [10, 0, 0], [30, 9, 0]],
            TooLittleTraffic,
        ),
    ] {
        assert_eq!(verdict(None, periods), wanted, "{what}");
    }
}

#[test]
fn predicted_denials_are_no_errors() {
    assert_eq!(
        verdict(Some(Verdict::Denied), [[0; 3], [50, 0, 0], [50, 0, 50]]),
        CallVerdict::DeniedAsPredicted
    );
    assert_eq!(
        verdict(Some(Verdict::Depends), [[0; 3], [50, 0, 0], [50, 0, 25]]),
        CallVerdict::DeniedAsPredicted
    );
    assert_eq!(
        verdict(Some(Verdict::Depends), [[0; 3], [50, 0, 0], [50, 25, 25]]),
        CallVerdict::Worse
    );
}

#[test]
fn the_counters_of_a_replaced_envoy_are_not_taken_for_new_calls() {
    let mut comparison = comparison(None, false);
    comparison.add(2, &page([1000, 500, 0], 0));
    comparison.add(2, &page([1100, 500, 0], 0));
    comparison.mark_change();
    comparison.add(2, &page([1, 0, 0], 1));
    comparison.add(2, &page([1150, 500, 0], 1));
    assert_eq!(
        (
            comparison.compares(2),
            comparison.calls("default").next().unwrap().verdict
        ),
        (false, CallVerdict::TooLittleTraffic)
    );
}

#[test]
fn failures_without_a_past_are_not_blamed_on_the_change() {
    // The client begins to call during the watch, and only the server has changed.
    assert_eq!(
        verdict_of(comparison(None, false), [[0; 3], [0; 3], [30, 0, 30]]),
        CallVerdict::TooLittleTraffic
    );
    // The client has always failed, and is first read after the change.
    let mut comparison = comparison(None, true);
    comparison.mark_change();
    comparison.add(2, &page([1000, 1000, 0], 0));
    comparison.add(2, &page([1100, 1100, 0], 0));
    assert_eq!(
        (comparison.compares(2), comparison.calls("default").count()),
        (false, 0)
    );
}

/// `web` makes `before` calls to `api` in 3 seconds. Then a change deletes `api`, and `web` counts
/// `after` calls in 10 seconds. The result is whether they have vanished.
fn vanishes(loss: Option<Loss>, before: Counts, after: u64) -> bool {
    let directory = |names: &[&str]| {
        let sidecar = |name: &&str| {
            let inbound = json!({"port": 80, "tags": {"kuma.io/service": name}});
            let networking = json!({"address": "10.0.0.1", "inbound": [inbound]});
            json!({"type": "Dataplane", "name": name, "networking": networking})
        };
        Directory::of(&world(names.iter().map(sidecar)), "default", Some("east"))
    };
    let directory = directory(&["web"]).with_destinations_of(directory(&["api", "web"]));
    let api = directory.destinations("api")[0].clone();
    let affected = Affected {
        clients: [(0, None)].into(),
        losses: loss
            .map(|loss| (0, [(api, loss)].into()))
            .into_iter()
            .collect(),
        names: vec!["web".to_owned()],
        ..Affected::default()
    };
    let mut comparison = Comparison::new(directory, affected);
    let start = Instant::now();
    // Envoy drops the counters with the cluster.
    let last = match after {
        0 => [0; 3],
        _ => [before[0] + after, before[1], before[2]],
    };
    for (seconds, total) in [(0, [0; 3]), (3, before), (13, last)] {
        comparison.add(0, &page(total, 0));
        comparison.end_round(start + Duration::from_secs(seconds));
        if seconds == 3 {
            comparison.mark_change();
        }
    }
    let call = comparison.calls("default").next().unwrap();
    assert_eq!(call.service, "api");
    assert_eq!(call.vanished, call.verdict == CallVerdict::Worse);
    call.vanished
}

#[test]
fn calls_that_vanish_are_worse_only_if_the_change_cuts_them_off() {
    let all = Some(Loss::All);
    let some = Some(Loss::Some);
    for (what, loss, before, after, wanted) in [
        ("the listener is lost", all, [6, 0, 0], 0, true),
        (
            "the client has stopped calling",
            None,
            [600, 0, 0],
            0,
            false,
        ),
        (
            "the lost service was hardly called",
            all,
            [2, 0, 0],
            0,
            false,
        ),
        ("the calls failed before", all, [60, 60, 0], 0, false),
        ("the busiest route is lost", some, [60, 0, 0], 20, true),
        ("an unused route is lost", some, [60, 0, 0], 170, false),
        ("the drop may be chance", some, [6, 0, 0], 9, false),
    ] {
        assert_eq!(vanishes(loss, before, after), wanted, "{what}");
    }
}
