//! Makes the client of an external CA from its configuration, and decides what of this machine that
//! may use.
//!
//! Whoever writes a Mesh chooses its CA's address and data sources. A node therefore reads only the
//! files, and sends its own credentials only to the addresses, that its settings name.

use crate::{ExternalCa, IssueError, acmpca::AcmPca, cert_manager::CertManager, vault::Vault};
use ikada_aws::{Environment, Provider, Url};
use ikada_ca::mesh_ca::SourceError;
use ikada_model::{
    Violation,
    kinds::DataSource,
    mesh::external_ca::{ExternalConf, NodeUse},
    violation::{Path, Violations},
};
use serde_json::{Value, json};
use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
};

const MAX_FILE: u64 = 1 << 20;
const MAX_REASON_CHARS: usize = 500;

static MACHINE: OnceLock<Machine> = OnceLock::new();

/// Why the configuration of an external CA gives no client.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("{}", .0.iter().map(Violation::to_string).collect::<Vec<_>>().join("; "))]
    Invalid(Vec<Violation>),
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error("a data source of the CA is blank")]
    BlankSource,
    #[error(
        "the control plane sends its own credentials only to the addresses in its setting \
         externalCa.allowedAddresses, which lacks {address}"
    )]
    AddressNotAllowed { address: String },
    #[error(
        "the control plane reads only files in the directory of its setting \
         externalCa.credentialsDir; set that, or use a secret"
    )]
    FileNotAllowed,
    #[error("the address is not a URL: {cause}")]
    InvalidAddress {
        cause: <Url as std::str::FromStr>::Err,
    },
    #[error("Vault has no address")]
    NoAddress,
    #[error("arn is not an ARN")]
    InvalidArn,
    #[error("{0}")]
    Endpoint(anyhow::Error),
    #[error("tls.serverName has to be a DNS name")]
    InvalidServerName,
}

/// What the machine offers to external CAs. Like its files and its identity, it is the same for the
/// whole process.
pub struct Machine {
    pub(crate) allowed_addresses: Vec<Url>,
    credentials_dir: Option<PathBuf>,
    pub(crate) aws: Environment,
    pub(crate) aws_credentials: Provider,
}

impl Machine {
    /// Takes the settings `externalCa.allowedAddresses` and `externalCa.credentialsDir` for
    /// [`connect`]. Only a process's first call has an effect.
    pub fn install(allowed_addresses: &[String], credentials_dir: Option<PathBuf>) {
        MACHINE.get_or_init(|| {
            Self::new(
                allowed_addresses,
                credentials_dir,
                Environment::of_process(),
            )
        });
    }

    fn new(
        allowed_addresses: &[String],
        credentials_dir: Option<PathBuf>,
        aws: Environment,
    ) -> Self {
        let allowed_addresses = allowed_addresses
            .iter()
            .filter_map(|address| address.parse().ok())
            .collect();
        Self {
            allowed_addresses,
            credentials_dir,
            aws_credentials: Provider::new(aws.clone()),
            aws,
        }
    }

    /// The address that a backend names, if the node may call it with the credentials that it uses.
    fn address(&self, used: &NodeUse) -> Result<Option<Url>, ConfigError> {
        let Some(address) = &used.address else {
            return Ok(None);
        };
        let address: Url = address
            .parse()
            .map_err(|cause| ConfigError::InvalidAddress { cause })?;
        let is_listed = self.allowed_addresses.iter().any(|allowed| {
            allowed.as_str().trim_end_matches('/') == address.as_str().trim_end_matches('/')
        });
        if is_listed || !used.credentials {
            return Ok(Some(address));
        }
        Err(ConfigError::AddressNotAllowed {
            address: address.to_string(),
        })
    }

    fn file(&self, path: &str) -> Result<Source, ConfigError> {
        let path = PathBuf::from(path);
        let is_inside = self
            .credentials_dir
            .as_ref()
            .is_some_and(|dir| path.starts_with(dir))
            && path.iter().all(|part| part != "..");
        if is_inside {
            Ok(Source::File(path))
        } else {
            Err(ConfigError::FileNotAllowed)
        }
    }
}

/// A credential or a certificate. A file is read again at each use, since an agent or the kubelet
/// replaces it.
pub(crate) enum Source {
    Text(String),
    File(PathBuf),
}

impl Source {
    pub fn read(&self) -> Result<String, IssueError> {
        let text = match self {
            Source::Text(given) => given.clone(),
            Source::File(path) => std::fs::File::open(path)
                .and_then(|file| ikada_fs::read_text_up_to(file, MAX_FILE))
                .map_err(|e| {
                    IssueError::Unavailable(format!("cannot read {}: {e}", path.display()))
                })?,
        };
        Ok(text.trim().to_owned())
    }
}

/// Turns a data source into a [`Source`].
pub(crate) type Load<'a> = &'a dyn Fn(&DataSource) -> Result<Source, ConfigError>;

