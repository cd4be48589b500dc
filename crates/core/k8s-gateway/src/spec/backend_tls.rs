//! The spec of a BackendTLSPolicy.

use super::{ObjectRef, Parsed};
use serde::Deserialize;

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PolicySpec {
    pub target_refs: Vec<TargetRef>,
    /// A malformed policy keeps its targets, so that they get no plain text.
    pub validation: Parsed<Validation>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct TargetRef {
    #[serde(flatten)]
    pub target: ObjectRef,
    /// The name of one port. The default is all ports.
    pub section_name: Option<String>,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Validation {
    pub ca_certificate_refs: Vec<ObjectRef>,
    #[serde(rename = "wellKnownCACertificates")]
    pub well_known_ca_certificates: String,
    pub hostname: String,
    pub subject_alt_names: Vec<SubjectAltName>,
}

#[derive(PartialEq, Deserialize)]
#[serde(tag = "type")]
pub(crate) enum SubjectAltName {
    Hostname {
        hostname: String,
    },
    #[serde(rename = "URI")]
    Uri {
        uri: String,
    },
}
