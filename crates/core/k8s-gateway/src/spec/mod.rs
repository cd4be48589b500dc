//! The specs that users write for gateways and routes.
//!
//! The crate `gateway-api` depends on older versions of `kube` and `k8s-openapi` than ours, and its
//! enums are closed. A cluster's CRDs may be newer than this code, so the enums here accept unknown
//! values, which the object's status then reports.
//!
//! The API server checks the type of each field against the CRD. If a part of a spec still cannot
//! be read, it is [`Malformed`] and allows nothing.

pub(crate) mod backend_tls;
pub(crate) mod fields;
pub(crate) mod gateway;
pub(crate) mod instance;
pub(crate) mod route;

use crate::{Id, Type};
use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use serde_json::Value;

/// The API group of Gateway API.
pub(crate) const GROUP: &str = "gateway.networking.k8s.io";

#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("a field cannot be read: {0}")]
pub(crate) struct Malformed(String);

/// A part of a spec that can be malformed while the rest is read.
#[derive(PartialEq)]
pub(crate) struct Parsed<T>(Result<T, Malformed>);

impl<T> Parsed<T> {
    pub fn get(&self) -> Result<&T, Malformed> {
        self.0.as_ref().map_err(Malformed::clone)
    }
}

impl<T: Default> Default for Parsed<T> {
    fn default() -> Self {
        Parsed(Ok(T::default()))
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Parsed<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let part = T::deserialize(&Value::deserialize(deserializer)?);
        Ok(Parsed(part.map_err(|error| Malformed(error.to_string()))))
    }
}

/// A reference to another object. The defaults of `group` and `kind` depend on where it is used.
#[derive(Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ObjectRef {
    pub group: Option<String>,
    pub kind: Option<String>,
    pub namespace: Option<String>,
    pub name: String,
}

impl ObjectRef {
    /// Returns the target, which by default is in the namespace of the referring object.
    pub fn id(&self, of: Type, referrer: &Id) -> Id {
        let namespace = self.namespace.as_ref().unwrap_or(&referrer.namespace);
        Id::new(of, namespace, &self.name)
    }

    /// Whether the target has this type of the core group, where that type is the default.
    pub fn is_core(&self, of: Type) -> bool {
        self.group.as_deref().is_none_or(str::is_empty)
            && self.kind.as_deref().is_none_or(|kind| kind == of.kind())
    }
}
