//! Config: state of the control plane itself.

use super::KindSpec;
use crate::{kind::Kind, protobuf::Proto};
use serde::Deserialize;

/// A Config holds internal state of the control plane.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.system.v1alpha1.Config")]
pub struct Config {
    /// The state, usually as JSON.
    #[proto(1)]
    pub config: String,
}

pub static KIND: KindSpec = KindSpec::message::<Config>(Kind::Config);
