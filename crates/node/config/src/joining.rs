//! What a joining node takes from its cluster, and how it finds out whether it agrees with it.

use crate::{
    Config, Flags,
    settings::{SETTINGS, Sharing},
    shared::{GLOBAL_ADDRESS, SharedValues},
};
use anyhow::{Context, Result};
use ikada_model::Mode;
use serde_json::Value;
use std::{collections::BTreeMap, path::Path};

const ACCESS_TYPE: &str = "access.type";

/// The shared values that a token need not name. Every release must have the same, so they do not
/// follow a change of the defaults.
fn usual(is_global: bool) -> Result<SharedValues> {
    let mut variables = vec![
        ("KUMA_ACCESS_TYPE", "static"),
        ("KUMA_API_SERVER_AUTHN_LOCALHOST_IS_ADMIN", "false"),
    ];
    if is_global {
        variables.push(("KUMA_MODE", "global"));
    }
    let variables = variables
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
    let mut values = Config::load(None, variables, &Flags::default())?
        .0
        .shared_values();
    // A node without an address takes that of the others, with their CA and token.
    values.remove(GLOBAL_ADDRESS);
    Ok(values)
}

/// Those of a node's shared values that differ from the ones of `ikada-cp init`. They always have
/// `access.type`, whose default depends on the release.
///
/// # Errors
/// The defaults cannot be loaded.
pub fn unusual(mut values: SharedValues, is_global: bool) -> Result<SharedValues> {
    let usual = usual(is_global)?;
    values.retain(|key, value| {
        key == ACCESS_TYPE || usual.get(key).is_some_and(|usual| usual != value)
    });
    Ok(values)
}

fn is_file(key: &str) -> bool {
    SETTINGS
        .iter()
        .any(|setting| setting.key == key && setting.sharing == Sharing::File)
}

/// A shared value as a configuration file has it. It is `None` for files and keys, of which the
/// shared value only tells that they exist.
pub fn as_written(key: &str, value: &Value) -> Option<Value> {
    let item = |item: &Value| {
        item.as_str()
            .and_then(|text| serde_json::from_str(text).ok())
            .filter(Value::is_object)
            .unwrap_or_else(|| item.clone())
    };
    let written = value
        .as_array()
        .map_or_else(|| value.clone(), |items| items.iter().map(item).collect());
    (!is_file(key) && !key.ends_with(".publicKeys")).then_some(written)
}

/// What clients trust in a certificate: its issuer, or its key if it is self-signed.
fn trusted_part(path: &Path) -> Result<String> {
    let chain = ikada_pki::parse_chain(&ikada_fs::read_text(path)?).unwrap_or_default();
    // A server can show certificates that this parser rejects.
    let Some(certificate) = chain.first() else {
        return Ok("of an unknown form".to_owned());
    };
    let key = hex::encode(&ikada_pki::sha256(&certificate.public_key)[..8]);
    Ok(if certificate.is_self_issued {
        format!("self-signed with the key {key}")
    } else {
        format!("issued by {}", certificate.issuer)
    })
}

impl Config {
    /// The shared values that differ from those of `ikada-cp init`.
    ///
    /// # Errors
    /// The defaults cannot be loaded.
    pub fn unusual_values(&self) -> Result<SharedValues> {
        unusual(self.shared_values(), self.mode == Mode::Global)
    }

    /// The absolute paths in the settings with [`Sharing::File`].
    pub fn shared_files(&self) -> BTreeMap<String, String> {
        let applies =
            |key: &&str| self.mode == Mode::Global || !key.starts_with("multizone.global.");
        let path = |key: &str| {
            std::path::absolute(
                key.split('.')
                    .fold(&self.settings, |section, name| &section[name])
                    .as_str()?,
            )
            .ok()
        };
        let keys = SETTINGS
            .iter()
            .filter(|setting| setting.sharing == Sharing::File)
            .map(|setting| setting.key)
            .filter(applies);
        keys.filter_map(|key| Some((key.to_owned(), path(key)?.display().to_string())))
            .collect()
    }

    /// What clients trust in each server certificate of [`Config::shared_files`].
    ///
    /// # Errors
    /// A certificate cannot be read.
    pub fn shared_certificates(&self) -> Result<BTreeMap<String, String>> {
        let read = |(key, path): (String, String)| {
            let trusted = trusted_part(path.as_ref())
                .with_context(|| format!("{key}: cannot read {path}"))?;
            Ok((key, trusted))
        };
        self.shared_files()
            .into_iter()
            .filter(|(key, _)| key.ends_with(".tlsCertFile"))
            .map(read)
            .collect()
    }

    /// Describes each setting in which this node differs from a cluster that has these
    /// [`Config::unusual_values`] and [`Config::shared_certificates`].
    ///
    /// # Errors
    /// The defaults cannot be loaded, or a certificate cannot be read.
    pub fn disagreements(
        &self,
        unusual: &SharedValues,
        certificates: &BTreeMap<String, String>,
    ) -> Result<BTreeMap<String, String>> {
        let usual = usual(self.mode == Mode::Global)?;
        let mut found = BTreeMap::new();
        for (key, own) in self.shared_values() {
            if let Some(theirs) = unusual
                .get(&key)
                .or(usual.get(&key))
                .filter(|theirs| **theirs != own)
            {
                found.insert(
                    key,
                    format!("it is {theirs} in the cluster, and {own} here"),
                );
            }
        }
        for (key, own) in self.shared_certificates()? {
            if let Some(theirs) = certificates.get(&key).filter(|theirs| **theirs != own) {
                found.insert(
                    key,
                    format!("the cluster's certificate is {theirs}, and this node's is {own}"),
                );
            }
        }
        Ok(found)
    }
}
