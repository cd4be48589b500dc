//! Config: state of the control plane itself.

use super::KindSpec;
use crate::{
    kind::Kind,
    protobuf::{Message, Type, field},
};

static CONFIG: Message = Message { name: "kuma.system.v1alpha1.Config", fields: &[field(1, "config", Type::String)] };

pub static KIND: KindSpec = KindSpec::flat(Kind::Config, &CONFIG);
