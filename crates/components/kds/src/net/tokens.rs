//! Tokens by which zones prove their names.

use ikada_config_types::kds::Exemption;
use ikada_model::{JsonExt, Kind, Resource};
use ikada_pki::token::{
    CLOCK_SKEW, KeyScope, Revocations, SigningKey, Validated, VerificationKeys, ZoneClaims,
    issue_with_id, key_id, unverified_claims, validate,
};
use ikada_world::{World, secrets};
use ikada_zone_state::zones::{self, GlobalAccess};
use std::{
    net::IpAddr,
    sync::Arc,
    time::{Duration, SystemTime},
};

/// A token is said to expire so long before, or in the last quarter of a shorter life.
const NOTICE: Duration = Duration::from_secs(14 * 24 * 3600);
const EXEMPT_ZONES: &str = "multizone.global.kds.auth.exemptZones";

/// Why the token of a zone is not accepted or not renewed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ZoneTokenError {
    #[error(
        "a token is required, because {EXEMPT_ZONES} does not exempt this zone at the source \
         address {address}"
    )]
    NotExemptAtAddress { address: IpAddr },
    #[error(
        "a token is required (a stock Kuma zone cannot send one: add \"{zone}={address}\" to the \
         global's {EXEMPT_ZONES})"
    )]
    Missing { zone: String, address: IpAddr },
    #[error(
        "token cannot be used to authenticate zone entity (cp is out of token's scope: \
         [{scope}])"
    )]
    WrongScope { scope: String },
    #[error("zone from requestor: {zone} is different than in token: {in_token}")]
    WrongZone { zone: String, in_token: String },
    #[error("the token was not issued as renewable")]
    NotRenewable,
    #[error("this global issues no zone tokens: see enableIssuer and useSecrets")]
    NoIssuer,
    #[error("there is no signing key for zone tokens")]
    NoSigningKey,
    #[error(transparent)]
    Key(#[from] ikada_pki::Error),
    #[error(transparent)]
    Invalid(#[from] ikada_pki::token::TokenError),
}

/// What a global asks of zones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZoneTokens {
    /// A zone without a token is refused. One that is sent is checked in any case.
    pub required: bool,
    /// Zones that need no token.
    pub exemptions: Vec<Exemption>,
    /// The signing keys of the store count.
    pub use_secrets: bool,
    /// Public keys of the configuration: id and PEM.
    pub public_keys: Vec<(String, String)>,
    /// The longest life of a renewed token. It is `None` on a global that issues no tokens.
    pub longest_renewal: Option<Duration>,
}

/// The secrets that decide about tokens.
pub(super) fn deciding(world: &World) -> Vec<Arc<Resource>> {
    let keys = KeyScope::Zone.prefix();
    let revocations = KeyScope::Zone.revocations_name();
    world
        .list(Kind::GlobalSecret)
        .filter(|r| r.name().starts_with(&keys) || r.name() == revocations)
        .cloned()
        .collect()
}

/// The command that makes the token of a zone's control planes.
pub(super) fn command(zone: &str) -> String {
    format!("ikadactl generate zone-token --zone {zone} --scope cp --valid-for 8760h")
}

/// Appends the likely cause of a rejected token, and how to get a working one.
pub(super) fn with_advice(reason: &str, zone: &str) -> String {
    let command = command(zone);
    if reason.contains(&command) {
        return reason.to_owned();
    }
    // These are Kuma's texts, which every kind of global sends.
    let cause = match reason {
        _ if reason.contains("signature is invalid") => {
            ": the token is from another global, its signing key was replaced, or the zone dials \
             the wrong global"
        }
        _ if reason.contains("no signing key with KID") => {
            "; otherwise the token is from another global"
        }
        _ => "",
    };
    format!(
        "{reason}{cause}. Run `{command}` against the global, and put the token into the zone's \
         multizone.zone.kds.auth.tokenPath. If the zone was enrolled or joined, repeat that \
         instead"
    )
}

