//! Calls the built-ins with the arguments that `builtins.grammar` generates, here and in OPA.
//! `IKADA_OPA_CALLS` is the number of calls for each line of it, `IKADA_OPA_FUNCTIONS` selects the
//! lines that contain one of its words, and `IKADA_SEED` varies the arguments.
//!
//! `builtins.txt` has calls with their right values, and needs OPA only to confirm them.

use crate::judge::{Answer, Server, Version};
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use fastrand::Rng;
use ikada_rego::OtherPackages;
use ikada_rego_evaluator::Rules;
use jsonwebtoken::{Algorithm, EncodingKey, Header, jwk::Jwk};
use serde_json::{Value, json};
use std::{collections::BTreeMap, panic::AssertUnwindSafe};

/// Below this depth, a hole gets its first alternative, which has no hole of the same kind.
const MAX_DEPTH: usize = 7;

#[derive(Default)]
struct Grammar {
    alternatives: BTreeMap<String, Vec<String>>,
    /// The names of functions, and the holes for their arguments.
    calls: Vec<(String, String)>,
}

impl Grammar {
    fn read() -> Grammar {
        let mut grammar = Grammar::default();
        let text = include_str!("builtins.grammar").replace("\n    ", "  ");
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            if let Some((kind, alternatives)) = line.split_once(" ::= ") {
                let alternatives = alternatives.split("  ").map(|it| it.replace("<none>", ""));
                grammar
                    .alternatives
                    .insert(kind.to_owned(), alternatives.collect());
            } else if let Some((names, arguments)) = line.split_once(": ") {
                let calls = names
                    .split(' ')
                    .map(|name| (name.to_owned(), arguments.to_owned()));
                grammar.calls.extend(calls);
            }
        }
        grammar.add_keys();
        grammar
    }

    fn add(&mut self, kind: &str, text: &str) {
        let alternatives = self.alternatives.entry(kind.to_owned()).or_default();
        alternatives.push(json!(text).to_string());
    }

    /// Adds the kinds `signed` and `publicKey`.
    fn add_keys(&mut self) {
        let rsa = rcgen::KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap();
        let curve = rcgen::KeyPair::generate().unwrap();
        let rsa_key = EncodingKey::from_rsa_pem(rsa.serialize_pem().as_bytes()).unwrap();
        let curve_key = EncodingKey::from_ec_pem(curve.serialize_pem().as_bytes()).unwrap();
        let mut jwks = Vec::new();
        for (pair, key, algorithm) in [
            (&rsa, &rsa_key, Algorithm::RS256),
            (&rsa, &rsa_key, Algorithm::PS256),
            (&curve, &curve_key, Algorithm::ES256),
        ] {
            for kid in [None, Some("a".to_owned())] {
                let header = Header {
                    kid,
                    ..Header::new(algorithm)
                };
                self.add(
                    "signed",
                    &jsonwebtoken::encode(&header, &json!({}), key).unwrap(),
                );
            }
            self.add("publicKey", &pair.public_key_pem());
            self.add("publicKey", &format!("note\n{}\n", pair.public_key_pem()));
            let certificate = rcgen::CertificateParams::default()
                .self_signed(pair)
                .unwrap();
            self.add("publicKey", &certificate.pem());
            let jwk = json!(Jwk::from_encoding_key(key, algorithm).unwrap());
            for (name, value) in [
                ("kid", "a"),
                ("kid", "b"),
                ("use", "enc"),
                ("alg", "RSA-OAEP"),
                ("alg", "unknown"),
                ("kty", "unknown"),
                ("crv", "P-384"),
                ("e", ""),
                ("y", "AA"),
            ] {
                let mut changed = jwk.clone();
                changed[name] = value.into();
                self.add("publicKey", &changed.to_string());
                let mut set = jwks.clone();
                set.push(changed);
                self.add("publicKey", &json!({"keys": set}).to_string());
            }
            jwks.push(jwk);
        }
    }

    /// Fills each `<kind>` with an alternative, and each `<kind*>` with up to five.
    fn expand(&self, template: &str, rng: &mut Rng, depth: usize) -> String {
        let mut parts = template.split('<');
        let mut text = parts.next().unwrap().to_owned();
        for part in parts {
            let (hole, after) = part.split_once('>').unwrap_or_default();
            let Some(alternatives) = self.alternatives.get(hole.trim_end_matches('*')) else {
                text.extend(["<", part]);
                continue;
            };
            let count = if hole.ends_with('*') { rng.u8(..6) } else { 1 };
            for _ in 0..count {
                let choices = if depth < MAX_DEPTH {
                    alternatives.len()
                } else {
                    1
                };
                text += &self.expand(&alternatives[rng.usize(..choices)], rng, depth + 1);
            }
            text += after;
        }
        text
    }

    /// Returns an array of arguments, of which one in twenty is of any type.
    fn arguments(&self, holes: &str, rng: &mut Rng) -> String {
        let argument = |kind| {
            let kind = if rng.u8(..20) == 0 { "any" } else { kind };
            self.expand(&format!("<{kind}>"), rng, 0)
        };
        format!(
            "[{}]",
            Vec::from_iter(holes.split(' ').map(argument)).join(", ")
        )
    }
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

