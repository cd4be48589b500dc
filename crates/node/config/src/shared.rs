//! Settings that must agree across the nodes of a cluster.
//!
//! Each row of [`SETTINGS`] says whether the nodes compare it. A setting with a row in
//! [`STRICTEST`] also takes its strictest value on every node, while the node runs.

use super::{
    AUDIT_LOG, Config, ProxyAuth, access_rows,
    cloud::AWS_IAM,
    load::insert,
    settings::{SETTINGS, Setting, Sharing},
};
use ikada_access::users::AnonymousAccess;
use ikada_config_types::kds::Exemption;
use ikada_model::{JsonExt, Mode, access::ADMIN};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The values of one node by their keys. A key that is missing does not apply to that node.
pub type SharedValues = BTreeMap<String, Value>;

/// The key of the global's address.
pub const GLOBAL_ADDRESS: &str = "multizone.zone.globalAddress";
const KDS_AUTH: &str = "multizone.global.kds.auth.type";
const EXEMPT_ZONES: &str = "multizone.global.kds.auth.exemptZones";
const SKIP_VERIFY: &str = "multizone.zone.kds.tlsSkipVerify";
/// The key of the file for encryption at rest.
pub const ENCRYPTION: &str = "store.encryption.keyFile";

/// The key of the audit files.
pub const AUDIT_BACKENDS: &str = "access.audit.backends";

/// How the values of several nodes become one.
#[derive(Clone, Copy)]
enum Merge {
    /// `false` wins.
    Off,
    /// `true` wins.
    On,
    /// The first of these that any node has wins.
    FirstOf(&'static [&'static str]),
    /// The lowest number wins.
    Lowest,
    /// The shortest duration wins, and zero stands for no limit.
    Shortest,
    /// The users or groups that all nodes list.
    Members,
    /// The source addresses that all nodes exempt.
    Exemptions,
}

type Apply = fn(&mut Config, &Value);

fn dp(config: &mut Config, apply: impl FnOnce(&mut super::DpServer)) {
    config.dp.as_mut().map(apply);
}

fn kds(config: &mut Config, apply: impl FnOnce(&mut super::KdsServer)) {
    config.multizone.server.as_mut().map(apply);
}

/// `access.static.*` is handled apart, by [`Merge::Members`].
#[rustfmt::skip]
const STRICTEST: &[(&str, Merge, Apply)] = &[
    ("access.type", Merge::FirstOf(&["rbac", "static"]), |c, v| c.access_control.uses_rbac = v == "rbac"),
    ("access.rbac.restrictReads", Merge::On, |c, v| c.access_control.rbac.restrict_reads = v == true),
    ("access.tokens.maxValidFor", Merge::Shortest, |c, v| c.access_control.token_lifetimes.valid_for.0 = duration(v)),
    ("access.tokens.maxRenewFor", Merge::Shortest, |c, v| c.access_control.token_lifetimes.renew_for.0 = duration(v)),
    ("apiServer.authn.anonymousAccess", Merge::FirstOf(&["none", "read"]), |c, v| c.api.anonymous_access = if v == "read" { AnonymousAccess::Read } else { AnonymousAccess::None }),
    ("apiServer.authn.tokens.bootstrapAdminToken", Merge::Off, |c, v| c.api.bootstrap_admin_token = v == true),
    ("apiServer.authn.tokens.enableIssuer", Merge::Off, |c, v| c.api.user_token_issuer = v == true),
    ("apiServer.authn.tokens.validator.useSecrets", Merge::Off, |c, v| c.api.token_keys.secrets = v == true),
    ("dpServer.authn.dpProxy.type", Merge::FirstOf(&["dpToken", AWS_IAM]), |c, v| {
        c.bootstrap.dp_token_required = true;
        c.cloud.aws_dataplanes = c.cloud.aws_dataplanes && v == AWS_IAM;
        dp(c, |dp| dp.dp_auth = ProxyAuth::Token);
    }),
    ("dpServer.authn.dpProxy.dpToken.enableIssuer", Merge::Off, |c, v| {
        c.multizone.dp_token_issuer = v == true;
        dp(c, |dp| dp.dp_token_issuer = v == true);
    }),
    ("dpServer.authn.dpProxy.dpToken.validator.useSecrets", Merge::Off, |c, v| dp(c, |dp| dp.token_keys.secrets = v == true)),
    ("dpServer.authn.zoneProxy.type", Merge::FirstOf(&["zoneToken", AWS_IAM]), |c, v| {
        c.bootstrap.zone_token_required = true;
        c.zone_proxies.require_token = true;
        c.cloud.aws_zone_proxies &= v == AWS_IAM;
    }),
    ("dpServer.authn.zoneProxy.zoneToken.enableIssuer", Merge::Off, |c, v| {
        c.multizone.zone_token_issuer &= v == true;
        dp(c, |dp| dp.zone_token_issuer = v == true);
    }),
    ("dpServer.authn.zoneProxy.zoneToken.validator.useSecrets", Merge::Off, |c, v| c.zone_proxies.token_keys.secrets = v == true),
    // A proxy must not gain and lose services as it moves between nodes, and having all of them is
    // the safe side.
    ("experimental.autoReachableServices", Merge::Off, |c, v| c.auto_reachable_services = v == true),
    (KDS_AUTH, Merge::FirstOf(&["zoneToken"]), |c, _| kds(c, |kds| kds.requires_token = true)),
    (EXEMPT_ZONES, Merge::Exemptions, |c, v| kds(c, |kds| kds.exemptions = exemptions(v))),
    ("multizone.global.kds.auth.zoneToken.enableIssuer", Merge::Off, |c, v| c.multizone.zone_token_issuer &= v == true),
    ("multizone.global.kds.auth.zoneToken.validator.useSecrets", Merge::Off, |c, v| kds(c, |kds| kds.token_keys.secrets = v == true)),
    ("multizone.global.kds.maxStoredBytes", Merge::Lowest, |c, v| c.multizone.max_stored = v.as_u64().and_then(|n| n.try_into().ok()).unwrap_or(usize::MAX)),
    ("multizone.zone.disableOriginLabelValidation", Merge::Off, |c, v| c.disable_origin_label_validation = v == true),
    (SKIP_VERIFY, Merge::Off, |c, v| c.multizone.dialing.skip_verify = v == true),
    ("store.unsafeDelete", Merge::Off, |c, v| c.unsafe_delete = v == true),
];

