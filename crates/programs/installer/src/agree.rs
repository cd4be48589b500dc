//! Keeps a node from joining with other settings than its cluster has.

use crate::{Node, UNIT, file};
use anyhow::{Result, ensure};
use ikada_config::shared::ENCRYPTION;
use ikada_enroll::ClusterSettings;
use serde_json::json;
use std::{collections::BTreeMap, path::Path};

impl Node {
    /// Names the cluster's keys and certificates in the configuration, unless the node has its own.
    /// Returns those that this machine lacks.
    pub(crate) fn take_files(
        &mut self,
        settings: &ClusterSettings,
    ) -> Result<BTreeMap<String, String>> {
        let variables = self.variables();
        let has_variable = |key: &str| {
            let name = ikada_config::SETTINGS
                .iter()
                .find(|setting| setting.key == key)
                .map_or("", |setting| setting.env);
            ["KUMA_", "IKADA_"].iter().any(|prefix| {
                variables
                    .get(&format!("{prefix}{name}"))
                    .is_some_and(|value| !value.is_empty())
            })
        };
        let mut missing = BTreeMap::new();
        for (key, path) in &settings.files {
            if self.file.get(key).is_some() || has_variable(key) || self.has_credential_for(key) {
                continue;
            }
            if Path::new(path).exists() {
                self.file.set(key, json!(path))?;
            } else {
                missing.insert(
                    key.clone(),
                    format!("copy {path} from a member to this machine"),
                );
            }
        }
        Ok(missing)
    }

    /// Whether the unit gives the node the file of this setting.
    pub(crate) fn has_credential_for(&self, key: &str) -> bool {
        key == ENCRYPTION && self.has_key_credential()
    }

    /// Whether a drop-in of the unit gives the node its keys for encryption at rest. Only the
    /// running unit can read them.
    fn has_key_credential(&self) -> bool {
        let drop_ins =
            std::fs::read_dir(self.machine.path(&format!("/etc/systemd/system/{UNIT}.d")))
                .into_iter()
                .flatten()
                .flatten();
        let is_credential = |line: &str| {
            line.contains("Credential")
                && line.contains("=ikada-encryption-keys")
                && !line.trim_start().starts_with('#')
        };
        drop_ins
            .filter_map(|entry| std::fs::read_to_string(entry.path()).ok())
            .any(|text| text.lines().any(is_credential))
    }

    /// The settings in which the node would differ from its cluster.
    pub(crate) fn disagreements(
        &self,
        settings: &ClusterSettings,
    ) -> Result<BTreeMap<String, String>> {
        let mut found = self
            .config()?
            .disagreements(&settings.shared, &settings.certificates)?;
        // Encryption is turned on one node at a time, so a node may have it before its cluster
        // does.
        if self.has_key_credential()
            || settings
                .shared
                .get(ENCRYPTION)
                .is_none_or(|value| value != "set")
        {
            found.remove(ENCRYPTION);
        }
        Ok(found)
    }
}

