//! TrafficPermission: who may connect to whom.

use super::{
    KindSpec,
    selectors::{self, Needs, SELECTORS},
};
use crate::{
    kind::Kind,
    protobuf::{Message, field},
};

static TRAFFIC_PERMISSION: Message =
    Message { name: "kuma.mesh.v1alpha1.TrafficPermission", fields: &[field(1, "sources", SELECTORS), field(2, "destinations", SELECTORS)] };

pub static KIND: KindSpec = KindSpec {
    validate: |_, spec, out| {
        selectors::check(spec, "sources", Needs::Tag, out);
        selectors::check(spec, "destinations", Needs::Tag, out);
    },
    ..KindSpec::flat(Kind::TrafficPermission, &TRAFFIC_PERMISSION)
};
