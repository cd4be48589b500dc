//! Secrets, of a mesh and global ones.

use super::KindSpec;
use crate::{
    kind::Kind,
    protobuf::{Proto, Type},
};
use serde::Deserialize;

/// A secret holds a key, a certificate or other confidential data.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Proto)]
#[serde(default, rename_all = "camelCase")]
#[proto("kuma.system.v1alpha1.Secret")]
pub struct Secret {
    /// The data in base64.
    #[proto(1, wire = Type::BytesValue)]
    pub data: Option<String>,
}

pub static KIND: KindSpec = KindSpec::message::<Secret>(Kind::Secret);
pub static GLOBAL: KindSpec = KindSpec::message::<Secret>(Kind::GlobalSecret);
