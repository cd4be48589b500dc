//! Tokens by which zones prove their names.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use ikada_config_types::kds::Exemption;
use ikada_model::{Kind, Resource};
use ikada_pki::token::{KeyScope, Revocations, VerificationKeys, ZoneClaims, validate};
use ikada_world::{World, secrets};
use serde_json::Value;
use std::{
    net::IpAddr,
    sync::Arc,
    time::{Duration, SystemTime},
};

/// A token is said to expire so long before, or in the last quarter of a shorter life.
const NOTICE: Duration = Duration::from_secs(14 * 24 * 3600);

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
}

/// The secrets that decide about tokens.
pub(super) fn deciding(world: &World) -> Vec<Arc<Resource>> {
    let (keys, revocations) = (KeyScope::Zone.prefix(), KeyScope::Zone.revocations_name());
    world.list(Kind::GlobalSecret).filter(|r| r.name().starts_with(&keys) || r.name() == revocations).cloned().collect()
}

/// The command that makes the token of a zone's control planes.
pub(super) fn command(zone: &str) -> String {
    format!("ikadactl generate zone-token --zone {zone} --scope cp --valid-for 8760h")
}

/// Appends the likely cause of a rejected token, and how to get a working one. The advice of an earlier version, whose command fails, is removed.
pub(super) fn with_advice(reason: &str, zone: &str) -> String {
    let command = command(zone);
    if reason.contains(&command) {
        return reason.to_owned();
    }
    let reason = reason.split(": `ikadactl").next().unwrap_or_default();
    // These are Kuma's texts, which every kind of global sends.
    let cause = match reason {
        _ if reason.contains("signature is invalid") => ": the token is from another global, or the zone dials the wrong global",
        _ if reason.contains("no signing key with KID") => "; otherwise the token is from another global",
        _ => "",
    };
    format!("{reason}{cause}. Run `{command}` against the global, and put the token into the zone's multizone.zone.kds.auth.tokenPath")
}

impl ZoneTokens {
    fn check_without_token(&self, zone: &str, source: IpAddr) -> Result<(), String> {
        const SETTING: &str = "multizone.global.kds.auth.exemptZones";
        let (source, mut exemptions) = (source.to_canonical(), self.exemptions.iter().filter(|exemption| exemption.zone == zone).peekable());
        let is_listed = exemptions.peek().is_some();
        if !self.required || exemptions.any(|exemption| exemption.sources.contains(&source)) {
            return Ok(());
        }
        Err(match is_listed {
            true => format!("a token is required, because {SETTING} does not exempt this zone at the source address {source}"),
            false => format!("a token is required (a stock Kuma zone cannot send one: add \"{zone}={source}\" to the global's {SETTING})"),
        })
    }

    /// `opened`: when the stream began. A link outlives the end of its token, but not its revocation.
    pub(super) fn check(
        &self,
        deciding: &[Arc<Resource>],
        (zone, source): (&str, IpAddr),
        token: Option<&str>,
        opened: SystemTime,
    ) -> Result<(), String> {
        let checked = match token {
            Some(token) => self.check_token(deciding, zone, token, opened),
            None => self.check_without_token(zone, source),
        };
        // The reason may quote the token's own fields, and must leave room for the advice.
        checked.map_err(|reason| with_advice(&reason.chars().take(300).collect::<String>(), zone))
    }

    fn check_token(&self, deciding: &[Arc<Resource>], zone: &str, token: &str, opened: SystemTime) -> Result<(), String> {
        let stored: Vec<(&str, Vec<u8>)> = deciding.iter().filter_map(|r| Some((r.name(), secrets::data(r)?))).collect();
        let counting = stored.iter().filter(|_| self.use_secrets).map(|(name, data)| (*name, data.as_slice()));
        let mut keys = VerificationKeys::from_secrets(KeyScope::Zone, counting);
        for (kid, pem) in &self.public_keys {
            keys.add_static(kid, pem.as_bytes()).map_err(|e| e.to_string())?;
        }
        let mut revoked = Revocations::default();
        stored.iter().filter(|(name, _)| *name == KeyScope::Zone.revocations_name()).for_each(|(_, data)| revoked.add(data));
        let claims = validate::<ZoneClaims>(token, &keys, &revoked, opened).map_err(|e| e.to_string())?.claims;
        if !claims.scope.iter().any(|scope| scope == "cp") {
            return Err(format!("token cannot be used to authenticate zone entity (cp is out of token's scope: [{}])", claims.scope.join(" ")));
        }
        if claims.zone != zone {
            return Err(format!("zone from requestor: {zone} is different than in token: {}", claims.zone));
        }
        Ok(())
    }
}

/// When a token ends, in seconds since 1970, if that is soon or past. Its signature is not looked at.
pub(super) fn ends_soon(token: &str, now: u64) -> Option<u64> {
    let claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?).ok()?;
    let end = claims["exp"].as_u64()?;
    let life = end.saturating_sub(claims["iat"].as_u64().unwrap_or(0));
    (end.saturating_sub(now) <= NOTICE.as_secs().min(life / 4)).then_some(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exemption_holds_for_one_name_from_its_networks_only() {
        let exemptions = ["kube=10.8.0.0/16", " kube = fd00::/8", "edge=192.0.2.7"].map(|text| text.parse().unwrap()).into();
        let tokens = ZoneTokens { required: true, exemptions, use_secrets: true, public_keys: Vec::new() };
        let check = |zone, source: &str, token| tokens.check(&[], (zone, source.parse().unwrap()), token, SystemTime::now());
        for (zone, source) in [("kube", "10.8.255.1"), ("kube", "::ffff:10.8.0.1"), ("kube", "fd12::1"), ("edge", "192.0.2.7")] {
            assert_eq!(check(zone, source, None), Ok(()), "{zone} at {source}");
        }
        assert!(check("kube", "10.9.0.1", None).unwrap_err().contains("at the source address 10.9.0.1"));
        assert!(check("edge", "10.8.0.1", None).is_err());
        assert!(check("west", "10.8.0.1", None).unwrap_err().contains("add \"west=10.8.0.1\""));
        assert!(check("kube", "10.8.0.1", Some("forged")).is_err(), "a token that is sent is always checked");
        for invalid in ["kube", "kube=", "=10.0.0.0/8", "*=10.0.0.0/8", "kube=10.0.0.0/33", "kube=example.org"] {
            assert!(invalid.parse::<Exemption>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn the_advice_of_an_earlier_global_is_replaced_once() {
        let old = "authentication failed: a token is required: `ikadactl generate zone-token --zone west --scope cp`, for multizone.zone.kds.auth.tokenPath";
        let new = with_advice(old, "west");
        assert!(new.matches("ikadactl").count() == 1 && new.contains("--valid-for"), "{new}");
        assert_eq!(with_advice(&new, "west"), new);
        assert!(with_advice("could not parse token: token signature is invalid", "west").contains("from another global"));
    }

    #[test]
    fn the_end_of_a_token_is_told_in_time() {
        const DAY: u64 = 24 * 3600;
        let token = |days: u64| format!("x.{}.y", URL_SAFE_NO_PAD.encode(format!(r#"{{"iat":0,"exp":{}}}"#, days * DAY)));
        for (life, today, is_told) in [(365, 350, false), (365, 352, true), (365, 400, true), (8, 5, false), (8, 7, true)] {
            assert_eq!(ends_soon(&token(life), today * DAY).is_some(), is_told, "day {today} of {life}");
        }
        assert_eq!(ends_soon("no token", 0), None);
    }
}
