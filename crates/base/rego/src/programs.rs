//! Asks all programs of a proxy. They share no data, so the modules of one cannot read, extend or
//! break those of another. Nothing here depends on the evaluator.

use crate::{
    Decision, DocumentError, EvaluationError, Input, MAX_TIME, OtherPackages, Program, ResultError,
};
use ikada_model::kinds::mesh_opa::{Document, Group, MAX_MODULES, Module};
use std::{collections::BTreeSet, sync::Arc, time::Instant};

/// The program of one [`Group`].
#[derive(Clone)]
struct Part {
    program: Program,
    policies: Arc<[String]>,
    modules: Arc<[Module]>,
}

impl Part {
    fn compile(document: &Document, group: &Group) -> Result<Part, DocumentError> {
        let unavailable = |reason: &str| DocumentError::Unavailable {
            reason: reason.to_owned(),
        };
        if let Some(error) = &group.error {
            return Err(unavailable(error));
        }
        let modules = document
            .modules_of(group)
            .ok_or_else(|| unavailable("the document lacks a module that it refers to"))?;
        let program = Program::new(&modules, OtherPackages::Missing)
            .map_err(|error| error.locate(&modules))?;
        Ok(Part {
            program,
            policies: group.policies.as_slice().into(),
            modules: modules.into(),
        })
    }

    fn decide(&mut self, input: &Input) -> Result<Decision, EvaluationError> {
        let mut outcome = self.program.decide(input);
        // The field can be the name of a header, which a module computes.
        if let Err(EvaluationError::InvalidResult {
            cause: ResultError::NotText { field },
            ..
        }) = &mut outcome
            && self.modules.iter().any(|module| module.secret.is_some())
        {
            "each value".clone_into(field);
        }
        outcome
    }
}

/// The programs that a proxy enforces, or those in shadow mode. Each thread needs its own clone.
#[derive(Clone, Default)]
pub struct Programs {
    parts: Vec<Part>,
    /// Why a group has no program.
    error: Option<DocumentError>,
    /// Other policies have taken the room of a group, which must not switch it off.
    lacks_room: bool,
}

impl Programs {
    /// Compiles each group that can be compiled. It is `None` if there is nothing to ask.
    pub fn of(document: &Document, shadow: bool) -> Option<Programs> {
        let groups = document.groups_of(shadow);
        let mut all = Programs::default();
        for group in &groups {
            all.lacks_room |= group.lacks_room;
            match Part::compile(document, group) {
                Ok(part) => all.parts.push(part),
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
            is_updated || self.parts.iter().any(|new| new.modules == old.modules)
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
    pub fn decide(&mut self, input: &Input) -> Result<Decision, EvaluationError> {
        if self.lacks_room {
            return Ok(Decision::denial(403));
        }
        let start = Instant::now();
        let mut all = Decision {
            allowed: true,
            ..Decision::denial(403)
        };
        let mut failure = self.error.as_ref().map(|_| EvaluationError::NotCompiled);
        for part in &mut self.parts {
            // One program that uses all its time leaves the next one its own.
            if start.elapsed() > 2 * MAX_TIME {
                return Err(EvaluationError::Timeout);
            }
            match part.decide(input) {
                Ok(decision) if decision.allowed => all.add_weaker(decision),
                Ok(denial) => return Ok(denial),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        failure.map_or(Ok(all), Err)
    }
}