fn duration(text: &Value) -> std::time::Duration {
    let nanos = text
        .as_str()
        .and_then(|text| ikada_model::go::parse_duration(text).ok());
    std::time::Duration::from_nanos(nanos.unwrap_or(0).unsigned_abs())
}

/// `ikada-cp init --root` puts the audit log below that directory, which differs between nodes.
fn without_root(backends: &Value) -> Value {
    let shared = |text: &str| {
        let mut backend: Value = serde_json::from_str(text).ok()?;
        let path = backend.pointer_mut("/file/path")?;
        path.text()
            .ends_with(AUDIT_LOG)
            .then(|| *path = AUDIT_LOG.into())?;
        Some(backend.to_string())
    };

    let mut all: Vec<String> = backends
        .texts()
        .map(|text| shared(text).unwrap_or_else(|| text.to_owned()))
        .collect();
    all.sort();
    all.into()
}

fn exemptions(list: &Value) -> Vec<Exemption> {
    list.texts().filter_map(|text| text.parse().ok()).collect()
}

impl Merge {
    fn of(key: &str) -> Option<Merge> {
        let row = STRICTEST
            .iter()
            .find(|(row, ..)| *row == key)
            .map(|(_, merge, _)| *merge);
        row.or(key.starts_with("access.static.").then_some(Merge::Members))
    }

    /// `own` is this node's value, and is among `all`.
    fn merge(self, own: Option<&Value>, all: &[&Value]) -> Option<Value> {
        match self {
            Merge::Off => Some(all.iter().all(|value| **value == true).into()),
            Merge::On => Some(all.iter().any(|value| **value == true).into()),
            Merge::FirstOf(order) => order
                .iter()
                .find(|wanted| all.iter().any(|value| **value == **wanted))
                .map(|found| (*found).into()),
            Merge::Lowest => all
                .iter()
                .filter_map(|value| value.as_u64())
                .min()
                .map(Value::from),
            Merge::Shortest => all
                .iter()
                .copied()
                .filter(|value| !duration(value).is_zero())
                .min_by_key(|value| duration(value))
                .cloned(),
            // The built-in administrator stays where it is listed. Otherwise two disjoint lists
            // would leave nobody who can remove a dead node.
            Merge::Members => Some(
                own?.texts()
                    .filter(|name| {
                        *name == ADMIN || all.iter().all(|list| list.texts().any(|n| n == *name))
                    })
                    .collect(),
            ),
            Merge::Exemptions => {
                // Two networks overlap only if one contains the other, so the intersection consists
                // of listed networks.
                let lists: Vec<Vec<Exemption>> = all.iter().map(|list| exemptions(list)).collect();
                let covers = |list: &Vec<Exemption>, e: &Exemption| {
                    list.iter()
                        .any(|other| other.zone == e.zone && other.sources.contains(&e.sources))
                };
                let common: BTreeSet<&Exemption> = lists
                    .iter()
                    .flatten()
                    .filter(|e| lists.iter().all(|list| covers(list, e)))
                    .collect();
                Some(common.into_iter().map(ToString::to_string).collect())
            }
        }
    }
}

