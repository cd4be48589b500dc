//! Requests for tokens.

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::BTreeMap;

/// Go's JSON takes `null` for any absent value.
pub(crate) fn nullable<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    d: D,
) -> Result<T, D::Error> {
    Ok(Option::<T>::deserialize(d)?.unwrap_or_default())
}

/// What a dataplane token is valid for. A field that is left out does not restrict it.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct DataplaneTokenRequest {
    /// The name of the Dataplane.
    #[serde(deserialize_with = "nullable")]
    pub name: String,
    /// The mesh. It must not be empty.
    #[serde(deserialize_with = "nullable")]
    pub mesh: String,
    /// The values that the proxy may have for each of these tags.
    #[serde(deserialize_with = "nullable")]
    pub tags: BTreeMap<String, Vec<String>>,
    /// The type of the proxy: `sidecar`, `gateway`, `dataplane` for either of them, `ingress` or
    /// `egress`.
    #[serde(rename = "type", deserialize_with = "nullable")]
    pub proxy_type: String,
    /// The value of the proxy's label `kuma.io/workload`.
    #[serde(deserialize_with = "nullable")]
    pub workload: String,
    /// The values that the proxy must have for each of these labels. `*` allows any value, or none.
    /// If this field is given, the proxy can have no label or tag that the token does not list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub labels: Option<BTreeMap<String, Vec<String>>>,
    /// The token's lifetime, such as `720h`. The default is ten years.
    #[serde(deserialize_with = "nullable")]
    pub valid_for: String,
}

/// What a zone token is valid for.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ZoneTokenRequest {
    /// The name of the zone.
    #[serde(deserialize_with = "nullable")]
    pub zone: String,
    /// Who may use the token: any of `cp`, `ingress` and `egress`. It must be given.
    pub scope: Option<Vec<String>>,
    /// Lets the zone renew the token for the same lifetime, again and again. The scope must be `cp`
    /// alone.
    #[serde(
        deserialize_with = "nullable",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub renewable: bool,
    /// The token's lifetime, such as `720h`. The default is ten years.
    #[serde(deserialize_with = "nullable")]
    pub valid_for: String,
}

/// The user that a token stands for.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct UserTokenRequest {
    /// The user's name. It must not be empty.
    #[serde(deserialize_with = "nullable")]
    pub name: String,
    /// The user's groups.
    #[serde(deserialize_with = "nullable")]
    pub groups: Vec<String>,
    /// The token's lifetime, such as `24h`. It must be given.
    #[serde(deserialize_with = "nullable")]
    pub valid_for: String,
}
