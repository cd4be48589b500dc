//! Zone.

use super::KindSpec;
use crate::{
    ident,
    kind::Kind,
    protobuf::{Message, Type, field},
};

/// `enabled` unset = true.
static ZONE: Message = Message { name: "kuma.system.v1alpha1.Zone", fields: &[field(1, "enabled", Type::BoolValue)] };

pub static KIND: KindSpec =
    KindSpec { warnings: |ctx, _| ident::dns1035_warning(Kind::Zone, ctx.display_name()).into_iter().collect(), ..KindSpec::flat(Kind::Zone, &ZONE) };
