//! Follows many calls, and finds only whether they get through. `diff` compares two worlds with it.
//!
//! Unlike `why`, it takes every proxy to run its generated configuration, and it leaves a cluster
//! at the first endpoint that takes the call.

use super::{
    Inquiry, Investigation, Question,
    chain::Passage,
    journey::Hop,
    search::arriving,
    site::{Configuration, Site},
};
use crate::{Explainer, Request, zone::Zone};
use ikada_api_types::explain::{PermissionDecision, Verdict};
use ikada_envoy::Generated;
use ikada_model::{Dataplane, Key, Resource};
use ikada_world::World;
use serde_json::Value;
use std::{rc::Rc, sync::Arc};

/// The zones of one mesh in one world.
pub(crate) struct Network<'a> {
    inquiry: Inquiry<'a>,
    mesh: &'a str,
}

/// A Dataplane with its configuration.
pub(crate) struct Client<'a> {
    inquiry: &'a Inquiry<'a>,
    site: Rc<Site>,
    pub(crate) proxy: Arc<Resource>,
    configuration: Rc<Configuration>,
    pub(crate) identities: Vec<String>,
}

/// What a listener of a client is for.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Callee {
    pub(crate) service: String,
    /// The service with its kind, port and zone, if it is a resource.
    pub(crate) description: String,
}

/// The clusters that a call takes at the client, and all ways in which it can end.
pub(crate) struct Outcome {
    pub(crate) clusters: Vec<String>,
    pub(crate) ends: Vec<PermissionDecision>,
}

impl Outcome {
    pub(crate) fn end(&self, verdict: Verdict) -> Option<&PermissionDecision> {
        self.ends.iter().find(|end| end.verdict == verdict)
    }

    /// Whether some of the calls reach the application, or may.
    pub(crate) fn may_get_through(&self) -> bool {
        let fails = |verdict| matches!(verdict, Verdict::Denied | Verdict::Unreachable);
        self.ends.iter().any(|end| !fails(end.verdict))
    }
}

impl<'a> Network<'a> {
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
            let site = Site::new(Rc::clone(zone), mesh);
            let place = (zone.name().to_owned(), mesh.to_owned());
            inquiry.sites.get_mut().insert(place, Rc::new(site));
        }
        Network { inquiry, mesh }
    }

    /// It is `None` if the zone lacks the proxy, or if its configuration cannot be generated.
    pub(crate) fn client(&self, zone: &str, key: &Key) -> Option<Client<'_>> {
        let site = self.inquiry.site(zone, self.mesh);
        let proxy = Arc::clone(site.zone.world.get(key)?);
        Some(Client {
            inquiry: &self.inquiry,
            configuration: site.configuration(&proxy).ok()?,
            identities: site.zone.identities(&proxy),
            proxy,
            site,
        })
    }
}

impl Client<'_> {
    pub(crate) fn resources(&self) -> &[Generated] {
        &self.configuration.resources
    }

    /// The JSON form of a resource. It is null if the resource is too large to read.
    pub(crate) fn json(&self, resource: &Generated) -> Rc<Value> {
        self.configuration.json(resource)
    }

    pub(crate) fn read(&self, type_url: &str, name: &str) -> Option<Rc<Value>> {
        self.configuration.read(type_url, name)
    }

    pub(crate) fn is_gateway(&self) -> bool {
        let dataplane = self.proxy.view::<Dataplane>();
        dataplane.is_some_and(Dataplane::is_builtin_gateway)
    }

    fn hop(&self) -> Hop<'_> {
        Hop {
            inquiry: self.inquiry,
            site: &self.site,
            proxy: &self.proxy,
            configuration: &self.configuration,
            inbound: None,
            number: 0,
            has_identity: !self.identities.is_empty(),
            is_planned: true,
        }
    }

    /// The service that a listener is the outbound of, if it is one.
    pub(crate) fn callee(&self, listener: &Value) -> Option<Callee> {
        let investigation = Investigation {
            question: &Question::default(),
            request: &Request::default(),
            identities: &self.identities,
            hop: self.hop(),
        };
        let outbound = investigation.outbound(listener)?;
        match outbound.kri {
            Some(kri) => Some(Callee {
                description: investigation.describe(&kri),
                service: kri.name,
            }),
            None if outbound.service.is_empty() => None,
            None => Some(Callee {
                description: outbound.service.clone(),
                service: outbound.service,
            }),
        }
    }

    /// The clusters to which a listener sends a request. It is `None` if the proxy stops any.
    pub(crate) fn clusters(&self, listener: &Value, request: &Request) -> Option<Vec<String>> {
        let proxied = arriving(listener, request);
        let (_, upstreams) = Passage::of(&self.configuration, listener, &proxied, |_| Ok(()));
        let clusters = upstreams.ok()?.into_iter().map(|upstream| upstream.cluster);
        Some(clusters.collect())
    }

    /// Follows a request from a listener to its end.
    pub(crate) fn follow(&self, listener: &Value, request: &Request) -> Outcome {
        let mut proxied = arriving(listener, request);
        let (passage, upstreams) = Passage::of(&self.configuration, listener, &proxied, |_| Ok(()));
        // A gateway that passes the client's TLS through sends it inside its own.
        proxied.tls = None;
        let (backends, ends) = self.hop().leave(&proxied, passage, upstreams);
        let clusters = backends.into_iter().map(|backend| backend.cluster);
        Outcome {
            clusters: clusters.collect(),
            ends,
        }
    }
}