/// Whether the strictest value of this setting applies on all nodes.
pub fn is_enforced(key: &str) -> bool {
    Merge::of(key).is_some()
}

impl Config {
    /// This node's values of the settings that must agree, in a form in which equal meanings are
    /// equal. None of them is secret.
    pub fn shared_values(&self) -> SharedValues {
        let all = self.effective();
        let is_global = self.mode == Mode::Global;
        let requires_token = all["multizone"]["global"]["kds"]["auth"]["type"] != "none";
        let addresses = &self.multizone.dialing.addresses;
        let value = |&Setting { key, sharing, .. }: &Setting| match key {
            // A cluster stores these as its identity, which has its own rules.
            "mode" | "multizone.zone.name" => None,
            _ if key.starts_with("multizone.global.") && !is_global => None,
            GLOBAL_ADDRESS => (!is_global).then(|| {
                addresses
                    .iter()
                    .map(String::as_str)
                    .collect::<BTreeSet<_>>()
                    .into_iter()
                    .collect()
            }),
            // A node without the whole section has no opinion, and must not switch off what the
            // others have.
            SKIP_VERIFY if is_global || addresses.is_empty() => None,
            EXEMPT_ZONES if !requires_token => None,
            KDS_AUTH => Some(if requires_token { "zoneToken" } else { "none" }.into()),
            AUDIT_BACKENDS => Some(without_root(&all["access"]["audit"]["backends"])),
            ENCRYPTION => Some(
                if self.encryption.is_some() {
                    "set"
                } else {
                    "not set"
                }
                .into(),
            ),
            _ => {
                let mut value = all.pointer(&format!("/{}", key.replace('.', "/")))?.clone();
                if sharing == Sharing::File {
                    value = if value == "" { "not set" } else { "set" }.into();
                }
                value
                    .as_array_mut()
                    .into_iter()
                    .for_each(|items| items.sort_by_key(Value::to_string));
                Some(value)
            }
        };
        SETTINGS
            .iter()
            .filter(|s| s.sharing != Sharing::Local)
            .filter_map(|s| Some((s.key.to_owned(), value(s)?)))
            .collect()
    }

    /// This configuration with the strictest of its own values and those of the other nodes.
    pub fn strictest(&self, others: &[&SharedValues]) -> Config {
        let own = self.shared_values();
        let mut config = self.clone();
        let keys: BTreeSet<&String> = others.iter().flat_map(|values| values.keys()).collect();
        for key in keys {
            let all: Vec<&Value> = others
                .iter()
                .copied()
                .chain([&own])
                .filter_map(|values| values.get(key))
                .collect();
            let Some(value) = Merge::of(key).and_then(|merge| merge.merge(own.get(key), &all))
            else {
                continue;
            };
            // A node never skips verification because others do, unless it also takes their
            // address.
            if own.get(key) == Some(&value) || (key == SKIP_VERIFY && value == true) {
                continue;
            }
            STRICTEST
                .iter()
                .filter(|(row, ..)| row == key)
                .for_each(|(.., apply)| apply(&mut config, &value));
            for (name, allowed) in access_rows(&mut config.access) {
                for (part, list) in [
                    ("users", &mut allowed.users),
                    ("groups", &mut allowed.groups),
                ] {
                    if *key == format!("access.static.{name}.{part}") {
                        *list = value.texts().map(str::to_owned).collect();
                    }
                }
            }
            insert(&mut config.settings, key, value);
        }
        config
    }

