//! Calls into admission, and Kuma's answers to its verdicts.

use crate::base::{
    caller::Caller,
    error::{ApiError, Parameter, title},
    state::ApiState,
};
use http::StatusCode;
use ikada_admission::{AdmissionError, Context, Settings, Warning};
use ikada_model::{Kind, Resource, Violation, now};
use ikada_world::{MemberCapabilities, World};
use std::collections::BTreeSet;

/// What admission needs to know about this control plane, besides a world.
pub struct Admission {
    pub settings: Settings,
    members: MemberCapabilities,
}

impl Admission {
    pub fn of(state: &ApiState) -> Self {
        Admission {
            settings: state.options.admission(),
            members: state.replicator.member_capabilities(),
        }
    }

    pub fn context<'a>(&'a self, world: &'a World) -> Context<'a> {
        Context {
            settings: &self.settings,
            members: &self.members,
            world,
            now: now(),
        }
    }
}

pub fn parameters(violations: impl IntoIterator<Item = Violation>) -> Vec<Parameter> {
    violations
        .into_iter()
        .map(|v| Parameter::new(v.field, v.message))
        .collect()
}

/// The title of the errors of a PUT.
pub fn put_title(current: Option<&Resource>) -> &'static str {
    if current.is_some() {
        title::UPDATE
    } else {
        title::CREATE
    }
}

/// Kuma's answer to a write that is not admitted.
pub fn rejected(title: &str, error: AdmissionError) -> ApiError {
    match error {
        AdmissionError::Metadata(v) => ApiError::invalid(title::PROCESS, parameters(v)),
        AdmissionError::Invalid(v) => ApiError::invalid(title, parameters(v)),
        AdmissionError::Immutable(v) => ApiError::invalid(title::IMMUTABLE, parameters(v)),
        AdmissionError::Workload(_) | AdmissionError::Malformed(_) | AdmissionError::HiddenKey => {
            ApiError::bad_request(error.to_string())
        }
        // Kuma answers 500 here.
        AdmissionError::Membership(detail) => {
            ApiError::new(StatusCode::BAD_REQUEST, title, detail.to_string())
        }
        AdmissionError::Failed(e) => ApiError::internal(title, e),
        AdmissionError::Busy => {
            ApiError::new(StatusCode::SERVICE_UNAVAILABLE, title, error.to_string())
        }
    }
}

/// The warnings as this user may see them.
pub fn shown_to(caller: &Caller, warnings: Vec<Warning>) -> Vec<Warning> {
    let sources: BTreeSet<(Kind, String)> = warnings
        .iter()
        .flat_map(|warning| warning.sources.iter().cloned())
        .collect();
    let hidden: Vec<_> = sources
        .into_iter()
        .filter(|(kind, mesh)| {
            !caller.reads_all(*kind, kind.is_mesh_scoped().then_some(mesh.as_str()))
        })
        .collect();
    let reads = |kind: Kind, mesh: &str| {
        !hidden
            .iter()
            .any(|source| source.0 == kind && source.1 == mesh)
    };
    let mut shown: Vec<Warning> = warnings
        .into_iter()
        .filter_map(|warning| warning.shown_to(reads))
        .collect();
    shown.dedup();
    shown
}

/// The texts of a write's warnings for one user.
pub struct WarningTexts {
    /// Those that Kuma has in the body of its answer.
    pub body: Vec<String>,
    /// The others that hold for good.
    pub lasting: Vec<String>,
    /// Those that a later write may resolve.
    pub transient: Vec<String>,
}

impl WarningTexts {
    pub fn of(caller: &Caller, kind: Kind, warnings: Vec<Warning>) -> Self {
        let (body, header): (Vec<_>, Vec<_>) = shown_to(caller, warnings)
            .into_iter()
            .partition(|warning| warning.kind.is_in_body());
        let (transient, lasting): (Vec<_>, Vec<_>) = header
            .into_iter()
            .partition(|warning| warning.kind.is_transient());
        let [body, lasting, transient] = [body, lasting, transient].map(|all| {
            all.into_iter()
                .map(|warning| warning.into_answer(kind))
                .collect()
        });
        WarningTexts {
            body,
            lasting,
            transient,
        }
    }

    pub fn all(self) -> Vec<String> {
        [self.body, self.lasting, self.transient].concat()
    }
}
