//! The claims that commands read from a token without verifying it.

use super::lenient;
use ikada_model::Labels;
use serde::Deserialize;

#[derive(Default, Deserialize)]
pub struct TokenClaims {
    #[serde(rename = "jti")]
    pub id: Option<String>,
    /// The expiry, in seconds since 1970.
    #[serde(rename = "exp")]
    pub expiry: Option<i64>,
    #[serde(rename = "Labels")]
    pub labels: Option<Labels>,
}

impl TokenClaims {
    /// A string that is not a JWT has no claims.
    pub fn of(token: &str) -> TokenClaims {
        lenient::read(&ikada_pki::token::unverified_claims(token).unwrap_or_default())
    }
}
