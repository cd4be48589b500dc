//! JWT tokens of users, zones and data plane proxies.

mod check;
mod claims;
mod keys;
mod revocations;
mod validate;

pub use check::{DataplaneFacts, ZoneProxy, check_dataplane, check_zone};
pub use claims::{Claims, DataplaneClaims, UserClaims, ZoneClaims};
pub use keys::{KeyScope, SigningKey, VerificationKeys, generate_signing_key, public_key_pem};
pub use revocations::{RevocationEntry, RevocationListError, Revocations};
pub use validate::{
    CLOCK_SKEW, MAX_TOKEN_BYTES, TokenError, Validated, issue, issue_with_id, key_id,
    unverified_claims, unverified_validity, validate,
};
