//! TrafficLog: which logging backend of the mesh gets the access logs of clients.

use super::{KindSpec, NO_EFFECT, selectors};
use crate::{
    kind::Kind,
    protobuf::{Message, Type, field},
};

static CONF: Message = Message { name: "kuma.mesh.v1alpha1.TrafficLog.Conf", fields: &[field(1, "backend", Type::String)] };
static TRAFFIC_LOG: Message = Message { name: "kuma.mesh.v1alpha1.TrafficLog", fields: &selectors::connection(&CONF) };

pub static KIND: KindSpec =
    KindSpec { validate: |_, spec, out| selectors::outbound(spec, out), inert: Some(NO_EFFECT), ..KindSpec::flat(Kind::TrafficLog, &TRAFFIC_LOG) };
