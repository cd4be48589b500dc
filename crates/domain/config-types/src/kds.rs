//! Settings of the connection between a zone and its global.

use http::Uri;
use ikada_api_types::zone::GlobalAccess;
use ipnet::IpNet;
use std::{
    fmt, io,
    net::IpAddr,
    path::{Path, PathBuf},
    str::FromStr,
};

const DEFAULT_PORT: u16 = 5685;

/// Allows one zone to connect without a token from one network. A stock Kuma zone cannot send a
/// token.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Exemption {
    /// The name of the zone.
    pub zone: String,
    /// The source addresses, as the global sees them.
    pub sources: IpNet,
}

impl FromStr for Exemption {
    type Err = InvalidExemption;

    fn from_str(text: &str) -> Result<Self, InvalidExemption> {
        let parse = |(zone, sources): (&str, &str)| {
            let zone = zone.trim();
            let sources = sources.trim();
            let sources = sources
                .parse::<IpNet>()
                .or_else(|_| sources.parse::<IpAddr>().map(IpNet::from))
                .ok()?
                .trunc();
            (!zone.is_empty() && ikada_model::ident::mesh_error(zone).is_none()).then(|| {
                Exemption {
                    zone: zone.to_owned(),
                    sources,
                }
            })
        };
        text.split_once('=')
            .and_then(parse)
            .ok_or_else(|| InvalidExemption(text.to_owned()))
    }
}

impl fmt::Display for Exemption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.zone, self.sources)
    }
}

/// A text is not an [`Exemption`].
#[derive(Debug, thiserror::Error)]
#[error("{0:?} must be a zone and a network, such as \"kube=10.8.0.0/16\"")]
pub struct InvalidExemption(String);

/// What the configuration of a zone says about its global.
#[derive(Clone, Default)]
pub struct Dialing {
    /// Of its nodes.
    pub addresses: Vec<String>,
    /// Read for every connection.
    pub ca_file: Option<PathBuf>,
    /// Any certificate is believed.
    pub skip_verify: bool,
    /// Read for every connection.
    pub token_file: Option<PathBuf>,
    /// In place of the file.
    pub token: Option<String>,
    /// What other nodes of the cluster have in their configuration. It applies where this node has
    /// nothing.
    pub inherited: GlobalAccess,
}

impl fmt::Debug for Dialing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dialing")
            .field("addresses", &self.addresses)
            .finish_non_exhaustive()
    }
}

/// A file that the settings name cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {}: {cause}", .path.display())]
pub struct UnreadableFile {
    path: PathBuf,
    cause: io::Error,
}

/// Returns the text of a file. The caller provides it, because this crate has no I/O.
pub type FileReader = fn(&Path) -> io::Result<String>;

fn read(path: &Path, reader: FileReader) -> Result<String, UnreadableFile> {
    reader(path).map_err(|e| UnreadableFile {
        path: path.to_owned(),
        cause: e,
    })
}

impl Dialing {
    /// Each part from the first source that has it: this node's configuration, that of the other
    /// nodes, `joined`.
    pub fn over(
        &self,
        joined: GlobalAccess,
        reader: FileReader,
    ) -> Result<GlobalAccess, UnreadableFile> {
        let own = self.configured(reader)?;
        let others = self.inherited.clone();
        let has_configured_ca = self.ca_file.is_some() || !others.ca_pem.is_empty();
        let first = |all: [String; 2]| {
            all.into_iter()
                .find(|text| !text.is_empty())
                .unwrap_or_default()
        };
        let has_own_token = self.token_file.is_some() || self.token.is_some();
        Ok(GlobalAccess {
            addresses: [own.addresses, others.addresses, joined.addresses]
                .into_iter()
                .find(|all| !all.is_empty())
                .unwrap_or_default(),
            ca_pem: if self.ca_file.is_some() {
                own.ca_pem
            } else {
                first([others.ca_pem, joined.ca_pem])
            },
            token: if has_own_token {
                own.token
            } else {
                first([others.token, joined.token]).trim().to_owned()
            },
            skip_verify: self.skip_verify
                || others.skip_verify
                || (joined.skip_verify && !has_configured_ca),
        })
    }

