//! The conditions in the status of an object.

use ikada_model::{Timestamp, checks::list};
use serde_json::{Value, json};

/// The longest message of a condition, in bytes.
const MAX_MESSAGE: usize = 1024;

/// Why a condition is not as it should be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Problem {
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

impl Problem {
    pub(crate) fn new(reason: &'static str, message: impl Into<String>) -> Problem {
        Problem {
            reason,
            message: message.into(),
        }
    }
}

/// The conditions of one status. Each keeps its time while it stays true or false.
pub(crate) struct Conditions<'a> {
    generation: &'a Value,
    before: &'a [Value],
    now: Timestamp,
    all: Vec<Value>,
}

impl<'a> Conditions<'a> {
    /// `status` is the part of `object` that has the earlier conditions.
    pub(crate) fn of(object: &'a Value, status: &'a Value, now: Timestamp) -> Self {
        Conditions {
            generation: &object["metadata"]["generation"],
            before: list(status, "conditions"),
            now,
            all: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, kind: &str, is_true: bool, reason: &str, message: &str) {
        let status = if is_true { "True" } else { "False" };
        let unchanged = self
            .before
            .iter()
            .find(|condition| condition["type"] == kind && condition["status"] == status);
        let now = || {
            Timestamp(self.now.0 - self.now.0 % 1_000_000_000)
                .to_string()
                .into()
        };
        let time = unchanged.map_or_else(now, |condition| condition["lastTransitionTime"].clone());
        let message = &message[..message.floor_char_boundary(MAX_MESSAGE)];
        self.all.push(json!({
            "type": kind,
            "status": status,
            "reason": reason,
            "message": message,
            "observedGeneration": self.generation,
            "lastTransitionTime": time,
        }));
    }

    /// Adds a condition that is true unless there is a problem.
    pub(crate) fn unless(&mut self, kind: &str, problem: Option<&Problem>) {
        match problem {
            Some(problem) => self.add(kind, false, problem.reason, &problem.message),
            None => self.add(kind, true, kind, ""),
        }
    }

    pub(crate) fn into_value(self) -> Value {
        self.all.into()
    }
}

/// Whether a merge patch with `wanted` would change nothing. An empty list counts as absent.
pub(crate) fn is_same(wanted: &Value, stored: &Value) -> bool {
    match (wanted, stored) {
        (Value::Array(wanted), Value::Null) => wanted.is_empty(),
        (Value::Object(wanted), _) => wanted
            .iter()
            .all(|(field, value)| is_same(value, &stored[field])),
        (Value::Array(wanted), Value::Array(stored)) => {
            wanted.len() == stored.len() && wanted.iter().zip(stored).all(|(a, b)| is_same(a, b))
        }
        _ => wanted == stored,
    }
}
