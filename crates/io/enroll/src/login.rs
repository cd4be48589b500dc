//! The requests with which a proxy exchanges the identity that its cloud gives it for a short-lived
//! token.

use serde::{Deserialize, Serialize};

/// `GET` returns a [`Challenge`]. `POST` takes a [`Proof`] and returns a [`Response`].
pub const PATH: &str = "/ikada/login";
/// The claim of such a token that names who has proved its identity.
pub const PRINCIPAL: &str = "Principal";
/// The signed header that binds a `GetCallerIdentity` to one control plane. Its value is an
/// [`audience`].
pub const AUDIENCE_HEADER: &str = "x-ikada-audience";
/// The fields of that request.
pub const GET_CALLER_IDENTITY: [(&str, &str); 2] =
    [("Action", "GetCallerIdentity"), ("Version", "2011-06-15")];

/// What a proxy needs to sign a request that the control plane will send to AWS.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Challenge {
    /// The id of the Raft cluster.
    pub cluster: String,
    pub sts_url: String,
    pub region: String,
}

/// It is a credential, so it has no `Debug`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Proof {
    Aws(AwsProof),
    Jwt(String),
}

/// The headers that signing has added to a `GetCallerIdentity`. The control plane supplies the rest
/// of the request.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AwsProof {
    /// It serves only to explain a refusal.
    pub audience: String,
    pub date: String,
    pub authorization: String,
    pub session_token: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub struct Response {
    pub token: String,
}

/// Names a cluster, and the certificate (DER) that its node has shown to the proxy. The id alone
/// would not do, because a control plane could claim that of another cluster, and then replay the
/// proof there.
pub fn audience(cluster: &str, certificate: &[u8]) -> String {
    format!("{cluster}/{}", hex::encode(ikada_pki::sha256(certificate)))
}
