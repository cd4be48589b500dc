//! The statuses of objects, and their conditions. Only the fields that a plan compares or keeps are
//! read back.

use crate::Object;
use ikada_k8s_resources::lenient;
use ikada_model::Timestamp;
use k8s_openapi::api::core::v1::LoadBalancerStatus;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The longest message of a condition, in bytes.
const MAX_MESSAGE: usize = 1024;

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ClassStatus {
    #[serde(deserialize_with = "lenient::items")]
    pub conditions: Vec<Condition>,
    /// The items are strings or objects, depending on the version of Gateway API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub supported_features: Option<Value>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct GatewayStatus {
    #[serde(deserialize_with = "lenient::items")]
    pub conditions: Vec<Condition>,
    #[serde(deserialize_with = "lenient::items")]
    pub listeners: Vec<ListenerStatus>,
    #[serde(skip_deserializing)]
    pub addresses: Vec<Address>,
}

#[derive(Serialize)]
#[serde(tag = "type", content = "value")]
pub(crate) enum Address {
    #[serde(rename = "IPAddress")]
    Ip(String),
    Hostname(String),
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ListenerStatus {
    pub name: String,
    #[serde(deserialize_with = "lenient::items")]
    pub conditions: Vec<Condition>,
    #[serde(skip_deserializing)]
    pub supported_kinds: Vec<SupportedKind>,
    #[serde(skip_deserializing)]
    pub attached_routes: usize,
}

#[derive(Serialize)]
pub(crate) struct SupportedKind {
    pub group: &'static str,
    pub kind: &'static str,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RouteStatus {
    /// Each item is a [`ParentStatus`]. Those of other controllers are written back as they are.
    pub parents: Vec<Value>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ParentStatus {
    pub parent_ref: Value,
    #[serde(deserialize_with = "lenient::field")]
    pub controller_name: String,
    #[serde(deserialize_with = "lenient::items")]
    pub conditions: Vec<Condition>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct InstanceStatus {
    #[serde(deserialize_with = "lenient::items")]
    pub conditions: Vec<Condition>,
    #[serde(skip_deserializing)]
    pub load_balancer: LoadBalancerStatus,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Condition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
    reason: String,
    message: String,
    observed_generation: Option<i64>,
    /// The time stays a string, so that an unchanged condition equals the stored one.
    last_transition_time: Option<String>,
}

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
    generation: Option<i64>,
    before: &'a [Condition],
    now: Timestamp,
    all: Vec<Condition>,
}

impl<'a> Conditions<'a> {
    /// Starts an empty list that replaces the conditions `before` in the status of `object`.
    pub(crate) fn of(object: &Object, before: &'a [Condition], now: Timestamp) -> Self {
        Conditions {
            generation: object.metadata.generation,
            before,
            now,
            all: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, kind: &str, is_true: bool, reason: &str, message: &str) {
        let status = if is_true { "True" } else { "False" };
        let unchanged = self
            .before
            .iter()
            .find(|condition| condition.kind == kind && condition.status == status);
        let last_transition_time = match unchanged {
            Some(condition) => condition.last_transition_time.clone(),
            None => Some(Timestamp(self.now.0 - self.now.0 % 1_000_000_000).to_string()),
        };
        self.all.push(Condition {
            kind: kind.to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message: message[..message.floor_char_boundary(MAX_MESSAGE)].to_owned(),
            observed_generation: self.generation,
            last_transition_time,
        });
    }

    /// Adds a condition that is true unless there is a problem.
    pub(crate) fn unless(&mut self, kind: &str, problem: Option<&Problem>) {
        match problem {
            Some(problem) => self.add(kind, false, problem.reason, &problem.message),
            None => self.add(kind, true, kind, ""),
        }
    }

    pub(crate) fn into_vec(self) -> Vec<Condition> {
        self.all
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
