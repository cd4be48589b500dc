//! The right answers for `examples.txt`, and the limits of the language. Only the confirmation of
//! those answers needs OPA.

use crate::judge::{Answer, Server, Version};
use ikada_rego::OtherPackages;
use ikada_rego_evaluator::Rules;
use serde_json::{Value, json};

struct Example {
    name: &'static str,
    module: String,
    /// An answer, or the start of a rejection.
    expected: Result<Answer, &'static str>,
}

fn examples() -> impl Iterator<Item = Example> {
    let texts = include_str!("examples.txt").split("\n--- ").skip(1);
    texts.map(|text| {
        let (name, rest) = text.split_once('\n').unwrap();
        let (rules, expected) = rest.split_once("\n=> ").unwrap();
        Example {
            name,
            module: format!("package p\n{rules}"),
            expected: match expected.trim() {
                "undefined" => Ok(Answer::Undefined),
                "error" => Ok(Answer::Error(String::new())),
                rejection if rejection.starts_with("line ") => Err(rejection),
                value => Ok(Answer::Value(serde_json::from_str(value).unwrap())),
            },
        }
    })
}

fn input() -> Value {
    json!({"name": "ann", "roles": ["dev", "ops"], "n": 2})
}

fn answer(module: &str) -> Result<Answer, String> {
    let rules = Rules::compile(&[module], OtherPackages::Missing).map_err(|it| it.to_string())?;
    Ok(Answer::of(rules.evaluate(
        &["p", "r"],
        Some(input()),
        json!({}),
    )))
}

/// Describes each example for which `ask` gives something else than it expects.
fn mismatches(
    ask: impl Fn(&Example) -> Result<Answer, String>,
    is_rejection: impl Fn(&str, &str) -> bool,
) -> Vec<String> {
    let describe = |example: Example| match (ask(&example), &example.expected) {
        (Ok(answer), Ok(expected)) if answer.agrees_with(expected) => None,
        (Err(error), Err(expected)) if is_rejection(&error, expected) => None,
        (other, _) => Some(format!("{}: {other:?}", example.name)),
    };
    examples().filter_map(describe).collect()
}

#[test]
fn examples_get_their_answers() {
    let wrong = mismatches(
        |it| answer(&it.module),
        |error, start| error.starts_with(start),
    );
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
#[ignore = "needs opa"]
fn opa_confirms_the_answers_of_the_examples() {
    let v0 = Server::start(Version::V0);
    let v1 = Server::start(Version::V1);
    let ask = |example: &Example| {
        let server = if example.name.starts_with("v0 ") {
            &v0
        } else {
            &v1
        };
        match server.load(&example.module) {
            // Ikada rejects the modules for which OPA has a wrong answer.
            None if example.name.starts_with("OPA ") => {
                Err(server.ask("p/r", &input()).to_string())
            }
            Some(error) => Err(error),
            None => Ok(server.ask("p/r", &input())),
        }
    };
    let wrong = mismatches(ask, |_, _| true);
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// The answer or the rejection for rules, as text.
fn outcome(rules: &str) -> String {
    answer(&format!("package p\n{rules}")).map_or_else(|error| error, |it| it.to_string())
}

fn repeated(count: usize, line: impl Fn(usize) -> String) -> String {
    (0..count).map(line).collect()
}

#[test]
fn long_chains_are_evaluated_once_per_rule_or_rejected() {
    crate::with_stack(|| {
        let rules = |count| repeated(count, |n| format!("a{n} if {{ a{0}; a{0} }}\n", n + 1));
        assert_eq!(outcome(&(rules(490) + "a490 := true\nr := a0")), "true");
        let rejection = outcome(&(rules(600) + "a600 := true\nr := a0"));
        assert!(rejection.contains("in a chain"), "{rejection}");
        let functions = repeated(60, |n| format!("f{n}(x) := f{0}(x) + f{0}(x)\n", n + 1));
        let doubled = outcome(&(functions + "f60(x) := x\nr := f0(1)"));
        assert_eq!(doubled, (1_u64 << 60).to_string());
    });
}

#[test]
fn long_and_deep_modules_do_not_exhaust_the_stack() {
    crate::with_stack(|| {
        let plain = repeated(5000, |n| format!("x{n} := input.n\n"));
        assert_eq!(outcome(&format!("r if {{\n{plain}}}")), "true");
        let iterations = "input.roles[_]\n".repeat(5000);
        let failure = outcome(&format!("r if {{\n{iterations}}}"));
        assert!(failure.contains("are nested"), "{failure}");
        let too_deep = [
            "[".repeat(100_000),
            "1 + ".repeat(50_000),
            format!("input{}", ".a".repeat(50_000)),
            // Each level can be read as a comprehension or as a union.
            format!("{}1{}", "[a | ".repeat(30), ", 1]".repeat(30)),
        ];
        for term in too_deep {
            let rejection = outcome(&format!("r := {term}"));
            assert!(rejection.contains("nested too deeply"), "{rejection}");
        }
    });
}
