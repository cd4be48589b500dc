//! Compiles and evaluates with regorus.

mod builtins;
mod check;
mod clock;
mod jwt;
mod sizes;

use crate::{
    CompileError, Decision, EvaluationError, Input, OtherPackages, ResultError,
    limits::{self, MAX_TIME},
    name_of,
};
use ikada_model::kinds::mesh_opa::{MAX_MODULE_BYTES, Module};
use regorus::{Engine, LimitError, PolicyLengthConfig, Value, utils::limits::ExecutionTimerConfig};
use std::{
    num::NonZeroU32,
    sync::Arc,
    time::{Duration, Instant},
};

/// The most bytes of the value of a rule `allow`.
const MAX_RESULT: usize = 256 << 10;
/// A module's name in regorus is this and its position.
const FILE: &str = "module-";

/// Compiled modules. Each thread needs its own clone.
#[derive(Clone)]
pub struct Program {
    engine: Engine,
    shared: Arc<Shared>,
}

struct Shared {
    /// It has evaluated nothing. An error leaves an engine in the middle of a rule.
    fresh: Engine,
    packages: Vec<Package>,
    names: Vec<String>,
}

/// A package that decides.
struct Package {
    name: String,
    allow: Option<Rule>,
    deny: Option<Rule>,
}

struct Rule {
    path: String,
    /// Its value is put together from rules such as `allow.headers`.
    has_parts: bool,
}

/// Takes the place and the reason from an error of regorus, and leaves out the line that it quotes.
fn located(error: &anyhow::Error) -> (Option<(usize, u32)>, String) {
    let text = error.to_string();
    let place = text
        .lines()
        .filter_map(|line| line.strip_prefix("--> ")?.strip_prefix(FILE))
        .next_back()
        .and_then(|place| {
            let mut numbers = place.split(':');
            Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
        });
    let reasons = text
        .lines()
        .filter_map(|line| line.strip_prefix("error: "))
        .map(str::trim);
    let reason = reasons.rev().find(|reason| !reason.is_empty()).or(text
        .lines()
        .find(|line| !line.is_empty())
        .filter(|_| place.is_none()));
    (
        place,
        format!(
            "{:.200}",
            reason
                .unwrap_or("the rule is not valid")
                .trim_end_matches(':')
        ),
    )
}

fn compile_error(error: &anyhow::Error) -> CompileError {
    match located(error) {
        (Some((module, line)), reason) => CompileError {
            module: Some(module),
            message: format!("line {line}: {reason}"),
        },
        (None, message) => CompileError {
            module: None,
            message,
        },
    }
}

/// Adds a module as Rego v1, or else as v0. If it is neither, the version that got further has the
/// error that its author wants.
fn add(engine: &mut Engine, at: usize, text: &str) -> Result<String, CompileError> {
    if let Some(line) = sizes::huge_number(text) {
        return Err(CompileError {
            module: Some(at),
            message: format!("line {line}: an exponent may have at most three digits"),
        });
    }
    let mut attempt = |is_v0| {
        engine.set_rego_v0(is_v0);
        engine.add_policy(format!("{FILE}{at}"), text.to_owned())
    };
    let furthest = |v1, v0| {
        if located(&v0).0 > located(&v1).0 {
            v0
        } else {
            v1
        }
    };
    attempt(false).or_else(|v1| {
        attempt(true).map_err(|v0| CompileError {
            module: Some(at),
            ..compile_error(&furthest(v1, v0))
        })
    })
}

impl Program {
    /// Compiles modules.
    ///
    /// # Errors
    /// One has a syntax error, an unbound variable, a call of a missing function, or recursion.
    pub fn new(modules: &[Module], others: OtherPackages) -> Result<Program, CompileError> {
        let mut engine = Engine::new();
        // A JWKS is often one long line.
        let max_col = NonZeroU32::MIN.saturating_add(MAX_MODULE_BYTES as u32);
        engine.set_policy_length_config(PolicyLengthConfig {
            max_col,
            ..PolicyLengthConfig::default()
        });
        engine.set_strict_builtin_errors(false);
        engine.set_gather_prints(true);
        builtins::add_all(&mut engine).map_err(|e| compile_error(&e))?;
        let names = modules
            .iter()
            .enumerate()
            .map(|(at, module)| add(&mut engine, at, module.source()))
            .collect::<Result<Vec<_>, _>>()?;
        let rules =
            check::Rules::of(engine.get_modules(), others).map_err(|e| compile_error(&e))?;
        // The first query schedules all rules, which finds unbound variables.
        engine
            .eval_query("true".to_owned(), false)
            .map_err(|e| compile_error(&e))?;
        let mut packages: Vec<Package> = Vec::new();
        for (at, (module, path)) in modules
            .iter()
            .zip(&names)
            .enumerate()
            .filter(|(_, (module, _))| module.decides)
        {
            let rule = |name: &str| {
                rules.has_parts(at, name).map(|has_parts| Rule {
                    path: format!("{path}.{name}"),
                    has_parts,
                })
            };
            let name = path.strip_prefix("data.").unwrap_or(path).to_owned();
            if packages.iter().all(|known| known.name != name) {
                packages.push(Package {
                    name,
                    allow: rule("allow"),
                    deny: rule("deny").filter(|_| !module.ignores_deny),
                });
            }
        }
        Ok(Program {
            shared: Arc::new(Shared {
                fresh: engine.clone(),
                packages,
                names: modules.iter().map(name_of).collect(),
            }),
            engine,
        })
    }