/// Fails with a line for each of these settings.
pub(crate) fn require_none(differences: &BTreeMap<String, String>) -> Result<()> {
    let lines: String = differences
        .iter()
        .map(|(key, difference)| format!("\n* {key}: {difference}"))
        .collect();
    ensure!(
        differences.is_empty(),
        "this node has not joined, because it would differ from its cluster. Correct these \
         settings in {} and run this command again, or give --allow-differences{lines}",
        file::PATH
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use ikada_config::{Config, Flags, SETTINGS, Sharing, ValueKind};
    use ikada_enroll::MachineArgs;
    use serde_json::Value;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        machine: MachineArgs,
    }

    /// What the token of a cluster with this configuration carries.
    fn cluster(yaml: &str) -> Result<ClusterSettings> {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, yaml)?;
        let config = Config::load(Some(file.path()), [], &Flags::default())?.0;
        let shared = config.unusual_values()?;
        let files = config.shared_files();
        let certificates = config.shared_certificates()?;
        Ok(ClusterSettings {
            is_global: config.dp.is_none(),
            shared,
            is_complete: true,
            files,
            certificates,
            ..ClusterSettings::default()
        })
    }

    fn join(settings: &ClusterSettings, own: &str) -> Result<Node> {
        let root = tempfile::tempdir()?;
        let mut node = Node::open(
            &Cli::try_parse_from(["join", "--root", root.path().to_str().unwrap()])?.machine,
        )?;
        node.file = file::ConfigFile::parse(Some(own.to_owned()))?;
        node.adopt(settings, Some("192.0.2.1"), &[], false)
            .map(|()| node)
    }

    #[test]
    fn every_shared_value_is_carried() {
        let mut tried = 0;
        // The injector has dozens of plain values, none of which is read in a way of its own.
        let is_plain = |key: &str, kind| {
            key.contains(".injector.") && !matches!(kind, ValueKind::List | ValueKind::Map)
        };
        for setting in SETTINGS.iter().filter(|setting| {
            setting.sharing == Sharing::Value && !is_plain(setting.key, setting.kind)
        }) {
            let value = match setting.kind {
                ValueKind::Bool => json!(setting.default != "true"),
                ValueKind::Int => json!(setting.default.parse::<u64>().unwrap_or(0) + 1),
                ValueKind::Duration => json!("1m17s"),
                ValueKind::Text => json!("10.1.0.0/16"),
                ValueKind::List => json!(["10.2.0.0/16"]),
                ValueKind::Map => json!({"example.org/key": "value"}),
            };
            let mut file = file::ConfigFile::parse(None).unwrap();
            file.set(
                "mode",
                json!(if setting.key.starts_with("multizone.global.") {
                    "global"
                } else {
                    "zone"
                }),
            )
            .unwrap();
            file.set(setting.key, value).unwrap();
            // Some settings take only particular words.
            let Ok(settings) = cluster(&file.text().unwrap()) else {
                continue;
            };
            let node = join(&settings, "").unwrap_or_else(|e| panic!("{}: {e:#}", setting.key));
            assert_eq!(
                node.config().unwrap().unusual_values().unwrap(),
                settings.shared,
                "{}",
                setting.key
            );
            tried += usize::from(settings.shared.contains_key(setting.key));
        }
        assert!(tried > 70, "{tried}");
    }

    #[test]
    fn a_node_that_would_differ_is_refused_with_the_names_of_the_settings() {
        let dir = tempfile::tempdir().unwrap();
        let certificate = |name: &str| {
            let pair = ikada_pki::self_signed_server(
                &["cp".to_owned()],
                &[],
                std::time::SystemTime::now(),
            )
            .unwrap();
            let [cert, key] =
                [("crt", pair.cert_pem), ("key", pair.key_pem)].map(|(extension, pem)| {
                    let path = dir.path().join(name).with_extension(extension);
                    std::fs::write(&path, pem).map(|()| path).unwrap()
                });
            format!(
                "general: {}\n",
                json!({"tlsCertFile": cert, "tlsKeyFile": key})
            )
        };
        let secret = dir.path().join("secret");
        std::fs::write(&secret, "hunter2").unwrap();
        let oidc = json!({
            "issuer": "https://login.example.org",
            "clientId": "mesh",
            "clientSecretFile": secret,
        });
        let audit = json!({
            "backends": [{"type": "file", "file": {"path": "/var/log/ikada-cp/audit.log"}}],
        });
        let own = format!(
            "apiServer: {{authn: {{oidc: {oidc}}}}}\naccess: {{audit: {audit}}}\nipam: \
             {{meshService: {{cidr: 250.0.0.0/8}}}}\n"
        );
        let settings = cluster(&(own + &certificate("kuma"))).unwrap();
        assert!(!json!(settings).to_string().contains("hunter2"));
        let node = join(&settings, "").unwrap();
        assert_eq!(
            node.file.get("general.tlsKeyFile").and_then(Value::as_str),
            dir.path().join("kuma.key").to_str()
        );

        let refusal = |settings: &ClusterSettings, own: &str| {
            format!("{:#}", join(settings, own).err().expect(own))
        };
        let both = refusal(
            &settings,
            "ipam: {meshService: {cidr: 251.0.0.0/8}}\ndnsServer: {domain: own}",
        );
        assert!(
            both.contains("* ipam.meshService.cidr") && both.contains("* dnsServer.domain"),
            "{both}"
        );
        assert!(
            refusal(&settings, &certificate("other"))
                .contains("* general.tlsCertFile: the cluster's certificate is self-signed")
        );
        assert!(
            refusal(&cluster("{}").unwrap(), &certificate("other"))
                .contains("* dpServer.tlsCertFile")
        );
        let mut encrypted = cluster("{}").unwrap();
        encrypted.shared.insert(ENCRYPTION.to_owned(), json!("set"));
        assert!(refusal(&encrypted, "").contains("* store.encryption.keyFile"));
        std::fs::remove_file(&secret).unwrap();
        assert!(refusal(&settings, "").contains("oidc.clientSecretFile"));
        std::fs::remove_file(dir.path().join("kuma.key")).unwrap();
        assert!(refusal(&settings, "").contains("* general.tlsKeyFile: copy"));
    }
}
