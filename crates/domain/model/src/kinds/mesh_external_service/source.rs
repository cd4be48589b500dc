//! The two forms of a certificate or a key.
//!
//! The form of Kuma 3.0 is rewritten to that of Kuma 2 when it is read. It is never stored, so
//! older members and zones need not know it.

use super::DataSource;
use crate::{
    kinds::mesh_identity::{InlineSource, SecretRef},
    schema::Describe,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Where a certificate or a key is.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Describe)]
#[serde(default, rename_all = "camelCase")]
pub struct TlsSource {
    /// The form that is stored.
    #[serde(flatten)]
    pub data: DataSource,
    /// The type of source, as Kuma 3.0 writes it. It needs `secretRef` or `insecureInline`.
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<TlsSourceType>,
    /// A Secret of the mesh. It is stored as `secret`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretRef>,
    /// The data itself. It is stored as `inlineString`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub insecure_inline: Option<InlineSource>,
}

/// The types of source. A tenant must not read the files or the environment of a control plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Describe)]
pub enum TlsSourceType {
    /// A Secret of the mesh.
    Secret,
    /// The resource itself.
    InsecureInline,
}

impl From<DataSource> for TlsSource {
    fn from(data: DataSource) -> Self {
        TlsSource {
            data,
            ..TlsSource::default()
        }
    }
}

impl TlsSource {
    pub(super) fn has_fields_of_v3(&self) -> bool {
        self.kind.is_some() || self.secret_ref.is_some() || self.insecure_inline.is_some()
    }

    /// The stored form, if this is a valid source of Kuma 3.0.
    fn translated(self) -> Option<DataSource> {
        let mut data = DataSource::default();
        if self.data != data {
            return None;
        }
        match (self.kind?, self.secret_ref, self.insecure_inline) {
            (TlsSourceType::Secret, Some(secret), None) if !secret.name.is_empty() => {
                data.secret = Some(secret.name);
            }
            (TlsSourceType::InsecureInline, None, Some(inline)) if !inline.value.is_empty() => {
                data.inline_string = Some(inline.value);
            }
            _ => return None,
        }
        Some(data)
    }
}

/// An invalid source stays as it is, for validation to reject.
pub(super) fn normalize(spec: &mut Value) {
    let Some(verification) = spec.pointer_mut("/tls/verification") else {
        return;
    };
    for name in ["caCert", "clientCert", "clientKey"] {
        if let Some(written) = verification.get_mut(name)
            && let Ok(source) = TlsSource::deserialize(&*written)
            && let Some(data) = source.translated()
        {
            *written = json!(data);
        }
    }
}
