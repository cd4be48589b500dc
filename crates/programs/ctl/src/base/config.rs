//! The configuration file: kumactl's structure in a file of our own.

use crate::base::args::Root;
use anyhow::{Context, anyhow, bail};
use serde::{Deserialize, Deserializer, Serialize};
use std::{
    fs,
    path::{Path, PathBuf},
};

/// Address used when nothing is configured.
pub const DEFAULT_ADDRESS: &str = "http://localhost:5681";

/// The whole file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Configuration {
    /// Contexts; each names a control plane.
    pub contexts: Vec<NamedContext>,
    /// Control planes.
    pub control_planes: Vec<ControlPlane>,
    /// Name of the context in use.
    pub current_context: String,
}

/// A context.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NamedContext {
    /// Name.
    pub name: String,
    /// Name of its control plane.
    pub control_plane: String,
}

/// A control plane.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ControlPlane {
    /// Name.
    pub name: String,
    /// How to reach it.
    pub coordinates: Coordinates,
}

/// `coordinates`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Coordinates {
    /// The API.
    pub api_server: ApiServer,
}

/// `coordinates.apiServer`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ApiServer {
    /// Base address; a path is a prefix of every request.
    pub url: String,
    /// CA of its certificate.
    #[serde(
        skip_serializing_if = "String::is_empty",
        deserialize_with = "or_nothing"
    )]
    pub ca_cert_file: String,
    /// Check nothing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub skip_verify: bool,
    /// Headers of every request.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<Header>,
    /// `tokens` or empty.
    #[serde(
        skip_serializing_if = "String::is_empty",
        deserialize_with = "or_nothing"
    )]
    pub auth_type: String,
    /// `token`.
    #[serde(skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub auth_conf: std::collections::BTreeMap<String, String>,
}

/// A text; a key without a value is an empty one.
fn or_nothing<'de, D: Deserializer<'de>>(value: D) -> Result<String, D::Error> {
    Option::deserialize(value).map(Option::unwrap_or_default)
}

/// A header.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Header {
    /// Name.
    pub key: String,
    /// Value.
    pub value: String,
}

impl Configuration {
    /// What holds before anything is configured: `local` at `http://localhost:5681`.
    pub fn initial() -> Configuration {
        let mut config = Configuration::default();
        config.put(
            "local",
            ApiServer {
                url: DEFAULT_ADDRESS.to_owned(),
                ..ApiServer::default()
            },
        );
        config
    }
    /// Adds or replaces a control plane and makes it the current one.
    pub fn put(&mut self, name: &str, api_server: ApiServer) {
        self.control_planes.retain(|cp| cp.name != name);
        self.contexts.retain(|c| c.name != name);
        self.control_planes.push(ControlPlane {
            name: name.to_owned(),
            coordinates: Coordinates { api_server },
        });
        self.contexts.push(NamedContext {
            name: name.to_owned(),
            control_plane: name.to_owned(),
        });
        self.current_context = name.to_owned();
    }
    /// By name.
    pub fn control_plane(&self, name: &str) -> Option<&ControlPlane> {
        self.control_planes.iter().find(|cp| cp.name == name)
    }
    /// Name of the control plane of the current context.
    pub fn current(&self) -> Option<&str> {
        self.contexts
            .iter()
            .find(|c| c.name == self.current_context)
            .map(|c| c.control_plane.as_str())
    }
}

/// Where the file is.
///
/// # Errors
/// Neither `--config-file` nor a home directory.
pub fn path(root: &Root) -> anyhow::Result<PathBuf> {
    if let Some(path) = &root.config_file {
        return Ok(path.clone());
    }
    let home = std::env::var_os(if cfg!(windows) { "USERPROFILE" } else { "HOME" })
        .filter(|h| !h.is_empty());
    Ok(PathBuf::from(home.ok_or_else(|| {
        anyhow!("there is no home directory: name a configuration file with --config-file")
    })?)
    .join(".ikadactl")
    .join("config"))
}

