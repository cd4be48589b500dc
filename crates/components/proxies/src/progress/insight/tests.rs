//! Unit tests of the insights.

use super::{
    Event, Subscription,
    stored::{close_subscriptions, insert_by_time},
};
use ikada_model::Timestamp;
use ikada_xds::type_url;
use serde_json::json;

#[test]
fn shape_of_the_recording() {
    let metadata =
        json!({"version": {"kumaDp": {"version": "2.14.3"}, "envoy": {"version": "1.40.0"}}});
    let mut s = Subscription::new("host-1-a1b2", &metadata);
    s.count(type_url::CLUSTER, Event::Sent);
    s.count(type_url::CLUSTER, Event::Acknowledged);
    s.count(type_url::SECRET, Event::Sent);
    let v = s.to_json();
    assert_eq!(
        v["status"]["cds"],
        json!({"responsesSent": "1", "responsesAcknowledged": "1"})
    );
    assert_eq!(
        v["status"]["total"],
        json!({"responsesSent": "2", "responsesAcknowledged": "1"})
    );
    assert_eq!(v["status"]["rds"], json!({}));
    assert_eq!(v["version"]["kumaDp"]["kumaCpCompatible"], true);
    assert!(v.get("disconnectTime").is_none());
    let mut insight = json!({"subscriptions": [v]});
    assert!(!close_subscriptions(&mut insight, |s| s["id"] == "another"));
    assert!(close_subscriptions(&mut insight, |_| true));
    assert!(!close_subscriptions(&mut insight, |_| true));
}

#[test]
fn the_newest_is_last_whoever_writes() {
    let s = |id: &str, second: i64| {
        json!({
            "id": id,
            "connectTime": Timestamp(second * 1_000_000_000).to_string(),
        })
    };
    let mut list = vec![s("a", 1), s("b", 5)];
    insert_by_time(&mut list, s("c", 3), Timestamp(3_000_000_000));
    insert_by_time(&mut list, s("d", 9), Timestamp(9_000_000_000));
    // A subscription that is written again keeps its position.
    insert_by_time(&mut list, s("a", 1), Timestamp(1_000_000_000));
    let ids: Vec<_> = list.iter().map(|s| s["id"].as_str().unwrap()).collect();
    assert_eq!(ids, ["a", "c", "b", "d"]);
}
