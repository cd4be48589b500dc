//! The two CAs with which nodes prove themselves: to each other, and to proxies, zones and clients
//! of the API. Each is a resource of the internal kind `Config`, which no interface shows.
//!
//! `cert` and `key` are always the CA that issues.

use ikada_model::{Json, Key, Kind, Labels};
use ikada_pki::{PemPair, tls::ServerCas};
use ikada_world::{Expect, Op, Put, World};
use serde::{Deserialize, Serialize};
use serde_json::json;

/// The start of the names of the stored join tokens, which pin the peer CA.
pub const JOIN_TOKEN_PREFIX: &str = "ikada-cluster-token-";
/// A record keeps this many withdrawn CAs.
const MAX_WITHDRAWN: usize = 16;

/// To whom a CA vouches for the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeCaRole {
    /// To other nodes.
    Peers,
    /// To proxies, zones and clients of the API.
    Servers,
}

impl NodeCaRole {
    /// Where the CA is stored.
    pub fn key(self) -> Key {
        let name = match self {
            NodeCaRole::Peers => "ikada-cluster-ca",
            NodeCaRole::Servers => "ikada-cluster-server-ca",
        };
        Key::new(Kind::Config, "", name)
    }
}

/// A CA that is trusted, and does not issue yet.
#[derive(Clone, Serialize, Deserialize)]
pub struct NextCa {
    /// Its certificate, as PEM.
    pub cert: String,
    key: String,
}

/// A stored CA. All certificates and keys are PEM.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct NodeCa {
    /// The certificate of the CA that issues.
    pub cert: String,
    /// The key of the CA that issues.
    pub key: String,
    /// Nodes that serve a certificate of a former version go over to this CA.
    #[serde(default)]
    pub adopted: bool,
    /// `cert` as it was before its renewals.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned: Option<String>,
    /// The cluster's first CA, once that has been replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first: Option<String>,
    /// It is set between the start of a rotation and its switch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<NextCa>,
    /// The former issuer, which is trusted between the switch and the end of a rotation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<String>,
    /// The CAs that are no longer trusted, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub withdrawn: Vec<String>,
}

impl NodeCa {
    /// A CA without predecessors.
    pub fn new(pair: PemPair) -> NodeCa {
        NodeCa {
            cert: pair.cert_pem,
            key: pair.key_pem,
            ..NodeCa::default()
        }
    }

    /// It is `None` if the CA is missing, or if a newer version wrote what this one cannot read.
    pub fn read(world: &World, role: NodeCaRole) -> Option<NodeCa> {
        serde_json::from_str(world.get(&role.key())?.spec.text()).ok()
    }

    /// Replaces the record of this very world.
    pub fn write(&self, world: &World, role: NodeCaRole) -> Op {
        let stored = world.get(&role.key());
        Op::Put(Put {
            expect: stored.map_or(Expect::Absent, |r| Expect::Version(r.version)),
            ..Put::new(role.key(), Labels::new(), Json::from_value(&json!(self)))
        })
    }

    /// The CA that issues.
    pub fn issuer(&self) -> PemPair {
        PemPair {
            cert_pem: self.cert.clone(),
            key_pem: self.key.clone(),
        }
    }

    /// The certificate of the CA that is trusted beside the issuer, during a rotation.
    pub fn idle(&self) -> Option<&str> {
        let next = self.next.as_ref().map(|next| next.cert.as_str());
        next.or(self.previous.as_deref())
    }

    /// What the clients of the servers are told.
    pub fn for_clients(&self) -> ServerCas {
        let previous = self.previous.as_deref().unwrap_or_default();
        let next = self.next.as_ref().map_or("", |next| &next.cert);
        ServerCas {
            trusted: format!("{previous}{}{next}", self.cert),
            withdrawn: self.withdrawn.concat(),
        }
    }

    /// Trusts a new CA too.
    pub fn start(&mut self, pair: PemPair) {
        self.withdraw_idle();
        self.next = Some(NextCa {
            cert: pair.cert_pem,
            key: pair.key_pem,
        });
    }

    /// Issues from the new CA, and forgets the key of the old one.
    pub fn switch(&mut self) {
        let Some(next) = self.next.take() else {
            return;
        };
        let old = std::mem::replace(&mut self.cert, next.cert);
        self.key = next.key;
        self.pinned = None;
        self.first.get_or_insert_with(|| old.clone());
        self.previous = Some(old);
    }

    /// Stops trusting the CA that does not issue.
    pub fn withdraw_idle(&mut self) {
        self.withdrawn.extend(self.previous.take());
        self.withdrawn
            .extend(self.next.take().map(|next| next.cert));
        let surplus = self.withdrawn.len().saturating_sub(MAX_WITHDRAWN);
        self.withdrawn.drain(..surplus);
    }
}