impl ZoneTokens {
    fn check_without_token(&self, zone: &str, source: IpAddr) -> Result<(), ZoneTokenError> {
        let source = source.to_canonical();
        let mut exemptions = self
            .exemptions
            .iter()
            .filter(|exemption| exemption.zone == zone)
            .peekable();
        let is_listed = exemptions.peek().is_some();
        if !self.required || exemptions.any(|exemption| exemption.sources.contains(&source)) {
            return Ok(());
        }
        Err(match is_listed {
            true => ZoneTokenError::NotExemptAtAddress { address: source },
            false => ZoneTokenError::Missing {
                zone: zone.to_owned(),
                address: source,
            },
        })
    }

    /// `opened`: when the stream began. A link outlives the end of its token, but not its
    /// revocation.
    pub(super) fn check(
        &self,
        deciding: &[Arc<Resource>],
        (zone, source): (&str, IpAddr),
        token: Option<&str>,
        opened: SystemTime,
    ) -> Result<(), String> {
        let checked = match token {
            Some(token) => self.check_token(deciding, zone, token, opened).map(drop),
            None => self.check_without_token(zone, source),
        };
        // The reason may quote the token's own fields, and must leave room for the advice.
        checked.map_err(|reason| {
            with_advice(
                &reason.to_string().chars().take(300).collect::<String>(),
                zone,
            )
        })
    }

    /// The serial number of the key that signs renewed tokens, if this global renews any.
    pub(super) fn renewal_key(&self, world: &World) -> Option<u64> {
        if self.longest_renewal.is_none() || !self.use_secrets {
            return None;
        }

        let secrets = world.list(Kind::GlobalSecret);
        secrets
            .filter_map(|secret| KeyScope::Zone.serial_of(secret.name()))
            .max()
    }

    /// Signs a valid token again, with the same id and claims, so that one revocation ends all its
    /// versions.
    pub(super) fn renew(
        &self,
        deciding: &[Arc<Resource>],
        zone: &str,
        token: &str,
        now: SystemTime,
    ) -> Result<String, ZoneTokenError> {
        let Validated { id, claims, .. } = self.check_token(deciding, zone, token, now)?;
        let life = claims
            .renew_for
            .filter(|_| !id.is_empty())
            .ok_or(ZoneTokenError::NotRenewable)?;
        let longest = self
            .longest_renewal
            .filter(|_| self.use_secrets)
            .ok_or(ZoneTokenError::NoIssuer)?;
        let stored: Vec<(&str, Vec<u8>)> = deciding
            .iter()
            .filter_map(|r| Some((r.name(), secrets::data(r)?)))
            .collect();
        let key = SigningKey::latest(
            &KeyScope::Zone,
            stored.iter().map(|(name, data)| (*name, data.as_slice())),
        )?;
        let key = key.ok_or(ZoneTokenError::NoSigningKey)?;
        issue_with_id(
            &claims,
            &key,
            id,
            Duration::from_secs(life).min(longest),
            now,
        )
        .map_err(ZoneTokenError::Key)
    }

    fn check_token(
        &self,
        deciding: &[Arc<Resource>],
        zone: &str,
        token: &str,
        opened: SystemTime,
    ) -> Result<Validated<ZoneClaims>, ZoneTokenError> {
        let stored: Vec<(&str, Vec<u8>)> = deciding
            .iter()
            .filter_map(|r| Some((r.name(), secrets::data(r)?)))
            .collect();
        let counting = stored
            .iter()
            .filter(|_| self.use_secrets)
            .map(|(name, data)| (*name, data.as_slice()));
        let mut keys = VerificationKeys::from_secrets(KeyScope::Zone, counting);
        for (kid, pem) in &self.public_keys {
            keys.add_static(kid, pem.as_bytes())?;
        }
        let mut revoked = Revocations::default();
        stored
            .iter()
            .filter(|(name, _)| *name == KeyScope::Zone.revocations_name())
            .for_each(|(_, data)| revoked.add(data));
        let validated = validate::<ZoneClaims>(token, &keys, &revoked, opened)?;
        let claims = &validated.claims;
        if !claims.scope.iter().any(|scope| scope == "cp") {
            return Err(ZoneTokenError::WrongScope {
                scope: claims.scope.join(" "),
            });
        }
        if claims.zone != zone {
            return Err(ZoneTokenError::WrongZone {
                zone: zone.to_owned(),
                in_token: claims.zone.clone(),
            });
        }
        Ok(validated)
    }
}

