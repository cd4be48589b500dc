//! Asks all programs of a proxy. They share no data and no process, so the modules of one cannot
//! read, extend or break those of another. Nothing here depends on the evaluator.

use crate::{Question, runner::Runner, worker::CompileFailure};
use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use ikada_model::kinds::mesh_opa::{Document, Group, MAX_MODULES, Module};
use ikada_rego::{Decision, DocumentError, EvaluationError, ResultError, modules_of};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep_until};

/// Programs are asked in order for this long, and the remaining ones then at once. Otherwise a slow
/// program would keep a denial from arriving in time, and `onAgentFailure` may allow the request.
const TIME_IN_ORDER: Duration = Duration::from_millis(100);

type Outcome = Result<Decision, EvaluationError>;

pub(crate) fn document_error(failure: CompileFailure, modules: &[Module]) -> DocumentError {
    match failure {
        CompileFailure::Modules(error) => error.locate(modules),
        CompileFailure::Worker(error) => DocumentError::Worker(error),
    }
}

/// Removes from an error what a module in a Secret has computed.
pub(crate) fn without_secrets(mut outcome: Outcome, modules: &[Module]) -> Outcome {
    // The field can be the name of a header.
    if let Err(EvaluationError::InvalidResult {
        cause: ResultError::NotText { field },
        ..
    }) = &mut outcome
        && modules.iter().any(|module| module.secret.is_some())
    {
        "each value".clone_into(field);
    }
    outcome
}

/// Combines what the programs say, from the weakest policy to the strongest. A denial counts even
/// beside a failure.
pub(crate) fn combine(outcomes: impl IntoIterator<Item = Outcome>) -> Outcome {
    let mut all = Decision {
        allowed: true,
        ..Decision::denial(403)
    };
    let mut failure = None;
    for outcome in outcomes {
        match outcome {
            Ok(decision) if decision.allowed => all.add_weaker(decision),
            Ok(denial) => return Ok(denial),
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    failure.map_or(Ok(all), Err)
}

pub(crate) fn is_denial(outcome: &Outcome) -> bool {
    outcome.as_ref().is_ok_and(|decision| !decision.allowed)
}

/// The program of one [`Group`].
#[derive(Clone)]
struct Part {
    runner: Runner,
    policies: Arc<[String]>,
}

impl Part {
    async fn compile(
        document: &Document,
        group: &Group,
        previous: &[Part],
    ) -> Result<Part, DocumentError> {
        let modules = modules_of(document, group)?;
        let mut known = previous.iter().map(|part| &part.runner);
        let runner = match known.find(|runner| runner.modules() == modules) {
            Some(runner) => runner.clone(),
            None => Runner::compile(&modules, group.shadow)
                .await
                .map_err(|failure| document_error(failure, &modules))?,
        };
        Ok(Part {
            runner,
            policies: group.policies.as_slice().into(),
        })
    }

    async fn decide(&self, question: &Question) -> Outcome {
        without_secrets(self.runner.decide(question).await, self.runner.modules())
    }
}

/// The programs that a proxy enforces, or those in shadow mode, each in its own workers.
#[derive(Clone, Default)]
pub struct Programs {
    parts: Vec<Part>,
    /// Why a group has no program.
    error: Option<DocumentError>,
    /// Other policies have taken the room of a group, which must not switch it off.
    lacks_room: bool,
}

impl Programs {
    /// Compiles each group that can be compiled, unless `previous` of the same mode has its
    /// program. It is `None` if there is nothing to ask.
    pub async fn of(
        document: &Document,
        shadow: bool,
        previous: Option<&Programs>,
    ) -> Option<Programs> {
        let groups = document.groups_of(shadow);
        let known = previous.map_or(&[][..], |previous| &previous.parts);
        let compile = |at: usize| Part::compile(document, &groups[at], known);
        let mut all = Programs {
            lacks_room: groups.iter().any(|group| group.lacks_room),
            ..Programs::default()
        };
        for part in join_all((0..groups.len()).map(compile)).await {
            match part {
                Ok(part) => all.parts.push(part),
                // It is the one error after which another attempt is worthwhile.
                Err(error @ DocumentError::Worker(_)) => all.error = Some(error),
                Err(error) => all.error = all.error.or(Some(error)),
            }
        }
        (!groups.is_empty()).then_some(all)
    }

    /// Why a program is missing. No request is allowed then.
    pub fn error(&self) -> Option<&DocumentError> {
        self.error.as_ref()
    }

    /// Replaces the missing programs by those of `previous` that have no successor. The others are
    /// current, so one team's mistake does not hold back another's change.
    pub fn fall_back_to(&mut self, previous: &Programs) {
        if self.error.is_none() {
            return;
        }
        let current: BTreeSet<&String> = self
            .parts
            .iter()
            .flat_map(|part| part.policies.iter())
            .collect();
        let has_successor = |old: &Part| {
            let is_updated =
                !old.policies.is_empty() && old.policies.iter().all(|name| current.contains(name));
            let is_same = |new: &Part| new.runner.modules() == old.runner.modules();
            is_updated || self.parts.iter().any(is_same)
        };
        let kept = Vec::from_iter(previous.parts.iter().filter(|old| !has_successor(old)));
        if kept.len() > MAX_MODULES {
            return;
        }
        self.parts.extend(kept.into_iter().cloned());
        if previous.error.is_none() && !self.lacks_room {
            self.error = None;
        }
    }

    /// Asks each program. A request passes if all allow it.
    ///
    /// # Errors
    /// No program has denied the request, and one is missing or has failed.
    pub async fn decide(&self, question: &Question) -> Result<Decision, EvaluationError> {
        if self.lacks_room {
            return Ok(Decision::denial(403));
        }
        let end_of_order = Instant::now() + TIME_IN_ORDER;
        let ask = |at: usize| async move { (at, self.parts[at].decide(question).await) };
        let mut waiting = (0..self.parts.len()).map(ask);
        let mut running = FuturesUnordered::from_iter(waiting.next());
        let mut outcomes = BTreeMap::new();
        while !running.is_empty() {
            tokio::select! {
                biased;
                Some((at, outcome)) = running.next() => {
                    if is_denial(&outcome) {
                        return outcome;
                    }
                    outcomes.insert(at, outcome);
                    running.extend(waiting.next());
                }
                () = sleep_until(end_of_order), if waiting.len() > 0 => {
                    running.extend(&mut waiting);
                }
            }
        }
        let missing = self.error.iter().map(|_| Err(EvaluationError::NotCompiled));
        combine(missing.chain(outcomes.into_values()))
    }
}
