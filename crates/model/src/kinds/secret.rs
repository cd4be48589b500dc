//! Secrets, of a mesh and global ones.

use super::KindSpec;
use crate::{
    kind::Kind,
    protobuf::{Message, Type, field},
};

static SECRET: Message = Message { name: "kuma.system.v1alpha1.Secret", fields: &[field(1, "data", Type::BytesValue)] };

pub static KIND: KindSpec = KindSpec::flat(Kind::Secret, &SECRET);
pub static GLOBAL: KindSpec = KindSpec::flat(Kind::GlobalSecret, &SECRET);