/// A module whose rule `r` is the result for the arguments at the position `input`. It is text, so
/// that sets and the spelling of numbers count. `hide` keeps the types from the compiler.
fn module(name: &str, arity: usize, calls: &[String]) -> String {
    let arguments = Vec::from_iter((0..arity).map(|at| format!("a[{at}]"))).join(", ");
    let mut module = format!(
        "package p\nhide(x) := object.get({{\"x\": x}}, \"x\", null)\n\
         r := sprintf(\"%v\", [[{name}({arguments})]]) if a := hide(calls[input])\n"
    );
    module += &format!("calls := [\n{}]", calls.join(",\n"));
    module
}

fn compare_generated_calls() {
    let grammar = Grammar::read();
    let server = Server::start(Version::V1);
    let selection = std::env::var("IKADA_OPA_FUNCTIONS").unwrap_or_default();
    let is_selected = |name: &str| selection.split(' ').any(|word| name.contains(word));
    let mut rng = Rng::with_seed(setting("IKADA_SEED", 1));
    let count = setting("IKADA_OPA_CALLS", 30);
    let mut agreeing = 0;
    let mut defined = 0;
    let mut different = 0;
    let mut failures = BTreeMap::<String, usize>::new();
    for (name, holes) in grammar.calls.iter().filter(|call| is_selected(&call.0)) {
        let calls = Vec::from_iter((0..count).map(|_| grammar.arguments(holes, &mut rng)));
        let module = module(name, holes.split(' ').count(), &calls);
        assert_eq!(server.load(&module), None, "{module}");
        let rules = Rules::compile(&[&module], OtherPackages::Missing);
        let rules = rules.unwrap_or_else(|fault| panic!("{fault}\n{module}"));
        for (at, call) in calls.iter().enumerate() {
            let ours = Answer::of(rules.evaluate(&["p", "r"], Some(json!(at)), json!({})));
            if let Answer::Error(reason) = ours {
                *failures.entry(reason).or_default() += 1;
                continue;
            }
            // Where OPA panics, its server closes the connection.
            let ask = AssertUnwindSafe(|| server.ask("p/r", &json!(at)));
            let Ok(opa) = std::panic::catch_unwind(ask) else {
                println!("OPA has no answer for {name}{call}");
                continue;
            };
            if ours.agrees_with(&opa) {
                agreeing += 1;
                defined += usize::from(matches!(opa, Answer::Value(_)));
            } else {
                different += 1;
                println!("different: {name}{call}\n  Ikada: {ours}\n  OPA:   {opa}");
            }
        }
    }
    for (reason, count) in &failures {
        println!("failed {count:4}: {reason}");
    }
    let failed: usize = failures.values().sum();
    println!(
        "Built-ins: {agreeing} calls agree, of which {defined} have a value, {failed} fail the \
         evaluation, and {different} differ"
    );
    assert_eq!(different, 0);
    assert!(defined > agreeing / 2 && failed < agreeing / 10 || !selection.is_empty());
}

