use super::*;
use ikada_model::{Json, Timestamp, dataplane::addresses::AddressRecord, decode};
use ikada_world::{Command, EntryMeta, Op, Put};
use serde_json::json;
use std::sync::Arc;

const DB: &str = "192.0.2.1";
const WEB: &str = "192.0.2.2";
const LEGACY: &str = "192.0.2.9";
const PORT: u16 = 5432;
const DB_BY_ADDRESS: &str = "by_address_db_5432";

fn mesh(behaviour: &str) -> Value {
    json!({
        "type": "Mesh",
        "name": "default",
        "labels": {ikada_model::labels::DEFAULTS: behaviour},
        "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]},
    })
}

fn dataplane(service: &str, address: &str) -> Value {
    let inbound = json!({"port": PORT, "tags": {"kuma.io/service": service}});
    json!({
        "type": "Dataplane",
        "name": format!("{service}-1"),
        "labels": {"app": service},
        "networking": {"address": address, "inbound": [inbound]},
    })
}

fn insight_of_web(features: &[&str]) -> Value {
    json!({"type": "DataplaneInsight", "name": "web-1", "metadata": {"features": features}})
}

fn policy_of_db(kind: &str, conf: Value) -> Value {
    let target = json!({"kind": "Dataplane", "labels": {"app": "db"}});
    let spec = json!({"targetRef": target, "rules": [{"default": conf}]});
    json!({"type": kind, "name": "db", "spec": spec})
}

fn adoption() -> Value {
    policy_of_db("MeshTLS", json!({"mode": "Permissive"}))
}

fn permission(address: &str) -> Value {
    let conf = json!({"allow": [{"plainTextFrom": address}]});
    policy_of_db("MeshTrafficPermission", conf)
}

fn permission_for_web() -> Value {
    let web = json!({"spiffeID": {"type": "Exact", "value": "spiffe://default/web"}});
    policy_of_db("MeshTrafficPermission", json!({"allow": [web]}))
}

fn policy_of_mesh(action: &str) -> Value {
    let all = json!({"spiffeID": {"type": "Prefix", "value": "spiffe://default"}});
    let spec = json!({"rules": [{"default": {action: [all]}}]});
    json!({"type": "MeshTrafficPermission", "name": action, "spec": spec})
}

/// The address of a Dataplane is proven.
fn resource(body: &Value) -> Resource {
    let kind = Kind::by_name(body["type"].as_str().unwrap()).unwrap();
    let mut decoded = decode::stored(kind, body).unwrap();
    if let Some(address) = body["networking"]["address"].as_str() {
        AddressRecord::of([(address.parse().unwrap(), true)]).write(&mut decoded.labels);
    }

    let mesh = if kind.is_mesh_scoped() { "default" } else { "" };
    Resource::new(Key::new(kind, mesh, &decoded.name), decoded.spec).with_labels(decoded.labels)
}

fn own(dataplane: &Value, stored: &[Value]) -> OwnDataplane {
    let ops = stored.iter().map(resource).map(|it| {
        let labels = Labels::clone(&it.labels);
        let spec = Json::from_value(it.spec.value());
        Op::Put(Put::new(it.key.clone(), labels, spec))
    });
    let command = Command {
        id: [1; 16],
        ops: ops.collect(),
    };
    let meta = EntryMeta {
        index: 1,
        time: Timestamp::from_millis(1000),
    };
    let (world, _, outcome) = World::empty().apply(meta, &command);
    outcome.unwrap();

    OwnDataplane {
        world: Arc::new(world),
        zone: "default".to_owned(),
        resource: Arc::new(resource(dataplane)),
        has_proven_address: true,
    }
}

fn joining_db(stored: &[Value]) -> OwnDataplane {
    own(&dataplane("db", DB), stored)
}

fn ask_join(own: &OwnDataplane, address: &str) -> JoinVerdict {
    let address = address.parse().unwrap();
    let caller = PortCaller {
        port: PORT,
        address,
    };
    evaluate_join(own, &Explainer::default(), &[caller].into())
}

fn ask_leave(service: &str, policies: &[Value], cluster: &str) -> LeaveVerdict {
    let mut stored = vec![mesh("ikada"), dataplane("db", DB), dataplane("web", WEB)];
    stored.push(policy_of_mesh("allow"));
    stored.extend_from_slice(policies);

    let address = if service == "db" { DB } else { WEB };
    let leaving = own(&dataplane(service, address), &stored);
    evaluate_leave(
        &leaving,
        &Explainer::default(),
        &[cluster.to_owned()].into(),
    )
}

