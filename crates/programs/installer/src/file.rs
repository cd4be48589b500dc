//! `/etc/ikada/cp.yaml`. It holds nothing that is specific to one node. The operator's settings are
//! kept, and ours are added where they are missing.

use anyhow::{Context, Result, anyhow, ensure};
use ikada_config::files::merge_text;
use ikada_enroll::{ClusterSettings, to_yaml};
use serde_json::{Value, json};
use std::path::Path;

pub const PATH: &str = "/etc/ikada/cp.yaml";
/// The operator's further files, which override [`PATH`]. They are only read.
pub const DIRECTORY: &str = "/etc/ikada/cp.d";
pub const JOIN_ADDRESSES: &str = "raft.join.addresses";
const TLS_NAMES: &str = "general.tlsNames";

/// The settings that `init` writes.
const OWN_KEYS: [&str; 15] = [
    "access.audit.backends",
    "access.type",
    "apiServer.authn.anonymousAccess",
    "apiServer.authn.localhostIsAdmin",
    "apiServer.unixSocket",
    "backup.directory",
    "defaults.meshLabels",
    "defaults.resources",
    "defaults.skipMeshCreation",
    "mode",
    "multizone.global.kds.auth.type",
    "multizone.zone.name",
    "raft.profile",
    JOIN_ADDRESSES,
    TLS_NAMES,
];

pub struct ConfigFile {
    text: Option<String>,
    read: Value,
    values: Value,
    /// The merged files of [`DIRECTORY`].
    added: Value,
}

impl ConfigFile {
    pub fn parse(text: Option<String>) -> Result<ConfigFile> {
        let mut read = json!({});
        merge_text(&mut read, text.as_deref().unwrap_or_default())
            .map_err(|e| anyhow!("{PATH} is not valid YAML: {e}"))?;
        Ok(ConfigFile {
            text,
            values: read.clone(),
            read,
            added: json!({}),
        })
    }

    /// Takes note of a file in [`DIRECTORY`].
    pub fn read_added(&mut self, path: &Path) -> Result<()> {
        let shown = path.display();
        let text = ikada_fs::read_text(path).with_context(|| format!("cannot read {shown}"))?;
        merge_text(&mut self.added, &text).map_err(|e| anyhow!("{shown} is not valid YAML: {e}"))
    }

    fn find(&self, key: &str) -> Option<&Value> {
        let pointer = format!("/{}", key.replace('.', "/"));
        let added = self.added.pointer(&pointer);
        added.or_else(|| self.values.pointer(&pointer))
    }

    /// The value that applies, unless it is empty.
    pub fn get(&self, key: &str) -> Option<&Value> {
        self.find(key)
            .filter(|value| !value.is_null() && **value != "")
    }

    /// Whether a file has the key, even without a value.
    pub fn mentions(&self, key: &str) -> bool {
        self.find(key).is_some()
    }

    /// Whether `cp.yaml` has a comment, or a setting that `init` never writes.
    pub fn has_operators_settings(&self) -> bool {
        fn has_other(prefix: &str, value: &Value) -> bool {
            match value {
                _ if OWN_KEYS.contains(&prefix) => false,
                Value::Object(section) => section.iter().any(|(name, value)| {
                    has_other(format!("{prefix}.{name}").trim_start_matches('.'), value)
                }),
                _ => true,
            }
        }

        has_other("", &self.read) || self.text.as_deref().is_some_and(|text| text.contains('#'))
    }

    pub fn set(&mut self, key: &str, new: Value) -> Result<()> {
        let mut value = &mut self.values;
        for part in key.split('.') {
            if value.is_null() {
                *value = json!({});
            }
            value = value
                .as_object_mut()
                .with_context(|| format!("{PATH} has no section for {key}"))?
                .entry(part)
                .or_insert(Value::Null);
        }
        *value = new;
        Ok(())
    }

    pub fn set_if_missing(&mut self, key: &str, value: Value) -> Result<()> {
        if self.get(key).is_none() {
            self.set(key, value)
        } else {
            Ok(())
        }
    }

