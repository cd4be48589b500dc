//! Reads the settings from defaults, file and environment.

mod postgres;
#[cfg(test)]
mod tests;
mod value;

use super::{
    files::{self, AddedFiles},
    settings::{SETTINGS, Setting, ValueKind},
};
use anyhow::{Context, Result, bail};
use ikada_model::{
    duration::GoDuration,
    yaml::{Lines, false_indentation},
};
use postgres::{camel, postgres_warning};
use serde_json::{Map, Value};
use std::{collections::BTreeMap, path::Path, time::Duration};
use value::{as_meant, check, from_env, is_default, pairs, parse_duration, split};

const DEFAULTS_APPLY: &str = "every setting that no variable or flag sets has its default";

/// The default of each of these is its most open value. An empty one is more likely a template
/// that was not filled than a choice.
const NEVER_EMPTY: [&str; 2] = [
    "access.rbac.restrictReads",
    "apiServer.authn.localhostIsAdmin",
];

/// Values of all settings, as text or lists, with where they come from.
#[derive(Debug, Default)]
pub struct Values {
    set: BTreeMap<&'static str, (Value, String)>,
    /// The settings that were named without a value, and where.
    empty: BTreeMap<&'static str, String>,
    /// Warnings for people, one line each.
    pub warnings: Vec<String>,
    /// The keys in the file that Kuma has for Kubernetes and Ikada lacks, each with its line.
    pub unknown_kubernetes: Vec<String>,
}

/// The known key, or section of keys, that an unknown one most likely stands for.
fn nearest(key: &str) -> &'static str {
    let sections = SETTINGS.iter().flat_map(|s| {
        s.key
            .match_indices('.')
            .filter_map(|(at, _)| s.key.get(..at))
    });
    let all = SETTINGS.iter().map(|s| s.key).chain(sections);
    all.min_by_key(|k| strsim::levenshtein(&key.to_ascii_lowercase(), &k.to_ascii_lowercase()))
        .unwrap_or("")
}

/// An unknown key for a message. A missing blank or colon makes a value part of the key, and the
/// value may be a token.
fn shown_key(key: &str) -> String {
    let name = key
        .split(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c))
        .next()
        .unwrap_or_default();
    let parts: Vec<&str> = name
        .split('.')
        .take_while(|part| {
            part.len() <= 48 && !part.starts_with("eyJ") && !part.starts_with("ikada-join")
        })
        .collect();
    let shown = parts.join(".");
    if shown == key {
        shown
    } else {
        format!("{shown}…")
    }
}

/// Kong Mesh's names for the tokens of zones: its variable, and its key below `kmesh`, as ours
/// would be written.
fn from_kong_mesh(name: String) -> String {
    if name.starts_with("KMESH_MULTIZONE_") {
        return name
            .replace("ZONE_KDS_AUTH_CP_TOKEN", "ZONE_KDS_AUTH_TOKEN")
            .replace("CP_TOKEN", "ZONE_TOKEN");
    }
    name.replace("zone.kds.auth.cpToken", "zone.kds.auth.token")
        .replace("kds.auth.cpToken", "kds.auth.zoneToken")
}

/// A blank file is an error, because it may have been truncated and have lost a restriction.
fn read_parts(path: &Path) -> Result<Vec<files::Part>> {
    let shown = path.display();
    let text = ikada_fs::read_text(path)
        .with_context(|| format!("cannot read configuration file {shown}"))?;
    let parts = files::parts(&text).map_err(|e| anyhow::anyhow!("{shown}: {e}"))?;

    if parts.is_empty() && !text.contains('#') {
        bail!(
            "the configuration file {shown} is empty, and may have lost its settings. If it has \
             none, write {{}} into the file"
        );
    }
    Ok(parts)
}

impl Values {
    /// Sets what a flag of the command line says: it wins over file and environment. `text` is in
    /// the form of a variable.
    pub fn set(&mut self, key: &str, text: &str, flag: &str) -> Result<()> {
        let setting = SETTINGS
            .iter()
            .find(|s| s.key == key)
            .with_context(|| format!("there is no setting {key}"))?;
        let value = from_env(setting, text)
            .with_context(|| flag.to_owned())?
            .with_context(|| format!("{flag}: must not be empty"))?;
        self.set.insert(setting.key, (value, flag.to_owned()));
        Ok(())
    }
    /// Forgets what file and environment say.
    pub fn unset(&mut self, key: &str) {
        self.set.remove(key);
    }

