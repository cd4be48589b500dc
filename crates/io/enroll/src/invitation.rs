//! The token that `ikadactl enroll` prints: `ikada1-`, then zlib-compressed JSON in base64url.
//! zlib's checksum detects a damaged copy.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, io::Write};

const PREFIX: &str = "ikada1-";
/// The most bytes of a token, and of its JSON.
const MAX_BYTES: u64 = 64 << 10;

/// Everything that a machine needs to join. It contains a secret, so it has no `Debug`.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Invitation {
    Node(NodeInvitation),
    Zone(ZoneInvitation),
    Proxy(ProxyInvitation),
}

/// For another node of a cluster.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeInvitation {
    /// The id of the cluster.
    pub cluster: String,
    /// The peer addresses of its members.
    pub peers: Vec<String>,
    /// The cluster's join token, which contains the hash of the CA of the peers.
    pub join_token: String,
    pub settings: ClusterSettings,
}

/// The settings that `ikada-cp init` chooses for all nodes of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterSettings {
    pub is_global: bool,
    pub zone: Option<String>,
    /// Whether the cluster is a zone of a global.
    pub has_global: bool,
    pub tls_names: Vec<String>,
    pub profile: Option<String>,
    /// The cluster's values of the settings that must agree, where they differ from those of
    /// `ikada-cp init`.
    pub shared: BTreeMap<String, serde_json::Value>,
    /// It is always true. Without it, a joining node of 0.6.0 does not compare its settings.
    pub is_complete: bool,
    /// The paths of a member's keys and certificates, by their settings.
    pub files: BTreeMap<String, String>,
    /// What clients trust in those certificates.
    pub certificates: BTreeMap<String, String>,
}

/// For the first node of a zone of a global.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ZoneInvitation {
    pub zone: String,
    /// The global's `clusterId`.
    pub global_id: String,
    /// The KDS addresses of the global's nodes.
    pub addresses: Vec<String>,
    pub ca_pem: String,
    /// A zone token with the scope `cp`.
    pub token: String,
}

/// For a proxy.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProxyInvitation {
    /// The URLs of the data plane servers.
    pub addresses: Vec<String>,
    /// The proxy may ask for the current nodes and connect to them directly.
    pub follows_nodes: bool,
    /// The [`fingerprint`] of the CA of those servers.
    pub ca_hash: String,
    /// A short-lived token, which `ikada-dp join` exchanges for the proxy's own.
    pub token: String,
    pub role: ProxyRole,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ProxyRole {
    Sidecar {
        workload: Workload,
        #[serde(flatten)]
        ports: SidecarPorts,
    },
    Gateway {
        workload: Workload,
    },
    Ingress {
        port: u16,
    },
    /// It dials the ingresses of other zones. 0.6.0 would ignore a field of `Ingress` and set up an
    /// open one. For this variant it asks for an upgrade.
    ClosedIngress {
        port: u16,
    },
    Egress {
        port: u16,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SidecarPort {
    pub port: u16,
    pub protocol: String,
    /// Nobody has asked for that protocol, so a proxy that has joined keeps its own.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_implied: bool,
}

/// The forms in which a token has the ports. 0.6.0 writes and reads the first two.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged, rename_all_fields = "camelCase")]
pub enum SidecarPorts {
    One(SidecarPort),
    Several {
        ports: Vec<SidecarPort>,
    },
    /// The service only calls. An empty list would start a join that 0.6.0 cannot finish. For this
    /// form it asks for an upgrade instead.
    None {
        only_calls: bool,
    },
}

impl SidecarPorts {
    pub fn new(ports: Vec<SidecarPort>) -> SidecarPorts {
        match ports.as_slice() {
            [] => SidecarPorts::None { only_calls: true },
            [only] => SidecarPorts::One(only.clone()),
            _ => SidecarPorts::Several { ports },
        }
    }

    pub fn all(&self) -> &[SidecarPort] {
        match self {
            SidecarPorts::One(port) => std::slice::from_ref(port),
            SidecarPorts::Several { ports } => ports,
            SidecarPorts::None { .. } => &[],
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Workload {
    pub mesh: String,
    pub service: String,
    /// Tags besides `kuma.io/service`.
    pub tags: BTreeMap<String, String>,
    /// Further labels. Without them, `app` and `kuma.io/workload` are the name of the service.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}

#[derive(Debug, PartialEq, thiserror::Error)]
pub enum InvitationError {
    #[error(
        "this is a token for `ikada-cp run --join`: create one for this command with `ikadactl \
         enroll --node`"
    )]
    RaftToken,
    #[error(
        "the token does not begin with {PREFIX:?}: copy the whole line that `ikadactl enroll` \
         printed"
    )]
    NotAToken,
    #[error(
        "the token is incomplete or was changed: copy the whole line that `ikadactl enroll` \
         printed"
    )]
    Damaged,
    #[error("the token is from a newer version of Ikada: upgrade this program")]
    Newer,
    #[error("{0}")]
    Unreadable(String),
}