    /// Makes the socket the way to administer a new node. It also spells out the safe defaults, so
    /// that a downgrade to a release with open ones opens nothing.
    pub fn secure(&mut self, is_global: bool, socket: &str) -> Result<()> {
        self.set_if_missing("apiServer.authn.anonymousAccess", json!("none"))?;
        self.set_if_missing("apiServer.authn.localhostIsAdmin", json!(false))?;
        self.set_if_missing("apiServer.unixSocket", json!(socket))?;
        // An operator who has static rules must choose, which the node asks for.
        if !self.mentions("access.static") {
            self.set_if_missing("access.type", json!("rbac"))?;
        }
        if is_global {
            self.set_if_missing("multizone.global.kds.auth.type", json!("zoneToken"))
        } else {
            Ok(())
        }
    }

    /// Adds the settings of a cluster. The mode and the zone of a node that has data are never
    /// changed.
    pub fn apply(&mut self, settings: &ClusterSettings, has_data: bool) -> Result<()> {
        let identity = [
            ("mode", "zone", settings.is_global.then_some("global")),
            ("multizone.zone.name", "default", settings.zone.as_deref()),
        ];
        for (key, usual, wanted) in identity {
            let Some(wanted) = wanted else { continue };
            let present = self
                .get(key)
                .cloned()
                .or_else(|| has_data.then(|| json!(usual)))
                .unwrap_or_else(|| json!(wanted));
            ensure!(
                present == wanted,
                "this machine has {key}: {present}, not {wanted:?}: edit {PATH}, or start over \
                 with `ikada-cp leave`"
            );
            self.set(key, present)?;
        }
        for (key, value) in settings
            .shared
            .iter()
            .filter_map(|(key, value)| Some((key, ikada_config::joining::as_written(key, value)?)))
        {
            self.set_if_missing(key, value)?;
        }
        if let Some(profile) = &settings.profile {
            self.set("raft.profile", json!(profile))?;
        }
        let mut names: Vec<Value> = match self.get(TLS_NAMES) {
            Some(Value::Array(names)) => names.clone(),
            other => other
                .and_then(Value::as_str)
                .into_iter()
                .flat_map(|list| list.split(','))
                .map(|name| json!(name.trim()))
                .collect(),
        };
        for name in &settings.tls_names {
            if !names.contains(&json!(name)) {
                names.push(json!(name));
                self.set(TLS_NAMES, json!(names))?;
            }
        }
        Ok(())
    }

    /// The text with the operator's comments, if writing [`ConfigFile::text`] would lose them.
    pub fn replaced_text(&self) -> Option<&str> {
        self.text
            .as_deref()
            .filter(|text| self.values != self.read && text.contains('#'))
    }

    pub fn text(&self) -> Result<String> {
        // A node rejects a file without content.
        if self.values == json!({}) {
            return Ok("{}\n".to_owned());
        }
        Ok(self
            .text
            .clone()
            .filter(|_| self.values == self.read)
            .map_or_else(|| to_yaml(&self.values), Ok)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_operators_settings_stay_and_a_second_run_changes_nothing() {
        let settings = ClusterSettings {
            is_global: true,
            tls_names: vec!["b".into()],
            ..ClusterSettings::default()
        };
        let run = |text: &str| {
            let mut file = ConfigFile::parse(Some(text.to_owned())).unwrap();
            file.secure(true, "/s")
                .and_then(|()| file.apply(&settings, false))
                .map(|()| file)
        };
        let file = run(
            "# mine\napiServer: {authn: {anonymousAccess: read}}\ngeneral: {tlsNames: \
             [a]}\nmultizone:\n",
        )
        .unwrap();
        assert_eq!(
            [
                file.get("apiServer.authn.anonymousAccess"),
                file.get(TLS_NAMES)
            ],
            [Some(&json!("read")), Some(&json!(["a", "b"]))]
        );
        assert!(
            file.get("multizone.global.kds.auth.type") == Some(&json!("zoneToken"))
                && file.replaced_text().is_some()
        );
        let commented = format!("# again\n{}", file.text().unwrap());
        assert_eq!(run(&commented).unwrap().text().unwrap(), commented);
        assert!(
            run("# nothing yet\n").is_ok()
                && run("mode: zone").is_err()
                && run("apiServer: 5").is_err()
        );
        assert!(
            ConfigFile::parse(None)
                .unwrap()
                .apply(&settings, true)
                .unwrap_err()
                .to_string()
                .contains("mode: \"zone\"")
        );
    }
}
