//! The permissions of `crossMesh` listeners.

use crate::{mesh, permission, policy, shop, sidecar, with};
use ikada_api_types::explain::{CallPath, PermissionsOutcome, Verdict};
use ikada_controllers::{ServiceOptions, settle};
use ikada_explain::{Explainer, Question, Scope};
use ikada_policy::gateway::cross_mesh::closed_listeners;
use ikada_world::World;
use serde_json::{Value, json};

const KIND: &str = "MeshTrafficPermission";

fn gateway(listeners: Value) -> Value {
    json!({
        "type": "MeshGateway",
        "name": "edge",
        "selectors": [{"match": {"kuma.io/service": "edge"}}],
        "conf": {"listeners": listeners},
    })
}

/// The gateway of `default` routes to `backend`. Both meshes have a `visitor` that calls it.
fn meshes() -> World {
    let listeners = json!([
        {"port": 80, "protocol": "HTTP"},
        {"port": 81, "protocol": "HTTP", "crossMesh": true},
    ]);
    let builtin = json!({"type": "BUILTIN", "tags": {"kuma.io/service": "edge"}});
    let edge = json!({
        "type": "Dataplane",
        "name": "edge",
        "networking": {"address": "10.0.0.9", "gateway": builtin},
    });
    let rule = json!({
        "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
        "default": {"backendRefs": [{"kind": "MeshService", "name": "backend"}]},
    });
    let route = json!({
        "targetRef": {"kind": "MeshGateway", "name": "edge"},
        "to": [{"targetRef": {"kind": "Mesh"}, "rules": [rule]}],
    });
    let visitor = |mesh: &str, host| {
        let tags = json!({"kuma.io/service": "edge", "kuma.io/mesh": "default"});
        let mut visitor = sidecar("visitor", "visitor", host);
        visitor["mesh"] = mesh.into();
        visitor["networking"]["outbound"] = json!([{"port": 10001, "tags": tags}]);
        visitor
    };
    let mut guest = mesh(true);
    guest["name"] = "guest".into();

    let all = [
        guest,
        gateway(listeners),
        edge,
        policy("MeshHTTPRoute", "edge", route),
        permission("backend", &[("edge", "Allow")]),
        visitor("default", 10),
        visitor("guest", 11),
    ];
    settle(with(&shop(true), all), &ServiceOptions::default())
}

fn rule(list: &str, kind: &str, id: &str) -> Value {
    let spec = json!({
        "targetRef": {"kind": "MeshService", "name": "edge"},
        "rules": [{"default": {list: [{"spiffeID": {"type": kind, "value": id}}]}}],
    });
    policy(KIND, list, spec)
}

fn guests() -> Value {
    rule("allow", "Prefix", "spiffe://guest")
}

fn from_mesh(action: &str) -> Value {
    let from = json!([{"targetRef": {"kind": "Mesh"}, "default": {"action": action}}]);
    policy(KIND, "all", json!({"from": from}))
}

fn ask(world: &World, question: &Question, readable: &[&str]) -> CallPath {
    let explainer = Explainer::default();
    let readable = readable.iter().map(|mesh| (*mesh).to_owned()).collect();
    let inquiry = explainer.inquiry(world).with_readable_meshes(readable);
    inquiry.why(question).unwrap().calls.remove(0)
}

fn from_visitor(mesh: &str) -> Question {
    Question {
        mesh: mesh.into(),
        client: "visitor".into(),
        service: "edge".into(),
        ..Question::default()
    }
}

/// The verdicts for the visitor of the gateway's own mesh, and for that of the other.
fn verdicts(resources: impl IntoIterator<Item = Value>) -> [Verdict; 2] {
    let world = with(&meshes(), resources.into_iter().chain([mesh(true)]));
    ["default", "guest"].map(|mesh| ask(&world, &from_visitor(mesh), &["default"]).verdict)
}