    /// Defaults, then the files, then the environment (`IKADA_…` wins over `KUMA_…`).
    ///
    /// Errors: unreadable file, bad YAML, unknown key, value of a wrong type; one line each.
    pub fn load(
        file: Option<&Path>,
        env: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Values> {
        let mut values = Values::default();
        if file == Some(Path::new("")) {
            values.warnings.push(format!(
                "--config-file is empty, so no configuration file is read; {DEFAULTS_APPLY}"
            ));
        } else if let Some(path) = file {
            values.take_files(path)?;
        }
        let env: BTreeMap<String, String> = env
            .into_iter()
            .filter(|(k, _)| {
                [
                    "IKADA_",
                    "KUMA_",
                    "KMESH_MULTIZONE_",
                    "KMESH_ACCESS_",
                    "KMESH_AWSIAM_",
                    "KMESH_RUNTIME_AWS_",
                ]
                .iter()
                .any(|p| k.starts_with(p))
            })
            .map(|(k, v)| (from_kong_mesh(k), v))
            .collect();
        for prefix in ["KMESH_", "KUMA_", "IKADA_"] {
            for setting in SETTINGS.iter().filter(|s| !s.env.is_empty()) {
                let name = format!("{prefix}{}", setting.env);
                let value = env.get(&name).map(|text| {
                    from_env(setting, text).with_context(|| format!("environment variable {name}"))
                });
                if let Some(value) = value.transpose()?.flatten() {
                    values.set.insert(setting.key, (value, name));
                } else if env.contains_key(&name) {
                    values.empty.insert(setting.key, name);
                }
            }
        }
        for key in NEVER_EMPTY {
            if let Some(origin) = values.empty.get(key)
                && !values.set.contains_key(key)
            {
                bail!(
                    "{key} (from {origin}) is empty, and its default {:?} is its most open value: \
                     give it a value, or remove it",
                    values.text(key)
                );
            }
        }
        for name in env.keys() {
            if let Some(key) = name
                .strip_prefix("KUMA_STORE_POSTGRES_")
                .or_else(|| name.strip_prefix("IKADA_STORE_POSTGRES_"))
            {
                values.warnings.push(postgres_warning(
                    &format!("environment variable {name}"),
                    &camel(key),
                ));
            }
        }
        for setting in SETTINGS.iter().filter(|s| !s.effective) {
            if let Some((value, origin)) = values.set.get(setting.key)
                && !is_default(setting, value)
            {
                values.warnings.push(format!(
                    "{} (from {origin}) is accepted but has no effect in this version",
                    setting.key
                ));
            }
        }
        Ok(values)
    }

    /// Takes the configuration file, and then the files of its directory.
    fn take_files(&mut self, path: &Path) -> Result<()> {
        let parts = read_parts(path)?;
        let is_empty = parts.iter().all(|part| part.sections.is_empty());
        for part in parts {
            self.take_file("", &part.sections, &part.lines, path)?;
        }

        let added = AddedFiles::of(path)?;
        for file in &added.settings {
            for part in read_parts(file)? {
                self.take_file("", &part.sections, &part.lines, file)?;
            }
        }

        for file in &added.ignored {
            self.warnings.push(format!(
                "{} is not read, because its name does not end with .yaml",
                file.display()
            ));
        }
        if is_empty && added.settings.is_empty() {
            self.warnings.push(format!(
                "the configuration file {} is empty; {DEFAULTS_APPLY}",
                path.display()
            ));
        }
        Ok(())
    }

    /// Forgets the value of an earlier section or file. A mapping is added to the earlier one.
    fn replace_earlier(&mut self, setting: &Setting, value: &Value, file: &Path) -> Value {
        match (self.set.remove(setting.key), value) {
            (Some((Value::Object(mut all), _)), Value::Object(later)) => {
                all.extend(later.clone());
                return Value::Object(all);
            }
            (Some((_, origin)), _) if origin.starts_with(&format!("{},", file.display())) => {
                self.warnings.push(format!(
                    "{} is set twice, so its value in {origin} does not apply",
                    setting.key
                ));
            }
            _ => {}
        }
        value.clone()
    }

    fn take_file(
        &mut self,
        prefix: &str,
        map: &Map<String, Value>,
        lines: &Lines,
        file: &Path,
    ) -> Result<()> {
        for (name, value) in map {
            let lines = lines.field(name).unwrap_or(lines);
            let origin = format!("{}, line {}", file.display(), lines.line);
            if let Some(wrong) = false_indentation(name) {
                bail!("{origin}: {wrong}");
            }
            let key = if prefix.is_empty() {
                name.clone()
            } else {
                from_kong_mesh(format!("{prefix}.{name}"))
            };
            if let ("kmesh", Value::Object(m)) = (key.as_str(), value) {
                self.take_file("", m, lines, file)?;
                continue;
            }
            if let Some(rest) = key.strip_prefix("store.postgres") {
                if let Value::Object(m) = value {
                    for k in m.keys() {
                        self.warnings.push(postgres_warning(
                            &format!("{} in {origin}", shown_key(&format!("{key}.{k}"))),
                            k,
                        ));
                    }
                } else {
                    self.warnings.push(postgres_warning(
                        &format!("{} in {origin}", shown_key(&key)),
                        rest.trim_start_matches('.'),
                    ));
                }
                continue;
            }
            // Kong Mesh's license means nothing here.
            if key == "license" {
                continue;
            }
            if let Some(setting) = SETTINGS.iter().find(|s| s.key.eq_ignore_ascii_case(&key)) {
                if let (ValueKind::Text, Value::Bool(b)) = (setting.kind, value) {
                    self.warnings.push(format!(
                        "{key} in {origin}: without quotes this is a boolean, and is read as the \
                         string {b:?}, as in earlier versions. To keep it, write \"{b}\" with the \
                         quotes; a different string in quotes is a different value"
                    ));
                }
                let value = as_meant(setting, &self.replace_earlier(setting, value, file));
                check(setting, &value).with_context(|| format!("{key} in {origin}"))?;
                // An empty value is the default, as in Kuma.
                if !value.is_null() {
                    self.set.insert(setting.key, (value, origin));
                } else if NEVER_EMPTY.contains(&setting.key) {
                    self.empty.insert(setting.key, origin);
                } else if setting.key == crate::backup::DIRECTORY {
                    self.set.insert(setting.key, ("".into(), origin));
                } else if !setting.default.is_empty() {
                    self.warnings.push(format!(
                        "{key} in {origin} has no value, so its default {:?} applies",
                        setting.default
                    ));
                }
            } else if SETTINGS.iter().any(|s| {
                s.key
                    .strip_prefix(key.as_str())
                    .is_some_and(|r| r.starts_with('.'))
            }) {
                match value {
                    Value::Null => {}
                    Value::Object(m) => self.take_file(&key, m, lines, file)?,
                    _ => bail!("{key} in {origin}: must be a mapping"),
                }
            } else if key.starts_with("store.kubernetes.") || key.starts_with("runtime.kubernetes.")
            {
                self.unknown_kubernetes
                    .push(format!("{} in {origin}", shown_key(&key)));
            } else {
                bail!(
                    "unknown setting {:?} in {origin}; did you mean {:?}?",
                    shown_key(&key),
                    nearest(&shown_key(&key))
                );
            }
        }
        Ok(())
    }

    fn value(&self, key: &str) -> Option<(&'static Setting, Option<&(Value, String)>)> {
        let setting = SETTINGS.iter().find(|s| s.key == key)?;
        Some((setting, self.set.get(key)))
    }
    /// Whether a file, a variable or a flag gives the setting a value.
    pub fn is_set(&self, key: &str) -> bool {
        self.set.contains_key(key)
    }
    /// As text.
    pub fn text(&self, key: &str) -> String {
        match self.value(key) {
            Some((_, Some((Value::String(s), _)))) => s.clone(),
            Some((_, Some((v, _)))) => v.to_string(),
            Some((s, None)) => s.default.to_owned(),
            None => String::new(),
        }
    }
    /// `None` for an empty text.
    pub fn optional(&self, key: &str) -> Option<String> {
        Some(self.text(key)).filter(|t| !t.is_empty())
    }
    /// As a switch.
    pub fn flag(&self, key: &str) -> bool {
        self.text(key) == "true"
    }
    /// As a number that fits `T`. Errors name the key and its origin.
    pub fn number<T: TryFrom<u64>>(&self, key: &str) -> Result<T> {
        let text = self.text(key);
        let n: u64 = text
            .parse()
            .with_context(|| format!("{key}{}: {text:?} is not a number", self.origin(key)))?;
        T::try_from(n)
            .map_err(|_| anyhow::anyhow!("{key}{}: {n} is out of range", self.origin(key)))
    }
    /// As a duration.
    pub fn duration(&self, key: &str) -> Result<Duration> {
        let text = self.text(key);
        parse_duration(&text).with_context(|| format!("{key}{}", self.origin(key)))
    }
    /// As a duration; `None` when it is not set and has no default of its own.
    pub fn optional_duration(&self, key: &str) -> Result<Option<Duration>> {
        if self.text(key).is_empty() {
            Ok(None)
        } else {
            self.duration(key).map(Some)
        }
    }
    /// As a number; `None` when it is not set and has no default of its own.
    pub fn optional_number<T: TryFrom<u64>>(&self, key: &str) -> Result<Option<T>> {
        if self.text(key).is_empty() {
            Ok(None)
        } else {
            self.number(key).map(Some)
        }
    }
    /// As a list; `None` when not set.
    pub fn list(&self, key: &str) -> Option<Vec<String>> {
        let (Value::Array(items), _) = self.set.get(key)? else {
            return None;
        };
        Some(
            items
                .iter()
                .map(|v| v.as_str().map_or_else(|| v.to_string(), str::to_owned))
                .collect(),
        )
    }
    /// As a list, with the setting's default when it is not set.
    pub fn list_or_default(&self, key: &str) -> Vec<String> {
        self.list(key).unwrap_or_else(|| {
            let default = self.value(key).map_or("", |(setting, _)| setting.default);
            split(default).map(str::to_owned).collect()
        })
    }
    /// As a mapping of strings, without the setting's default.
    pub fn map(&self, key: &str) -> BTreeMap<String, String> {
        let given = self.set.get(key).and_then(|(value, _)| value.as_object());
        let text =
            |(name, value): (&String, &Value)| Some((name.clone(), value.as_str()?.to_owned()));
        given.into_iter().flatten().filter_map(text).collect()
    }
    /// A list as it was written.
    pub fn items(&self, key: &str) -> &[Value] {
        match self.set.get(key) {
            Some((Value::Array(items), _)) => items,
            _ => &[],
        }
    }
    /// All settings as nested JSON: numbers, switches and lists by their types, durations as Go
    /// writes them.
    pub fn tree(&self) -> Value {
        let mut all = Value::Object(Map::new());
        for setting in SETTINGS {
            let text = self.text(setting.key);
            let value = match setting.kind {
                ValueKind::Bool => Value::Bool(self.flag(setting.key)),
                ValueKind::Int => text.parse::<u64>().map_or(Value::Null, Value::from),
                ValueKind::Duration => GoDuration::parse(&text)
                    .map_or(text, |d| d.to_string())
                    .into(),
                ValueKind::Text => text.into(),
                ValueKind::List => self.list_or_default(setting.key).into(),
                ValueKind::Map => self.set.get(setting.key).map_or_else(
                    || pairs(setting.default).unwrap_or_default().into(),
                    |(map, _)| map.clone(),
                ),
            };
            insert(&mut all, setting.key, value);
        }
        all
    }
    /// ` (from FILE)` for error texts; empty for defaults.
    pub fn origin(&self, key: &str) -> String {
        self.set
            .get(key)
            .map(|(_, o)| format!(" (from {o})"))
            .unwrap_or_default()
    }
}

/// A duration as Go writes it, e.g. `1m30s`.
pub fn go_text(d: Duration) -> String {
    GoDuration::parse(&format!("{}ns", d.as_nanos()))
        .map_or_else(|_| format!("{d:?}"), |d| d.to_string())
}

/// Puts a value at a path with dots, making the objects on the way.
pub fn insert(tree: &mut Value, key: &str, value: Value) {
    let mut at = tree;
    for part in key.split('.') {
        if !at.is_object() {
            *at = Value::Object(Map::new());
        }
        let Value::Object(map) = at else { return };
        at = map.entry(part).or_insert(Value::Null);
    }
    *at = value;
}
