//! The compiled modules of the proxy, and the decision log.

use ikada_dp_common::logging::ThrottledWarning;
use ikada_model::kinds::mesh_opa::Document;
use ikada_rego::{Decision, DocumentError, EvaluationError, Input, Program};
use parking_lot::Mutex;

const LOG_TARGET: &str = "ikada_dp::opa::policy";

/// A program, with a clone for each thread that has needed one at the same time.
struct Pool {
    original: Mutex<Program>,
    idle: Mutex<Vec<Program>>,
}

impl Pool {
    fn new(program: Program) -> Pool {
        Pool {
            original: Mutex::new(program),
            idle: Mutex::default(),
        }
    }

    fn decide(&self, input: &Input) -> Result<Decision, EvaluationError> {
        let idle = self.idle.lock().pop();
        let mut program = idle.unwrap_or_else(|| self.original.lock().clone());
        let decision = program.decide(input);
        self.idle.lock().push(program);
        decision
    }
}

pub struct Policy {
    /// Without it every request passes.
    enforced: Option<Pool>,
    shadow: Option<Pool>,
    logs_decisions: bool,
    warning: ThrottledWarning,
}

impl Policy {
    /// Fails if the modules that are enforced do not compile. Those in shadow mode never hold them
    /// back.
    pub fn compile(document: &Document) -> Result<Policy, DocumentError> {
        let enforced = ikada_rego::compile(document, false)?.map(Pool::new);
        let shadow = ikada_rego::compile(document, true).inspect_err(|why| {
            tracing::error!(
                target: LOG_TARGET,
                "the OPA modules in shadow mode are not evaluated: {why}"
            )
        });
        let shadow = shadow.unwrap_or_default().map(Pool::new);
        Ok(Policy {
            enforced,
            shadow,
            logs_decisions: document.logs_decisions,
            warning: ThrottledWarning::default(),
        })
    }

    pub fn enforces(&self) -> bool {
        self.enforced.is_some()
    }

    pub fn has_shadow(&self) -> bool {
        self.shadow.is_some()
    }

    pub fn decide(&self, input: &Input) -> Option<Decision> {
        let Some(enforced) = &self.enforced else {
            return Some(Decision {
                allowed: true,
                ..Decision::default()
            });
        };
        let outcome = enforced.decide(input);
        if self.logs_decisions {
            log(input, &outcome, false);
        }
        outcome
            .inspect_err(|why| {
                self.warning.log(format_args!(
                    "the OPA policy has failed on a request: {why}"
                ))
            })
            .ok()
    }

    /// Logs what the modules in shadow mode would not have allowed.
    pub fn observe(&self, input: &Input) {
        let outcome = self.shadow.as_ref().map(|shadow| shadow.decide(input));
        let is_logged = |outcome: &Result<Decision, EvaluationError>| {
            self.logs_decisions || !outcome.as_ref().is_ok_and(|decision| decision.allowed)
        };
        outcome
            .filter(is_logged)
            .iter()
            .for_each(|outcome| log(input, outcome, true));
    }
}

/// The headers and the body of a result are left out, because a module may copy credentials into
/// them.
fn log(input: &Input, outcome: &Result<Decision, EvaluationError>, shadow: bool) {
    let decision = outcome.as_ref().ok();
    let error = outcome.as_ref().err().map(EvaluationError::to_string);
    let allowed = decision.is_some_and(|decision| decision.allowed);
    let package = decision.and_then(|decision| decision.package.as_deref());
    tracing::info!(
        target: LOG_TARGET,
        allowed,
        shadow,
        package,
        error,
        input = %input.masked(),
        "OPA decision"
    );
}
