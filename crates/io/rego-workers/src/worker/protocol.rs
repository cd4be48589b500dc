//! What a parent and a worker say to each other: a line of JSON for each message. Both are the same
//! file, so the messages need no version.

use crate::limits::Limits;
use ikada_model::kinds::mesh_opa::Module;
use ikada_rego::{
    CompileError, CompileWarnings, Decision, EvaluationError, OtherPackages, Request,
};
use serde::{Deserialize, Serialize};
use std::{borrow::Cow, sync::Arc};

/// A process with this environment variable is a worker.
pub(super) const MARKER: &str = "IKADA_REGO_WORKER";

#[derive(Serialize, Deserialize)]
pub(super) enum Order<'a> {
    /// Replaces the worker's program. `limits` are those of its evaluations.
    Compile {
        modules: Cow<'a, [Module]>,
        others: OtherPackages,
        limits: Limits,
    },
    /// The body follows the line.
    Decide {
        request: Box<Cow<'a, Request>>,
        body_bytes: usize,
    },
}

#[derive(Serialize, Deserialize)]
pub(super) struct Reply<T> {
    pub outcome: T,
    /// The bytes that the worker has mapped since its start.
    pub size: usize,
}

pub(super) type Compiled = Result<CompileWarnings, CompileError>;
/// It comes before [`Decided`] unless the request is small.
pub(super) type Parsed = ();
pub(super) type Decided = Result<Decision, EvaluationError>;

pub(super) fn line(message: &impl Serialize) -> Vec<u8> {
    // Only a map whose keys are no strings fails. The other side then rejects the empty line.
    let mut line = serde_json::to_vec(message).unwrap_or_default();
    line.push(b'\n');
    line
}

/// A request that is ready to be sent to workers. Its body has not been parsed.
#[derive(Clone)]
pub struct Question {
    pub(super) order: Arc<Vec<u8>>,
    /// It has only the first byte of the body.
    head: Arc<Request>,
}

impl From<Request> for Question {
    fn from(mut request: Request) -> Question {
        let body = std::mem::take(&mut request.body);
        let mut order = line(&Order::Decide {
            request: Box::new(Cow::Borrowed(&request)),
            body_bytes: body.len(),
        });
        order.extend_from_slice(&body);
        request.body.extend(body.first());
        Question {
            order: Arc::new(order),
            head: Arc::new(request),
        }
    }
}

impl Question {
    /// About the bytes that it takes.
    pub fn size(&self) -> usize {
        self.order.len()
    }

    /// The attributes for a decision log, as [`Request::masked`] has them.
    pub fn masked(&self) -> serde_json::Value {
        Request::clone(&self.head).masked()
    }
}
