//! Compiles the Rego modules of OPA policies, and evaluates them for HTTP requests as OPA's Envoy
//! plugin does.
//!
//! A [`Program`] turns the [`Input`] of a [`Request`] into a [`Decision`]. It needs a thread with
//! [`STACK_BYTES`], which [`isolated`] provides.

mod decision;
mod error;
#[cfg(feature = "evaluator")]
mod evaluator;
mod input;
mod limits;
mod programs;
#[cfg(all(test, feature = "evaluator"))]
mod tests;

pub use decision::Decision;
pub use error::{DocumentError, EvaluationError, ResultError};
#[cfg(feature = "evaluator")]
pub use evaluator::Program;
pub use input::{Input, Peer, Request};
pub use limits::{IsolationError, MAX_MEMORY, MAX_TIME, Metered, STACK_BYTES, isolated};
pub use programs::Programs;

use ikada_model::kinds::mesh_opa::{Document, Module, package_of};

/// Whether this build can compile modules.
pub const HAS_EVALUATOR: bool = cfg!(feature = "evaluator");

/// Why modules do not compile.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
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
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OtherPackages {
    /// It is an error.
    Missing,
    /// Another policy may have the package.
    Assumed,
}

/// Compiles the modules that a proxy enforces, or those in shadow mode with the libraries. It is
/// `None` if there is nothing to ask.
///
/// # Errors
/// The control plane could not provide the modules, or one of them does not compile.
pub fn compile(document: &Document, shadow: bool) -> Result<Option<Programs>, DocumentError> {
    let programs = Programs::of(document, shadow);
    match programs.as_ref().and_then(Programs::error) {
        Some(error) => Err(error.clone()),
        None => Ok(programs),
    }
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
