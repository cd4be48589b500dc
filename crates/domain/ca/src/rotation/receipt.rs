//! What the insight of a proxy says about the keys that it depends on.

use ikada_model::{Resource, Timestamp};
use serde::{Deserialize, Serialize};

/// The key of a [`KeyReceipt`] in the `metadata` of an insight, which reaches every global.
pub const KEY_RECEIPT: &str = "ikada.keys";

/// The node of a proxy writes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct KeyReceipt {
    /// The name of the stored key that has verified the token of its stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub signed_by: Option<String>,
    /// The id by which that token is revoked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_id: Option<String>,
    /// When the newest version of that token expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_expiry: Option<Timestamp>,
    /// It gets its tokens by a login, so it needs no earlier one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub logs_in: bool,
    /// New machines can join as it did without the operator, as those of an autoscaling group do.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_of_group: bool,
    /// It gets new tokens by itself.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub renews: bool,
    /// It can save a new server CA.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub follows_ca: bool,
    /// It saves that CA apart from its state directory, which a Pod has in memory.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_ca_dir: bool,
    /// The id of the server CAs that it has saved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_cas: Option<String>,
    /// It is known not to run once its Dataplane is deleted: it has said that it stops, or it is a
    /// Pod.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ends_with_resource: bool,
    /// It cannot connect again once its Dataplane is deleted: it has run `leave`, or it is a Pod.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub never_returns: bool,
}

impl KeyReceipt {
    /// It is `None` if Kuma wrote the insight, or if it was stored before 0.6.0.
    pub fn of(insight: &Resource) -> Option<KeyReceipt> {
        #[derive(Deserialize)]
        struct Insight {
            metadata: Metadata,
        }
        #[derive(Deserialize)]
        struct Metadata {
            #[serde(rename = "ikada.keys")]
            receipt: KeyReceipt,
        }

        let insight: Insight = serde_json::from_str(insight.spec.text()).ok()?;
        Some(insight.metadata.receipt)
    }
}
