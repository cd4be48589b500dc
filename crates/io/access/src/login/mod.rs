//! Login by OpenID Connect: the identity provider, the sessions that a login creates, and the
//! tokens of workloads.

mod claims;
mod issuer;
pub mod jwt;
mod provider;
pub mod session;
pub mod workloads;

pub use provider::{LoginError, Provider};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, fmt, time::Duration};

/// The settings below `apiServer.authn.oidc`.
#[derive(Clone, PartialEq, Eq)]
pub struct OidcOptions {
    /// The provider's issuer URL.
    pub issuer: String,
    /// The id of the control plane at the provider.
    pub client_id: String,
    /// Its secret. A public client has none.
    pub client_secret: Option<String>,
    /// How the secret is sent. Without a choice, the provider's metadata and its answer decide.
    pub client_auth: Option<ClientAuth>,
    /// The CAs of the provider's certificate, as PEM. Without them, those of the system apply.
    pub ca_pem: Option<String>,
    /// The scopes that a login asks for.
    pub scopes: Vec<String>,
    /// Whether the provider's JWTs are accepted as bearer tokens.
    pub bearer_tokens: bool,
    /// The audiences that a bearer token may have besides the client id.
    pub audiences: Vec<String>,
    /// The clients that a bearer token may have been issued to, besides the client id and the
    /// audiences.
    pub authorized_parties: Vec<String>,
    /// A user needs each of these claims, with one of its values.
    pub required_claims: BTreeMap<String, Vec<String>>,
    /// A user must be in one of these groups, if there are any. They include the prefix.
    pub required_groups: Vec<String>,
    /// The claim with the user's name.
    pub username_claim: String,
    /// It is put before each user name.
    pub username_prefix: String,
    /// The claim with the user's groups. Dots lead into nested objects. If it is empty, no groups
    /// are read.
    pub groups_claim: String,
    /// It is put before each group name.
    pub groups_prefix: String,
    /// How long a session lasts.
    pub session_lifetime: Duration,
}

/// How the control plane sends its client secret to the token endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAuth {
    /// `client_secret_basic`: in the `Authorization` header.
    Basic,
    /// `client_secret_post`: in the form.
    Post,
}

impl fmt::Debug for OidcOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OidcOptions")
            .field("issuer", &self.issuer)
            .field("client_id", &self.client_id)
            .finish_non_exhaustive()
    }
}

/// A user whose identity the provider has confirmed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The user's name.
    pub name: String,
    /// The user's groups.
    pub groups: Vec<String>,
    /// When the confirmation expires, in seconds since 1970.
    pub expires: u64,
}

/// 256 random bits as text that is safe in URLs and cookies.
pub fn random_secret() -> String {
    URL_SAFE_NO_PAD.encode(ikada_pki::random::<32>())
}

/// The S256 challenge of PKCE for a verifier.
pub fn challenge(verifier: &str) -> String {
    URL_SAFE_NO_PAD.encode(ikada_pki::sha256(verifier.as_bytes()))
}

#[cfg(test)]
mod tests;
