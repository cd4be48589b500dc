//! Compiles the modules of a program, and asks its packages for their decisions.

mod builtins;
mod language;
mod number;
mod value;

pub(crate) use builtins::parse_json;
pub use builtins::pattern_compilations;
pub use language::{Fault, Rules};
pub(crate) use value::Value;

use crate::Input;
use ikada_model::kinds::mesh_opa::Module;
use ikada_rego::{
    CompileError, CompileWarnings, Decision, EvaluationError, OtherPackages, ResultError, name_of,
};
use language::Query;
use std::sync::Arc;

/// The most bytes of the value of a rule `allow`.
const MAX_RESULT: usize = 256 << 10;

/// Compiled modules.
#[derive(Clone)]
pub struct Program {
    shared: Arc<Shared>,
}

struct Shared {
    rules: Rules,
    packages: Vec<Package>,
    names: Vec<String>,
}

/// A package that decides.
struct Package {
    name: String,
    /// The position of its first module that decides.
    module: usize,
    has_allow: bool,
    has_deny: bool,
}

impl Program {
    /// Compiles modules.
    ///
    /// # Errors
    /// OPA would reject a module, or it uses something that Ikada does not have.
    pub fn new(modules: &[Module], others: OtherPackages) -> Result<Program, CompileError> {
        let texts = Vec::from_iter(modules.iter().map(Module::source));
        let rules = Rules::compile(&texts, others).map_err(|fault| CompileError {
            module: Some(fault.module),
            message: fault.to_string(),
        })?;
        let mut packages: Vec<Package> = Vec::new();
        for (at, module) in modules.iter().enumerate() {
            let path = rules.package(at);
            let is_new = packages.iter().all(|it| rules.package(it.module) != path);
            let defines = |rule| rules.defines(&[&path[..], &[rule]].concat());
            if module.decides && is_new {
                packages.push(Package {
                    name: path.join("."),
                    module: at,
                    has_allow: defines("allow"),
                    has_deny: defines("deny") && !module.ignores_deny,
                });
            }
        }
        Ok(Program {
            shared: Arc::new(Shared {
                rules,
                packages,
                names: modules.iter().map(name_of).collect(),
            }),
        })
    }

    pub fn warnings(&self) -> CompileWarnings {
        let Shared {
            rules, packages, ..
        } = &*self.shared;
        let mut decisions = Vec::new();
        for package in packages {
            let path = rules.package(package.module);
            decisions.push([&path[..], &["allow"]].concat());
            decisions.extend(package.has_deny.then(|| [&path[..], &["deny"]].concat()));
        }

        let lacking = packages.iter().filter(|package| !package.has_allow);
        CompileWarnings {
            lacking_allow: lacking.map(|package| package.name.clone()).collect(),
            undefined: rules.undefined_references(&decisions),
        }
    }

    /// Asks each deciding package. A request passes if there is one, and all allow it.
    ///
    /// # Errors
    /// A rule has failed. The text has nothing of the request.
    pub fn decide(&mut self, input: &Input) -> Result<Decision, EvaluationError> {
        if let Some(reason) = input.malformed() {
            return Ok(Decision {
                body: format!("{reason}\n"),
                ..Decision::denial(400)
            });
        }
        let input = input.value();
        let query = self.shared.rules.query(Some(input), Value::new_object());
        let mut all = Decision {
            allowed: !self.shared.packages.is_empty(),
            ..Decision::denial(403)
        };
        let mut failure = None;
        for package in &self.shared.packages {
            match self.ask(package, &query) {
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

    fn ask(&self, package: &Package, query: &Query<'_>) -> Result<Decision, EvaluationError> {
        let invalid = |cause| EvaluationError::InvalidResult {
            package: package.name.clone(),
            cause,
        };
        let allow = match package.has_allow {
            true => self.value(package, "allow", query)?,
            false => None,
        };
        let Some(allow) = allow else {
            return Ok(Decision::denial(403));
        };
        let mut room = MAX_RESULT;
        let json = language::to_json(&allow, &mut room).ok_or(ResultError::TooLarge);
        let decision = json.and_then(|it| Decision::of(&it)).map_err(invalid);
        // A client can make a result invalid, and a policy may allow the requests that fail. So a
        // denial must hold whatever else the result has.
        if allow == false.into() || allow.get(&"allowed".into()) == Some(&false.into()) {
            return Ok(decision.unwrap_or_else(|_| Decision::denial(403)));
        }
        if !package.has_deny {
            return decision;
        }
        let is_denied = match &self.value(package, "deny", query)? {
            None | Some(Value::Bool(false)) => false,
            Some(Value::Array(reasons)) => !reasons.is_empty(),
            Some(Value::Set(reasons)) => !reasons.is_empty(),
            Some(Value::Object(reasons)) => !reasons.is_empty(),
            Some(_) => true,
        };
        match is_denied {
            true => Ok(Decision::denial(403)),
            false => decision,
        }
    }

    fn value(
        &self,
        package: &Package,
        rule: &str,
        query: &Query<'_>,
    ) -> Result<Option<Value>, EvaluationError> {
        let mut path = self.shared.rules.package(package.module);
        path.push(rule);
        query.value(&path).map_err(|fault| EvaluationError::Rule {
            module: self.shared.names[fault.module].clone(),
            line: fault.line,
            reason: fault.reason,
        })
    }
}
