//! Compiles the Rego modules of OPA policies, and evaluates them for HTTP requests as OPA's Envoy
//! plugin does.
//!
//! A [`Program`] turns the [`Input`] of a [`Request`] into a [`Decision`]. Nothing can stop it, so
//! it runs only in a worker: a child process whose time and memory the kernel limits. A proxy keeps
//! workers in its [`Programs`]. All others call [`compile`], [`check`] or [`decide`].

mod decision;
mod error;
#[cfg(feature = "evaluator")]
mod evaluator;
mod input;
mod limits;
mod programs;
mod runner;
#[cfg(all(test, feature = "evaluator"))]
mod tests;
mod trial;
mod worker;

pub use decision::Decision;
pub use error::{DocumentError, EvaluationError, ResultError, WorkerError};
#[cfg(feature = "evaluator")]
pub use evaluator::{Fault, Program, Rules};
pub use input::{Input, Malformed, Peer, Request};
pub use limits::{MAX_MEMORY, MAX_TIME, STACK_BYTES};
pub use programs::Programs;
pub use trial::{check, compile, decide};
pub use worker::{Question, Suspension, suspend_workers};

use ikada_model::kinds::mesh_opa::{Module, package_of};
use serde::{Deserialize, Serialize};

/// Whether this build can compile modules.
pub const HAS_EVALUATOR: bool = cfg!(feature = "evaluator");

/// The name of a worker in the list of processes.
pub const WORKER_NAME: &str = "ikada-rego";

/// Why modules do not compile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct CompileError {
    /// The position of the module at fault, if it is known.
    pub module: Option<usize>,
    /// The line and the reason. It quotes no line, because a module may come from a Secret.
    pub message: String,
}

impl CompileError {
    /// Adds the name of the module at fault. A reason may name any rule or variable of the program,
    /// and the writers of other policies see it. It is therefore left out beside a Secret.
    fn locate(mut self, modules: &[Module]) -> DocumentError {
        if modules.iter().any(|module| module.secret.is_some()) {
            "it does not compile; apply its policy again to see why".clone_into(&mut self.message);
        }
        match self.module.and_then(|at| modules.get(at)) {
            Some(module) => DocumentError::Module {
                name: name_of(module),
                cause: self,
            },
            None => DocumentError::Compile(self),
        }
    }
}

fn name_of(module: &Module) -> String {
    match &module.secret {
        Some(secret) => format!("the Secret {:?}", secret.name),
        None => format!(
            "the module with the package {:.100}",
            package_of(&module.text).unwrap_or("?")
        ),
    }
}

/// What a call of a function in a package that is not among the modules means.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum OtherPackages {
    /// It is an error.
    Missing,
    /// Another policy may have the package.
    Assumed,
}

/// Compiled modules. This build has none.
#[cfg(not(feature = "evaluator"))]
#[derive(Clone)]
pub struct Program(std::convert::Infallible);

#[cfg(not(feature = "evaluator"))]
#[allow(missing_docs)]
impl Program {
    pub fn new(_: &[Module], _: OtherPackages) -> Result<Program, CompileError> {
        Err(CompileError {
            module: None,
            message: "this program was built without the cargo feature opa, so it cannot compile \
                      Rego"
                .to_owned(),
        })
    }

    pub fn lacking_allow(&self) -> Vec<&str> {
        match self.0 {}
    }

    pub fn decide(&mut self, _: &Input) -> Result<Decision, EvaluationError> {
        match self.0 {}
    }
}