/// The configuration in use. Until ikadactl has a file of its own, that is kumactl's, which it
/// never writes.
///
/// # Errors
/// As [`path`] and [`load`].
pub fn in_use(root: &Root) -> anyhow::Result<Configuration> {
    let own = path(root)?;
    let of_kumactl = own
        .parent()
        .filter(|_| root.config_file.is_none() && !own.exists())
        .map(|dir| dir.with_file_name(".kumactl").join("config"));
    load(&of_kumactl.filter(|file| file.exists()).unwrap_or(own))
}

/// Reads the file; an absent one is [`Configuration::initial`].
///
/// # Errors
/// It cannot be read or is damaged.
pub fn load(path: &Path) -> anyhow::Result<Configuration> {
    let text = match ikada_fs::read_text(path) {
        Ok(text) => text,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(Configuration::initial()),
        Err(e) => {
            return Err(e)
                .with_context(|| format!("cannot read the configuration file {}", path.display()));
        }
    };
    parse(&text).map_err(|e| anyhow!("configuration file {} is damaged: {e}", path.display()))
}

/// The YAML parser's message, on one line.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error("{0}")]
struct SyntaxError(String);

/// Reads the text of a file; nothing in it is as no file. Read by its types, so that a header `7`
/// or a name `no` needs no quotes.
fn parse(text: &str) -> Result<Configuration, SyntaxError> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    if ikada_model::yaml::documents(&text).is_empty() {
        return Ok(Configuration::initial());
    }
    let options = serde_saphyr::options! { with_snippet: false };
    serde_saphyr::from_str_with_options(&text, options)
        .map_err(|e| SyntaxError(e.to_string().replace('\n', " ")))
}

/// Writes the file (mode 0600, it may hold tokens) beside the old one and replaces it.
///
/// # Errors
/// It cannot be written.
pub fn save(path: &Path, config: &Configuration) -> anyhow::Result<()> {
    use ikada_fs::portable::DirBuilderExt;
    let failed = || format!("cannot write the configuration file {}", path.display());
    // A link is the user's, so the file behind it is replaced.
    let path = &fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    if let Some(dir) = path.parent().filter(|d| !d.as_os_str().is_empty()) {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o755)
            .create(dir)
            .with_context(failed)?;
    }
    let text = crate::base::output::yaml(&serde_json::to_value(config)?)?;
    ikada_fs::atomic::write_private(path, text.as_bytes()).with_context(failed)
}

/// The saved control plane with the address of `--address`, if `ikadactl login` has started a
/// session with it.
fn session_at_address(root: &Root) -> Option<ApiServer> {
    let address = root.address.as_deref().filter(|_| !root.no_config)?;
    let has_session = |api: &ApiServer| {
        api.auth_conf
            .values()
            .any(|token| token.starts_with(ikada_access::login::session::TOKEN_PREFIX))
    };
    in_use(root)
        .ok()?
        .control_planes
        .into_iter()
        .map(|cp| cp.coordinates.api_server)
        .find(|api| api.url == address && has_session(api))
}

/// The control plane to talk to: flags, else the file.
///
/// # Errors
/// The file is damaged, or names no such control plane; a token file cannot be read.
pub fn target(root: &Root) -> anyhow::Result<ApiServer> {
    let mut api = if root.address.is_some() || root.no_config {
        session_at_address(root).unwrap_or_else(|| ApiServer {
            url: DEFAULT_ADDRESS.to_owned(),
            ..ApiServer::default()
        })
    } else {
        let config = in_use(root)?;
        let name = root.context.as_deref().or(config.current()).ok_or_else(|| {
            anyhow!("no active control plane: choose one with `ikadactl config control-planes switch --name NAME`, or give --address")
        })?;
        match config.control_plane(name) {
            Some(cp) => cp.coordinates.api_server.clone(),
            None => bail!(
                "there is no control plane {name:?} in the configuration: see `ikadactl config control-planes list`"
            ),
        }
    };
    override_with(&mut api, root)?;
    #[cfg(target_os = "linux")]
    if let Some(socket) = local_socket().filter(|_| {
        root.address.is_none() && api.url == DEFAULT_ADDRESS && api.auth_type.is_empty()
    }) {
        api.url = format!("unix:{}", socket.display());
    }
    Ok(api)
}

