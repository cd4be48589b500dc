//! Hides the routes for POST and PATCH from modifications.
//!
//! A JSON Patch names a route by its position in Kuma's list, and means all its requests. So the
//! copies of [`crate::parts::delivery`] are removed first, and made again from the patched routes.

use super::change::{list, managers};
use crate::parts::delivery::{
    ATTEMPT, IDEMPOTENT_METHODS, LOCAL_RATE_LIMIT, RETRY_ON_UNDELIVERED, needs_copy,
};
use ikada_model::JsonExt;
use ikada_policy::budget;
use serde_json::{Value, json};

fn method_matcher() -> Value {
    json!({
        "name": ":method",
        "stringMatch": {"safeRegex": {"regex": IDEMPOTENT_METHODS}},
        "invertMatch": true,
    })
}

fn retry_on(route: &Value) -> &str {
    route["route"]["retryPolicy"]["retryOn"].text()
}

/// Whether an Envoy route is a copy of the next one, with the retries for POST and PATCH.
pub fn is_copy_for_methods(route: &Value) -> bool {
    retry_on(route) == RETRY_ON_UNDELIVERED
        && route["match"]["headers"].items().last() == Some(&method_matcher())
}

fn route_lists(listener: &mut Value) -> impl Iterator<Item = &mut Vec<Value>> {
    managers(listener)
        .filter_map(|manager| manager.get_mut("routeConfig"))
        .flat_map(|table| list(table, "virtualHosts"))
        .filter_map(|host| host.get_mut("routes")?.as_array_mut())
}

pub(super) fn remove_copies(listener: &mut Value) {
    for routes in route_lists(listener) {
        routes.retain(|route| !is_copy_for_methods(route));
    }
}

pub(super) fn restore_copies(listener: &mut Value) {
    for routes in route_lists(listener) {
        for mut route in std::mem::take(routes) {
            if needs_copy(retry_on(&route)) && route["match"].is_object() {
                if route["typedPerFilterConfig"][LOCAL_RATE_LIMIT].is_null() {
                    routes.push(copy_for_methods(&route));
                } else {
                    retry_only_undelivered(&mut route);
                }
            }
            routes.push(route);
        }
    }
}

fn retry_only_undelivered(route: &mut Value) {
    let policy = &mut route["route"]["retryPolicy"];
    policy["retryOn"] = RETRY_ON_UNDELIVERED.into();
    if let Some(Value::Array(headers)) = policy.get_mut("retriableHeaders") {
        headers.retain(|it| it["name"] != ATTEMPT);
    }
}

fn copy_for_methods(route: &Value) -> Value {
    budget::copy(route);
    let mut copy = route.clone();
    retry_only_undelivered(&mut copy);

    let mut headers = route["match"]["headers"].items().to_vec();
    headers.push(method_matcher());
    copy["match"]["headers"] = headers.into();
    copy
}
