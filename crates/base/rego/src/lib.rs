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
#[cfg(all(test, feature = "evaluator"))]
mod tests;

pub use decision::Decision;
pub use error::{DocumentError, EvaluationError, ResultError};
#[cfg(feature = "evaluator")]
pub use evaluator::Program;
pub use input::{Input, Peer, Request};
pub use limits::{IsolationError, MAX_MEMORY, MAX_TIME, Metered, STACK_BYTES, isolated};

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
    /// Adds the name of the module at fault.
    fn locate(self, modules: &[Module]) -> DocumentError {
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
pub fn compile(document: &Document, shadow: bool) -> Result<Option<Program>, DocumentError> {
    let (error, is_asked) = match shadow {
        true => (
            &document.shadow_error,
            document
                .modules
                .iter()
                .any(|module| module.shadow && module.decides),
        ),
        false => (&document.error, !document.only_observes),
    };
    if let Some(error) = error.as_ref().filter(|_| shadow || is_asked) {
        return Err(DocumentError::Unavailable {
            reason: error.clone(),
        });
    }
    let takes_part = |module: &&Module| module.shadow == shadow || (shadow && !module.decides);
    let modules: Vec<Module> = document
        .modules
        .iter()
        .filter(takes_part)
        .cloned()
        .collect();
    is_asked
        .then(|| Program::new(&modules, OtherPackages::Missing).map_err(|e| e.locate(&modules)))
        .transpose()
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
