//! Zone.

use super::KindSpec;
use crate::{ident, kind::Kind, protobuf::Proto};
use serde::Deserialize;

/// A Zone is a zone that the global control plane knows.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.system.v1alpha1.Zone")]
pub struct Zone {
    /// Whether other zones send traffic to it. The default is true.
    #[proto(1)]
    pub enabled: Option<bool>,
}

pub static KIND: KindSpec = KindSpec {
    warnings: |ctx, _| {
        ident::dns1035_warning(Kind::Zone, ctx.display_name())
            .into_iter()
            .collect()
    },
    ..KindSpec::message::<Zone>(Kind::Zone)
};
