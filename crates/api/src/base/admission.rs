//! Calls into admission, and Kuma's answers to its verdicts.

use crate::base::{
    error::{ApiError, Parameter, title},
    state::ApiState,
};
use http::StatusCode;
use ikada_admission::{AdmissionError, Context, Settings, Warning};
use ikada_model::{Kind, Resource, Violation, now};
use ikada_world::{MemberCapabilities, World};

/// What admission needs to know about this control plane, besides a world.
pub struct Admission {
    pub settings: Settings,
    members: MemberCapabilities,
}

impl Admission {
    pub fn of(state: &ApiState) -> Self {
        Admission { settings: state.options.admission(), members: state.replicator.member_capabilities() }
    }

    pub fn context<'a>(&'a self, world: &'a World) -> Context<'a> {
        Context { settings: &self.settings, members: &self.members, world, now: now() }
    }
}

pub fn parameters(violations: impl IntoIterator<Item = Violation>) -> Vec<Parameter> {
    violations.into_iter().map(|v| Parameter::new(v.field, v.message)).collect()
}

/// The title of the errors of a PUT.
pub fn put_title(current: Option<&Resource>) -> &'static str {
    if current.is_some() { title::UPDATE } else { title::CREATE }
}

/// Kuma's answer to a write that is not admitted.
pub fn rejected(title: &str, error: AdmissionError) -> ApiError {
    match error {
        AdmissionError::Metadata(v) => ApiError::invalid(title::PROCESS, parameters(v)),
        AdmissionError::Invalid(v) => ApiError::invalid(title, parameters(v)),
        AdmissionError::Immutable(v) => ApiError::invalid(title::IMMUTABLE, parameters(v)),
        AdmissionError::Workload(_) | AdmissionError::Malformed(_) | AdmissionError::HiddenKey => ApiError::bad_request(error.to_string()),
        // Kuma answers 500 here.
        AdmissionError::Membership(detail) => ApiError::new(StatusCode::BAD_REQUEST, title, detail),
        AdmissionError::Failed(e) => ApiError::internal(title, e),
        AdmissionError::Busy => ApiError::new(StatusCode::SERVICE_UNAVAILABLE, title, error.to_string()),
    }
}

/// The texts of warnings: first those for the body of an answer, then those for its header.
pub fn warning_texts(kind: Kind, warnings: Vec<Warning>) -> [Vec<String>; 2] {
    let (body, header): (Vec<_>, Vec<_>) = warnings.into_iter().partition(|warning| warning.kind.is_in_body());
    [body, header].map(|all| all.into_iter().map(|warning| warning.into_answer(kind)).collect())
}
