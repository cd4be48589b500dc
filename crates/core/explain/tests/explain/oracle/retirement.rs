//! Finds the changes that `ikada-dp` applies to an open connection only after one more request.
//!
//! `why` predicts the requests of new connections. The test opens one to the client's proxy for
//! each request, but that proxy keeps its HTTP connections to the servers' inbounds.

use super::control::Control;
use crate::{permission, policy, shop, with};
use ikada_envoy::{Generated, Memo, type_urls};
use ikada_listeners::{Ids, Layout, Support};
use serde_json::{Value, json};

/// Whether the change of a listener leaves the open HTTP connections of an inbound on a retired
/// chain, which lacks the new filters and settings.
pub fn retires_http_inbound(old: &Generated, new: &Generated) -> bool {
    let support = Support::of_features(|_| true).unwrap();
    let mut ids = Ids::starting_at(0);
    let before = Layout::first(&old.bytes, &support, &mut ids);
    let (after, _) = before.update(&new.bytes, &support, &mut ids);

    let routes = before.routes();
    let is_http = routes.iter().any(|it| it.type_url == type_urls::ROUTE);
    before.is_inbound() && is_http && after.retired().next().is_some()
}

/// Whether `backend-1` retires a chain when these policies change.
fn retires(control: &mut Control, before: &[Value], written: &Value) -> bool {
    let old_world = with(&shop(true), before.to_vec());
    let new_world = with(&old_world, [written.clone()]);
    let [old, new] = [old_world, new_world].map(|world| {
        let all = control.configurations(&["backend-1"], &world, &Memo::default());
        let mut resources = all.unwrap().remove(0);
        resources.retain(|it| it.type_url == type_urls::LISTENER);
        resources
    });

    old.iter().any(|old| {
        let successor = new.iter().find(|new| new.name == old.name);
        successor.is_some_and(|new| retires_http_inbound(old, new))
    })
}

fn with_rule(kind: &str, rule: Value) -> Value {
    let spec = json!({"targetRef": {"kind": "Dataplane"}, "rules": [rule]});
    policy(kind, "p", spec)
}

#[test]
fn open_connections_miss_a_new_filter_of_an_inbound_but_not_its_new_routes() {
    let web = json!({"spiffeID": {"type": "Exact", "value": "spiffe://default/web"}});
    let everybody = json!({"spiffeID": {"type": "Prefix", "value": "spiffe://default"}});
    let mut by_path = web.clone();
    by_path["path"] = json!({"type": "PathPrefix", "value": "/jobs"});
    let allow = |client: &Value| {
        let rule = json!({"default": {"allow": [client]}});
        with_rule("MeshTrafficPermission", rule)
    };
    let for_web = |kind, conf: Value| with_rule(kind, json!({"matches": [web], "default": conf}));
    let timeout = |time: &str| for_web("MeshTimeout", json!({"http": {"requestTimeout": time}}));
    let limit = json!({"local": {"http": {"requestRate": {"num": 5, "interval": "1s"}}}});
    let fault = json!({"http": [{"abort": {"httpStatus": 418, "percentage": 100}}]});
    let mut control = Control::new();

    let before = [allow(&everybody)];
    for first in [
        timeout("50s"),
        for_web("MeshRateLimit", limit),
        for_web("MeshFaultInjection", fault),
        allow(&by_path),
        permission("from", &[("cron", "Deny")]),
    ] {
        assert!(retires(&mut control, &before, &first), "{first}");
    }

    let before = [allow(&everybody), timeout("50s")];
    for edit in [timeout("40s"), allow(&web)] {
        assert!(!retires(&mut control, &before, &edit), "{edit}");
    }
}