/// Returns the client of an external backend, without calling the CA. `resolve` gives the text of a
/// Secret or an inline source.
///
/// # Errors
/// The configuration is not valid, a Secret is missing, or this node's settings do not allow its
/// address or its files.
pub fn connect(
    kind: &str,
    conf: &Value,
    resolve: &dyn Fn(&Value) -> Result<String, SourceError>,
) -> Result<Arc<dyn ExternalCa>, ConfigError> {
    static CLOSED: OnceLock<Machine> = OnceLock::new();
    let closed = || {
        CLOSED.get_or_init(|| {
            Machine::new(
                &[],
                None,
                Environment::from_iter([("AWS_EC2_METADATA_DISABLED", "true")]),
            )
        })
    };
    connect_on(MACHINE.get().unwrap_or_else(closed), kind, conf, resolve)
}

fn connect_on(
    machine: &'static Machine,
    kind: &str,
    conf: &Value,
    resolve: &dyn Fn(&Value) -> Result<String, SourceError>,
) -> Result<Arc<dyn ExternalCa>, ConfigError> {
    let mut violations = Violations::new();
    let Some(conf) = ExternalConf::read(kind, conf, &Path::of("conf"), &mut violations) else {
        return Err(ConfigError::Invalid(violations.as_slice().to_vec()));
    };
    let load = |source: &DataSource| match &source.file {
        Some(path) => machine.file(path),
        // A blank token would be no token, in place of which an agent sends the node's.
        None => match resolve(&json!(source))? {
            text if text.trim().is_empty() => Err(ConfigError::BlankSource),
            text => Ok(Source::Text(text)),
        },
    };
    let address = machine.address(&conf.node_use())?;
    Ok(match conf {
        ExternalConf::Vault(vault) => {
            let address = address.ok_or(ConfigError::NoAddress)?;
            let signs_intermediates = vault.intermediate.is_some();
            Arc::new(Vault::new(
                machine,
                address,
                vault.from_cp,
                signs_intermediates,
                &load,
            )?)
        }
        ExternalConf::AcmPca(pca) => Arc::new(AcmPca::new(machine, address, *pca, &load)?),
        ExternalConf::CertManager(conf) => Arc::new(CertManager::new(*conf, &load)?),
    })
}

/// A server's text as one short line, without the credentials that it may echo.
pub(crate) fn reason(text: &str, credentials: &[&str]) -> String {
    let text = credentials
        .iter()
        .filter(|secret| !secret.is_empty())
        .fold(text.to_owned(), |text, secret| {
            text.replace(secret, "<redacted>")
        });
    let words: Vec<&str> = text
        .split(|c: char| c.is_whitespace() || c.is_control())
        .filter(|word| !word.is_empty())
        .collect();
    words.join(" ").chars().take(MAX_REASON_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resource_reaches_only_the_files_and_addresses_that_the_settings_name() {
        let machine = Box::leak(Box::new(Machine::new(
            &["http://vault.test:8200".to_owned()],
            Some("/run/ca".into()),
            Environment::default(),
        )));
        let error = |kind: &str, conf: Value| {
            connect_on(machine, kind, &conf, &|_| Ok("text".to_owned()))
                .err()
                .map(|error| error.to_string())
                .unwrap_or_default()
        };
        let vault = |address: &str, auth: &Value| {
            error(
                "vault",
                json!({"fromCp": {"address": address, "pki": "pki", "role": "dp", "auth": auth}}),
            )
        };
        for auth in [
            json!({"token": {"file": "/run/ca/token"}}),
            json!({"aws": {}}),
            json!({"kubernetes": {"role": "cp"}}),
        ] {
            assert_eq!(vault("http://vault.test:8200/", &auth), "");
            for other in [
                "http://vault.test",
                "http://vault.test:8200/other",
                "http://other.test:8200",
            ] {
                assert!(
                    vault(other, &auth).contains("externalCa.allowedAddresses"),
                    "{other} {auth}"
                );
            }
        }
        assert_eq!(
            vault("http://other.test", &json!({"token": {"secret": "token"}})),
            ""
        );
        for file in ["/run/ca/../token", "/run/cat", "token"] {
            assert!(
                vault("http://vault.test:8200", &json!({"token": {"file": file}}))
                    .contains("externalCa.credentialsDir"),
                "{file}"
            );
        }
        let arn = "arn:aws:acm-pca:eu-west-1:1:certificate-authority/a";
        assert_eq!(error("acmpca", json!({"arn": arn})), "");
        assert!(
            error(
                "acmpca",
                json!({"arn": arn, "endpoint": "http://other.test"})
            )
            .contains("externalCa.allowedAddresses")
        );
    }

    #[test]
    fn a_reason_is_one_line_without_credentials() {
        assert_eq!(
            reason("1 error:\n\t* bad token hunter2\n", &["", "hunter2"]),
            "1 error: * bad token <redacted>"
        );
    }
}