    /// This node's configuration alone, with the files as they are now.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn configured(&self, reader: FileReader) -> Result<GlobalAccess, UnreadableFile> {
        let token = self
            .token_file
            .as_deref()
            .map(|path| read(path, reader))
            .transpose()?
            .or_else(|| self.token.clone())
            .unwrap_or_default();
        Ok(GlobalAccess {
            addresses: self.addresses.clone(),
            ca_pem: self
                .ca_file
                .as_deref()
                .map(|path| read(path, reader))
                .transpose()?
                .unwrap_or_default(),
            token: token.trim().to_owned(),
            skip_verify: self.skip_verify,
        })
    }

    /// Whether any node of the cluster is configured with the address of a global.
    pub fn has_address(&self) -> bool {
        !self.addresses.is_empty() || !self.inherited.addresses.is_empty()
    }
}

/// The address of one node of a global.
#[derive(Debug, PartialEq, Eq)]
pub struct GlobalAddress {
    /// The connection uses TLS.
    pub is_secure: bool,
    /// A name or an IP address. IPv6 is in brackets.
    pub host: String,
    /// The KDS port.
    pub port: u16,
}

/// A text is not a [`GlobalAddress`].
#[derive(Debug, thiserror::Error)]
#[error("{0:?} must be like grpcs://global.example:5685, or grpc://… without TLS")]
pub struct InvalidAddress(String);

/// Parses one entry of `multizone.zone.globalAddress`.
pub fn parse_address(address: &str) -> Result<GlobalAddress, InvalidAddress> {
    let parts = |uri: Uri| {
        let is_secure = uri
            .scheme_str()
            .filter(|scheme| ["grpc", "grpcs"].contains(scheme))?
            == "grpcs";
        let host = uri.host().filter(|host| !host.is_empty())?;
        let port = uri
            .port_u16()
            .or((uri.authority()?.as_str() == host).then_some(DEFAULT_PORT))?;
        Some(GlobalAddress {
            is_secure,
            host: host.to_owned(),
            port,
        })
    };
    address
        .parse()
        .ok()
        .and_then(parts)
        .ok_or_else(|| InvalidAddress(address.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn no_files(_: &Path) -> io::Result<String> {
        Err(io::ErrorKind::NotFound.into())
    }

    #[test]
    fn addresses() {
        assert_eq!(
            parse_address("grpcs://global").unwrap(),
            GlobalAddress {
                is_secure: true,
                host: "global".to_owned(),
                port: 5685
            }
        );
        assert_eq!(
            parse_address("grpc://[::1]:7/").unwrap(),
            GlobalAddress {
                is_secure: false,
                host: "[::1]".to_owned(),
                port: 7
            }
        );
        for odd in [
            "",
            "global:5685",
            "https://global:5682",
            "grpcs://",
            "grpcs://global:99999",
            "grpcs://:1",
        ] {
            assert!(parse_address(odd).is_err(), "{odd}");
        }
    }

    #[test]
    fn own_settings_come_before_those_of_other_nodes_and_of_the_join() {
        let access = |from: &str| GlobalAccess {
            addresses: vec![from.to_owned()],
            ca_pem: from.to_owned(),
            token: from.to_owned(),
            skip_verify: false,
        };
        let joined = || GlobalAccess {
            skip_verify: true,
            ..access("join")
        };
        let dialing = Dialing {
            token: Some("own\n".to_owned()),
            inherited: access("other"),
            ..Dialing::default()
        };
        assert!(
            dialing.over(joined(), no_files).unwrap()
                == GlobalAccess {
                    token: "own".to_owned(),
                    ..access("other")
                }
        );
        assert!(Dialing::default().over(joined(), no_files).unwrap() == joined());
    }
}
