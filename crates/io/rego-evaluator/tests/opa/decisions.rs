//! The final decision for each shape of `allow` beside each shape of `deny`. Only the confirmation
//! of the expected decisions needs OPA.

use crate::judge::{Answer, Server, Version};
use Outcome::{Denies, Fails, Invalid, Passes};
use ikada_model::kinds::mesh_opa::Module;
use ikada_rego::{EvaluationError, OtherPackages, Request};
use ikada_rego_evaluator::Program;
use serde_json::{Value, json};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Passes,
    Denies(u16),
    /// The value of `allow` is no decision.
    Invalid,
    /// A rule has two values.
    Fails,
}

const DENIES: Outcome = Denies(403);

/// Rules, and what they say if the condition `ON` holds and if it does not.
type Shape = (&'static str, Outcome, Outcome);

#[rustfmt::skip]
const ALLOW_V1: &[Shape] = &[
    ("", DENIES, DENIES),
    ("allow if ON", Passes, DENIES),
    ("allow := ON", Passes, DENIES),
    ("default allow := false\nallow if ON", Passes, DENIES),
    ("default allow := true\nallow := false if ON", DENIES, Passes),
    ("allow := false if ON else := true", DENIES, Passes),
    ("allow if false\nallow if ON", Passes, DENIES),
    ("allow := true\nallow := false if ON", Fails, Passes),
    (r#"allow := {"allowed": ON}"#, Passes, DENIES),
    (r#"allow := {"allowed": ON, "http_status": 401}"#, Passes, Denies(401)),
    (r#"allow := {"allowed": true} if ON else := false"#, Passes, DENIES),
    (r#"allow := {"allowed": "true"} if ON"#, Invalid, DENIES),
    (r#"allow := {"http_status": 401} if ON"#, Invalid, DENIES),
    ("allow.allowed if ON", Passes, Invalid),
    ("default allow.allowed := false\nallow.allowed if ON", Passes, DENIES),
    ("allow[\"allowed\"] := ON\nallow[\"http_status\"] := 429", Passes, Denies(429)),
    (r#"allow[key] := true if { ON; key := "allowed" }"#, Passes, Invalid),
    (r#"allow contains "allowed" if ON"#, Invalid, Invalid),
    ("allow contains true if ON", Invalid, Invalid),
    ("allow := [true] if ON", Invalid, DENIES),
    (r#"allow := "true" if ON"#, Invalid, DENIES),
    ("allow := 1 if ON else := 0", Invalid, Invalid),
    ("allow := null if ON", Invalid, DENIES),
    ("allow if { ON; to_number(input.attributes.request.http.path) }", DENIES, DENIES),
    ("allow() if ON", Passes, DENIES),
    ("allow(_) if ON", DENIES, DENIES),
];

#[rustfmt::skip]
const DENY_V1: &[Shape] = &[
    ("", Passes, Passes),
    ("deny if ON", DENIES, Passes),
    ("deny := ON", DENIES, Passes),
    ("default deny := false\ndeny if ON", DENIES, Passes),
    ("default deny := true\ndeny := false if ON", Passes, DENIES),
    ("deny := false if ON else := true", Passes, DENIES),
    ("deny := false\ndeny := true if ON", Fails, Passes),
    (r#"deny contains "why" if ON"#, DENIES, Passes),
    ("deny contains false if ON", DENIES, Passes),
    (r#"deny[why] if { ON; why := "a" }"#, DENIES, Passes),
    (r#"deny[why] := false if { ON; why := "a" }"#, DENIES, Passes),
    ("deny.admin if ON", DENIES, Passes),
    (r#"deny.reasons contains "why" if ON"#, DENIES, DENIES),
    (r#"deny := {"why" | ON}"#, DENIES, Passes),
    (r#"deny := {"why": 1 | ON}"#, DENIES, Passes),
    (r#"deny := ["why" | ON]"#, DENIES, Passes),
    (r#"deny := "why" if ON else := """#, DENIES, DENIES),
    ("deny := 0 if ON", DENIES, Passes),
    ("deny := null if ON", DENIES, Passes),
    ("deny if { ON; to_number(input.attributes.request.http.path) }", Passes, Passes),
    ("deny() if ON", DENIES, Passes),
    ("deny(_) if ON", Passes, Passes),
];

#[rustfmt::skip]
const ALLOW_V0: &[Shape] = &[
    ("allow { ON }", Passes, DENIES),
    ("default allow = false\nallow = true { ON }", Passes, DENIES),
    ("allow { false } { ON }", Passes, DENIES),
    (r#"allow = result { result := {"allowed": ON, "http_status": 401} }"#, Passes, Denies(401)),
    (r#"allow["allowed"] = true { ON }"#, Passes, Invalid),
    (r#"allow["allowed"] { ON }"#, Invalid, Invalid),
];

#[rustfmt::skip]
const DENY_V0: &[Shape] = &[
    ("", Passes, Passes),
    ("deny { ON }", DENIES, Passes),
    ("deny = false { ON } else = true { true }", Passes, DENIES),
    (r#"deny[why] { ON; why := "a" }"#, DENIES, Passes),
    (r#"deny[why] = false { ON; why := "a" }"#, DENIES, Passes),
];

/// The decision in Rego. It reads `allow` as OPA's Envoy plugin does. That has no rule `deny`,
/// which holds as a condition does, except that an empty collection has no reason to deny.
const DECISION: &str = r#"package decision
import rego.v1

values(name) := [value | value := data.p[name]]

says(value, value)
says(value, allowed) if { is_object(value); value.allowed == allowed }

status(value) := value.http_status if value.http_status else := 403

holds(value) := count(value) > 0 if type_name(value) in {"array", "set", "object"}
else := value != false

outcome := 403 if values("allow") == []
else := status(value) if { some value in values("allow"); says(value, false) }
else := 403 if { some value in values("deny"); holds(value) }
else := "passes" if { some value in values("allow"); says(value, true) }
else := "invalid"
"#;

/// A module, with the outcome of each request by its method and path.
struct Case {
    module: String,
    requests: Vec<(&'static str, &'static str, Outcome)>,
}

fn combined(allow: Outcome, deny: Outcome) -> Outcome {
    match (allow, deny) {
        (Denies(_) | Fails, _) | (_, Passes) => allow,
        _ => deny,
    }
}

/// `allow` depends on the method, and `deny` on the path.
fn case(allow: &Shape, deny: &Shape) -> Case {
    let allow_rules = allow
        .0
        .replace("ON", r#"input.attributes.request.http.method == "GET""#);
    let deny_rules = deny
        .0
        .replace("ON", r#"input.attributes.request.http.path == "/admin""#);
    Case {
        // OPA rejects the reference in `DECISION` if the package has only functions.
        module: format!("package p\nother := 1\n{allow_rules}\n{deny_rules}"),
        requests: vec![
            ("GET", "/admin", combined(allow.1, deny.1)),
            ("GET", "/", combined(allow.1, deny.2)),
            ("PUT", "/admin", combined(allow.2, deny.1)),
            ("PUT", "/", combined(allow.2, deny.2)),
        ],
    }
}

fn cases(version: Version) -> impl Iterator<Item = Case> {
    let (allows, denies) = match version {
        Version::V0 => (ALLOW_V0, DENY_V0),
        Version::V1 => (ALLOW_V1, DENY_V1),
    };
    allows
        .iter()
        .flat_map(move |allow| denies.iter().map(move |deny| case(allow, deny)))
}

impl Case {
    fn mismatches(&self, mut decide: impl FnMut(&str, &str) -> Outcome) -> Vec<String> {
        let mut wrong = Vec::new();
        for (method, path, expected) in &self.requests {
            let outcome = decide(method, path);
            if outcome != *expected {
                wrong.push(format!("{:?}, {method} {path}: {outcome:?}", self.module));
            }
        }
        wrong
    }
}

pub fn compile(text: &str) -> Program {
    let module = Module {
        text: text.to_owned(),
        decides: true,
        ..Module::default()
    };
    Program::new(&[module], OtherPackages::Missing).unwrap_or_else(|e| panic!("{text}: {e:?}"))
}

/// A request for Ikada, and the input with the same method and path for OPA.
pub fn request(method: &str, path: &str) -> (Request, Value) {
    let request = Request {
        method: method.to_owned(),
        path: path.to_owned(),
        ..Request::default()
    };
    let http = json!({"method": method, "path": path});
    (request, json!({"attributes": {"request": {"http": http}}}))
}

#[test]
fn each_shape_of_allow_and_deny_gets_its_decision() {
    let mut wrong = Vec::new();
    for case in cases(Version::V0).chain(cases(Version::V1)) {
        let mut program = compile(&case.module);
        wrong.extend(case.mismatches(|method, path| {
            match program.decide(&request(method, path).0.into()) {
                Ok(decision) if decision.allowed => Passes,
                Ok(decision) => Denies(decision.status),
                Err(EvaluationError::InvalidResult { .. }) => Invalid,
                Err(_) => Fails,
            }
        }));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn a_module_that_counts_its_list_of_denials_allows_while_it_is_empty() {
    let mut program = compile(
        r#"package reasons
deny := ["closed" | input.parsed_path[0] == "admin"]
allow if count(deny) == 0"#,
    );
    let mut allows = |path| {
        let decision = program.decide(&request("GET", path).0.into());
        decision.unwrap().allowed
    };

    assert!(allows("/"));
    assert!(!allows("/admin"));
}

#[test]
#[ignore = "needs opa"]
fn opa_confirms_the_decision_of_each_shape() {
    let mut wrong = Vec::new();
    for version in [Version::V0, Version::V1] {
        let server = Server::start(version);
        server.add_library(DECISION);
        for case in cases(version) {
            assert_eq!(server.load(&case.module), None, "{}", case.module);
            wrong.extend(case.mismatches(|method, path| {
                match server.ask("decision/outcome", &request(method, path).1) {
                    Answer::Value(value) if value == "passes" => Passes,
                    Answer::Value(value) if value == "invalid" => Invalid,
                    Answer::Value(status) => Denies(serde_json::from_value(status).unwrap()),
                    Answer::Error(_) => Fails,
                    Answer::Undefined => panic!("{}: no outcome", case.module),
                }
            }));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
