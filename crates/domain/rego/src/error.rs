//! Why a document does not compile, or a request gets no decision.

use crate::{MAX_MEMORY, MAX_TIME, MAX_WAIT};
use serde::{Deserialize, Serialize};

/// Why no worker has answered. It says nothing about the modules.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum WorkerError {
    #[error("too many modules are being compiled or evaluated; try again")]
    Busy,
    #[error("cannot run a process for Rego: {reason}")]
    Process { reason: String },
    #[error("the process for Rego has not finished in {MAX_WAIT:?}")]
    Unfinished,
}

impl From<std::io::Error> for WorkerError {
    fn from(error: std::io::Error) -> WorkerError {
        WorkerError::Process {
            reason: error.to_string(),
        }
    }
}

/// Why the modules of a document cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DocumentError {
    #[error("{reason}")]
    Unavailable { reason: String },
    #[error("{name}, {cause}")]
    Module {
        name: String,
        cause: crate::CompileError,
    },
    #[error(transparent)]
    Compile(#[from] crate::CompileError),
    #[error(transparent)]
    Worker(#[from] WorkerError),
}

/// Why a request gets no decision. It contains nothing of the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum EvaluationError {
    #[error("the result of the package {package}: {cause}")]
    InvalidResult { package: String, cause: ResultError },
    #[error("the evaluation needs more than {} MiB", MAX_MEMORY >> 20)]
    OutOfMemory,
    #[error("the evaluation takes longer than {MAX_TIME:?}")]
    Timeout,
    #[error("the evaluation is nested too deeply")]
    TooDeep,
    #[error(transparent)]
    Worker(WorkerError),
    #[error("the modules of a policy do not compile")]
    NotCompiled,
    #[error("{module}, line {line}: {reason}")]
    Rule {
        module: String,
        line: u32,
        reason: String,
    },
    #[error("{reason}")]
    Other { reason: String },
}

/// Why the value of a rule `allow` is not a decision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ResultError {
    #[error("http_status is unknown")]
    UnknownStatus,
    #[error("allow must be true, false, or an object with the boolean allowed")]
    NotADecision,
    #[error("{field:.100} must be text")]
    NotText { field: String },
    #[error("{field} must be an object")]
    NotAnObject { field: String },
    #[error("{field} has a name or a value that HTTP does not allow")]
    InvalidHeader { field: String },
    #[error("it is too large")]
    TooLarge,
    #[error("it is not JSON")]
    NotJson,
}
