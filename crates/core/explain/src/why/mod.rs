//! What happens when a client calls a service.
//!
//! The call is followed through the generated configuration of each proxy on its way, as Envoy
//! would handle it. `chain` evaluates one listener, and `journey` goes from proxy to proxy. The
//! oracle in `tests/explain/oracle` compares the answers with real Envoys.
//!
//! `client` and `reference` find the two ends of a question. `calls` begins at the client's
//! listeners for the service. If it has none, `search` tries the routes, and `no_outbound` gives
//! the reason. `address` answers a question that has an address in place of a service, and
//! `plain_text` one that has an address in place of a client.
//!
//! The client is generated with only the outbounds that `outbound` finds for the question, and each
//! later proxy with none. Of `alike_servers`, only the first is generated.

pub(crate) mod address;
pub(crate) mod alike_servers;
mod calls;
mod chain;
mod client;
mod conclusion;
mod doubts;
mod external;
mod journey;
mod label_references;
mod no_outbound;
pub(crate) mod opa;
pub(crate) mod outbound;
pub(crate) mod outcome;
mod plain_text;
pub(crate) mod ports;
mod question;
mod reference;
mod search;
mod sources;
mod tunnels;
mod zone_proxies;

pub use question::{Question, WhyError};

use crate::{Explainer, site::MeshSite, zone::Zone};
use calls::ClientQuestion;
use conclusion::unreachable;
use ikada_api_types::explain::{CallPath, Verdict, Why};
use ikada_health::ProxyHealth;
use ikada_model::Resource;
use ikada_topology::Topology;
use ikada_world::World;
use journey::{CallSource, PathProxy};
use outbound::services_named;
use sources::SettingTracer;
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Instant,
};

/// Answers questions about one world, and caches the configurations that it generates for them.
pub struct CallExplainer<'a> {
    explainer: &'a Explainer,
    /// All resources of this control plane.
    world: &'a World,
    /// When the current question was asked.
    started: Cell<Instant>,
    /// These are keyed by zone and mesh.
    sites: RefCell<BTreeMap<(String, String), Rc<MeshSite>>>,
    last_tracer: Cell<Option<Rc<SettingTracer>>>,
    /// The proxies on the way of the current call that have never connected.
    never_connected: RefCell<BTreeSet<String>>,
    /// Only whether calls get through is of interest, as [`outcome`] describes.
    is_survey: bool,
    /// The meshes into which a call is followed from another.
    readable_meshes: BTreeSet<String>,
}

impl Explainer {
    /// Follows a call from a client to a service.
    pub fn why(&self, world: &World, question: &Question) -> Result<Why, WhyError> {
        self.inquiry(world).why(question)
    }

    /// Prepares to follow several calls.
    pub fn inquiry<'a>(&'a self, world: &'a World) -> CallExplainer<'a> {
        let (sites, last_tracer, never_connected) = Default::default();
        CallExplainer {
            explainer: self,
            world,
            started: Cell::new(Instant::now()),
            sites,
            last_tracer,
            never_connected,
            is_survey: false,
            readable_meshes: BTreeSet::new(),
        }
    }

    /// Follows a call from the client `stored`, which runs in `zone`.
    pub(crate) fn why_in(
        &self,
        world: &World,
        zone: &Rc<Zone>,
        stored: &Resource,
        question: &Question,
    ) -> Result<Why, WhyError> {
        let inquiry = self.inquiry(world);
        let site = MeshSite::new(Rc::clone(zone), &question.mesh);
        inquiry.sites.borrow_mut().insert(
            (zone.name().to_owned(), question.mesh.clone()),
            Rc::new(site),
        );
        inquiry.of_client(stored, question)
    }
}