pub(super) fn token_id(token: &str) -> Option<String> {
    Some(unverified_claims(token)?["jti"].as_str()?.to_owned())
}

pub(super) fn is_renewable(token: &str) -> bool {
    unverified_claims(token)
        .is_some_and(|claims| claims["RenewFor"].is_u64() && claims["jti"].is_string())
}

/// Whether a renewal would sign the token with a newer key than it has.
pub(super) fn has_older_key(token: &str, renewal_key: u64) -> bool {
    let serial = key_id(token).and_then(|id| id.parse::<u64>().ok());
    is_renewable(token) && serial.is_some_and(|serial| serial < renewal_key)
}

/// Whether `renewed` is a later version of `token`. Only the global checks signatures.
pub(super) fn is_renewal(renewed: &str, token: &str) -> bool {
    let both = unverified_claims(renewed).zip(unverified_claims(token));
    both.is_some_and(|(new, old)| {
        old["jti"].is_string()
            && new["jti"] == old["jti"]
            && new["iat"].as_u64() > old["iat"].as_u64()
    })
}

/// The stored renewal of a zone's token, or else that token. A token with another id is the
/// operator's, and wins.
pub fn current_token(token: String, world: &World) -> String {
    // A limit of the global can make a renewal end before the original does.
    let end = |token: &str| unverified_claims(token).and_then(|claims| claims["exp"].as_i64());
    let is_usable = |renewed: &str| {
        end(renewed) > Some(ikada_model::now().seconds()) || end(renewed) > end(&token)
    };
    zones::renewed_token(world)
        .filter(|renewed| is_renewal(renewed, &token) && is_usable(renewed))
        .unwrap_or(token)
}

pub(super) fn with_renewed(access: GlobalAccess, world: &World) -> GlobalAccess {
    GlobalAccess {
        token: current_token(access.token, world),
        ..access
    }
}

/// A tenth of the life of a renewable token, once that has passed. A zone can therefore be away for
/// most of its token's life.
pub(super) fn renewal_interval(token: &str, now: u64) -> Option<Duration> {
    let claims = unverified_claims(token).filter(|claims| claims["RenewFor"].is_u64())?;
    let issued = claims["iat"].as_u64()?.saturating_add(CLOCK_SKEW.as_secs());
    let interval = (claims["exp"].as_u64()?.saturating_sub(issued) / 10).max(1);
    (now.saturating_sub(issued) >= interval).then_some(Duration::from_secs(interval))
}

