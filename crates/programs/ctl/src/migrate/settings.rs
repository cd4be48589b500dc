//! The settings in which source and target differ.

use super::{differences::Difference, side::Side};
use ikada_config::{Config, Flags, SETTINGS, Sharing, ValueKind};
use ikada_model::{GoDuration, Kind};
use serde_json::Value;

const AUTH: &str = "multizone.global.kds.auth.type";
const EXEMPT_ZONES: &str = "multizone.global.kds.auth.exemptZones";
/// Settings that each node has for itself, and that change what proxies get all the same.
const LOCAL: [&str; 1] = ["bootstrapServer.params.xdsHost"];
/// Settings that are checked before, that concern only the store or Kubernetes, or that differ by
/// the steps of a migration.
const LEFT_OUT: [&str; 5] = [
    "mode",
    "multizone.zone.name",
    "multizone.zone.globalAddress",
    "store.history.",
    "runtime.kubernetes.",
];

/// `None` if this control plane has no such setting. Kuma spells some keys with other capitals.
pub fn find<'a>(config: &'a Value, key: &str) -> Option<&'a Value> {
    key.split('.').try_fold(config, |section, name| {
        section
            .as_object()?
            .iter()
            .find(|(field, _)| field.eq_ignore_ascii_case(name))
            .map(|(_, v)| v)
    })
}

/// A form in which equal meanings are equal.
fn normal(value: &Value, kind: ValueKind) -> Value {
    match value {
        Value::Array(items) if items.is_empty() => Value::Null,
        Value::String(text) if text.is_empty() => Value::Null,
        Value::String(text) if kind == ValueKind::Duration => {
            GoDuration::parse(text).map_or_else(|_| value.clone(), |d| d.to_string().into())
        }
        other => other.clone(),
    }
}

/// Compares the settings that the nodes of a cluster must share. A side that lacks one behaves as
/// with Ikada's default, which is Kuma's behaviour.
pub fn differences(source: &Side, target: &Side) -> Vec<Difference> {
    let defaults = Config::load(None, [], &Flags::default())
        .map(|(config, _)| config.effective())
        .unwrap_or_default();
    let other_role = if source.is_global() {
        "multizone.zone."
    } else {
        "multizone.global."
    };
    let is_left_out = |key: &str| {
        LEFT_OUT
            .iter()
            .chain([&other_role])
            .any(|prefix| key.starts_with(prefix))
    };
    let mut found = Vec::new();
    for setting in SETTINGS
        .iter()
        .filter(|s| (s.sharing == Sharing::Value || LOCAL.contains(&s.key)) && !is_left_out(s.key))
    {
        let default = find(&defaults, setting.key).unwrap_or(&Value::Null);
        let stated = find(&source.config, setting.key);
        let theirs = stated.unwrap_or(default);
        let ours = find(&target.config, setting.key).unwrap_or(default);
        if normal(theirs, setting.kind) != normal(ours, setting.kind) {
            let message = match stated {
                Some(_) => {
                    format!("The setting is {theirs} on the source and {ours} on the target")
                }
                None => format!(
                    "The source has no such setting and behaves as with {theirs}, and the target \
                     has {ours}"
                ),
            };
            found.push(Difference {
                message,
                subjects: vec![setting.key.to_owned()],
            });
        }
    }
    let (clients, file) = if source.is_global() {
        ("Zones", "multizone.global.kds.tlsCertFile")
    } else {
        ("Running proxies", "dpServer.tlsCertFile")
    };
    if [file, "general.tlsCertFile"]
        .iter()
        .all(|key| normal(target.setting(key), ValueKind::Text).is_null())
    {
        let message = format!(
            "The target issues its own server certificate. {clients} trust only the source's, \
             which the API does not hand out: copy its certificate and key, and name them in \
             general.tlsCertFile and general.tlsKeyFile"
        );
        found.push(Difference {
            message,
            subjects: vec!["general.tlsCertFile".to_owned()],
        });
    }
    found
}

fn needs_token(global: &Side, zone: &str) -> bool {
    let is_exempt = |item: &Value| {
        item.as_str()
            .and_then(|text| text.split_once('='))
            .is_some_and(|(name, _)| name.trim() == zone)
    };
    !matches!(global.setting(AUTH).as_str(), None | Some("" | "none"))
        && !global
            .setting(EXEMPT_ZONES)
            .as_array()
            .is_some_and(|all| all.iter().any(is_exempt))
}

/// Why zones that reach the source without a token would be cut off from the target.
pub fn cut_off_zones(source: &Side, target: &Side) -> Option<String> {
    let zones = source
        .documents
        .keys()
        .filter(|key| key.kind == Kind::Zone && source.is_global())
        .map(|key| &*key.name);
    let cut_off: Vec<String> = zones
        .filter(|zone| needs_token(target, zone) && !needs_token(source, zone))
        .map(|zone| format!("{zone}=NETWORK"))
        .collect();
    (!cut_off.is_empty()).then(|| {
        format!(
            "the target requires a token from zones that the source takes without one, and a Kuma \
             zone cannot send one: add {cut_off:?} to {EXEMPT_ZONES} on every node of the target, \
             or pass --force if these zones are gone or have tokens"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::Key;
    use serde_json::json;

    fn side(config: Value) -> Side {
        let documents = ["west", "kube"]
            .map(|zone| (Key::new(Kind::Zone, "", zone), Value::Null))
            .into();
        Side {
            config,
            documents,
            ..Side::default()
        }
    }

    #[test]
    fn a_setting_that_the_source_lacks_counts_with_kumas_behaviour() {
        let kuma = side(json!({
            "mode": "zone",
            "meshService": {"deletionGracePeriod": "60m"},
            "dnsServer": {"cidr": "250.0.0.0/8"},
        }));
        let ikada = side(json!({
            "general": {"tlsCertFile": "kuma.crt"},
            "apiServer": {"authn": {"anonymousAccess": "none", "oidc": {"scopes": []}}},
            "access": {"rbac": {"restrictReads": true}},
            "multizone": {"global": {"kds": {"auth": {"type": "zoneToken"}}}},
        }));
        let keys: Vec<String> = differences(&kuma, &ikada)
            .into_iter()
            .flat_map(|difference| difference.subjects)
            .collect();
        assert_eq!(
            keys,
            [
                "dnsServer.CIDR",
                "apiServer.authn.anonymousAccess",
                "access.rbac.restrictReads"
            ]
        );
    }

    #[test]
    fn zones_without_a_token_must_be_exempt_on_the_target() {
        let global = |auth: Value| {
            side(json!({"mode": "global", "multizone": {"global": {"kds": {"auth": auth}}}}))
        };
        let exempting = |zones: &[&str]| global(json!({"type": "zoneToken", "exemptZones": zones}));
        let named = |source: &Side, target: &Side| {
            ["kube=", "west="]
                .map(|zone| cut_off_zones(source, target).is_some_and(|why| why.contains(zone)))
        };
        assert_eq!(named(&global(Value::Null), &exempting(&[])), [true, true]);
        assert_eq!(
            named(&global(Value::Null), &exempting(&["west=10.0.0.0/8"])),
            [true, false]
        );
        assert_eq!(
            named(&exempting(&["west=10.0.0.0/8"]), &exempting(&[])),
            [false, true]
        );
        assert_eq!(
            named(&global(Value::Null), &global(json!({"type": "none"}))),
            [false, false]
        );
    }
}
