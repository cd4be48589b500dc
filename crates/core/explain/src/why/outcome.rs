//! Follows many calls, and finds only whether they get through. `diff` compares two worlds with it.
//!
//! Unlike `why`, it takes every proxy to run its generated configuration, and it leaves a cluster
//! at the first endpoint that takes the call.

use super::{
    CallExplainer,
    chain::ListenerMatch,
    journey::{CallSource, PathProxy},
    outbound::OutboundTarget,
    search::arriving,
};
use crate::{
    Explainer, Question, Request,
    reader::{ListenerView, ProxyConfig},
    site::MeshSite,
    zone::Zone,
};
use ikada_api_types::explain::{CallPath, PermissionDecision, Verdict};
use ikada_model::{Key, Resource};
use ikada_world::World;
use std::{collections::BTreeSet, net::SocketAddr, rc::Rc, sync::Arc};

/// The zones of one mesh in one world.
pub(crate) struct MeshNetwork<'a> {
    inquiry: CallExplainer<'a>,
    mesh: &'a str,
}

/// A Dataplane with its configuration.
pub(crate) struct ClientProxy<'a> {
    inquiry: &'a CallExplainer<'a>,
    site: Rc<MeshSite>,
    pub(crate) proxy: Arc<Resource>,
    pub(crate) config: Rc<ProxyConfig>,
    pub(crate) identities: Vec<String>,
}

/// What a listener of a client is for.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct CalledService {
    pub(crate) service: String,
    /// The service with its kind, port and zone, if it is a resource.
    pub(crate) description: String,
}

/// The clusters that a call takes at the client, and all ways in which it can end.
pub(crate) struct CallOutcome {
    pub(crate) clusters: Vec<String>,
    pub(crate) ends: Vec<PermissionDecision>,
}

impl CallOutcome {
    pub(crate) fn of(call: CallPath) -> CallOutcome {
        CallOutcome {
            clusters: Vec::from_iter(call.backends.into_iter().map(|backend| backend.cluster)),
            ends: call.permissions,
        }
    }

    pub(crate) fn end(&self, verdict: Verdict) -> Option<&PermissionDecision> {
        self.ends.iter().find(|end| end.verdict == verdict)
    }

    /// Whether some of the calls reach the application, or may.
    pub(crate) fn may_get_through(&self) -> bool {
        let fails = |verdict| matches!(verdict, Verdict::Denied | Verdict::Unreachable);
        self.ends.iter().any(|end| !fails(end.verdict))
    }
}

impl<'a> MeshNetwork<'a> {
    /// `zones` are those of `world` that have been computed already.
    pub(crate) fn new<'z>(
        explainer: &'a Explainer,
        world: &'a World,
        mesh: &'a str,
        zones: impl Iterator<Item = &'z Rc<Zone>>,
    ) -> Self {
        let mut inquiry = explainer.inquiry(world);
        inquiry.is_survey = true;
        for zone in zones {
            let site = MeshSite::new(Rc::clone(zone), mesh);
            let place = (zone.name().to_owned(), mesh.to_owned());
            inquiry.sites.get_mut().insert(place, Rc::new(site));
        }
        MeshNetwork { inquiry, mesh }
    }

    /// A client with at least the outbounds of these services, or with all for `None`.
    /// It is `None` if the zone lacks the proxy, or if its configuration cannot be generated.
    pub(crate) fn client(
        &self,
        zone: &str,
        key: &Key,
        services: Option<&BTreeSet<String>>,
    ) -> Option<ClientProxy<'_>> {
        let site = self.inquiry.site(zone, self.mesh);
        let proxy = Arc::clone(site.zone.world.get(key)?);
        Some(ClientProxy {
            inquiry: &self.inquiry,
            config: site.config(&proxy, services).ok()?,
            identities: site.zone.identities(&proxy),
            proxy,
            site,
        })
    }

    /// Follows a client's call to an address. It is `None` where [`Self::client`] is.
    pub(crate) fn call_address(
        &self,
        zone: &str,
        key: &Key,
        address: SocketAddr,
    ) -> Option<CallPath> {
        let site = self.inquiry.site(zone, self.mesh);
        let client = site.zone.world.get(key)?;
        let question = Question::to_address(client, address);
        let mut why = self.inquiry.of_proxy(&site, client, &question).ok()?;
        why.calls.pop()
    }
}

impl ClientProxy<'_> {
    pub(crate) fn is_gateway(&self) -> bool {
        self.hop().is_gateway()
    }

    fn hop(&self) -> PathProxy<'_> {
        PathProxy {
            inquiry: self.inquiry,
            site: &self.site,
            proxy: &self.proxy,
            config: &self.config,
            inbound: None,
            source: CallSource::Unknown,
            number: 0,
            has_identity: !self.identities.is_empty(),
            is_planned: true,
        }
    }

    /// The service that a listener is the outbound of, if it is one.
    pub(crate) fn callee(&self, listener: &ListenerView) -> Option<CalledService> {
        let world = &self.site.zone.world;
        let target = OutboundTarget::of(world, listener).filter(|it| !it.name().is_empty())?;
        Some(CalledService {
            service: target.name().to_owned(),
            description: target.description(world),
        })
    }

    /// The clusters to which a listener sends a request. It is `None` if the proxy stops any.
    pub(crate) fn clusters(
        &self,
        listener: &ListenerView,
        request: &Request,
    ) -> Option<Vec<String>> {
        let proxied = arriving(listener, request);
        let (_, upstreams) = ListenerMatch::of(&self.hop(), listener, &proxied);
        let clusters = upstreams.ok()?.into_iter().map(|upstream| upstream.cluster);
        Some(clusters.collect())
    }

    /// Follows a request from a listener to its end.
    pub(crate) fn follow(&self, listener: &ListenerView, request: &Request) -> CallOutcome {
        let mut proxied = arriving(listener, request);
        let (entered, upstreams) = ListenerMatch::of(&self.hop(), listener, &proxied);
        // A gateway that passes the client's TLS through sends it inside its own.
        proxied.tls = None;
        let (backends, ends) = self.hop().leave(&proxied, entered, upstreams);
        let clusters = backends.into_iter().map(|backend| backend.cluster);
        CallOutcome {
            clusters: clusters.collect(),
            ends,
        }
    }
}