/// The SHA-256 of a text in base64url, ignoring white space around it.
pub fn fingerprint(text: &str) -> String {
    URL_SAFE_NO_PAD.encode(ikada_pki::sha256(text.trim().as_bytes()))
}

impl Invitation {
    /// The token, as one word that needs no quotes in a shell.
    pub fn encode(&self) -> std::io::Result<String> {
        let mut encoder = flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::best());
        encoder.write_all(&serde_json::to_vec(self)?)?;
        Ok(format!(
            "{PREFIX}{}",
            URL_SAFE_NO_PAD.encode(encoder.finish()?)
        ))
    }

    /// Reads a token. White space is ignored, because terminals and mail break long lines.
    pub fn decode(text: &str) -> Result<Invitation, InvitationError> {
        let text: String = text.split_whitespace().collect();
        if text.starts_with("ikada-join-") {
            return Err(InvitationError::RaftToken);
        }
        let body = text
            .strip_prefix(PREFIX)
            .ok_or(InvitationError::NotAToken)?;
        let packed = URL_SAFE_NO_PAD
            .decode(body)
            .map_err(|_| InvitationError::Damaged)?;
        let mut inflater = flate2::Decompress::new(true);
        let mut json = Vec::with_capacity(MAX_BYTES as usize);
        match inflater.decompress_vec(&packed, &mut json, flate2::FlushDecompress::Finish) {
            Ok(flate2::Status::StreamEnd) => {
                serde_json::from_slice(&json).map_err(|_| InvitationError::Newer)
            }
            _ => Err(InvitationError::Damaged),
        }
    }

    /// Reads the argument of a command, where `-` means standard input.
    pub fn from_argument(argument: &str) -> Result<Invitation, InvitationError> {
        if argument != "-" {
            return Invitation::decode(argument);
        }
        let text = ikada_cli::read_bounded(
            std::io::stdin().lock(),
            "the token on standard input",
            MAX_BYTES,
        );
        Invitation::decode(&text.map_err(|error| InvitationError::Unreadable(error.to_string()))?)
    }

    /// The error for a token that was given to the wrong command.
    pub fn wrong_command(&self) -> &'static str {
        match self {
            Invitation::Node(_) => {
                "this token is for another node of a cluster: run `ikada-cp join TOKEN`"
            }
            Invitation::Zone(_) => {
                "this token is for the first node of a zone: run `ikada-cp init TOKEN`"
            }
            Invitation::Proxy(_) => "this token is for a proxy: run `ikada-dp join TOKEN`",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{prelude::*, test_runner::RngSeed};

    fn invitation(join_token: &str) -> Invitation {
        let peers = vec!["cp-1:5690".to_owned()];
        Invitation::Node(NodeInvitation {
            cluster: "c".into(),
            peers,
            join_token: join_token.into(),
            settings: ClusterSettings::default(),
        })
    }

    #[test]
    fn a_token_survives_line_breaks_and_no_other_damage() {
        let text = invitation("secret").encode().unwrap();
        assert!(
            Invitation::decode(&format!(" {}\r\n{}\n", &text[..40], &text[40..]))
                == Ok(invitation("secret"))
        );
        for end in 0..text.len() {
            assert!(Invitation::decode(&text[..end]).is_err(), "cut at {end}");
            let changed = format!(
                "{}{}{}",
                &text[..end],
                if &text[end..=end] == "x" { "y" } else { "x" },
                &text[end + 1..]
            );
            assert!(
                Invitation::decode(&changed)
                    .ok()
                    .is_none_or(|read| read == invitation("secret")),
                "changed at {end}"
            );
        }
        assert_eq!(
            Invitation::decode("ikada-join-AQ").err(),
            Some(InvitationError::RaftToken)
        );
    }

    #[test]
    fn a_sidecar_with_any_number_of_ports_is_read_back() {
        let port = |port| SidecarPort {
            port,
            protocol: "http".to_owned(),
            is_implied: true,
        };
        for ports in [Vec::new(), vec![port(80)], vec![port(80), port(81)]] {
            let role = ProxyRole::Sidecar {
                workload: Workload {
                    mesh: "default".to_owned(),
                    service: "web".to_owned(),
                    tags: BTreeMap::new(),
                    labels: BTreeMap::new(),
                },
                ports: SidecarPorts::new(ports),
            };

            let json = serde_json::to_string(&role).unwrap();
            assert_eq!(serde_json::from_str::<ProxyRole>(&json).unwrap(), role);
        }
    }

    #[test]
    fn a_small_token_cannot_expand_without_limit() {
        let bomb = invitation(&"a".repeat(1 << 20)).encode().unwrap();
        assert!(bomb.len() < 4096);
        assert_eq!(
            Invitation::decode(&bomb).err(),
            Some(InvitationError::Damaged)
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 64, failure_persistence: None, ..Default::default() })]
        #[test]
        fn any_content_comes_back_and_random_bytes_are_rejected(secret in "\\PC{0,200}", bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            prop_assert!(Invitation::decode(&invitation(&secret).encode().unwrap()) == Ok(invitation(&secret)));
            let random = format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes));
            prop_assert!(Invitation::decode(&random).is_err());
        }
    }
}
