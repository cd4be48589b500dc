//! Logins, and questions about permissions.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// How users log in to this control plane.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LoginMethods {
    /// The address at which a browser starts a login by OIDC. It is absent if OIDC is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub login_url: Option<String>,
    /// `static` or `rbac`.
    pub access_type: String,
    /// What callers without a credential may do at most: `none`, `read` or `write`.
    pub anonymous_access: String,
}

/// A token that a browser is to keep as its credential.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct PastedToken {
    /// A user token, or a token of the OIDC provider.
    pub token: String,
}

/// A user.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Principal {
    /// The user's name.
    pub name: String,
    /// The user's groups.
    #[serde(default)]
    pub groups: Vec<String>,
}

/// The result of a logout.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct EndedSessions {
    /// The number of sessions that were ended.
    pub ended: usize,
    /// What the logout could not end, as sentences.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// Whether an action is allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "AccessVerdict")]
pub enum Verdict {
    /// It is allowed.
    Yes,
    /// It depends on the mesh, the name or the content.
    Some,
    /// It is not allowed.
    No,
}

/// A question about one action. A part that is left out asks about all of its values.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct AccessQuestion {
    /// A value of `access` in an AccessRole, `INSPECT` or `ADMINISTER_CLUSTER`. With `resource` it
    /// is ignored.
    pub access: String,
    /// The resource type, for CREATE, UPDATE, DELETE and READ.
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// The mesh.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mesh: Option<String>,
    /// The name of the resource.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The body of a PUT. The question is then whether exactly this may be written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resource: Option<Value>,
    /// Asks for this user instead of the caller. Only administrators may set it.
    #[serde(rename = "as", skip_serializing_if = "Option::is_none")]
    pub user: Option<Principal>,
}

/// The answer to a question about one action.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct AccessAnswer {
    /// Whether it is allowed.
    pub allowed: Verdict,
    /// Why a resource may not be written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// What a user may do with the resources of one type.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TypePermissions {
    /// Getting, listing and watching.
    pub read: Verdict,
    /// Creating.
    pub create: Verdict,
    /// Changing.
    pub update: Verdict,
    /// Deleting.
    pub delete: Verdict,
}

/// All that a user may do. A GUI uses it to hide the rest.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Permissions {
    /// The user.
    pub user: Principal,
    /// The permissions by resource type.
    pub types: BTreeMap<String, TypePermissions>,
    /// The other permissions, by their value of `access`, with `INSPECT` and `ADMINISTER_CLUSTER`.
    pub actions: BTreeMap<String, Verdict>,
}
