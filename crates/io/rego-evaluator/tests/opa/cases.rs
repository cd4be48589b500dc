//! Runs the cases that OPA's Go module has for its own evaluator. `IKADA_OPA_CASES` selects those
//! whose folder or name contains one of its words.

use crate::judge::{self, Answer, Version};
use ikada_rego::OtherPackages;
use ikada_rego_evaluator::Rules;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

/// The built-ins that use the network or the host.
const OUTSIDE: [&str; 3] = ["http.send(", "net.lookup_ip_addr(", "opa.runtime("];
/// In these cases OPA's store finds the key "2" for the number 2. Ikada has no such store.
const OF_THE_STORE: [&str; 2] = ["data/toplevel integer", "data/nested integer"];

#[derive(Deserialize)]
struct Case {
    note: String,
    query: String,
    #[serde(default)]
    modules: Vec<String>,
    data: Option<Value>,
    input: Option<Value>,
    input_term: Option<String>,
    want_result: Option<Vec<Map<String, Value>>>,
    want_error_code: Option<String>,
    want_error: Option<String>,
    #[serde(default)]
    sort_bindings: bool,
    #[serde(default)]
    strict_error: bool,
}

enum Verdict {
    Agrees,
    NeedsOutside,
    Rejected(String),
    Differs { ours: Answer, opa: Answer },
}

/// Reads the selected cases of a version. OPA converts their YAML.
fn load(folder: &str) -> Vec<Case> {
    let selection = std::env::var("IKADA_OPA_CASES").unwrap_or_default();
    let is_selected = |name: &str| {
        selection.is_empty() || selection.split([' ', ',']).any(|word| name.contains(word))
    };
    let mut texts = BTreeMap::new();
    for group in std::fs::read_dir(judge::installed("cases").join(folder)).unwrap() {
        let group = group.unwrap();
        for file in std::fs::read_dir(group.path()).unwrap() {
            let file = file.unwrap();
            let name = format!(
                "{}/{}",
                group.file_name().display(),
                file.file_name().display()
            );
            if name.ends_with(".yaml") {
                let text = std::fs::read_to_string(file.path()).unwrap();
                if is_selected(&name) || is_selected(&text) {
                    texts.insert(name, text);
                }
            }
        }
    }
    let query =
        "[[name, case] | some name, text in input; some case in yaml.unmarshal(text).cases]";
    let answer = judge::evaluate(Version::V1, &[], &json!({}), Some(&json!(texts)), query);
    let Answer::Value(cases) = answer else {
        panic!("the cases cannot be read: {answer}");
    };
    let mut cases: Vec<(String, Case)> = serde_json::from_value(cases).unwrap();
    cases.retain(|(name, case)| is_selected(name) || is_selected(&case.note));
    cases.into_iter().map(|(_, case)| case).collect()
}

impl Case {
    /// A module whose rule `result` has the bindings of each solution of the query.
    fn query_module(&self, version: Version) -> String {
        let first = self.want_result.iter().flatten().next();
        let names = first.into_iter().flat_map(Map::keys);
        let names = names.filter(|name| !name.starts_with("__") && !name.starts_with('$'));
        let bindings = Vec::from_iter(names.map(|name| format!("{name:?}: {name}"))).join(", ");
        let with = self.input_term.as_ref();
        let with = with.map_or(String::new(), |term| format!("with input as {term}"));
        let keyword = if version == Version::V1 { "if" } else { "" };
        // The package `system` is no part of the value of `data`.
        format!(
            "package system.query\nsolutions := [{{{bindings}}} | {}\n]\n\
             result := found {keyword} {{ found := solutions {with} }}",
            self.query
        )
    }

    /// Puts solutions into a form in which they can be compared.
    fn normalize(&self, answer: Answer) -> Answer {
        let Answer::Value(Value::Array(mut solutions)) = answer else {
            return answer;
        };
        for bindings in solutions.iter_mut().filter_map(Value::as_object_mut) {
            bindings.retain(|name, _| !name.starts_with("__") && !name.starts_with('$'));
            let arrays = bindings.values_mut().filter_map(Value::as_array_mut);
            for array in arrays.filter(|_| self.sort_bindings) {
                array.sort_by_key(Value::to_string);
            }
        }
        solutions.sort_by_key(Value::to_string);
        solutions.dedup();
        Answer::Value(solutions.into())
    }

