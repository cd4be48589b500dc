//! The statuses of objects, and their conditions. Only the fields that a plan compares or keeps are
//! read back.

use crate::{CONTROLLER, Object};
use ikada_k8s_resources::lenient;
use ikada_model::Timestamp;
use k8s_openapi::api::core::v1::LoadBalancerStatus;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The longest message of a condition, in bytes.
const MAX_MESSAGE: usize = 1024;
/// The CRDs allow this many conditions in a list.
const MAX_CONDITIONS: usize = 8;
/// This condition is present while a part of the spec has no effect.
const PARTLY_IGNORED: &str = "ikada.io/PartlyIgnored";
/// The conditions that are absent unless they are true. Any other that a plan does not set belongs
/// to another controller.
const OPTIONAL: [&str; 4] = [
    PARTLY_IGNORED,
    "PartiallyInvalid",
    "OverlappingTLSConfig",
    "InsecureFrontendValidationMode",
];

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
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attached_listener_sets: Option<usize>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ListenerSetStatus {
    #[serde(deserialize_with = "lenient::items")]
    pub conditions: Vec<Condition>,
    #[serde(deserialize_with = "lenient::items")]
    pub listeners: Vec<ListenerStatus>,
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
pub(crate) struct InstanceStatus {
    #[serde(deserialize_with = "lenient::items")]
    pub conditions: Vec<Condition>,
    #[serde(skip_deserializing)]
    pub load_balancer: LoadBalancerStatus,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Condition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
    reason: String,
    message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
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

    /// Reports the object's unsupported fields, and the other parts of it that have no effect.
    pub(crate) fn ignored(&mut self, object: &Object, others: &[String]) {
        let fields = object.unsupported.iter();
        let fields = fields.map(|field| format!("{field} is not supported"));
        let all: Vec<String> = fields.chain(others.iter().cloned()).collect();
        if !all.is_empty() {
            self.add(PARTLY_IGNORED, true, "NoEffect", &all.join("; "));
        }
    }

    /// Returns the conditions, with those of other controllers as they were.
    pub(crate) fn into_vec(mut self) -> Vec<Condition> {
        let before = self.before;
        for stored in before {
            let is_own = OPTIONAL.contains(&stored.kind.as_str())
                || self.all.iter().any(|own| own.kind == stored.kind);
            if !is_own && self.all.len() < MAX_CONDITIONS {
                self.all.push(stored.clone());
            }
        }
        // Two controllers that each put their own conditions first would write for ever.
        self.all.sort_by_key(|condition| {
            let position = before
                .iter()
                .position(|stored| stored.kind == condition.kind);
            position.unwrap_or(usize::MAX)
        });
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

/// Any status of Gateway API, or one entry of it.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Entry {
    controller_name: Option<String>,
    #[serde(rename = "parentRef", alias = "ancestorRef")]
    reference: Value,
    #[serde(deserialize_with = "lenient::items")]
    conditions: Vec<Condition>,
    #[serde(rename = "listeners", alias = "parents", alias = "ancestors")]
    entries: Vec<Entry>,
}

impl Entry {
    fn is_ours(&self) -> bool {
        self.controller_name.as_deref() == Some(CONTROLLER)
    }

    fn problem(&self) -> Option<String> {
        if self.controller_name.is_some() && !self.is_ours() {
            return None;
        }
        let is_problem = |condition: &&Condition| match condition.kind.as_str() {
            "Accepted" | "ResolvedRefs" => condition.status == "False",
            "Programmed" => matches!(condition.reason.as_str(), "Invalid" | "AddressNotUsable"),
            kind => kind == PARTLY_IGNORED || kind == "PartiallyInvalid",
        };
        self.entries.iter().find_map(Entry::problem).or_else(|| {
            let found = self.conditions.iter().find(is_problem)?;
            Some(format!("{} ({})", found.message, found.reason))
        })
    }
}

/// Returns the first problem that this controller reports in a status.
pub(crate) fn problem(status: &Value) -> Option<String> {
    lenient::read::<Entry>(status).problem()
}

/// Whether the stored status accepts and resolves the route's current generation for a parent.
pub(crate) fn is_route_in_force(route: &Object, parent_ref: &Value) -> bool {
    let mut entries = lenient::read::<Entry>(&route.status).entries.into_iter();
    let Some(entry) = entries.find(|it| it.is_ours() && it.reference == *parent_ref) else {
        return false;
    };
    ["Accepted", "ResolvedRefs"].into_iter().all(|kind| {
        entry.conditions.iter().any(|condition| {
            condition.kind == kind
                && condition.status == "True"
                && condition.observed_generation == route.metadata.generation
        })
    })
}

/// A status that has one entry for each controller and Gateway.
pub(crate) struct SharedStatus {
    list: &'static str,
    reference: &'static str,
    max_entries: usize,
}

impl SharedStatus {
    pub(crate) const OF_ROUTE: Self = SharedStatus {
        list: "parents",
        reference: "parentRef",
        max_entries: 32,
    };
    pub(crate) const OF_POLICY: Self = SharedStatus {
        list: "ancestors",
        reference: "ancestorRef",
        max_entries: 16,
    };

    /// Returns the status with the entries of other controllers, and one for each of `own`.
    pub(crate) fn merged<T>(
        &self,
        object: &Object,
        now: Timestamp,
        own: impl IntoIterator<Item = (Value, T)>,
        describe: impl Fn(T, &mut Conditions<'_>),
    ) -> Value {
        let stored = object.status[self.list].as_array();
        let stored = stored.map(Vec::as_slice).unwrap_or_default();
        let before: Vec<Entry> = stored.iter().map(lenient::read).collect();
        let foreign = (0..stored.len()).filter(|&at| !before[at].is_ours());
        let mut entries: Vec<_> = foreign.map(|at| (at, stored[at].clone())).collect();
        for (reference, item) in own {
            let at = before
                .iter()
                .position(|entry| entry.is_ours() && entry.reference == reference);
            let earlier = at.map(|at| before[at].conditions.as_slice());
            let mut conditions = Conditions::of(object, earlier.unwrap_or_default(), now);
            describe(item, &mut conditions);
            let entry = json!({
                self.reference: reference,
                "controllerName": CONTROLLER,
                "conditions": conditions.into_vec(),
            });
            entries.push((at.unwrap_or(usize::MAX), entry));
        }
        // The stored order stays, as that of conditions does.
        entries.sort_by_key(|(at, _)| *at);
        entries.truncate(self.max_entries);
        let entries: Vec<Value> = entries.into_iter().map(|(_, entry)| entry).collect();
        json!({self.list: entries})
    }
}
