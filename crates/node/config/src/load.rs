//! Reads the settings from defaults, file and environment.

use super::settings::{SETTINGS, Setting, ValueKind};
use anyhow::{Context, Result, bail};
use ikada_model::{
    duration::GoDuration,
    yaml::{Lines, documents, false_indentation},
};
use serde_json::{Map, Value};
use std::{collections::BTreeMap, path::Path, time::Duration};

const DEFAULTS_APPLY: &str = "every setting that no variable or flag sets has its default";

/// The default of each of these is its most open value. An empty one is more likely a template
/// that was not filled than a choice.
const NEVER_EMPTY: [&str; 5] = [
    "access.type",
    "access.rbac.restrictReads",
    "apiServer.authn.anonymousAccess",
    "apiServer.authn.localhostIsAdmin",
    "multizone.global.kds.auth.type",
];

/// Values of all settings, as text or lists, with where they come from.
#[derive(Debug, Default)]
pub struct Values {
    set: BTreeMap<&'static str, (Value, String)>,
    /// The settings that were named without a value, and where.
    empty: BTreeMap<&'static str, String>,
    /// The file has text, but no setting.
    pub has_only_comments: bool,
    /// Warnings for people, one line each.
    pub warnings: Vec<String>,
    /// The keys in the file that Kuma has for Kubernetes and Ikada lacks, each with its line.
    pub unknown_kubernetes: Vec<String>,
}

/// What replaces each Postgres setting. The first whose name begins the setting's counts, in any
/// case of the letters: `DB_NAME` and `dbName` are one.
const POSTGRES: &[(&str, &str)] = &[
    (
        "host",
        "raft.dataDir for the state of this node, raft.advertise and raft.join.addresses to find \
         the others",
    ),
    (
        "port",
        "raft.listen, the port of the members of the cluster (5690)",
    ),
    (
        "user",
        "mutual TLS between the members of the cluster; a new one joins with a token \
         (raft.join.token)",
    ),
    (
        "password",
        "mutual TLS between the members of the cluster; a new one joins with a token \
         (raft.join.token)",
    ),
    (
        "dbName",
        "raft.dataDir and the id of the cluster that is kept in it",
    ),
    ("driverName", "nothing: there is no driver"),
    (
        "connectionTimeout",
        "raft.electionMin and raft.electionMax, which raft.profile sets (how long a silent leader \
         is waited for)",
    ),
    (
        "maxConnectionIdleTime",
        "raft.heartbeat, which raft.profile sets; connections between members are permanent",
    ),
    (
        "maxConnectionLifetime",
        "raft.heartbeat, which raft.profile sets; connections between members are permanent",
    ),
    (
        "healthCheckInterval",
        "raft.heartbeat, which raft.profile sets",
    ),
    (
        "minOpenConnections",
        "raft.proposalDeadline, which limits how long a write waits; there is no pool, only one \
         connection per peer",
    ),
    (
        "maxOpenConnections",
        "raft.proposalDeadline, which limits how long a write waits; there is no pool, only one \
         connection per peer",
    ),
    (
        "maxIdleConnections",
        "raft.proposalDeadline, which limits how long a write waits; there is no pool, only one \
         connection per peer",
    ),
    (
        "maxListQueryElements",
        "nothing: lists are read from memory",
    ),
    (
        "tls",
        "mutual TLS between the members of the cluster, whose CA the first one makes",
    ),
    (
        "tolerateNewerDBVersions",
        "the format of the data directory: nodes of two versions work together, and newer data is \
         refused by an older one",
    ),
    (
        "readReplica",
        "every node reads from its own memory (header Ikada-Read); raft.learner makes one that \
         only reads",
    ),
];

fn postgres_warning(origin: &str, key: &str) -> String {
    let begins = |k: &str| {
        key.get(..k.len())
            .is_some_and(|start| start.eq_ignore_ascii_case(k))
    };
    let replacement = POSTGRES
        .iter()
        .find(|(k, _)| begins(k))
        .map_or("nothing", |(_, r)| r);
    format!(
        "{origin} has no effect: Ikada does not use Postgres. Use instead: {replacement} \
         (docs/operate/tuning.md)"
    )
}