    fn verdict(&self, version: Version) -> Verdict {
        if OF_THE_STORE.contains(&self.note.as_str()) {
            return Verdict::NeedsOutside;
        }
        let query = self.query_module(version);
        let mut modules = Vec::from_iter(self.modules.iter().map(String::as_str));
        // As a rule, a query for all of `data` would depend on itself.
        let is_whole = self.query == "data = x";
        modules.extend((!is_whole).then_some(query.as_str()));
        let mentions = |name: &&str| modules.iter().any(|module| module.contains(name));
        let rules = match Rules::compile(&modules, OtherPackages::Missing) {
            Ok(rules) => rules,
            Err(_) if OUTSIDE.iter().any(mentions) => return Verdict::NeedsOutside,
            Err(fault) => return Verdict::Rejected(fault.reason),
        };
        let data = self.data.clone().unwrap_or(json!({}));
        let ours = match is_whole {
            true => rules
                .evaluate(&[], self.input.clone(), data.clone())
                .map(|value| Some(json!([{"x": value}]))),
            false => rules.evaluate(
                &["system", "query", "result"],
                self.input.clone(),
                data.clone(),
            ),
        };
        let ours = self.normalize(Answer::of(ours));
        let error = self.want_error.as_ref().or(self.want_error_code.as_ref());
        let mut opa = self.normalize(match error {
            Some(error) if !self.strict_error => Answer::Error(error.clone()),
            _ => Answer::Value(json!(self.want_result.clone().unwrap_or_default())),
        });
        // Such a case does not say what OPA answers without `--strict-builtin-errors`.
        if error.is_some() && self.strict_error && !ours.agrees_with(&opa) {
            let result = "data.system.query.result";
            let input = self.input.as_ref();
            opa = self.normalize(judge::evaluate(version, &modules, &data, input, result));
        }
        match ours.agrees_with(&opa) {
            true => Verdict::Agrees,
            false => Verdict::Differs { ours, opa },
        }
    }
}

fn compare(version: Version, folder: &str) {
    let cases = load(folder);
    let mut agreeing = 0;
    let mut outside = 0;
    let mut different = 0;
    let mut rejected = BTreeMap::<String, Vec<&str>>::new();
    for case in &cases {
        match case.verdict(version) {
            Verdict::Agrees => agreeing += 1,
            Verdict::NeedsOutside => outside += 1,
            Verdict::Rejected(reason) => rejected.entry(reason).or_default().push(&case.note),
            Verdict::Differs { ours, opa } => {
                different += 1;
                let ours = ours.to_string();
                let opa = opa.to_string();
                println!(
                    "different: {}\n  Ikada: {ours:.400}\n  OPA:   {opa:.400}",
                    case.note
                );
            }
        }
    }
    for (reason, notes) in &rejected {
        println!(
            "rejected {:3}: {reason} (such as {})",
            notes.len(),
            notes[0]
        );
    }
    let rejected: usize = rejected.values().map(Vec::len).sum();
    println!(
        "Rego {folder}: of {} cases, {agreeing} agree, {rejected} are rejected at the write, \
         {different} differ, and {outside} need the network, the host or OPA's store",
        cases.len()
    );
    assert!(agreeing > 0, "no case agrees");
    assert_eq!(different, 0);
    let is_selection = std::env::var_os("IKADA_OPA_CASES").is_some();
    assert!(
        is_selection || rejected * 20 <= agreeing + rejected,
        "under 95% are accepted"
    );
}

#[test]
#[ignore = "needs opa"]
fn the_cases_of_rego_v1_agree_or_are_rejected() {
    crate::with_stack(|| compare(Version::V1, "v1"));
}

#[test]
#[ignore = "needs opa"]
fn the_cases_of_rego_v0_agree_or_are_rejected() {
    crate::with_stack(|| compare(Version::V0, "v0"));
}