#[test]
fn a_client_needs_an_allow_and_a_denial_wins() {
    use Verdict::{Allowed, Denied};
    let denial = rule("deny", "Exact", "spiffe://guest/visitor");

    assert_eq!(verdicts([]), [Denied, Denied]);
    assert_eq!(verdicts([guests()]), [Denied, Allowed]);
    assert_eq!(verdicts([guests(), denial]), [Denied, Denied]);
}

#[test]
fn the_name_of_a_mesh_does_not_allow_a_longer_one() {
    let shorter = rule("allow", "Prefix", "spiffe://gue");

    assert_eq!(verdicts([shorter]), [Verdict::Denied; 2]);
}

#[test]
fn from_is_only_about_the_mesh_of_the_gateway() {
    use Verdict::{Allowed, Denied};

    assert_eq!(verdicts([from_mesh("Allow")]), [Allowed, Denied]);
    assert_eq!(verdicts([from_mesh("Deny"), guests()]), [Denied, Allowed]);
}

#[test]
fn an_allow_for_one_host_does_not_open_the_others_of_its_port() {
    let listener = |host: &str| {
        let tags = json!({"host": host.replace('*', "any")});
        json!({"port": 81, "protocol": "HTTP", "crossMesh": true, "hostname": host, "tags": tags})
    };
    let hosts = gateway(json!([listener("open.mesh"), listener("*")]));
    let mut narrow = guests();
    narrow["spec"]["targetRef"] = json!({"kind": "MeshSubset", "tags": {"host": "open.mesh"}});

    assert_eq!(verdicts([hosts.clone(), narrow])[1], Verdict::Denied);
    assert_eq!(verdicts([hosts, guests()])[1], Verdict::Allowed);
}

#[test]
fn why_does_not_show_a_mesh_that_may_not_be_read() {
    let call = ask(&with(&meshes(), [guests()]), &from_visitor("guest"), &[]);

    assert_eq!(call.verdict, Verdict::Unknown);
    assert_eq!(call.permissions[0].policy, None);
}

#[test]
fn a_question_that_begins_at_the_listener_assumes_an_allowed_client() {
    let question = Question {
        mesh: "default".into(),
        client: "edge".into(),
        service: "backend".into(),
        listener: Some(81),
        ..Question::default()
    };
    let call = ask(&meshes(), &question, &[]);

    assert_eq!(call.verdict, Verdict::Allowed, "{call:?}");
    assert!(
        call.reason.contains("assumes that a permission"),
        "{call:?}"
    );
}

#[test]
fn only_a_denial_that_also_selects_a_public_listener_is_a_gap() {
    let gaps = |permission: Value| {
        let answer = Explainer::default().protection(&with(&meshes(), [permission]), "default");
        Vec::from_iter(answer.gaps.into_iter().map(|gap| gap.resource.name))
    };

    assert_eq!(gaps(guests()), [""; 0]);
    assert_eq!(gaps(rule("deny", "Prefix", "spiffe://guest")), ["deny"]);
}

#[test]
fn diff_does_not_call_a_change_of_these_permissions_harmless() {
    let scope = Scope {
        includes: &|_| true,
        shows_content: &|_| false,
    };
    let before = meshes();
    let impact = Explainer::default().impact(&before, &with(&before, [guests()]), &scope);

    assert_eq!(impact.permissions_outcome, PermissionsOutcome::Unknown);
}

#[test]
fn the_permission_that_an_upgrade_proposes_keeps_all_callers() {
    let before = with(&meshes(), [from_mesh("Allow")]);
    let closed = closed_listeners(&before);
    assert_eq!(closed.len(), 1);
    let one_guest = rule("allow", "Exact", "spiffe://guest/visitor");
    assert_eq!(
        closed_listeners(&with(&before, [one_guest]))[0]
            .meshes
            .len(),
        2
    );

    let proposed = policy(KIND, "cross-mesh", closed[0].permission());
    assert!(closed_listeners(&with(&before, [proposed.clone()])).is_empty());
    assert_eq!(
        verdicts([from_mesh("Allow"), proposed]),
        [Verdict::Allowed; 2]
    );
}
