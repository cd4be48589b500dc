//! Finds the settings by which a node would allow more than other nodes did.

use crate::{Config, SETTINGS, shared::SharedValues};
use serde_json::Value;

const OIDC: &str = "apiServer.authn.oidc.";

/// Restrictions of which each node applies its own value. The default of each is the most open.
const OWN_RESTRICTIONS: [&str; 7] = [
    "apiServer.authn.localhostIsAdmin",
    "apiServer.authn.oidc.authorizedParties",
    "apiServer.authn.oidc.groupsPrefix",
    "apiServer.authn.oidc.requiredClaims",
    "apiServer.authn.oidc.requiredGroups",
    "apiServer.authn.oidc.usernamePrefix",
    "apiServer.https.requireClientCert",
];

/// The sections whose settings decide who gets in, and what they may do.
const ACCESS_SECTIONS: [&str; 5] = [
    "access.",
    "apiServer.authn.",
    "dpServer.authn.",
    "multizone.global.kds.auth.",
    "multizone.zone.kds.tlsSkipVerify",
];

impl Config {
    /// The settings of access in which the `others` together are stricter than this node, each with
    /// the value that this node needs.
    pub fn weaker_access(&self, others: &[&SharedValues]) -> SharedValues {
        let own = self.shared_values();
        let mut needed = self.strictest(others).shared_values();
        needed.retain(|key, _| ACCESS_SECTIONS.iter().any(|start| key.starts_with(start)));

        for key in OWN_RESTRICTIONS {
            let applies = self.access_control.oidc.is_some() || !key.starts_with(OIDC);
            let restricted = |values: &&SharedValues| {
                let value = values.get(key)?;
                (!is_default(key, value)).then(|| value.clone())
            };
            // If one of the others lacked it, the cluster as a whole did.
            let all: Option<Vec<Value>> = others.iter().map(restricted).collect();
            if applies && let Some(value) = all.and_then(|all| all.into_iter().next()) {
                needed.insert(key.to_owned(), value);
            }
        }

        needed.retain(|key, value| own.get(key) != Some(value));
        needed
    }
}

fn is_default(key: &str, value: &Value) -> bool {
    let setting = SETTINGS.iter().find(|setting| setting.key == key);
    let default = setting.map_or("", |setting| setting.default);
    match value {
        Value::Array(items) => items.is_empty(),
        Value::Bool(flag) => *flag == (default == "true"),
        other => other == default,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Flags;
    use serde_json::json;

    fn load(yaml: &str) -> Config {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, yaml).unwrap();
        let loaded = Config::load(Some(file.path()), [], &Flags::default());
        loaded.unwrap().0
    }

    #[test]
    fn only_weaker_access_is_named() {
        let open = load(
            "{store: {unsafeDelete: true}, dpServer: {authn: {dpProxy: {type: none}}}, access: \
             {type: static}, apiServer: {authn: {anonymousAccess: write}}}",
        );
        let closed = load(
            "{access: {type: rbac}, dnsServer: {domain: other}, apiServer: {authn: \
             {anonymousAccess: none, localhostIsAdmin: false}}}",
        );

        let lacking = open.weaker_access(&[&closed.shared_values()]);

        let expected = json!({
            "access.type": "rbac",
            "apiServer.authn.anonymousAccess": "none",
            "apiServer.authn.localhostIsAdmin": false,
            "dpServer.authn.dpProxy.type": "dpToken",
        });
        assert_eq!(json!(lacking), expected);
        assert!(closed.weaker_access(&[&open.shared_values()]).is_empty());
        assert!(open.weaker_access(&[]).is_empty());
    }

    #[test]
    fn a_login_needs_its_former_restrictions_unless_it_is_off() {
        let with_login = |more: &str| {
            load(&format!(
                "apiServer: {{authn: {{oidc: {{issuer: 'https://id.example.org', clientId: a, \
                 groupsPrefix: 'sso:', {more}}}}}}}"
            ))
        };
        let former = with_login("requiredGroups: ['sso:ops']").shared_values();

        let lacking = with_login("").weaker_access(&[&former]);

        let expected = json!({"apiServer.authn.oidc.requiredGroups": ["sso:ops"]});
        assert_eq!(json!(lacking), expected);
        assert!(load("{}").weaker_access(&[&former]).is_empty());
    }
}