    /// Takes over how other nodes reach the global. It applies where this node's configuration has
    /// nothing.
    pub fn inherit(&mut self, access: ikada_api_types::zone::GlobalAccess) {
        if self.mode == (Mode::Zone { federated: false }) && !access.addresses.is_empty() {
            self.mode = Mode::Zone { federated: true };
            insert(
                &mut self.settings,
                GLOBAL_ADDRESS,
                access.addresses.join(",").into(),
            );
        }
        self.multizone.dialing.inherited = access;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Flags;

    fn load(yaml: &str) -> Config {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, yaml).unwrap();
        Config::load(Some(file.path()), [], &Flags::default())
            .unwrap()
            .0
    }

    /// A configuration file that has this value under this key.
    fn with(mode: &str, key: &str, value: Value) -> Config {
        let mut file = serde_json::json!({
            "mode": mode,
            "access": {"type": "static"},
            "multizone": {"zone": {"globalAddress": "grpcs://global:5685"}},
        });
        insert(
            &mut file,
            "awsIAM.authorizedAccountIds",
            ["111111111111"].into(),
        );
        insert(&mut file, key, value);
        load(&file.to_string())
    }

    /// All that the configuration does, without the tree that only `GET /config` shows.
    fn behaviour(config: &Config) -> String {
        format!(
            "{:?} {}",
            Config {
                settings: Value::Null,
                ..config.clone()
            },
            config.multizone.dialing.skip_verify
        )
    }

    #[test]
    fn a_node_with_the_lax_value_behaves_as_if_it_had_the_strict_one() {
        for (key, merge, _) in STRICTEST {
            let (strict, lax): (Value, Value) = match merge {
                Merge::Off => (false.into(), true.into()),
                Merge::On => (true.into(), false.into()),
                Merge::FirstOf([only]) => ((*only).into(), "none".into()),
                Merge::FirstOf(order) => (order[0].into(), order[1].into()),
                Merge::Lowest => (1_000_000.into(), 2_000_000.into()),
                Merge::Shortest => ("1h0m0s".into(), "0s".into()),
                Merge::Members | Merge::Exemptions => continue,
            };
            let mode = if key.starts_with("multizone.global.") {
                "global"
            } else {
                "zone"
            };
            let strict = with(mode, key, strict);
            let lax = with(mode, key, lax);
            assert_ne!(behaviour(&lax), behaviour(&strict), "{key}");
            assert_eq!(
                behaviour(&lax.strictest(&[&strict.shared_values()])),
                behaviour(&strict),
                "{key}"
            );
            assert_eq!(
                behaviour(&strict.strictest(&[&lax.shared_values()])),
                behaviour(&strict),
                "{key}"
            );
        }
    }

    #[test]
    fn access_lists_shrink_to_what_all_nodes_allow_and_keep_the_administrator() {
        let groups =
            |list: &[&str]| with("zone", "access.static.adminResources.groups", list.into());
        let merged =
            groups(&[ADMIN, "ops", "dev"]).strictest(&[&groups(&["ops", "audit"]).shared_values()]);
        assert_eq!(merged.access.admin_resources.groups, [ADMIN, "ops"]);
    }

    #[test]
    fn exemptions_shrink_to_the_narrowest_network_and_reach_a_node_without_tokens() {
        let exempt = |list: &str| {
            load(&format!(
                "{{mode: global, multizone: {{global: {{kds: {{auth: {{type: cpToken, \
                 exemptZones: {list}}}}}}}}}}}"
            ))
        };
        let wide = exempt("[kube=10.0.0.0/8, edge=192.0.2.0/24]");
        let narrow = exempt("[kube=10.8.0.0/16]");
        let open = load("{mode: global, multizone: {global: {kds: {auth: {type: none}}}}}");
        for node in [&wide, &narrow, &open] {
            let server = node
                .strictest(&[&wide.shared_values(), &narrow.shared_values()])
                .multizone
                .server
                .unwrap();
            assert_eq!(
                (server.requires_token, server.exemptions),
                (true, vec!["kube=10.8.0.0/16".parse().unwrap()])
            );
        }
    }

    #[test]
    fn other_spellings_are_no_difference_and_no_secret_is_shared() {
        let first = load(
            "{multizone: {zone: {globalAddress: 'grpcs://a:1,grpcs://b:1', kds: {auth: \
             {tokenInline: hunter2}}}}}",
        );
        let second = load(
            "{multizone: {zone: {globalAddress: ['grpcs://b:1', 'grpcs://a:1']}}, dpServer: \
             {port: 1, authn: {dpProxy: {type: dpToken}}}}",
        );
        assert_eq!(first.shared_values(), second.shared_values());
        assert!(!format!("{:?}", first.shared_values()).contains("hunter2"));
    }
}
