//! Reads a proxy's generated Envoy resources into types.
//!
//! A view has the fields that answers need, with each `Any` unpacked. Routes stay Envoy's own
//! messages. A filter or a condition that the reader does not know gets a value that says so, and
//! whoever evaluates it must answer "unknown".

mod cluster;
mod condition;
mod filter;
mod listener;
mod routes;
mod values;

pub(crate) use cluster::{ClusterView, EndpointView, TlsSettings};
pub(crate) use condition::{
    CallCondition, CallInput, RbacAction, RbacRules, TextComparison, TextMatcher,
};
pub(crate) use filter::{
    FaultFilter, FilterConfig, FilterView, HttpManager, OpaFilter, PathSettings,
};
pub(crate) use listener::{ChainView, ListenerView, is_inbound, listener_at, narrow_by_source};
pub(crate) use routes::{
    action_of, direct_body, forwards, is_copy_for_methods, match_of, route_rates, targets_of,
};
pub(crate) use values::{MetadataTags, duration_text, from_json, share_of, to_json};

use envoy_types::pb::envoy::config::route::v3::RouteConfiguration;
use ikada_envoy::{Generated, type_urls};
use prost::Message;
use std::{collections::BTreeSet, net::SocketAddr, sync::OnceLock};

/// A decoded resource takes many times its encoded size, so larger ones are not read.
pub(crate) const MAX_READ_BYTES: usize = 4 << 20;

/// Why a resource has no view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadError {
    Missing,
    /// It has too many bytes, or is nested too deeply.
    TooLarge,
}

enum DecodedResource {
    Listener(Box<ListenerView>),
    Routes(Box<RouteConfiguration>),
    Cluster(Box<ClusterView>),
    Endpoints(Vec<EndpointView>),
}

fn decode<M: Message + Default>(resource: &Generated) -> Option<M> {
    if resource.bytes.len() > MAX_READ_BYTES {
        return None;
    }
    M::decode(&*resource.bytes).ok()
}

impl DecodedResource {
    fn read(resource: &Generated) -> Option<Self> {
        Some(match resource.type_url {
            type_urls::LISTENER => Self::Listener(Box::new(ListenerView::read(resource)?)),
            type_urls::ROUTE => Self::Routes(Box::new(decode(resource)?)),
            type_urls::CLUSTER => Self::Cluster(Box::new(ClusterView::read(resource)?)),
            type_urls::ENDPOINT => Self::Endpoints(EndpointView::all_of(&decode(resource)?)),
            _ => return None,
        })
    }
}

/// The Envoy resources of one proxy. Each is decoded when it is first read.
pub(crate) struct ProxyConfig {
    /// The services that it has outbounds for, if the others were not generated.
    pub(crate) only_services: Option<BTreeSet<String>>,
    /// It has only the resources for the calls to this address.
    pub(crate) only_address: Option<SocketAddr>,
    resources: Vec<Generated>,
    /// The positions of the resources, ordered by name and type.
    by_name: Vec<usize>,
    decoded: Vec<OnceLock<Option<DecodedResource>>>,
}

impl ProxyConfig {
    pub(crate) fn new(resources: Vec<Generated>) -> ProxyConfig {
        let mut by_name = Vec::from_iter(0..resources.len());
        by_name.sort_by_key(|at| (&*resources[*at].name, resources[*at].type_url));

        ProxyConfig {
            decoded: resources.iter().map(|_| OnceLock::new()).collect(),
            by_name,
            resources,
            only_services: None,
            only_address: None,
        }
    }

    pub(crate) fn resources(&self) -> &[Generated] {
        &self.resources
    }

    fn position(&self, type_url: &str, name: &str) -> Option<usize> {
        let found = self.by_name.binary_search_by(|at| {
            let resource = &self.resources[*at];
            (&*resource.name, resource.type_url).cmp(&(name, type_url))
        });
        Some(self.by_name[found.ok()?])
    }

    pub(crate) fn get(&self, type_url: &str, name: &str) -> Option<&Generated> {
        Some(&self.resources[self.position(type_url, name)?])
    }

    fn read(&self, type_url: &str, name: &str) -> Result<Option<&DecodedResource>, ReadError> {
        let at = self.position(type_url, name).ok_or(ReadError::Missing)?;
        let decoded = self.decoded[at].get_or_init(|| DecodedResource::read(&self.resources[at]));
        Ok(decoded.as_ref())
    }

    /// Whether a resource has been asked for that is too large to read.
    pub(crate) fn has_unreadable(&self) -> bool {
        self.decoded.iter().any(|it| matches!(it.get(), Some(None)))
    }

    pub(crate) fn listener(&self, name: &str) -> Result<&ListenerView, ReadError> {
        match self.read(type_urls::LISTENER, name)? {
            Some(DecodedResource::Listener(listener)) => Ok(listener),
            _ => Err(ReadError::TooLarge),
        }
    }

    /// Reads the wanted listeners. It skips one that is too large, see [`Self::has_unreadable`].
    pub(crate) fn listeners(
        &self,
        is_wanted: impl Fn(&Generated) -> bool,
    ) -> impl Iterator<Item = &ListenerView> {
        self.resources
            .iter()
            .filter(move |it| it.type_url == type_urls::LISTENER && is_wanted(it))
            .filter_map(|it| self.listener(&it.name).ok())
    }

    /// The listener that takes the application's connections to exactly this address.
    pub(crate) fn outbound_at(&self, address: SocketAddr) -> Option<&ListenerView> {
        let host = address.ip().to_string();
        let port = u32::from(address.port());
        self.listeners(|it| memchr::memmem::find(&it.bytes, host.as_bytes()).is_some())
            .find(|it| it.is_outbound && it.host == host && it.port == port)
    }

    /// The routes of a connection manager, whether they are inline or come by RDS.
    pub(crate) fn routes<'c>(
        &'c self,
        manager: &'c HttpManager,
    ) -> Result<&'c RouteConfiguration, ReadError> {
        let Some(name) = &manager.rds_name else {
            return manager.inline_routes.as_ref().ok_or(ReadError::Missing);
        };
        match self.read(type_urls::ROUTE, name)? {
            Some(DecodedResource::Routes(routes)) => Ok(routes),
            _ => Err(ReadError::TooLarge),
        }
    }

    pub(crate) fn cluster(&self, name: &str) -> Result<&ClusterView, ReadError> {
        match self.read(type_urls::CLUSTER, name)? {
            Some(DecodedResource::Cluster(cluster)) => Ok(cluster),
            _ => Err(ReadError::TooLarge),
        }
    }

    /// The endpoints of a cluster, whether they come by EDS or are inline.
    pub(crate) fn endpoints(&self, cluster: &str) -> Result<&[EndpointView], ReadError> {
        match self.read(type_urls::ENDPOINT, cluster) {
            Ok(Some(DecodedResource::Endpoints(endpoints))) => Ok(endpoints),
            Ok(_) => Err(ReadError::TooLarge),
            Err(missing) => self
                .cluster(cluster)?
                .inline_endpoints
                .as_deref()
                .ok_or(missing),
        }
    }
}
