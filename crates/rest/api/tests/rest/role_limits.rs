//! Each action of a role honours the limits that it declares, and the others get a warning.

use crate::{
    rbac::{Team, path},
    unusable::warnings,
};
use ikada_model::kinds::access::{Access, RuleLimit};
use serde_json::{Value, json};

const WEB: &str = "/meshes/default/dataplanes/web";
const IGNORED: &str = "it does not limit";

fn timeout() -> Value {
    let to = json!([{"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": "3s"}}]);
    let spec = json!({"targetRef": {"kind": "Dataplane", "labels": {"app": "web"}}, "to": to});
    json!({"type": "MeshTimeout", "mesh": "default", "name": "web", "spec": spec})
}

/// A request that needs an access, for something named `web` in the mesh `default`.
fn request(access: Access) -> (&'static str, String, Value) {
    let get = |path: String| ("GET", path, Value::Null);
    let post = |path: &str, body| ("POST", path.to_owned(), body);
    let zone_token = |scope| post("/tokens/zone", json!({"zone": "web", "scope": [scope]}));
    match access {
        Access::Create | Access::Update => ("PUT", path(&timeout()), timeout()),
        Access::Delete => ("DELETE", path(&timeout()), Value::Null),
        Access::Read => get(path(&timeout())),
        Access::GenerateDataplaneToken => post(
            "/tokens/dataplane",
            json!({"mesh": "default", "name": "web", "tags": {"kuma.io/service": ["web"]}}),
        ),
        Access::GenerateUserToken => post(
            "/tokens/user",
            json!({"name": "ann", "groups": ["web"], "validFor": "1h"}),
        ),
        Access::GenerateZoneCpToken => zone_token("cp"),
        Access::GenerateZoneToken => zone_token("ingress"),
        Access::ViewConfigDump => get(format!("{WEB}/xds")),
        Access::ViewStats => get(format!("{WEB}/stats")),
        Access::ViewClusters => get(format!("{WEB}/clusters")),
        Access::ViewControlPlaneMetadata => get("/config".to_owned()),
        Access::SendRequest => post(
            "/meshes/default/_send",
            json!({"client": "web", "service": "canary-service"}),
        ),
    }
}

/// Each limit with its field, a value that fits each [`request`], and one that fits none.
fn limits() -> [(RuleLimit, &'static str, Value, Value); 4] {
    let when = |app: &str| {
        json!([
            {"targetRef": {"kind": "Dataplane", "labels": {"app": app}}},
            {"dpToken": {"tags": [{"name": "kuma.io/service", "value": app}]}},
        ])
    };
    let types = json!(["Dataplane", "MeshTimeout"]);
    [
        (RuleLimit::Mesh, "mesh", json!("default"), json!("other")),
        (RuleLimit::Types, "types", types, json!(["ZoneIngress"])),
        (RuleLimit::Names, "names", json!(["web"]), json!(["db"])),
        (RuleLimit::When, "when", when("web"), when("db")),
    ]
}

/// Replaces the rules of the team's role, and returns the warnings.
async fn set_rules(team: &Team, rules: &[Value]) -> String {
    let role = json!({"type": "AccessRole", "name": "web", "rules": rules});
    warnings(&team.app, &role).await
}

/// Whether a role with this rule for `access` allows its request, and whether its write is warned.
async fn try_rule(team: &Team, access: Access, mut rule: Value) -> (bool, bool) {
    rule["access"] = json!([access]);
    let mut rules = vec![rule];
    if access == Access::SendRequest {
        rules.push(json!({"access": ["READ"]}));
    }
    let is_warned = set_rules(team, &rules).await.contains(IGNORED);
    team.app.store(&path(&timeout()), &timeout()).await;
    if access == Access::Create {
        team.app.send("DELETE", &path(&timeout()), None).await;
    }

    let (method, path, body) = request(access);
    let status = team.send(method, &path, body).await.status;
    (status != 403, is_warned)
}

#[tokio::test]
async fn each_action_honours_its_limits_and_warns_of_the_others() {
    let team = Team::start().await;
    let mut wrong = Vec::new();
    for access in Access::ALL {
        for (limit, field, fitting, other) in limits() {
            let is_ignored = !access.honours().contains(&limit);
            for (value, is_allowed) in [(fitting, true), (other, is_ignored)] {
                let rule = json!({field: value});
                let outcome = try_rule(&team, access, rule.clone()).await;
                if outcome != (is_allowed, is_ignored) {
                    wrong.push(format!("{access:?} with {rule}: {outcome:?}"));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test]
async fn types_without_a_proxy_do_not_limit_a_view_and_get_a_warning() {
    let team = Team::start().await;
    let rule = json!({"types": ["MeshTimeout"], "access": ["UPDATE", "VIEW_STATS"]});

    let said = set_rules(&team, &[rule]).await;

    assert!(
        said.contains("rules[0].types: it does not limit VIEW_STATS"),
        "{said}"
    );
    assert!(may_view(&team, "web").await);
}

async fn may_view(team: &Team, proxy: &str) -> bool {
    let path = format!("/meshes/default/dataplanes/{proxy}/stats");
    team.send("GET", &path, Value::Null).await.status != 403
}

#[tokio::test]
async fn a_condition_shows_only_the_proxies_that_all_its_parts_fit() {
    let team = Team::start().await;
    let service = |name: &str| json!({"match": {"kuma.io/service": name}});
    let web = json!({"kind": "MeshService", "name": "web"});
    let mesh = json!({"kind": "Mesh"});
    let token = json!({"tags": [{"name": "kuma.io/service", "value": "web"}]});
    for condition in [
        json!({"selectors": service("w*")}),
        json!({"sources": service("web"), "destinations": service("*")}),
        json!({"sources": service("*"), "destinations": service("web")}),
        json!({"targetRef": web}),
        json!({"targetRef": {"kind": "Dataplane", "name": "web"}}),
        json!({"targetRef": web, "from": {"targetRef": mesh}}),
        json!({"targetRef": mesh, "to": {"targetRef": web}}),
        json!({"targetRef": mesh, "dpToken": token}),
    ] {
        set_rules(
            &team,
            &[json!({"access": ["VIEW_STATS"], "when": [condition]})],
        )
        .await;

        assert!(may_view(&team, "web").await, "{condition}");
        assert!(!may_view(&team, "canary-proxy").await, "{condition}");
        assert!(!may_view(&team, "missing").await, "{condition}");
    }
}

#[tokio::test]
async fn a_rule_for_some_names_gives_nothing_that_stands_for_all() {
    let team = Team::start().await;
    let actions = [
        "GENERATE_DATAPLANE_TOKEN",
        "GENERATE_ZONE_CP_TOKEN",
        "SEND_REQUEST",
        "VIEW_STATS",
    ];
    let rules = [
        json!({"access": actions, "names": ["web"]}),
        json!({"access": ["READ"]}),
    ];
    set_rules(&team, &rules).await;

    for (method, path, body) in [
        ("POST", "/tokens/dataplane", json!({"mesh": "default"})),
        ("POST", "/tokens/zone", json!({"scope": ["cp"]})),
        ("GET", "/meshes/default/_permissions", Value::Null),
    ] {
        assert_eq!(team.send(method, path, body).await.status, 403, "{path}");
    }
    for access in actions {
        let question = json!({"access": access, "mesh": "default"});
        let answer = team.send("POST", "/auth/can-i", question).await;
        assert_eq!(answer.json()["allowed"], "some", "{access}");
    }
}
