//! An outbound: an address of the proxy, and the destination that it leads to.

use crate::{
    catalogue::names,
    destination::{Destination, Target, resource::has_cluster_ip},
    memo::inputs::Trace,
    view::MeshView,
    wire::proto::{boolv, socket, tags_metadata, unified_name_metadata},
};
use envoy_types::pb::envoy::config::{core::v3::TrafficDirection, listener::v3::Listener};
use ikada_message::message;
use ikada_model::{Kri, Tags};
use std::{
    hash::{Hash, Hasher},
    net::SocketAddr,
    sync::Arc,
};

/// One outbound.
#[derive(Clone)]
pub(crate) struct Outbound {
    /// IP to bind (or to be redirected from).
    pub(crate) address: String,
    /// Port.
    pub(crate) port: u32,
    /// Where it leads.
    pub(crate) destination: Arc<Destination>,
    /// The listener binds; otherwise redirected traffic is handed to it.
    pub(crate) bind: bool,
    /// Its destination has an earlier address, as a dual-stack Service does. A unified name lacks
    /// the address, so only the listener of the first one can have it.
    pub(crate) is_alias: bool,
    /// Tags that the outbound was given, for legacy ones.
    pub(crate) tags: Arc<Tags>,
    /// By what the protocol was found, for legacy ones; to be noted.
    pub(crate) protocol: Option<Arc<Trace>>,
}

impl Outbound {
    /// The name that its service has in the catalogue.
    pub(crate) fn service(&self) -> String {
        match &self.destination.target {
            Target::Resource { resource, .. } => names::of(resource),
            Target::Legacy { .. } => self.destination.label().to_owned(),
        }
    }

    pub(crate) fn listener_name(&self, mesh_view: &MeshView<'_>) -> String {
        let named_by = if self.is_alias {
            None
        } else {
            self.destination.kri.as_ref()
        };
        mesh_view
            .naming
            .outbound_listener(&self.address, self.port, named_by)
    }

    /// Its address, if that is the ClusterIP of a Service.
    pub(crate) fn cluster_ip(&self) -> Option<SocketAddr> {
        let Target::Resource { resource, .. } = &self.destination.target else {
            return None;
        };
        if self.bind || !has_cluster_ip(resource) {
            return None;
        }
        self.socket()
    }

    pub(crate) fn socket(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(
            self.address.parse().ok()?,
            self.port.try_into().ok()?,
        ))
    }

    /// All that its resources are made from.
    fn identity(&self) -> (&str, u32, *const Destination, [bool; 2], &Arc<Tags>) {
        (
            &self.address,
            self.port,
            Arc::as_ptr(&self.destination),
            [self.bind, self.is_alias],
            &self.tags,
        )
    }
}

impl PartialEq for Outbound {
    fn eq(&self, other: &Self) -> bool {
        self.identity() == other.identity()
    }
}
impl Eq for Outbound {}
/// Without the tags: the destination tells nearly all apart.
impl Hash for Outbound {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let (address, port, destination, ..) = self.identity();
        (address, port, destination).hash(state);
    }
}

/// The listener of an outbound, without its chain.
pub(crate) fn listener(mesh_view: &MeshView<'_>, outbound: &Outbound) -> Listener {
    let kri = outbound.destination.kri.as_ref();
    let metadata = match kri {
        Some(kri) => unified_name_metadata(&kri.to_string()),
        None => {
            let mut tags = (*outbound.tags).clone();
            tags.remove("kuma.io/mesh");
            tags_metadata(&tags)
        }
    };
    message!(Listener {
        name: outbound.listener_name(mesh_view),
        stat_prefix: kri
            .filter(|_| mesh_view.naming.unified)
            .map(Kri::to_string)
            .unwrap_or_default(),
        address: socket(&outbound.address, outbound.port),
        metadata: Some(metadata),
        traffic_direction: TrafficDirection::Outbound as i32,
        bind_to_port: if outbound.bind { None } else { boolv(false) },
    })
}
