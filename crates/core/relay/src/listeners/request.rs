//! A request on its way from the stage to the relay's state.

use crate::wire::Request;
use std::collections::BTreeSet;

/// Which resources of a response a NACK is about.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Blame {
    /// Envoy has written the error, and names them only in its text.
    #[default]
    InMessage,
    /// The relay has written the error. The set is empty if that is about no single resource.
    Named(BTreeSet<String>),
}

/// Whether a text of Envoy has a name, and not as a part of a longer one.
fn mentions(message: &str, name: &str) -> bool {
    let is_word = |c: char| c.is_alphanumeric() || matches!(c, '_' | '-' | '.');
    let is_whole = |at: usize| {
        !message[..at].ends_with(is_word)
            && !message[at + name.len()..]
                .trim_start_matches('.')
                .starts_with(is_word)
    };
    message.match_indices(name).any(|(at, _)| is_whole(at))
}

impl Blame {
    /// Whether the NACK with this `message` is about a resource.
    pub fn includes(&self, name: &str, message: &str) -> bool {
        match self {
            Blame::InMessage => mentions(message, name),
            Blame::Named(names) => names.contains(name),
        }
    }

    pub fn add(&mut self, name: &str) {
        match self {
            Blame::InMessage => *self = Blame::Named([name.to_owned()].into()),
            Blame::Named(names) => names.extend([name.to_owned()]),
        }
    }
}

#[derive(Debug, PartialEq)]
pub struct StagedRequest {
    pub request: Request,
    /// It matters only if the request has an error.
    pub blame: Blame,
}

impl From<Request> for StagedRequest {
    /// The request is as Envoy has sent it.
    fn from(request: Request) -> StagedRequest {
        StagedRequest {
            request,
            blame: Blame::InMessage,
        }
    }
}
