//! The `AWS_*` variables, and the settings of the profile that they select.

use crate::profiles::{Profile, Profiles};
use anyhow::Result;
use std::{collections::BTreeMap, sync::OnceLock};

/// A copy of the variables that configure AWS clients. It has no `Debug`, since some are secrets.
#[derive(Clone, Default)]
pub struct Environment {
    variables: BTreeMap<String, String>,
    /// It gives the region and the addresses, and is read once. Credentials are read each time.
    profile: OnceLock<Profile>,
}

impl<K: Into<String>, V: Into<String>> FromIterator<(K, V)> for Environment {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(pairs: I) -> Self {
        let pairs = pairs.into_iter();
        Self {
            variables: pairs
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
            profile: OnceLock::new(),
        }
    }
}

impl Environment {
    pub fn of_process() -> Self {
        let home = std::env::home_dir().map(|home| ("HOME".into(), home.into_os_string()));
        std::env::vars_os()
            .filter(|(name, _)| name.to_string_lossy().starts_with("AWS_") || name == "BOTO_CONFIG")
            .chain(home)
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
            .collect()
    }

    /// An empty variable counts as unset.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.get_even_if_empty(name)
            .filter(|value| !value.is_empty())
    }

    /// For the variables whose empty value turns a file or a setting off.
    pub(crate) fn get_even_if_empty(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str)
    }

    /// It is also `None` if the profile cannot be read. Each lookup of an address reports that.
    pub fn region(&self) -> Option<&str> {
        self.get("AWS_REGION")
            .or_else(|| self.setting("AWS_DEFAULT_REGION", "region").ok()?)
    }

    pub(crate) fn profile(&self) -> Result<&Profile> {
        if let Some(profile) = self.profile.get() {
            return Ok(profile);
        }
        let profiles = Profiles::read(self)?;
        Ok(self
            .profile
            .get_or_init(|| profiles.get(&profiles.selected)))
    }

    /// The variable, or else the setting of the profile.
    pub(crate) fn setting(&self, variable: &str, name: &str) -> Result<Option<&str>> {
        match self.get(variable) {
            Some(value) => Ok(Some(value)),
            None => Ok(self.profile()?.get(name).filter(|value| !value.is_empty())),
        }
    }

    pub(crate) fn is_on(&self, variable: &str, name: &str) -> Result<bool> {
        let value = self.setting(variable, name)?;
        Ok(value.is_some_and(|value| value.eq_ignore_ascii_case("true")))
    }
}

/// The parts of `arn:PARTITION:SERVICE:REGION:ACCOUNT:RESOURCE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Arn<'a> {
    pub partition: &'a str,
    pub service: &'a str,
    pub region: &'a str,
    pub account: &'a str,
    pub resource: &'a str,
}

impl<'a> Arn<'a> {
    pub fn parse(text: &'a str) -> Option<Self> {
        let mut parts = text.strip_prefix("arn:")?.splitn(5, ':');
        Some(Self {
            partition: parts.next()?,
            service: parts.next()?,
            region: parts.next()?,
            account: parts.next()?,
            resource: parts.next()?,
        })
    }
}
