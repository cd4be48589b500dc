//! Gives generated modules and inputs to Ikada and to OPA. `IKADA_SEED` chooses them, and
//! `IKADA_OPA_PAIRS` sets how many pairs both must evaluate.

use crate::{
    generator, inputs,
    judge::{Answer, Server, Version, are_equal},
};
use ikada_rego::OtherPackages;
use ikada_rego_evaluator::Rules;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const INPUTS_PER_MODULE: usize = 20;
/// After this many differences or rejections, further ones are only counted.
const SHOWN: usize = 40;

#[derive(Debug, Default)]
struct Counts {
    modules: usize,
    rejected_by_both: usize,
    rejected_by_ikada_alone: usize,
    /// OPA infers more types, and mistakes some variables of nested bodies for unsafe ones.
    rejected_by_opa_alone: usize,
    pairs: usize,
    pairs_that_fail_in_both: usize,
    pairs_that_differ: usize,
    /// Of the rules `allow`, to show that the modules decide something.
    allowed: usize,
}

/// Leaves the rules whose values differ, if both answers are packages.
fn differing_rules(own: &Answer, other: &Answer) -> String {
    let (Answer::Value(Value::Object(own)), Answer::Value(other)) = (own, other) else {
        return format!("{:.300}", own.to_string());
    };
    let mut own = own.clone();
    own.retain(|name, value| !other.get(name).is_some_and(|it| are_equal(value, it)));
    Value::Object(own).to_string()
}

impl Counts {
    fn compare(&mut self, rules: &Rules, server: &Server, module: &str, rng: &mut fastrand::Rng) {
        let mut is_shown = self.pairs_that_differ >= SHOWN;
        for _ in 0..INPUTS_PER_MODULE {
            let input = inputs::generate(rng);
            // The package has the value of every rule. Its `allow` is evaluated lazily.
            let path: &[&str] = if rng.u8(..4) == 0 {
                &["p", "allow"]
            } else {
                &["p"]
            };
            let ours = Answer::of(rules.evaluate(path, Some(input.clone()), json!({})));
            let opa = server.ask(&path.join("/"), &input);
            self.pairs += 1;
            match &opa {
                _ if !ours.agrees_with(&opa) => self.pairs_that_differ += 1,
                Answer::Error(_) => self.pairs_that_fail_in_both += 1,
                Answer::Value(it) => {
                    self.allowed += usize::from(*it == true || it["allow"] == true)
                }
                Answer::Undefined => {}
            }
            if !ours.agrees_with(&opa) && !std::mem::replace(&mut is_shown, true) {
                println!("different: {path:?} for {input}\n{module}");
                println!("  Ikada: {}", differing_rules(&ours, &opa));
                println!("  OPA:   {}\n", differing_rules(&opa, &ours));
            }
        }
    }
}

/// Prints a rejection with the line that it names.
fn show_rejection(by: &str, error: &str, module: &str) {
    let number = error.trim_start_matches("line ").split(':').next();
    let number = number.and_then(|number| number.parse::<usize>().ok());
    let line = number.and_then(|number| module.lines().nth(number.checked_sub(1)?));
    println!(
        "rejected by {by} alone: {error}\n  {}",
        line.unwrap_or_default().trim()
    );
}

fn compare() {
    let wanted = std::env::var("IKADA_OPA_PAIRS").map_or(25_000, |text| text.parse().unwrap());
    let mut rng = fastrand::Rng::with_seed(ikada_testkit::seed());
    let v0 = Server::start(Version::V0);
    let v1 = Server::start(Version::V1);
    let mut counts = Counts::default();
    let mut reasons = BTreeMap::<String, usize>::new();
    while counts.pairs < wanted {
        let version = if rng.u8(..4) == 0 {
            Version::V0
        } else {
            Version::V1
        };
        let module = generator::module(rng.fork(), version);
        let mut input_rng = rng.fork();
        counts.modules += 1;
        assert!(counts.modules < 100 + wanted, "hardly a module is accepted");
        let rules = Rules::compile(&[&module], OtherPackages::Missing);
        let mut server = if version == Version::V0 { &v0 } else { &v1 };
        let mut rejection = server.load(&module);
        // A module that imports all keywords may be valid as Rego v0 alone.
        if rules.is_ok() && rejection.is_some() && v0.load(&module).is_none() {
            server = &v0;
            rejection = None;
        }
        match (rules, rejection) {
            (Ok(rules), None) => counts.compare(&rules, server, &module, &mut input_rng),
            (Err(_), Some(_)) => counts.rejected_by_both += 1,
            (Err(fault), None) => {
                counts.rejected_by_ikada_alone += 1;
                let count = reasons.entry(fault.reason.clone()).or_default();
                *count += 1;
                if *count <= 2 {
                    show_rejection("Ikada", &fault.to_string(), &module);
                }
            }
            (Ok(_), Some(error)) => {
                counts.rejected_by_opa_alone += 1;
                if counts.rejected_by_opa_alone <= SHOWN {
                    show_rejection("OPA", &error, &module);
                }
            }
        }
    }
    println!("{counts:#?}");
    assert_eq!(counts.pairs_that_differ, 0);
    assert!(counts.rejected_by_opa_alone * 100 <= counts.modules);
    assert!(counts.rejected_by_ikada_alone * 50 <= counts.modules);
    assert!(counts.allowed * 20 > counts.pairs);
}

#[test]
#[ignore = "needs opa"]
fn generated_modules_get_the_answers_of_opa() {
    crate::with_stack(compare);
}