    /// The deciding packages that deny every request, because they have no rule `allow`.
    pub fn lacking_allow(&self) -> Vec<&str> {
        self.shared
            .packages
            .iter()
            .filter(|package| package.allow.is_none())
            .map(|package| package.name.as_str())
            .collect()
    }

    /// Asks each deciding package. A request passes if there is one, and all allow it.
    ///
    /// # Errors
    /// A rule has failed or has exceeded a limit. The text has nothing of the request.
    pub fn decide(&mut self, input: &Input) -> Result<Decision, EvaluationError> {
        if input.is_malformed {
            return Ok(Decision {
                body: "The path or the JSON of the body is not valid.\n".to_owned(),
                ..Decision::denial(400)
            });
        }
        let input = Value::from(input.document.clone());
        clock::start();
        let deadline = Instant::now() + MAX_TIME;
        let shared = self.shared.clone();
        let mut all = Decision {
            allowed: !shared.packages.is_empty(),
            ..Decision::denial(403)
        };
        let mut failure = None;
        for package in &shared.packages {
            match self.ask(package, &input, deadline) {
                Ok(decision) if decision.allowed => all.add(decision),
                // A denial counts even after a failure, which the policy may allow.
                Ok(denial) => {
                    return Ok(Decision {
                        package: Some(package.name.clone()),
                        ..denial
                    });
                }
                Err(why) => failure = failure.or(Some(why)),
            }
        }
        failure.map_or(Ok(all), Err)
    }

    fn ask(
        &mut self,
        package: &Package,
        input: &Value,
        deadline: Instant,
    ) -> Result<Decision, EvaluationError> {
        let invalid = |cause| EvaluationError::InvalidResult {
            package: package.name.clone(),
            cause,
        };
        let decision = match self.value(package.allow.as_ref(), input, deadline)? {
            Value::Undefined => Decision::denial(403),
            value if sizes::weight(&value, MAX_RESULT) > MAX_RESULT => {
                return Err(invalid(ResultError::TooLarge));
            }
            value => Decision::of(
                &serde_json::to_value(&value).map_err(|_| invalid(ResultError::NotJson))?,
            )
            .map_err(invalid)?,
        };
        let is_denied = match self.value(
            package.deny.as_ref().filter(|_| decision.allowed),
            input,
            deadline,
        )? {
            Value::Undefined | Value::Bool(false) => false,
            Value::Set(ref reasons) => !reasons.is_empty(),
            Value::Object(ref reasons) => !reasons.is_empty(),
            _ => true,
        };
        Ok(if is_denied {
            Decision::denial(403)
        } else {
            decision
        })
    }

    fn value(
        &mut self,
        rule: Option<&Rule>,
        input: &Value,
        deadline: Instant,
    ) -> Result<Value, EvaluationError> {
        let Some(Rule { path, has_parts }) = rule else {
            return Ok(Value::Undefined);
        };
        let limit = deadline
            .saturating_duration_since(Instant::now())
            .max(Duration::from_nanos(1));
        let engine = &mut self.engine;
        engine.set_input(input.clone());
        engine.set_execution_timer_config(ExecutionTimerConfig {
            limit,
            check_interval: NonZeroU32::MIN,
        });
        let evaluate = || match has_parts {
            false => engine.eval_rule(path.clone()),
            true => {
                let results = engine.eval_query(path.clone(), false)?.result;
                Ok(results
                    .first()
                    .and_then(|result| result.expressions.first())
                    .map_or(Value::Undefined, |found| found.value.clone()))
            }
        };
        let outcome = limits::metered(deadline, evaluate);
        // The output of `print` is dropped.
        drop(self.engine.take_prints());
        if !matches!(outcome, Some(Ok(_))) {
            self.engine = self.shared.fresh.clone();
        }
        match outcome {
            Some(Ok(value)) => Ok(value),
            Some(Err(error)) => Err(self.describe(&error)),
            None => Err(EvaluationError::OutOfMemory),
        }
    }

    fn describe(&self, error: &anyhow::Error) -> EvaluationError {
        if matches!(
            error.downcast_ref(),
            Some(LimitError::TimeLimitExceeded { .. })
        ) {
            return EvaluationError::Timeout;
        }
        let (place, reason) = located(error);
        // What follows the words may be a value of the request.
        let reason = reason
            .split(['`', '"', ':', '{', '['])
            .next()
            .unwrap_or_default()
            .trim();
        match place.and_then(|(at, line)| Some((self.shared.names.get(at)?, line))) {
            Some((name, line)) => EvaluationError::Rule {
                module: name.to_owned(),
                line,
                reason: reason.to_owned(),
            },
            None => EvaluationError::Other {
                reason: reason.to_owned(),
            },
        }
    }
}
