//! Custom claims; they keep the field names of Kuma's Go structs.

use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};
use std::collections::BTreeMap;

/// Claims of one token kind.
pub trait Claims: Serialize + DeserializeOwned {}

/// Go writes an absent list or map as `null`.
fn nullable<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(d: D) -> Result<T, D::Error> {
    Ok(Option::<T>::deserialize(d)?.unwrap_or_default())
}

/// A user of the REST API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct UserClaims {
    /// Name of the user.
    pub name: String,
    /// Groups.
    #[serde(deserialize_with = "nullable")]
    pub groups: Vec<String>,
}

/// A data plane proxy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct DataplaneClaims {
    /// Name of the Dataplane, empty = any.
    pub name: String,
    /// Mesh, empty = any.
    pub mesh: String,
    /// Allowed values per tag.
    #[serde(deserialize_with = "nullable")]
    pub tags: BTreeMap<String, Vec<String>>,
    /// `sidecar`, `gateway`, `ingress` or `egress`. Kuma's `dataplane`, like an empty type, allows
    /// a sidecar or a gateway.
    #[serde(rename = "Type")]
    pub proxy_type: String,
    /// Value of the label `kuma.io/workload`, empty = not bound.
    pub workload: String,
    /// The values that the proxy must have for each of these labels. `*` allows any value, or none.
    /// With this claim, the proxy can have no label or tag that the token does not list. Kuma does
    /// not know it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub labels: Option<BTreeMap<String, Vec<String>>>,
    /// IP addresses and networks. Those of the proxy's addresses that are among them count as
    /// proven. Kuma does not know it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
    /// The proxy may have no port. Kuma does not know it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub only_calls: bool,
}

/// A zone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ZoneClaims {
    /// Name of the zone, empty = any.
    pub zone: String,
    /// `ingress`, `egress`, `cp`.
    #[serde(deserialize_with = "nullable")]
    pub scope: Vec<String>,
    /// Makes the token of a zone's control plane renewable. It is the lifetime of each renewed
    /// token, in seconds. Kuma ignores it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub renew_for: Option<u64>,
}

impl Claims for UserClaims {}
impl Claims for DataplaneClaims {}
impl Claims for ZoneClaims {}
