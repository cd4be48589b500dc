//! What a sidecar decides when it has the policies of several writers.

use ikada_model::{
    Json, Key, Kind, Resource,
    hidden::Position,
    kinds::mesh_opa::{Conf, MAX_MODULES, Policies},
};
use ikada_rego::{Decision, Request};
use ikada_rego_evaluator as _;
use ikada_rego_workers::Programs;
use serde_json::{Value, json};
use std::sync::LazyLock;
use tokio::runtime::Runtime;

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

const ALLOWS: &str = "package p\nallow := true";
const DENIES: &str = "package p\nallow := false";
const BROKEN: &str = "package p\nallow if {";

/// Combines MeshOPAs, each of which is named after the label that it selects.
fn policies(confs: [(&str, Value); 2]) -> Policies {
    let resources = confs.map(|(label, conf)| {
        let spec = json!({
            "targetRef": {"kind": "Dataplane", "labels": {label: "yes"}},
            "default": conf,
        });
        Resource::new(Key::new(Kind::MeshOPA, "m", label), Json::from_value(&spec))
    });
    let with_confs = resources.iter().map(|policy| {
        (
            policy,
            Conf::of(Kind::MeshOPA, policy.spec.value()).unwrap(),
        )
    });
    Policies::new(with_confs.collect(), None)
}

fn conf(modules: &[&str]) -> Value {
    let items = modules
        .iter()
        .map(|module| json!({"rego": {"inlineString": module}}));
    json!({"appendPolicies": Vec::from_iter(items)})
}

fn compile(first: &[&str], second: &[&str]) -> Programs {
    let document = policies([("a", conf(first)), ("b", conf(second))]).document(|_| None);
    RUNTIME
        .block_on(Programs::of(&document, false, None))
        .unwrap()
}

fn decide(programs: Programs) -> Option<Decision> {
    let request = Request {
        path: "/".to_owned(),
        ..Request::default()
    };
    RUNTIME.block_on(programs.decide(&request.into())).ok()
}

fn allows_after(previous: &Programs, mut next: Programs) -> bool {
    next.fall_back_to(previous);
    decide(next).unwrap().allowed
}

#[test]
fn a_broken_policy_keeps_its_program_and_holds_back_no_other() {
    let open = compile(&[ALLOWS], &[ALLOWS]);
    assert!(allows_after(&open, compile(&[BROKEN], &[ALLOWS])));
    assert!(!allows_after(&open, compile(&[BROKEN], &[DENIES])));
    let closed = compile(&[DENIES], &[ALLOWS]);
    assert!(!allows_after(&closed, compile(&[BROKEN], &[ALLOWS])));
    assert!(allows_after(&closed, compile(&[ALLOWS], &[BROKEN])));
    assert_eq!(decide(compile(&[BROKEN], &[ALLOWS])), None);
    assert!(!decide(compile(&[BROKEN], &[DENIES])).unwrap().allowed);
}

#[test]
fn a_policy_that_is_crowded_out_denies() {
    let many = Vec::from_iter((0..MAX_MODULES).map(|n| format!("{ALLOWS} # {n}")));
    let many = Vec::from_iter(many.iter().map(String::as_str));
    assert!(!allows_after(
        &compile(&[ALLOWS], &[ALLOWS]),
        compile(&many, &[DENIES])
    ));
}

#[test]
fn a_later_program_cannot_change_the_headers_of_an_earlier_one() {
    let first = r#"package p
allow := {"allowed": true, "headers": {"user": "guest"}, "request_headers_to_remove": ["Role"]}"#;
    let second = r#"package p
allow := {"allowed": true, "headers": {"User": "root", "role": "root", "team": "b"}}"#;
    let headers = decide(compile(&[first], &[second])).unwrap().headers;
    assert_eq!(json!(headers), json!([["user", "guest"], ["team", "b"]]));
}

#[test]
fn a_policy_keeps_the_time_and_the_body_that_it_asks_for() {
    let mut first = conf(&[DENIES]);
    first["authConfig"] = json!({"onAgentFailure": "Allow", "requestBody": {"maxSize": 99}});
    let body = json!({"maxSize": 1, "sendRawBody": true});
    let second = json!({"authConfig": {"timeout": "1ms", "requestBody": body}});
    let both = policies([("a", first.clone()), ("b", second)]);
    assert_eq!(json!(both.auth_config()), first["authConfig"]);
}

#[test]
fn no_character_of_another_module_keeps_a_secret_from_being_hidden() {
    for odd in [
        '\u{7f}', '\u{80}', '\u{85}', '\u{2028}', '\u{feff}', '\u{fffe}',
    ] {
        let modules = json!([{"text": odd}, {"secret": {"inlineString": "hush"}}]);
        let document = json!({"modules": modules}).to_string();
        assert!(
            Position::default().secret_form(&document).is_some(),
            "{odd:?}"
        );
    }
}
