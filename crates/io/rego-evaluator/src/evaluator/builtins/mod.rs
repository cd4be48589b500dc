//! The built-in functions. Each gives OPA's answer, or fails the evaluation. As in OPA without
//! `--strict-builtin-errors`, a call with wrong arguments is undefined.

mod args;
mod collections;
mod crypto;
mod encoding;
mod fraction;
mod glob;
mod graphql;
mod graphs;
mod identifiers;
mod json;
mod jwt;
mod jwt_keys;
mod jwt_signing;
mod layout;
mod net;
mod numbers;
mod objects;
mod paths;
mod patterns;
mod regex;
mod sprintf;
mod strings;
mod table;
mod time;
mod unicode;
mod units;
mod uri;

pub use patterns::pattern_compilations;
pub(crate) use patterns::{ConstantPatterns, pattern_arguments};
pub(crate) use sprintf::to_rego;

use crate::evaluator::value::Value;
use args::{Args, Outcome, Stop};
use std::{collections::HashMap, sync::LazyLock};

/// A call for which Ikada cannot give OPA's answer. The text has nothing of the request.
#[derive(Debug, thiserror::Error)]
#[error("{name} {reason}")]
pub(crate) struct Unsupported {
    name: &'static str,
    reason: &'static str,
}

/// A function that a module may call.
pub(crate) struct Builtin {
    pub(crate) name: &'static str,
    pub(crate) arity: usize,
    function: fn(Args<'_>) -> Outcome,
    check: Check,
}

/// How the literals of a call are checked at the write. The computed arguments are null.
#[derive(Clone, Copy)]
enum Check {
    None,
    /// The function is cheap enough to be called.
    Call,
    With(fn(Args<'_>) -> Outcome<()>),
}

impl Builtin {
    /// Returns the result, or `None` if it is undefined.
    pub(crate) fn call(&self, arguments: &[Value]) -> Result<Option<Value>, Unsupported> {
        self.conclude((self.function)(Args::new(arguments)))
    }

    /// Rejects a call that cannot work. An argument is `None` unless it is a constant.
    pub(crate) fn check_literals(&self, arguments: &[Option<Value>]) -> Result<(), Unsupported> {
        let arguments: Vec<Value> = arguments
            .iter()
            .map(|argument| argument.clone().unwrap_or(Value::Null))
            .collect();
        match self.check {
            Check::None => Ok(()),
            Check::Call => self.call(&arguments).map(drop),
            Check::With(check) => self.conclude(check(Args::new(&arguments))).map(drop),
        }
    }

    fn conclude<T>(&self, outcome: Outcome<T>) -> Result<Option<T>, Unsupported> {
        match outcome {
            Ok(value) => Ok(Some(value)),
            Err(Stop::Undefined) => Ok(None),
            Err(Stop::Unsupported(reason)) => Err(Unsupported {
                name: self.name,
                reason,
            }),
        }
    }
}

/// Returns the built-in with this name.
pub(crate) fn find(name: &str) -> Option<&'static Builtin> {
    static BY_NAME: LazyLock<HashMap<&str, &Builtin>> =
        LazyLock::new(|| table::ALL.iter().map(|it| (it.name, it)).collect());
    BY_NAME.get(name).copied()
}

/// Sets the time that all rules of this thread's next decision see, and forgets the last one.
pub(crate) fn start_decision() {
    time::start_decision();
    identifiers::start_decision();
    graphql::start_decision();
}

/// Reads JSON as `json.unmarshal` does.
pub(crate) fn parse_json(bytes: &[u8]) -> Option<crate::evaluator::Value> {
    json::parse(bytes).ok()
}