#[test]
#[ignore = "needs opa"]
fn generated_calls_of_builtins_agree_or_fail() {
    crate::with_stack(compare_generated_calls);
}

/// The lines of `builtins.txt`: a module whose rule `r` is a term, and what it must give.
fn examples() -> impl Iterator<Item = (String, &'static str)> {
    let lines = include_str!("builtins.txt").lines();
    let pairs = lines.filter_map(|line| line.rsplit_once(" => "));
    pairs.map(|(term, expected)| (format!("package p\nr := {term}"), expected))
}

/// Returns the answer for a text of `builtins.txt`, or `None` if Ikada gives none.
fn right_answer(expected: &str) -> Option<Answer> {
    match expected {
        "undefined" => Some(Answer::Undefined),
        _ if expected.starts_with("rejected: ") || expected.starts_with("fails: ") => None,
        value => Some(Answer::Value(serde_json::from_str(value).unwrap())),
    }
}

/// The examples write `input[0]` for a value that is computed.
fn input() -> Value {
    json!(["(", "Local", "/w==", "[a", 7])
}

fn answer(module: &str) -> Result<Answer, String> {
    let rules = Rules::compile(&[module], OtherPackages::Missing).map_err(|it| it.reason)?;
    Ok(Answer::of(rules.evaluate(
        &["p", "r"],
        Some(input()),
        json!({}),
    )))
}

#[test]
fn calls_of_builtins_get_their_values() {
    let mut wrong = Vec::new();
    for (module, expected) in examples() {
        let answer = answer(&module);
        let has = |prefix, reason: &str| {
            expected
                .strip_prefix(prefix)
                .is_some_and(|part: &str| reason.contains(part))
        };
        let is_right = match &answer {
            Err(reason) => has("rejected: ", reason),
            Ok(Answer::Error(reason)) => has("fails: ", reason),
            Ok(answer) => right_answer(expected).is_some_and(|right| answer.agrees_with(&right)),
        };
        wrong.extend((!is_right).then(|| format!("{module}: {answer:?}")));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
#[ignore = "needs opa"]
fn opa_confirms_the_values_of_builtins() {
    let server = Server::start(Version::V1);
    let mut wrong = Vec::new();
    for (module, expected) in examples() {
        assert_eq!(server.load(&module), None, "{module}");
        let answer = server.ask("p/r", &input());
        let is_right = right_answer(expected).is_none_or(|right| answer.agrees_with(&right));
        wrong.extend((!is_right).then(|| format!("{module}: {answer}")));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_token_that_a_module_signs_with_a_curve_is_verified_by_another_library() {
    let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap();
    let key = EncodingKey::from_ec_der(pair.to_pkcs8v1().unwrap().as_ref());
    let public = Jwk::from_encoding_key(&key, Algorithm::ES256).unwrap();
    let scalar = aws_lc_rs::encoding::AsBigEndian::as_be_bytes(&pair.private_key()).unwrap();
    let mut private = json!(public);
    private["d"] = URL_SAFE_NO_PAD.encode(scalar.as_ref()).into();
    let call =
        format!(r#"io.jwt.encode_sign({{"alg": "ES256"}}, {{"exp": 4000000000}}, {private})"#);
    let Ok(Answer::Value(Value::String(token))) = answer(&format!("package p\nr := {call}")) else {
        panic!("the module has signed nothing");
    };
    let public = jsonwebtoken::DecodingKey::from_jwk(&public).unwrap();
    let validation = jsonwebtoken::Validation::new(Algorithm::ES256);
    jsonwebtoken::decode::<Value>(&token, &public, &validation).unwrap();
}
