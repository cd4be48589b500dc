//! Caches tokens whose signature was verified a moment ago.
//!
//! A stream's token is checked twice: before its first request is read, and then against the proxy
//! that the request names. The instances of a workload often share a token too. Only the signature
//! and the claims are cached. Expiry and revocation are checked every time, and a change of the
//! keys makes every entry a miss.

use ikada_pki::{
    sha256,
    token::{DataplaneClaims, Revocations, TokenError, Validated, VerificationKeys, validate},
};
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// The cache is emptied when it has this many tokens.
const MAX_TOKENS: usize = 1024;
/// A longer token is not cached, in bytes. One with a name and a few tags has about 700.
const MAX_TOKEN_BYTES: usize = 2048;

struct Entry {
    keys: Weak<VerificationKeys>,
    /// The token was valid then, so its start needs no second check unless the clock goes back.
    verified_at: SystemTime,
    token: Arc<Validated<DataplaneClaims>>,
}

impl Entry {
    fn is_valid(
        &self,
        keys: &Arc<VerificationKeys>,
        revoked: &Revocations,
        now: SystemTime,
    ) -> bool {
        let seconds = now
            .duration_since(UNIX_EPOCH)
            .unwrap_or(Duration::MAX)
            .as_secs();
        std::ptr::eq(self.keys.as_ptr(), Arc::as_ptr(keys))
            && self.verified_at <= now
            && self.token.expires.is_none_or(|expires| seconds < expires)
            && !revoked.contains(&self.token.id)
    }
}

/// Verified tokens, by their hashes.
#[derive(Default)]
pub struct TokenCache(Mutex<HashMap<[u8; 32], Entry>>);

impl TokenCache {
    /// Gives the same result as [`validate`].
    pub fn validate(
        &self,
        token: &str,
        keys: &Arc<VerificationKeys>,
        revoked: &Revocations,
        now: SystemTime,
    ) -> Result<Arc<Validated<DataplaneClaims>>, TokenError> {
        if token.len() > MAX_TOKEN_BYTES {
            return validate(token, keys, revoked, now).map(Arc::new);
        }
        let hash = sha256(token.as_bytes());
        if let Some(entry) = self
            .0
            .lock()
            .get(&hash)
            .filter(|entry| entry.is_valid(keys, revoked, now))
        {
            return Ok(entry.token.clone());
        }
        let token = Arc::new(validate(token, keys, revoked, now)?);
        let mut all = self.0.lock();
        if all.len() >= MAX_TOKENS {
            all.clear();
        }
        all.insert(
            hash,
            Entry {
                keys: Arc::downgrade(keys),
                verified_at: now,
                token: token.clone(),
            },
        );
        Ok(token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_pki::token::{KeyScope, SigningKey, generate_signing_key, issue};

    #[test]
    fn a_cached_token_is_rejected_whenever_a_new_one_would_be() {
        let scope = KeyScope::Dataplane {
            mesh: "default".into(),
        };
        let pem = generate_signing_key().unwrap();
        let keys = Arc::new(VerificationKeys::from_secrets(
            scope.clone(),
            [(scope.secret_name("1").as_str(), pem.as_bytes())],
        ));
        let now = UNIX_EPOCH + Duration::from_secs(2_000_000_000);
        let hour = Duration::from_secs(3600);
        let token = issue(
            &DataplaneClaims::default(),
            &SigningKey::parse("1", pem.as_bytes()).unwrap(),
            hour,
            now,
        )
        .unwrap();
        let cache = TokenCache::default();
        let none = Revocations::default();
        let first = cache.validate(&token, &keys, &none, now).unwrap();
        assert!(
            Arc::ptr_eq(
                &first,
                &cache
                    .validate(&token, &keys, &none, now + hour / 2)
                    .unwrap()
            ),
            "the signature is verified once"
        );

        let mut revoked = Revocations::default();
        revoked.add(&first.id);
        let no_keys = Arc::new(VerificationKeys::new(scope));
        let forged = format!("{token}A");
        let cases = [
            ("expired", &token, &keys, &none, now + hour),
            ("not valid yet", &token, &keys, &none, now - hour),
            ("revoked", &token, &keys, &revoked, now),
            ("its key is deleted", &token, &no_keys, &none, now),
            ("another signature", &forged, &keys, &none, now),
        ];
        for (case, token, keys, revoked, now) in cases {
            let expected = validate::<DataplaneClaims>(token, keys, revoked, now)
                .unwrap_err()
                .to_string();
            assert_eq!(
                cache
                    .validate(token, keys, revoked, now)
                    .unwrap_err()
                    .to_string(),
                expected,
                "{case}"
            );
        }
    }
}