#[test]
fn a_strict_port_rejects_a_machine_outside_the_mesh() {
    let verdict = ask_join(&joining_db(&[mesh("ikada")]), LEGACY);

    assert_eq!(verdict.strict_ports, [PORT]);
    assert_eq!(verdict.affected[0].caller.address.to_string(), LEGACY);
    assert!(verdict.affected[0].is_rejected);
    assert!(!verdict.affected[0].gets_mtls);
}

#[test]
fn a_service_that_is_being_adopted_rejects_nobody() {
    let verdict = ask_join(&joining_db(&[mesh("ikada"), adoption()]), LEGACY);

    assert_eq!(verdict, JoinVerdict::default());
}

#[test]
fn a_permission_admits_only_its_address() {
    let db = joining_db(&[mesh("ikada"), permission(LEGACY)]);

    assert!(ask_join(&db, LEGACY).affected.is_empty());
    assert_eq!(ask_join(&db, WEB).affected.len(), 1);
}

#[test]
fn a_workload_gets_mtls_only_if_its_sidecar_would_call_the_new_address() {
    let gets_mtls = |behaviour: &str, features: &[&str], has_proven_address: bool| {
        let web = dataplane("web", WEB);
        let db = OwnDataplane {
            has_proven_address,
            ..joining_db(&[
                mesh(behaviour),
                web,
                insight_of_web(features),
                permission_for_web(),
            ])
        };

        let caller = ask_join(&db, WEB).affected.remove(0);
        assert_eq!(caller.workloads, ["web"]);
        caller.gets_mtls
    };

    assert!(gets_mtls("ikada", &[listed::FEATURE], true));
    assert!(!gets_mtls("ikada", &[listed::FEATURE], false));
    assert!(!gets_mtls("ikada", &[], true));
    assert!(!gets_mtls("kuma", &[listed::FEATURE], true));
}

#[test]
fn a_workload_without_a_permission_is_denied_even_by_a_service_that_is_being_adopted() {
    let insight = insight_of_web(&[listed::FEATURE]);
    let mut stored = vec![mesh("ikada"), dataplane("web", WEB), insight, adoption()];

    let caller = ask_join(&joining_db(&stored), WEB).affected.remove(0);
    stored.push(permission_for_web());
    let allowed = ask_join(&joining_db(&stored), WEB);

    assert_eq!(caller.denied, ["web"]);
    assert!(!caller.is_rejected);
    assert!(!caller.gets_mtls);
    assert_eq!(allowed.affected, []);
}

#[test]
fn a_caller_on_loopback_may_be_another_workload_of_the_machine() {
    let insight = insight_of_web(&[listed::FEATURE]);
    let gets_mtls = |address_of_web: &str| {
        let web = dataplane("web", address_of_web);
        let db = joining_db(&[mesh("ikada"), web, insight.clone(), permission_for_web()]);
        ask_join(&db, "127.0.0.1").affected[0].gets_mtls
    };

    assert!(gets_mtls(DB));
    assert!(!gets_mtls(WEB));
}

#[test]
fn a_strict_service_that_was_called_by_address_would_reject_the_leaving_client() {
    let verdict = ask_leave("web", &[], DB_BY_ADDRESS);

    let db = ServicePort {
        service: "db".to_owned(),
        port: PORT,
    };
    assert_eq!(verdict.rejecting, [db]);
    assert_eq!(verdict.address, WEB.parse().ok());
}

#[test]
fn a_client_may_leave_once_its_plain_text_is_accepted() {
    for policy in [adoption(), permission(WEB)] {
        assert_eq!(ask_leave("web", &[policy], DB_BY_ADDRESS).rejecting, []);
    }
}

#[test]
fn the_calls_of_a_workload_to_its_own_instance_do_not_count() {
    assert_eq!(ask_leave("db", &[], DB_BY_ADDRESS).rejecting, []);
}

#[test]
fn a_call_by_name_is_listed_apart() {
    let verdict = ask_leave("web", &[], "db");

    assert_eq!(verdict.called_by_name, ["db"]);
    assert_eq!(verdict.rejecting, []);
}

#[test]
fn a_workload_whose_calls_are_denied_can_leave() {
    let verdict = ask_leave("web", &[policy_of_mesh("deny")], DB_BY_ADDRESS);

    assert!(verdict.rejecting.is_empty());
}
