//! The settings in which source and target differ.

use super::{differences::Difference, side::Side};
use ikada_checks::upgrade::{AccessSettings, KeepingSetting, SettingsChange};
use ikada_config::{Config, Flags, SETTINGS, Sharing, ValueKind};
use ikada_model::{GoDuration, Kind};
use ikada_world::World;
use serde_json::{Value, json};

const AUTH: &str = "multizone.global.kds.auth.type";
const EXEMPT_ZONES: &str = "multizone.global.kds.auth.exemptZones";
/// Settings that each node has for itself, and that change what proxies get all the same.
const LOCAL: [&str; 1] = ["bootstrapServer.params.xdsHost"];
/// Settings that are checked before, that concern only the store, the audit log or Kubernetes, or
/// that differ by the steps of a migration.
const LEFT_OUT: [&str; 6] = [
    "access.audit.",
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

/// How Kuma behaves, for the shared settings whose default differs in Ikada.
fn kumas_value(key: &str) -> Option<Value> {
    match key {
        "apiServer.authn.anonymousAccess" => Some(json!("write")),
        AUTH => Some(json!("none")),
        "access.type" => Some(json!("static")),
        _ => None,
    }
}

/// Each kind of client that the target would lock out, with the setting that keeps it.
fn locked_out_clients(source: &Side, target: &Side, world: &World) -> Vec<Difference> {
    let change = SettingsChange {
        running: AccessSettings::of(&source.config),
        next: AccessSettings::of(&target.config),
    };

    let items = change.locked_out_clients(world).into_iter();
    Vec::from_iter(items.filter_map(|item| {
        let (KeepingSetting::File { value, .. } | KeepingSetting::Variable { value, .. }) =
            item.keep?;
        Some(Difference {
            message: format!(
                "On the target, {}. If you need that, set this to {value} on each of its nodes",
                item.message
            ),
            subjects: vec![item.subject],
        })
    }))
}

/// Compares the settings that decide who gets in, and those that the nodes of a cluster must share.
/// A side that lacks one behaves as Kuma does.
pub fn differences(source: &Side, target: &Side, world: &World) -> Vec<Difference> {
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
    let mut found = locked_out_clients(source, target, world);
    for setting in SETTINGS
        .iter()
        .filter(|s| (s.sharing == Sharing::Value || LOCAL.contains(&s.key)) && !is_left_out(s.key))
    {
        if found.iter().any(|it| it.subjects == [setting.key]) {
            continue;
        }

        let of_kuma = kumas_value(setting.key);
        let default = of_kuma.as_ref().or(find(&defaults, setting.key));
        let default = default.unwrap_or(&Value::Null);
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
    use ikada_model::{Json, Key};

    fn side(config: Value) -> Side {
        let documents = ["west", "kube"]
            .map(|zone| (Key::new(Kind::Zone, "", zone), Json::default()))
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
        let keys: Vec<String> = differences(&kuma, &ikada, &World::empty())
            .into_iter()
            .flat_map(|difference| difference.subjects)
            .collect();
        assert_eq!(
            keys,
            [
                "apiServer.authn.anonymousAccess",
                "dnsServer.CIDR",
                "access.rbac.restrictReads"
            ]
        );
    }

    #[test]
    fn only_the_open_values_that_the_target_lacks_are_named() {
        let kuma = side(json!({"apiServer": {"http": {"interface": "0.0.0.0"}}}));
        let named = |variables: &[(&str, &str)]| {
            let variables = variables.iter();
            let variables =
                variables.map(|(name, value)| (format!("KUMA_{name}"), (*value).into()));
            let ikada = side(ikada_config::files::effective_settings(None, variables).unwrap());
            let found = locked_out_clients(&kuma, &ikada, &World::empty()).into_iter();
            Vec::from_iter(found.flat_map(|difference| difference.subjects))
        };

        let by_default = named(&[]);
        let with_open_api = named(&[
            ("API_SERVER_AUTHN_ANONYMOUS_ACCESS", "write"),
            ("ACCESS_TYPE", "static"),
        ]);

        let expected = [
            "apiServer.authn.anonymousAccess",
            "access.type",
            "apiServer.http.interface",
            "diagnostics.publicMetrics",
        ];
        assert_eq!(by_default, expected);
        assert_eq!(with_open_api, ["apiServer.http.interface"]);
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