/// `CONNECTION_TIMEOUT` → `connectionTimeout`.
fn camel(env: &str) -> String {
    let mut out = String::new();
    for (i, word) in env.split('_').enumerate() {
        let lower = word.to_ascii_lowercase();
        if i == 0 {
            out.push_str(&lower);
        } else {
            let mut c = lower.chars();
            out.extend(c.next().map(|f| f.to_ascii_uppercase()));
            out.push_str(c.as_str());
        }
    }
    out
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

/// Variables that former versions had for a setting which Kuma calls otherwise.
const FORMER: &[(&str, &str)] = &[(
    "API_SERVER_HTTPS_CLIENT_CERTS_CA_FILE",
    "apiServer.https.tlsCaFile",
)];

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

/// The one document of a file that has content. Its values are those of YAML 1.2, as former
/// versions read them.
fn document(text: &str) -> Result<(Value, Lines)> {
    let found = documents(text);
    let text = match found.as_slice() {
        [] => return Ok((Value::Null, Lines::default())),
        // In its place, for the lines of mistakes. Files that were put together have a byte order
        // mark each.
        [one] => "\n".repeat(one.line - 1) + &one.text.replace("\n\u{feff}", "\n"),
        _ => text.to_owned(),
    };
    // A snippet would print the lines around a mistake, and those may have a token.
    match (
        serde_saphyr::from_str_with_options(&text, serde_saphyr::options! { with_snippet: false }),
        found.get(1),
    ) {
        (Ok(value), _) => Ok((value, Lines::read(&text, 1))),
        (Err(_), Some(second)) => bail!(
            "the configuration must be one document: a second begins in line {}",
            second.first_line()
        ),
        (Err(e), None) => bail!("{}", e.to_string().replace('\n', " ")),
    }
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

    /// Defaults, then the file, then the environment (`IKADA_…` wins over `KUMA_…`).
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
            let text = ikada_fs::read_text(path)
                .with_context(|| format!("cannot read configuration file {}", path.display()))?;
            let (doc, lines) =
                document(&text).map_err(|e| anyhow::anyhow!("{}: {e}", path.display()))?;
            // A blank file may have been truncated, and have lost any restriction.
            values.has_only_comments = doc.is_null() && text.contains('#');
            if values.has_only_comments || doc.as_object().is_some_and(Map::is_empty) {
                values.warnings.push(format!(
                    "the configuration file {} is empty; {DEFAULTS_APPLY}",
                    path.display()
                ));
            }
            match doc {
                Value::Null if values.has_only_comments => {}
                Value::Null => bail!(
                    "the configuration file {} is empty, and the defaults open the API to \
                     everybody. If you want them, write {{}} into the file",
                    path.display()
                ),
                Value::Object(m) => values.take_file("", &m, &lines, path)?,
                _ => bail!(
                    "{}: the configuration must be a YAML mapping",
                    path.display()
                ),
            }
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
            let former = FORMER
                .iter()
                .filter_map(|(env, key)| Some((*env, SETTINGS.iter().find(|s| s.key == *key)?)));
            for (env_name, setting) in former.chain(
                SETTINGS
                    .iter()
                    .filter(|s| !s.env.is_empty())
                    .map(|s| (s.env, s)),
            ) {
                let name = format!("{prefix}{env_name}");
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
                let value = as_meant(setting, value);
                check(setting, &value).with_context(|| format!("{key} in {origin}"))?;
                // An empty value is the default, as in Kuma.
                if !value.is_null() {
                    self.set.insert(setting.key, (value, origin));
                } else if NEVER_EMPTY.contains(&setting.key) {
                    self.empty.insert(setting.key, origin);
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

fn is_default(setting: &Setting, value: &Value) -> bool {
    match value {
        Value::String(s) => {
            s == setting.default
                || (setting.kind == ValueKind::Duration
                    && parse_duration(s).ok() == parse_duration(setting.default).ok())
        }
        Value::Array(a) => a.is_empty(),
        Value::Null => true,
        other => {
            let text = other.to_string();
            text == setting.default
        }
    }
}

/// A number or a switch that is written as text, in quotes, or as `yes` and `off`, which are
/// switches for Kuma; and a text that is written as a switch.
fn as_meant(setting: &Setting, value: &Value) -> Value {
    let text = match value {
        Value::String(text) => text,
        Value::Bool(b) if setting.kind == ValueKind::Text => return Value::String(b.to_string()),
        Value::Array(all)
            if setting.key == "multizone.zone.globalAddress"
                && all.iter().all(Value::is_string) =>
        {
            return all
                .iter()
                .filter_map(Value::as_str)
                .collect::<Vec<_>>()
                .join(",")
                .into();
        }
        Value::Object(all) if setting.kind == ValueKind::Map => {
            let scalar = |value: &Value| {
                if value.is_number() || value.is_boolean() {
                    value.to_string().into()
                } else {
                    value.clone()
                }
            };
            return pairs(setting.default)
                .into_iter()
                .flatten()
                .chain(all.iter().map(|(key, value)| (key.clone(), scalar(value))))
                .collect();
        }
        Value::Object(all) if setting.key == "awsIAM.rolesToAssumeForAccounts" => {
            return all
                .iter()
                .map(|(account, role)| format!("{account}={}", role.as_str().unwrap_or_default()))
                .collect();
        }
        _ => return value.clone(),
    };
    match (setting.kind, text.trim().to_ascii_lowercase().as_str()) {
        (ValueKind::Bool, "true" | "yes" | "on" | "y") => Value::Bool(true),
        (ValueKind::Bool, "false" | "no" | "off" | "n") => Value::Bool(false),
        (ValueKind::Int, digits) => digits
            .parse::<u64>()
            .map_or_else(|_| value.clone(), Value::from),
        _ => value.clone(),
    }
}

fn check(setting: &Setting, value: &Value) -> Result<()> {
    let ok = match (setting.kind, value) {
        (_, Value::Null) => true,
        (ValueKind::Int | ValueKind::Duration, Value::String(s))
            if s.is_empty() && setting.default.is_empty() =>
        {
            true
        }
        (ValueKind::Bool, Value::Bool(_)) => true,
        (ValueKind::Int, Value::Number(n)) => n.is_u64(),
        (ValueKind::Duration, Value::String(s)) => return parse_duration(s).map(|_| ()),
        (ValueKind::Text, Value::String(_) | Value::Number(_)) => true,
        (ValueKind::List, Value::Array(_)) => true,
        (ValueKind::Map, Value::Object(all)) => all.values().all(Value::is_string),
        _ => false,
    };
    if ok {
        return Ok(());
    }
    let wanted = match setting.kind {
        ValueKind::Bool => "true or false",
        ValueKind::Int => "a whole number",
        ValueKind::Duration => "a duration such as \"10s\"",
        ValueKind::Text => "text",
        ValueKind::List => "a list",
        ValueKind::Map => "a mapping of strings",
    };
    // A list, a mapping or a text of several words may have swallowed the next line, and a token
    // with it.
    match value {
        Value::Array(_) => bail!("must be {wanted}, not a list"),
        Value::Object(_) => bail!("must be {wanted}, not a mapping"),
        Value::String(text) if text.len() > 32 || text.contains(char::is_whitespace) => {
            bail!("must be {wanted}")
        }
        _ => bail!("must be {wanted}, not {value}"),
    }
}

/// `None`: the variable is empty, which counts as one that is not set: a unit may hand through a
/// variable that nobody filled. A list is the exception, since an empty one says something: nobody,
/// nothing.
fn from_env(setting: &Setting, text: &str) -> Result<Option<Value>> {
    if text.trim().is_empty() && setting.kind != ValueKind::List {
        return Ok(None);
    }
    let value = match setting.kind {
        ValueKind::Bool => match text.trim() {
            "true" | "True" | "TRUE" | "t" | "T" | "1" => Value::Bool(true),
            "false" | "False" | "FALSE" | "f" | "F" | "0" => Value::Bool(false),
            other => bail!("must be true or false, not {other:?}"),
        },
        ValueKind::Int => Value::from(
            text.trim()
                .parse::<u64>()
                .map_err(|_| anyhow::anyhow!("must be a whole number, not {text:?}"))?,
        ),
        ValueKind::Duration | ValueKind::Text => Value::String(text.to_owned()),
        ValueKind::List => split(text).collect(),
        ValueKind::Map => pairs(text)
            .context("must be KEY:VALUE pairs, separated by commas")?
            .into(),
    };
    check(setting, &value)?;
    Ok(Some(value))
}

fn split(list: &str) -> impl Iterator<Item = &str> {
    list.split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
}

fn pairs(list: &str) -> Option<Map<String, Value>> {
    split(list)
        .map(|pair| {
            pair.split_once(':')
                .map(|(key, value)| (key.to_owned(), value.into()))
        })
        .collect()
}

/// A Go duration that is not negative. `0` is accepted without a unit.
pub fn parse_duration(text: &str) -> Result<Duration> {
    let duration = GoDuration::parse(text).map_err(|e| anyhow::anyhow!("{e}"))?;
    duration
        .to_std()
        .with_context(|| format!("{text:?} must not be negative"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn env(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
        pairs
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect()
    }
    fn file(text: &str) -> tempfile::NamedTempFile {
        let mut f = tempfile::NamedTempFile::new().unwrap();
        f.write_all(text.as_bytes()).unwrap();
        f
    }

    #[test]
    fn kong_meshs_license_is_ignored() {
        let f = file("kmesh:\n  license: {path: /nowhere, inline: '{'}\n");
        let v = Values::load(
            Some(f.path()),
            env(&[
                ("KMESH_LICENSE_PATH", "/nowhere"),
                ("KMESH_LICENSE_INLINE", "{"),
            ]),
        )
        .unwrap();
        assert!(v.set.is_empty() && v.warnings.is_empty(), "{v:?}");
    }

    #[test]
    fn an_empty_variable_counts_as_none() {
        let f = file("apiServer:\n  http: {port: 7000}\n");
        for prefix in ["KMESH_", "KUMA_", "IKADA_"] {
            let mut all: Vec<_> = SETTINGS
                .iter()
                .filter(|s| !s.env.is_empty() && s.kind != ValueKind::List)
                .collect();
            all.retain(|s| s.env != "API_SERVER_HTTP_PORT" && !NEVER_EMPTY.contains(&s.key));
            let empty = all
                .iter()
                .map(|s| (format!("{prefix}{}", s.env), String::new()));
            let v = Values::load(
                Some(f.path()),
                empty.chain([(format!("{prefix}API_SERVER_HTTP_PORT"), " ".to_owned())]),
            )
            .unwrap();
            assert_eq!(v.number::<u16>("apiServer.http.port").unwrap(), 7000);
            for setting in all {
                assert_eq!(v.text(setting.key), setting.default, "{}", setting.key);
            }
        }
        // An empty one does not hide a filled one either.
        let v = Values::load(
            None,
            env(&[
                ("IKADA_DP_SERVER_PORT", ""),
                ("KUMA_DP_SERVER_PORT", "8000"),
            ]),
        )
        .unwrap();
        assert_eq!(v.text("dpServer.port"), "8000");
        let v = Values::load(
            None,
            env(&[("KUMA_ACCESS_STATIC_ADMIN_RESOURCES_USERS", "")]),
        )
        .unwrap();
        assert_eq!(
            v.list("access.static.adminResources.users"),
            Some(Vec::new()),
            "nobody"
        );
    }

    #[test]
    fn environment_over_file_over_default() {
        let f = file("apiServer:\n  http: {port: 7000}\ndpServer: {port: 7001}\n");
        let v = Values::load(
            Some(f.path()),
            env(&[
                ("KUMA_DP_SERVER_PORT", "8000"),
                ("IKADA_DP_SERVER_PORT", "8001"),
                ("OTHER", "x"),
            ]),
        )
        .unwrap();
        assert_eq!(v.number::<u16>("apiServer.http.port").unwrap(), 7000);
        assert_eq!(v.number::<u16>("dpServer.port").unwrap(), 8001);
        assert_eq!(v.number::<u16>("diagnostics.serverPort").unwrap(), 5680);
        assert!(v.warnings.is_empty());
    }

    #[test]
    fn files_are_read_as_people_save_them() {
        let clean = "apiServer:\n  http:\n    enabled: false\n    port: 7000\nmultizone:\n  \
                     zone:\n    name: 'no'\ndpServer:\n  port: 7001\n";
        let wide = |text: &str| {
            [0xff, 0xfe]
                .into_iter()
                .chain(text.encode_utf16().flat_map(u16::to_le_bytes))
                .collect::<Vec<u8>>()
        };
        for bytes in [
            clean.into(),
            clean.replace('\n', "\r\n").into_bytes(),
            format!("\u{feff}---\n{clean}...\n").into_bytes(),
            wide(clean),
            format!("# c\n---\n---\n\u{feff}{clean}---\n# x\n---\n").into_bytes(),
            clean.replace("false", "off").replace("7000", "\"7000\"").into_bytes(),
            clean.replace("false", "'False'").replace("7001", "'7001' # quoted").into_bytes(),
            br#"{"apiServer": {"http": {"enabled": "no", "port": 7000}}, "multizone": {"zone": {"name": "no"}}, "dpServer": {"port": "7001"}}"#
                .into(),
        ] {
            let f = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(f.path(), &bytes).unwrap();
            let v = Values::load(Some(f.path()), []).unwrap_or_else(|e| panic!("{e:#}: {}", String::from_utf8_lossy(&bytes)));
            assert!(!v.flag("apiServer.http.enabled"));
            assert_eq!((v.number::<u16>("apiServer.http.port").unwrap(), v.number::<u16>("dpServer.port").unwrap()), (7000, 7001));
            assert_eq!(v.text("multizone.zone.name"), "no");
        }
        // The resources of such a zone have this name in their labels.
        let f = file(&clean.replace("'no'", "no"));
        let v = Values::load(Some(f.path()), []).unwrap();
        assert_eq!(v.text("multizone.zone.name"), "false");
        assert!(
            v.warnings.len() == 1 && v.warnings[0].contains("write \"false\" with the quotes"),
            "{:?}",
            v.warnings
        );
        let f = file("apiServer:\n\thttp: {port: 1}\n");
        let e = Values::load(Some(f.path()), []).unwrap_err().to_string();
        assert!(
            e.contains(&f.path().display().to_string())
                && e.contains("line 2")
                && e.contains("tab"),
            "{e}"
        );
    }

    #[test]
    fn mistakes_have_their_lines() {
        let wrong = |text: &str| {
            format!(
                "{:#}",
                Values::load(Some(file(text).path()), []).unwrap_err()
            )
        };
        for (text, told) in [
            (
                "mode: zone\n---\n\nmode: global\n",
                "a second begins in line 4",
            ),
            ("---\n---\nxdsServer:\n  nackBackoff: 1d\n", ", line 4: "),
            (
                "dnsServer:\n\u{a0}\u{a0}CIDR: 10.0.0.0/8\n",
                ", line 2: the line is indented with U+00A0",
            ),
            (
                "dnsServer:\n  domain: a\n  cdir: b\n",
                ", line 3; did you mean",
            ),
        ] {
            assert!(wrong(text).contains(told), "{}", wrong(text));
        }
        let v = Values::load(Some(file("dpServer:\n  # far\n  port: 70000\n").path()), []).unwrap();
        assert!(
            v.number::<u16>("dpServer.port")
                .unwrap_err()
                .to_string()
                .ends_with(", line 3): 70000 is out of range")
        );
    }

    #[test]
    fn a_mistake_is_one_line_without_the_values_near_it() {
        for auth in [
            "auth:\n        tokenInline: hunter2\n\t x: 1",
            "auth:\n        tokenInline: \"hunter2\n",
            "auth:\n        tokenInline: hunter2\n        tokenInline: hunter2",
            "auth:\n        tokenInline: hunter2: x",
            "auth: {tokenInline:hunter2}",
            "auth: {tokenInline hunter2}",
            "auth: {tokenInline: [hunter2]}",
            "auth: {tokenInline: {hunter2}}",
            "auth: {tokenInline: *hunter2}",
            "auth: {tokenInline: !!int hunter2}",
            "auth: {eyJhunter2.hunter2.hunter2}",
            "tlsSkipVerify: true\n        tokenInline hunter2",
        ] {
            let text = format!("multizone:\n  zone:\n    kds:\n      {auth}\n");
            let error = format!(
                "{:#}",
                Values::load(Some(file(&text).path()), []).expect_err(auth)
            );
            assert!(
                !error.contains("hunter2") && !error.contains('\n') && error.contains("line "),
                "{auth}: {error}"
            );
        }
    }

    #[test]
    fn unknown_and_wrong_values_are_named() {
        let f = file("apiServer: {htp: {port: 1}}\n");
        let e = Values::load(Some(f.path()), []).unwrap_err().to_string();
        assert!(
            e.contains("unknown setting \"apiServer.htp\"")
                && e.contains("did you mean \"apiServer.http"),
            "{e}"
        );
        let e = format!(
            "{:#}",
            Values::load(None, env(&[("KUMA_DP_SERVER_PORT", "x")])).unwrap_err()
        );
        assert_eq!(
            e,
            "environment variable KUMA_DP_SERVER_PORT: must be a whole number, not \"x\""
        );
        let v = Values::load(None, env(&[("KUMA_DP_SERVER_PORT", "70000")])).unwrap();
        assert_eq!(
            v.number::<u16>("dpServer.port").unwrap_err().to_string(),
            "dpServer.port (from KUMA_DP_SERVER_PORT): 70000 is out of range"
        );
    }

    #[test]
    fn postgres_is_answered_by_what_replaces_it() {
        let f = file("store: {type: postgres, postgres: {maxOpenConnections: 50}}\n");
        let v = Values::load(
            Some(f.path()),
            env(&[("KUMA_STORE_POSTGRES_CONNECTION_TIMEOUT", "5")]),
        )
        .unwrap();
        assert_eq!(v.warnings.len(), 2, "{:?}", v.warnings);
        assert!(
            v.warnings
                .iter()
                .any(|w| w.contains("store.postgres.maxOpenConnections")
                    && w.contains("there is no pool"))
        );
        assert!(
            v.warnings
                .iter()
                .any(|w| w.contains("KUMA_STORE_POSTGRES_CONNECTION_TIMEOUT")
                    && w.contains("raft.electionMin"))
        );
    }

    /// Every variable of Kuma 2.14.3.
    #[test]
    fn every_postgres_variable_has_an_answer_of_its_own() {
        const NAMES: &str = "HOST PORT USER PASSWORD DB_NAME DRIVER_NAME CONNECTION_TIMEOUT \
                             MAX_CONNECTION_IDLE_TIME MAX_CONNECTION_LIFETIME \
                             MAX_CONNECTION_LIFETIME_JITTER HEALTH_CHECK_INTERVAL \
                             MIN_OPEN_CONNECTIONS MAX_OPEN_CONNECTIONS MAX_IDLE_CONNECTIONS \
                             MAX_LIST_QUERY_ELEMENTS TLS_MODE TLS_CERT_PATH TLS_KEY_PATH \
                             TLS_CA_PATH TLS_DISABLE_SSLSNI TOLERATE_NEWER_DB_VERSIONS \
                             READ_REPLICA_HOST READ_REPLICA_PORT READ_REPLICA_RATIO";
        for name in NAMES.split_whitespace() {
            let v =
                Values::load(None, env(&[(&format!("KUMA_STORE_POSTGRES_{name}"), "x")])).unwrap();
            assert_eq!(v.warnings.len(), 1);
            let warning = &v.warnings[0];
            assert!(
                POSTGRES.iter().any(|(_, r)| warning.contains(r))
                    && !warning.contains("instead: nothing ("),
                "{warning}"
            );
        }
        // What a warning names must exist.
        for (_, replacement) in POSTGRES {
            for word in replacement
                .split(|c: char| !c.is_ascii_alphanumeric() && c != '.')
                .filter(|w| w.starts_with("raft."))
            {
                assert!(SETTINGS.iter().any(|s| s.key == word), "{word}");
            }
        }
    }

    #[test]
    fn every_default_parses() {
        let v = Values::load(None, []).unwrap();
        for s in SETTINGS {
            match s.kind {
                ValueKind::Int => assert!(v.optional_number::<u64>(s.key).is_ok(), "{}", s.key),
                ValueKind::Duration => assert!(v.optional_duration(s.key).is_ok(), "{}", s.key),
                ValueKind::Bool => assert!(["true", "false"].contains(&s.default), "{}", s.key),
                ValueKind::Map => assert!(pairs(s.default).is_some(), "{}", s.key),
                ValueKind::Text | ValueKind::List => {}
            }
            assert_eq!(
                SETTINGS.iter().filter(|o| o.key == s.key).count(),
                1,
                "{} twice",
                s.key
            );
        }
    }
}
