//! The compiled modules of the proxy, and the decision log.

use ikada_dp_common::logging::ThrottledWarning;
use ikada_model::kinds::mesh_opa::Document;
use ikada_rego::{Decision, DocumentError, EvaluationError};
use ikada_rego_workers::{Programs, Question};

pub struct Policy {
    /// Without it every request passes.
    enforced: Option<Programs>,
    shadow: Option<Programs>,
    /// Why the enforced programs are not those of the document.
    error: Option<DocumentError>,
    shadow_error: Option<DocumentError>,
    logs_decisions: bool,
    warning: ThrottledWarning,
}

impl Policy {
    /// Enforced modules that do not compile are replaced by those of the previous policy. Those in
    /// shadow mode never hold them back.
    pub async fn compile_enforced(document: &Document, previous: Option<&Policy>) -> Policy {
        let before = previous.and_then(|policy| policy.enforced.as_ref());
        let mut enforced = Programs::of(document, false, before).await;
        let error = enforced.as_ref().and_then(Programs::error).cloned();
        if let Some((programs, why)) = enforced.as_mut().zip(error.as_ref()) {
            before.inspect(|before| programs.fall_back_to(before));
            log_failure(why, programs.error().is_none());
        } else {
            let modules = document.modules.len();
            tracing::info!(modules, "the OPA policy is in use");
        }
        Policy {
            enforced,
            shadow: previous.and_then(|policy| policy.shadow.clone()),
            error,
            shadow_error: None,
            logs_decisions: document.logs_decisions,
            warning: ThrottledWarning::default(),
        }
    }

    /// This policy with the document's modules in shadow mode.
    pub async fn compile_shadow(&self, document: &Document) -> Policy {
        let shadow = Programs::of(document, true, self.shadow.as_ref()).await;
        let error = shadow.as_ref().and_then(Programs::error).cloned();
        if let Some(why) = &error {
            tracing::error!("the OPA modules in shadow mode are not evaluated: {why}");
        }
        Policy {
            enforced: self.enforced.clone(),
            shadow: shadow.filter(|_| error.is_none()),
            error: self.error.clone(),
            shadow_error: error,
            logs_decisions: self.logs_decisions,
            warning: ThrottledWarning::default(),
        }
    }

    pub fn error(&self) -> Option<&DocumentError> {
        self.error.as_ref()
    }

    /// Whether another attempt to compile the same document may succeed.
    pub fn has_lacked_worker(&self) -> bool {
        let mut errors = self.error.iter().chain(&self.shadow_error);
        errors.any(|error| matches!(error, DocumentError::Worker(_)))
    }

    /// Whether each enforced policy has a program, even if an earlier one.
    pub fn is_complete(&self) -> bool {
        self.enforced.as_ref().and_then(Programs::error).is_none()
    }

    pub fn has_shadow(&self) -> bool {
        self.shadow.is_some()
    }

    pub async fn decide(&self, question: &Question) -> Option<Decision> {
        let Some(enforced) = &self.enforced else {
            return Some(Decision {
                allowed: true,
                ..Decision::default()
            });
        };
        let outcome = enforced.decide(question).await;
        if self.logs_decisions {
            log(question, &outcome, false);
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
    pub async fn observe(&self, question: &Question) {
        let Some(shadow) = &self.shadow else { return };
        let outcome = shadow.decide(question).await;
        if self.logs_decisions || !outcome.as_ref().is_ok_and(|decision| decision.allowed) {
            log(question, &outcome, true);
        }
    }
}

/// Logs why a new policy cannot be used.
fn log_failure(why: &DocumentError, keeps_previous: bool) {
    if keeps_previous {
        tracing::error!(
            "the new OPA policy cannot be used, so the previous one stays in use: {why}"
        );
    } else {
        tracing::error!("the OPA policy cannot be used, so requests get no decision: {why}");
    }
}

/// The headers and the body of a result are left out, because a module may copy credentials into
/// them.
fn log(question: &Question, outcome: &Result<Decision, EvaluationError>, shadow: bool) {
    let decision = outcome.as_ref().ok();
    let error = outcome.as_ref().err().map(EvaluationError::to_string);
    let allowed = decision.is_some_and(|decision| decision.allowed);
    let package = decision.and_then(|decision| decision.package.as_deref());
    tracing::info!(
        allowed,
        shadow,
        package,
        error,
        input = %question.masked(),
        "OPA decision"
    );
}