/// When a token ends, in seconds since 1970, if that is soon or past. Its signature is not looked
/// at.
pub(super) fn ends_soon(token: &str, now: u64) -> Option<u64> {
    let claims = unverified_claims(token)?;
    let end = claims["exp"].as_u64()?;
    let life = end.saturating_sub(claims["iat"].number());
    (end.saturating_sub(now) <= NOTICE.as_secs().min(life / 4)).then_some(end)
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
    use ikada_model::Key;
    use ikada_pki::token::{generate_signing_key, issue};

    #[test]
    fn an_exemption_holds_for_one_name_from_its_networks_only() {
        let exemptions = ["kube=10.8.0.0/16", " kube = fd00::/8", "edge=192.0.2.7"]
            .map(|text| text.parse().unwrap())
            .into();
        let tokens = ZoneTokens {
            required: true,
            exemptions,
            use_secrets: true,
            public_keys: Vec::new(),
            longest_renewal: None,
        };
        let check = |zone, source: &str, token| {
            tokens.check(
                &[],
                (zone, source.parse().unwrap()),
                token,
                SystemTime::now(),
            )
        };
        for (zone, source) in [
            ("kube", "10.8.255.1"),
            ("kube", "::ffff:10.8.0.1"),
            ("kube", "fd12::1"),
            ("edge", "192.0.2.7"),
        ] {
            assert_eq!(check(zone, source, None), Ok(()), "{zone} at {source}");
        }
        assert!(
            check("kube", "10.9.0.1", None)
                .unwrap_err()
                .contains("at the source address 10.9.0.1")
        );
        assert!(check("edge", "10.8.0.1", None).is_err());
        assert!(
            check("west", "10.8.0.1", None)
                .unwrap_err()
                .contains("add \"west=10.8.0.1\"")
        );
        assert!(
            check("kube", "10.8.0.1", Some("forged")).is_err(),
            "a token that is sent is always checked"
        );
        for invalid in [
            "kube",
            "kube=",
            "=10.0.0.0/8",
            "*=10.0.0.0/8",
            "kube=10.0.0.0/33",
            "kube=example.org",
        ] {
            assert!(invalid.parse::<Exemption>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn only_a_valid_renewable_token_is_renewed_and_one_revocation_ends_all_versions() {
        let pem = generate_signing_key().unwrap();
        let start = SystemTime::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let secret = |name: &str, data: &str| {
            Arc::new(Resource::new(
                Key::new(Kind::GlobalSecret, "", name),
                secrets::spec(data.as_bytes()),
            ))
        };
        let keys = [secret("zone-token-signing-key-1", &pem)];
        let token = |renew_for| {
            let claims = ZoneClaims {
                zone: "west".to_owned(),
                scope: vec!["cp".to_owned()],
                renew_for,
            };
            issue(
                &claims,
                &SigningKey::parse("1", pem.as_bytes()).unwrap(),
                Duration::from_secs(100),
                start,
            )
            .unwrap()
        };
        let longest_renewal = Some(Duration::from_secs(500));
        let tokens = ZoneTokens {
            required: true,
            exemptions: Vec::new(),
            use_secrets: true,
            public_keys: Vec::new(),
            longest_renewal,
        };
        let first = token(Some(9000));
        let source = ("west", IpAddr::from([127, 0, 0, 1]));
        let second = tokens.renew(&keys, "west", &first, at(50)).unwrap();
        assert!(
            is_renewal(&second, &first)
                && !is_renewal(&first, &second)
                && !is_renewal(&second, &token(Some(9000)))
        );
        assert_eq!(
            [540, 560].map(|seconds| tokens
                .check(&keys, source, Some(&second), at(seconds))
                .is_ok()),
            [true, false]
        );
        let seconds = |seconds| {
            at(seconds)
                .duration_since(SystemTime::UNIX_EPOCH)
                .unwrap()
                .as_secs()
        };
        assert_eq!(
            [9, 10].map(|after| renewal_interval(&first, seconds(after)).is_some()),
            [false, true]
        );

        let revoked = [
            keys[0].clone(),
            secret(
                "zone-token-revocations",
                unverified_claims(&first).unwrap()["jti"].as_str().unwrap(),
            ),
        ];
        for (refusal, reason) in [
            (tokens.renew(&keys, "west", &first, at(101)), "expired"),
            (tokens.renew(&keys, "east", &first, at(50)), "different"),
            (
                tokens.renew(&keys, "west", &token(None), at(50)),
                "not issued as renewable",
            ),
            (tokens.renew(&revoked, "west", &second, at(60)), "revoked"),
            (
                ZoneTokens {
                    longest_renewal: None,
                    ..tokens.clone()
                }
                .renew(&keys, "west", &first, at(50)),
                "enableIssuer",
            ),
        ] {
            assert!(
                refusal
                    .as_ref()
                    .is_err_and(|why| why.to_string().contains(reason)),
                "{reason}: {refusal:?}"
            );
        }
    }

    #[test]
    fn the_advice_is_given_once() {
        let new = with_advice("authentication failed: a token is required", "west");
        assert!(
            new.matches("ikadactl").count() == 1 && new.contains("--valid-for"),
            "{new}"
        );
        assert_eq!(with_advice(&new, "west"), new);
        assert!(
            with_advice("could not parse token: token signature is invalid", "west")
                .contains("from another global")
        );
    }

    #[test]
    fn the_end_of_a_token_is_told_in_time() {
        const DAY: u64 = 24 * 3600;
        let token = |days: u64| {
            format!(
                "x.{}.y",
                URL_SAFE_NO_PAD.encode(format!(r#"{{"iat":0,"exp":{}}}"#, days * DAY))
            )
        };
        for (life, today, is_told) in [
            (365, 350, false),
            (365, 352, true),
            (365, 400, true),
            (8, 5, false),
            (8, 7, true),
        ] {
            assert_eq!(
                ends_soon(&token(life), today * DAY).is_some(),
                is_told,
                "day {today} of {life}"
            );
        }
        assert_eq!(ends_soon("no token", 0), None);
    }
}