/// The directory below which `ikada-cp init` and `join` have put their files.
#[cfg(target_os = "linux")]
pub fn machine_root() -> PathBuf {
    std::env::var_os("IKADA_ROOT")
        .filter(|root| !root.is_empty())
        .map_or_else(|| PathBuf::from("/"), PathBuf::from)
}

/// The API's socket on a node from `ikada-cp init` or `join`, if this user is the administrator
/// there.
#[cfg(target_os = "linux")]
fn local_socket() -> Option<PathBuf> {
    use std::os::unix::fs::MetadataExt;
    let socket = machine_root().join(ikada_enroll::API_SOCKET.trim_start_matches('/'));
    [0, socket.metadata().ok()?.uid()]
        .contains(&fs::metadata("/proc/self").ok()?.uid())
        .then_some(socket)
}

/// Lets the flags win.
///
/// # Errors
/// The token file cannot be read.
pub fn override_with(api: &mut ApiServer, root: &Root) -> anyhow::Result<()> {
    if let Some(address) = &root.address {
        api.url = address.clone();
    }
    if let Some(file) = &root.ca_cert_file {
        api.ca_cert_file = std::path::absolute(file)
            .unwrap_or_else(|_| file.clone())
            .display()
            .to_string();
    }
    api.skip_verify |= root.skip_verify;
    let token = match (&root.token, &root.token_file) {
        (Some(token), _) => Some(token.clone()),
        (None, Some(file)) => Some(
            ikada_fs::read_text(file)
                .with_context(|| format!("cannot read the token file {}", file.display()))?,
        ),
        (None, None) => None,
    };
    if let Some(token) = token {
        api.auth_type = "tokens".to_owned();
        api.auth_conf.insert(
            "token".to_owned(),
            token.trim().trim_matches(['"', '\'']).to_owned(),
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLEAN: &str = "contexts:
- name: 'no'
  controlPlane: 'no'
controlPlanes:
- name: 'no'
  coordinates:
    apiServer:
      url: https://cp.example.org:5682
      caCertFile: ''
      skipVerify: true
      headers:
      - key: x-team
        value: '7'
currentContext: 'no'
";

    #[test]
    #[cfg(unix)]
    fn saving_keeps_a_link_to_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("dotfile");
        let link = dir.path().join("config");
        fs::write(&file, "").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();

        save(&link, &parse(CLEAN).unwrap()).unwrap();

        assert!(link.is_symlink());
        assert!(fs::read_to_string(&file).unwrap().contains("x-team"));
    }

    #[test]
    fn files_are_read_as_people_save_them() {
        let expected = parse(CLEAN).unwrap();
        assert_eq!(
            expected.control_planes[0].coordinates.api_server.headers[0].value,
            "7"
        );
        for text in [
            CLEAN.replace('\n', "\r\n"),
            CLEAN.replace('\n', "\r"),
            format!("# mine\n---\n{CLEAN}"),
            CLEAN.replace('\'', ""),
            CLEAN.replace("true", "yes"),
            serde_json::to_string(&expected).unwrap(),
        ] {
            assert_eq!(parse(&text).as_ref(), Ok(&expected), "{text}");
        }
        for nothing in ["", "\n# nothing yet\n", "---\n"] {
            assert_eq!(parse(nothing), Ok(Configuration::initial()));
        }
        let wrong = |from: &str, to: &str| parse(&CLEAN.replace(from, to)).unwrap_err().to_string();
        assert!(
            wrong("skipVerify: true", "skipVerify: maybe").contains("line 10"),
            "{}",
            wrong("skipVerify: true", "skipVerify: maybe")
        );
        assert!(wrong("  coordinates", "\tcoordinates").contains("line 6"));
        assert!(wrong("currentContext", "contexts").contains("contexts"));
    }
}
