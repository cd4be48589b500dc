//! The compiled modules of the proxy, and the decision log.

use ikada_dp_common::logging::ThrottledWarning;
use ikada_model::kinds::mesh_opa::Document;
use ikada_rego::{Decision, EvaluationError, Input, Programs};
use parking_lot::Mutex;

const LOG_TARGET: &str = "ikada_dp::opa::policy";

/// The programs, with a clone for each thread that has needed one at the same time.
struct Pool {
    original: Mutex<Programs>,
    idle: Mutex<Vec<Programs>>,
}

impl Pool {
    fn new(programs: Programs) -> Pool {
        Pool {
            original: Mutex::new(programs),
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
    /// Enforced modules that do not compile are replaced by those of the previous policy. Those in
    /// shadow mode never hold them back.
    pub fn compile(document: &Document, previous: Option<&Policy>) -> Policy {
        let enforced = compile_enforced(document, previous).map(Pool::new);
        let shadow = ikada_rego::compile(document, true).inspect_err(|why| {
            tracing::error!(
                target: LOG_TARGET,
                "the OPA modules in shadow mode are not evaluated: {why}"
            )
        });
        let shadow = shadow.unwrap_or_default().map(Pool::new);
        Policy {
            enforced,
            shadow,
            logs_decisions: document.logs_decisions,
            warning: ThrottledWarning::default(),
        }
    }

    /// Whether each enforced policy has a program, even if an earlier one.
    pub fn is_complete(&self) -> bool {
        self.enforced
            .as_ref()
            .is_none_or(|pool| pool.original.lock().error().is_none())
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

fn compile_enforced(document: &Document, previous: Option<&Policy>) -> Option<Programs> {
    let programs = Programs::of(document, false);
    let Some(why) = programs.as_ref().and_then(Programs::error).cloned() else {
        let modules = document.modules.len();
        tracing::info!(target: crate::LOG_TARGET, modules, "the OPA policy is in use");
        return programs;
    };
    let mut programs = programs?;
    if let Some(previous) = previous.and_then(|policy| policy.enforced.as_ref()) {
        programs.fall_back_to(&previous.original.lock());
    }
    log_failure(&why, programs.error().is_none());
    Some(programs)
}

/// Logs why a new policy cannot be used.
pub fn log_failure(why: &dyn std::fmt::Display, keeps_previous: bool) {
    if keeps_previous {
        tracing::error!(
            target: crate::LOG_TARGET,
            "the new OPA policy cannot be used, so the previous one stays in use: {why}"
        );
    } else {
        tracing::error!(
            target: crate::LOG_TARGET,
            "the OPA policy cannot be used, so requests get no decision: {why}"
        );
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
