//! Edits the list of subscriptions in a stored insight. It stays JSON, because other nodes and Kuma
//! write fields that must survive.

use ikada_model::{Timestamp, now};
use serde_json::Value;

pub fn is_closed(subscription: &Value) -> bool {
    subscription.get("disconnectTime").is_some()
}

pub fn connect_time(subscription: &Value) -> Option<Timestamp> {
    Timestamp::parse(subscription["connectTime"].as_str()?).ok()
}

/// Closes the open subscriptions that `which` selects. Returns whether it has closed any.
pub fn close_subscriptions(insight: &mut Value, which: impl Fn(&Value) -> bool) -> bool {
    let Some(Value::Array(list)) = insight.get_mut("subscriptions") else {
        return false;
    };
    let now = now();

    let mut changed = false;
    for subscription in list {
        if subscription.is_object() && !is_closed(subscription) && which(subscription) {
            subscription["disconnectTime"] = now.to_string().into();
            changed = true;
        }
    }
    changed
}

/// Inserts a subscription by its connect time, so that the last one is the newest, whichever node
/// serves it.
pub fn insert_by_time(list: &mut Vec<Value>, mine: Value, connected: Timestamp) {
    list.retain(|s| s.get("id") != mine.get("id"));
    let newer = |s: &Value| connect_time(s).is_some_and(|t| t > connected);
    let at = list
        .iter()
        .rposition(|s| !newer(s))
        .map_or(0, |last| last + 1);
    list.insert(at, mine);
}
