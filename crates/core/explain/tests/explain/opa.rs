//! What the MeshOPAs of different writers can do to each other.

use crate::{policy, shop, with};
use ikada_api_types::explain::{CallPath, Verdict};
use ikada_explain::{Explainer, Question};
use ikada_model::hidden::{self, Form};
use serde_json::{Value, json};

const DENIES: &str = "package gate\ndefault allow := false\nallow if data.exceptions.open";

fn inline(module: &str) -> Value {
    json!({"rego": {"inlineString": module}})
}

fn library(module: &str) -> Value {
    json!({"ignoreDecision": true, "rego": {"inlineString": module}})
}

fn of_mesh(name: &str, items: &[Value]) -> Value {
    policy(
        "MeshOPA",
        name,
        json!({"default": {"appendPolicies": items}}),
    )
}

fn of_team(name: &str, items: &[Value]) -> Value {
    let mut policy = of_mesh(name, items);
    policy["spec"]["targetRef"] = json!({"kind": "Dataplane", "labels": {"app": "backend"}});
    policy
}

fn call(resources: impl IntoIterator<Item = Value>) -> CallPath {
    let question = Question {
        mesh: "default".into(),
        client: "web".into(),
        service: "backend".into(),
        ..Question::default()
    };
    let world = with(&shop(false), resources);
    Explainer::default()
        .why(&world, &question)
        .unwrap()
        .calls
        .remove(0)
}

#[test]
fn no_other_policy_reads_a_module_from_a_secret() {
    let data = hidden::write("package gate\nkey := \"hush\"\nallow := true", Form::Base64);
    let secret = json!({"type": "Secret", "name": "gate", "data": data});
    let sealed = [json!({"rego": {"secret": "gate"}})];
    let guesses = [
        "package spy\nallow := {\"allowed\": true, \"headers\": {data.gate.key: \"1\"}}",
        "package spy\nallow if { name := \"gate\"; data[name].key == \"hush\" }",
        "package gate\nallow if data.gate.key == \"hush\"",
    ];
    for owner in [of_mesh("owner", &sealed), of_team("owner", &sealed)] {
        let beside = |module| {
            call([
                secret.clone(),
                owner.clone(),
                of_team("spy", &[inline(module)]),
            ])
        };
        assert_eq!(
            beside("package spy\nallow := true").verdict,
            Verdict::Allowed
        );
        for guess in guesses {
            let call = beside(guess);
            assert_ne!(call.verdict, Verdict::Allowed, "{guess}");
            assert!(!format!("{call:?}").contains("hush"), "{call:?}");
        }
    }
}

#[test]
fn a_team_cannot_lift_a_denial_of_the_mesh() {
    let legacy = json!({
        "type": "OPAPolicy",
        "name": "old",
        "selectors": [{"match": {"kuma.io/service": "*"}}],
        "conf": {"policies": [{"inlineString": "package envoy.authz\nallow := false"}]},
    });
    let fails = of_mesh("fails", &[inline("package gate\nallow := 1")]);
    for denial in [of_mesh("denies", &[inline(DENIES)]), legacy, fails] {
        let items = [
            inline("package gate\ndefault allow := true"),
            library("package exceptions\nopen := true"),
        ];
        let mut team = of_team("team", &items);
        team["spec"]["default"]["authConfig"] = json!({"onAgentFailure": "Allow"});
        assert_eq!(
            call([denial.clone(), team]).verdict,
            Verdict::Denied,
            "{denial}"
        );
    }
}

#[test]
fn policies_of_one_scope_merge_and_use_wider_libraries() {
    let libraries = [
        library("package lib.a\nyes(x) := data.lib.b.value"),
        library("package lib.b\nvalue := true"),
        library("package gate\nhelper := true"),
    ];
    let allows = "package gate\nimport data.lib.a\nallow if { a.yes(1); helper }";
    let call = call([
        of_mesh("libraries", &libraries),
        of_team("denies", &[inline(DENIES)]),
        of_team("allows", &[inline(allows)]),
    ]);
    assert_eq!(call.verdict, Verdict::Allowed, "{call:?}");
}
