//! The profiles in `~/.aws/config` and `~/.aws/credentials`.

use crate::{
    Environment,
    ini::{self, Section},
};
use anyhow::{Context, Result, bail, ensure};
use std::{
    collections::BTreeMap,
    fs::File,
    io::ErrorKind,
    path::{Path, PathBuf},
};

const MAX_FILE: u64 = 1 << 20;

/// Both files, as they were at one time.
pub(crate) struct Profiles {
    /// The name of the profile that the variables select.
    pub selected: String,
    config: BTreeMap<String, Section>,
    credentials: BTreeMap<String, Section>,
    services: BTreeMap<String, Section>,
}

/// One profile. It is empty if neither file has it.
#[derive(Clone, Default)]
pub(crate) struct Profile {
    pub name: String,
    pub in_config: Section,
    pub in_credentials: Section,
    /// The section that its setting `services` names.
    pub services: Option<Section>,
}

impl Profile {
    /// The credentials file overrides the config file.
    pub fn get(&self, name: &str) -> Option<&str> {
        let value = self.in_credentials.get(name).or(self.in_config.get(name));
        value.map(String::as_str)
    }

    pub fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }
}

impl Profiles {
    pub fn read(env: &Environment) -> Result<Profiles> {
        let named = match (env.get("AWS_PROFILE"), env.get("AWS_DEFAULT_PROFILE")) {
            (Some(new), Some(old)) if new != old => bail!(
                "AWS_PROFILE and AWS_DEFAULT_PROFILE differ, and AWS's own tools disagree on \
                 which applies"
            ),
            (new, old) => new.or(old),
        };
        let credentials = read_ini(env, "AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")?;
        let mut profiles = Profiles {
            selected: named.unwrap_or("default").to_owned(),
            config: BTreeMap::new(),
            credentials: credentials.into_iter().collect(),
            services: BTreeMap::new(),
        };
        for (header, section) in read_ini(env, "AWS_CONFIG_FILE", "~/.aws/config")? {
            match shlex::split(&header).unwrap_or_default().as_slice() {
                [_, name] if header.starts_with("profile") => {
                    profiles.config.insert(name.clone(), section)
                }
                [_, name] if header.starts_with("services") => {
                    profiles.services.insert(name.clone(), section)
                }
                _ if header == "default" => profiles.config.insert(header, section),
                _ => None,
            };
        }
        if let Some(name) = named {
            ensure!(profiles.has(name), "the profile {name:?} does not exist");
        }
        Ok(profiles)
    }

    pub fn has(&self, name: &str) -> bool {
        self.config.contains_key(name) || self.credentials.contains_key(name)
    }

    pub fn get(&self, name: &str) -> Profile {
        let mut profile = Profile {
            name: name.to_owned(),
            in_config: self.config.get(name).cloned().unwrap_or_default(),
            in_credentials: self.credentials.get(name).cloned().unwrap_or_default(),
            services: None,
        };
        let services = profile.get("services");
        profile.services = services.and_then(|name| self.services.get(name)).cloned();
        profile
    }
}

/// Reads the file that `variable` names, or else the one at `default`. A missing file is empty. One
/// that cannot be read is an error, since the next source of credentials may be another identity.
pub(crate) fn read_ini(
    env: &Environment,
    variable: &str,
    default: &str,
) -> Result<Vec<(String, Section)>> {
    let given = env.get_even_if_empty(variable);
    let text = given.unwrap_or(default);
    let path = match text.strip_prefix("~/") {
        _ if text.contains('$') => bail!("a variable in {variable} is not supported"),
        Some(rest) => match env.get("HOME") {
            Some(home) => Path::new(home).join(rest),
            None => return Ok(Vec::new()),
        },
        None if text.starts_with('~') => bail!("~USER in {variable} is not supported"),
        None => PathBuf::from(text),
    };
    let failed = || format!("cannot read {}", path.display());
    match path.metadata() {
        Ok(metadata) if metadata.is_file() => {}
        // A service's home is often closed to it, so that is no error for the default path.
        Err(error) if given.is_some() && error.kind() != ErrorKind::NotFound => {
            return Err(error).with_context(failed);
        }
        _ => return Ok(Vec::new()),
    }
    ini::parse(&read_text(&path)?).with_context(failed)
}

pub(crate) fn read_text(path: &Path) -> Result<String> {
    File::open(path)
        .and_then(|file| ikada_fs::read_text_up_to(file, MAX_FILE))
        .with_context(|| format!("cannot read {}", path.display()))
}
