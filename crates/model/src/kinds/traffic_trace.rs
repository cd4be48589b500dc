//! TrafficTrace: which tracing backend of the mesh gets the spans of a proxy.

use super::{
    KindSpec, NO_EFFECT,
    selectors::{self, Needs, SELECTORS},
};
use crate::{
    kind::Kind,
    protobuf::{Message, Type, field},
};

static CONF: Message = Message { name: "kuma.mesh.v1alpha1.TrafficTrace.Conf", fields: &[field(1, "backend", Type::String)] };
static TRAFFIC_TRACE: Message =
    Message { name: "kuma.mesh.v1alpha1.TrafficTrace", fields: &[field(1, "selectors", SELECTORS), field(3, "conf", Type::Message(&CONF))] };

pub static KIND: KindSpec = KindSpec {
    validate: |_, spec, out| selectors::check(spec, "selectors", Needs::Tag, out),
    inert: Some(NO_EFFECT),
    ..KindSpec::flat(Kind::TrafficTrace, &TRAFFIC_TRACE)
};
