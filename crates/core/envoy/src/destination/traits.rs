//! All that a sidecar's cluster depends on in the rest of the mesh. A node finds it in the `World`.
//! `ikada-dp` has no such `World`, and takes it from an [`Excerpt`] of the catalogue.

use super::{Destination, failover::Paths, renewal};
use crate::{
    view::MeshView,
    wire::{resources::Protocol, tls::Servers},
};
use envoy_types::pb::envoy::config::endpoint::v3::ClusterLoadAssignment;
use prost::Message;
use std::collections::BTreeMap;

/// How clients connect to a destination whose endpoints are other proxies.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Traits {
    /// See [`Destination::is_external`].
    #[prost(bool, tag = "1")]
    pub(crate) is_external: bool,
    /// See [`Paths::Several`].
    #[prost(bool, tag = "2")]
    has_several_paths: bool,
    /// See [`Paths::Single`].
    #[prost(bool, tag = "6")]
    has_single_path: bool,
    /// See [`Destination::is_only_in_other_zones`].
    #[prost(bool, tag = "3")]
    pub(crate) is_only_in_other_zones: bool,
    /// See [`renewal::is_needed`].
    #[prost(bool, tag = "4")]
    pub(crate) renews_connections: bool,
    /// It is `None` if clients speak plain text.
    #[prost(message, optional, tag = "5")]
    pub(crate) peer: Option<Peer>,
}

impl Traits {
    pub(crate) fn paths(&self) -> Paths {
        if self.has_several_paths {
            Paths::Several
        } else if self.has_single_path {
            Paths::Single
        } else {
            Paths::Direct
        }
    }
}

/// The other end of an mTLS connection.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Peer {
    #[prost(string, tag = "1")]
    pub(crate) sni: String,
    /// See [`Destination::older_snis`].
    #[prost(btree_map = "string, string", tag = "2")]
    pub(crate) older_snis: BTreeMap<String, String>,
    #[prost(string, repeated, tag = "3")]
    spiffe_ids: Vec<String>,
    #[prost(bool, tag = "4")]
    is_any_member: bool,
}

impl Peer {
    pub(crate) fn of(mesh_view: &MeshView<'_>, destination: &Destination) -> Peer {
        let servers = destination.servers(mesh_view);
        Peer {
            sni: destination.sni(mesh_view),
            older_snis: destination.older_snis(mesh_view),
            is_any_member: matches!(servers, Servers::Members),
            spiffe_ids: match servers {
                Servers::Named(ids) => ids,
                Servers::Members => Vec::new(),
            },
        }
    }

    pub(crate) fn servers(&self) -> Servers {
        if self.is_any_member {
            Servers::Members
        } else {
            Servers::Named(self.spiffe_ids.clone())
        }
    }
}

/// What the catalogue says about the destinations behind one address.
#[derive(Default)]
pub(crate) struct Excerpt {
    /// These are keyed by the name of the cluster.
    pub(crate) traits: BTreeMap<String, Traits>,
    /// These are keyed by the name of the cluster too.
    pub(crate) endpoints: BTreeMap<String, ClusterLoadAssignment>,
    /// The protocol of each legacy service.
    pub(crate) protocols: BTreeMap<String, Protocol>,
}

impl Destination {
    pub(crate) fn traits(&self, mesh_view: &MeshView<'_>) -> Traits {
        if let Some(excerpt) = mesh_view.excerpt {
            // The caller discards a cluster that the excerpt does not describe.
            return excerpt
                .traits
                .get(&self.cluster)
                .cloned()
                .unwrap_or_default();
        }
        let paths = self.paths(mesh_view);
        Traits {
            is_external: self.is_external(mesh_view),
            has_several_paths: paths == Paths::Several,
            has_single_path: paths == Paths::Single,
            is_only_in_other_zones: self.is_only_in_other_zones(mesh_view),
            renews_connections: renewal::is_needed(mesh_view, self),
            peer: self.uses_tls(mesh_view).then(|| Peer::of(mesh_view, self)),
        }
    }
}