impl CallExplainer<'_> {
    /// Follows a call from a client to a service.
    pub fn why(&self, question: &Question) -> Result<Why, WhyError> {
        self.started.set(Instant::now());
        let explainer = self.explainer;
        let Some(client) = explainer.client(self.world, question) else {
            let address = question.client_address();
            let address = address.ok_or_else(|| self.missing_client(question))?;
            return self.of_address(address, question);
        };
        let too_late = || {
            let reason = "The answer reached its limit of time, because autoReachableServices has \
                          too many services and permissions to evaluate.";
            Ok(Why {
                client: explainer.key_in_zone(client).name.to_string(),
                plain_text: false,
                zone: explainer.zone_of(client).to_owned(),
                identities: Vec::new(),
                calls: vec![CallPath {
                    verdict: Verdict::Unknown,
                    ..unreachable(question.service.clone(), reason)
                }],
                notes: Vec::new(),
            })
        };
        let end = self.started.get() + explainer.time_limit;
        let mut why = ikada_policy::deadline::run(end, || self.of_client(client, question))
            .unwrap_or_else(too_late)?;

        why.notes = self.machine_notes(client, question);
        Ok(why)
    }

    fn of_client(&self, stored: &Resource, question: &Question) -> Result<Why, WhyError> {
        let site = self.site(self.explainer.zone_of(stored), &question.mesh);
        let client = site
            .zone
            .world
            .get(&self.explainer.key_in_zone(stored))
            .ok_or_else(|| question.no_client())?;
        self.of_proxy(&site, client, question)
    }

    /// `client` is a resource of the site.
    fn of_proxy(
        &self,
        site: &Rc<MeshSite>,
        client: &Resource,
        question: &Question,
    ) -> Result<Why, WhyError> {
        let services = match question.address() {
            Some(address) => site.services_at(client, address),
            None => services_named(site, &question.service),
        };
        let config = site.config(client, Some(&services))?;

        let identities = site.zone.identities(client);
        let request = question.request.as_sent();
        let has_identity = !identities.is_empty();
        let is_planned = !self
            .health(site, client)
            .is_ok_and(|health| health.is_connected());
        let hop = PathProxy {
            inquiry: self,
            site,
            proxy: client,
            config: &config,
            inbound: None,
            source: CallSource::Unknown,
            number: 0,
            has_identity,
            is_planned,
        };

        let calls = ClientQuestion {
            question,
            request: &request,
            identities: &identities,
            hop,
        }
        .calls()?;
        Ok(Why {
            client: client.name().to_owned(),
            plain_text: false,
            zone: site.zone.name().to_owned(),
            identities,
            calls,
            notes: Vec::new(),
        })
    }

    fn health(&self, site: &MeshSite, proxy: &Resource) -> Result<ProxyHealth, String> {
        if self.is_survey {
            return Ok(ProxyHealth::Healthy);
        }
        self.explainer.reliable(
            self.world,
            (site.zone.name(), &site.mesh),
            &site.zone.world,
            proxy,
        )
    }

    /// A mesh as this control plane stores it. On a global it has the proxies of all zones.
    fn topology<'t>(&'t self, mesh: &'t str) -> Topology<'t> {
        let explainer = self.explainer;
        let own_zone = (!explainer.is_global).then_some(explainer.settings.zone.as_str());
        Topology::new(self.world, mesh, own_zone)
    }

    fn is_late(&self) -> bool {
        self.started.get().elapsed() >= self.explainer.time_limit
    }

    /// Follows calls into the gateways of these meshes. The answer then shows their policies.
    pub fn with_readable_meshes(mut self, meshes: BTreeSet<String>) -> Self {
        self.readable_meshes = meshes;
        self
    }

    fn site(&self, zone: &str, mesh: &str) -> Rc<MeshSite> {
        let new = || {
            Rc::new(MeshSite::new(
                Rc::new(self.explainer.zone(self.world, zone)),
                mesh,
            ))
        };
        Rc::clone(
            self.sites
                .borrow_mut()
                .entry((zone.to_owned(), mesh.to_owned()))
                .or_insert_with(new),
        )
    }
}
