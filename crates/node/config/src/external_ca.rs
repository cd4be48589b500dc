//! What resources with an external CA may use of this machine: the section `externalCa:`.

use super::load::Values;
use anyhow::{Result, bail};
use ikada_model::url::RequestUri;
use std::path::PathBuf;

/// Both are empty by default, since whoever writes a Mesh chooses its CA's address and files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExternalCa {
    /// The URLs to which the node may send its own credentials.
    pub allowed_addresses: Vec<String>,
    /// The directory in which `file` sources may be.
    pub credentials_dir: Option<PathBuf>,
}

impl ExternalCa {
    pub(super) fn read(v: &Values) -> Result<ExternalCa> {
        const ADDRESSES: &str = "externalCa.allowedAddresses";
        let allowed_addresses = v.list(ADDRESSES).unwrap_or_default();
        let is_url = |address: &String| {
            RequestUri::parse(address)
                .is_some_and(|url| ["http", "https"].contains(&url.scheme) && !url.host.is_empty())
        };
        if !allowed_addresses.iter().all(is_url) {
            bail!(
                "{ADDRESSES}{}: each must be a URL such as https://vault.example.com:8200",
                v.origin(ADDRESSES)
            );
        }
        Ok(ExternalCa {
            allowed_addresses,
            credentials_dir: v.optional("externalCa.credentialsDir").map(PathBuf::from),
        })
    }
}
