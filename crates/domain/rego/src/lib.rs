//! The requests, decisions and errors of Rego evaluation.
//!
//! Nothing can stop an evaluation, so it runs only in a [`RegoSandbox`]. [`compile`], [`check`] and
//! [`decide`] use the one that `ikada-rego-evaluator` installs in each program that links it. In
//! any other program no module compiles.

mod decision;
mod error;
mod limits;
mod request;
mod sandbox;

pub use decision::Decision;
pub use error::{DocumentError, EvaluationError, ResultError, WorkerError};
pub use limits::{MAX_MEMORY, MAX_TIME, MAX_WAIT, STACK_BYTES};
pub use request::{Peer, Request};
pub use sandbox::{RegoSandbox, check, check_for, compile, decide, has_evaluator, install};

use ikada_model::kinds::mesh_opa::{Document, Group, Module, package_of};
use serde::{Deserialize, Serialize};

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

/// What is suspicious about modules that compile.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompileWarnings {
    /// The deciding packages that deny every request, because they have no rule `allow`.
    pub lacking_allow: Vec<String>,
    pub undefined: Vec<UndefinedReference>,
}

/// A reference into `data` that a decision depends on, and that no module of its program defines.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UndefinedReference {
    /// The position of the module.
    pub module: usize,
    pub line: u32,
    /// It is written as in Rego, such as `data.lists.closed`.
    pub path: String,
}

impl UndefinedReference {
    /// Says where it is. The path is left out for a module in a Secret.
    pub fn describe(&self, modules: &[Module]) -> String {
        let Some(module) = modules.get(self.module) else {
            return self.path.clone();
        };
        let path = match module.secret {
            Some(_) => "a document in data",
            None => &self.path,
        };
        format!("{}, line {}, refers to {path}", name_of(module), self.line)
    }
}

impl CompileError {
    /// The error of every compilation in a program that has no evaluator.
    pub fn no_evaluator() -> CompileError {
        CompileError {
            module: None,
            message: "this program was built without the cargo feature opa, so it cannot compile \
                      Rego"
                .to_owned(),
        }
    }

    /// Adds the name of the module at fault. A reason may name any rule or variable of the program,
    /// and the writers of other policies see it. It is therefore left out beside a Secret.
    pub fn locate(mut self, modules: &[Module]) -> DocumentError {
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

/// How an error names a module.
pub fn name_of(module: &Module) -> String {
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

/// What is compiled for a group.
pub fn modules_of(document: &Document, group: &Group) -> Result<Vec<Module>, DocumentError> {
    let unavailable = |reason: &str| DocumentError::Unavailable {
        reason: reason.to_owned(),
    };
    if let Some(error) = &group.error {
        return Err(unavailable(error));
    }
    document
        .modules_of(group)
        .ok_or_else(|| unavailable("the document lacks a module that it refers to"))
}
