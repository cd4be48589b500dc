//! The verdicts of many calls in one world, without their reasons. Each zone and each server's
//! configuration is computed once.

use crate::{
    Explainer, Question,
    permission::{self, Form, listener_of},
    rbac::Caller,
    reader::{ProxyConfig, is_inbound},
    zone::Zone,
};
use ikada_api_types::{batch::ResourceId, explain::Verdict};
use ikada_model::{Dataplane, Key, Resource};
use ikada_world::World;
use std::{
    collections::{BTreeSet, HashMap},
    rc::Rc,
    time::{Duration, Instant},
};

/// Evaluates the permissions of one world.
pub struct Permissions<'a> {
    explainer: &'a Explainer,
    world: &'a World,
    zones: HashMap<String, Rc<Zone>>,
    identities: HashMap<Key, Rc<[String]>>,
    /// The inbound listeners of each server. They are missing if it cannot be generated.
    listeners: HashMap<Key, ProxyConfig>,
    setup_time: Duration,
}

impl Explainer {
    /// Prepares to evaluate many calls.
    pub fn permissions<'a>(&'a self, world: &'a World) -> Permissions<'a> {
        let (zones, identities, listeners, setup_time) = Default::default();
        Permissions {
            explainer: self,
            world,
            zones,
            identities,
            listeners,
            setup_time,
        }
    }
}

impl Permissions<'_> {
    /// The time that went into computing zones so far. It is spent once, however many calls are
    /// evaluated.
    pub fn setup_time(&self) -> Duration {
        self.setup_time
    }

    fn zone_of(&mut self, proxy: &Resource) -> Rc<Zone> {
        let name = self.explainer.zone_of(proxy);
        let started = Instant::now();
        let zone = self
            .zones
            .entry(name.to_owned())
            .or_insert_with(|| Rc::new(self.explainer.zone(self.world, name)));
        self.setup_time += started.elapsed();
        Rc::clone(zone)
    }

    /// The names in a proxy's certificate. There are none without mTLS.
    pub(crate) fn identities(&mut self, proxy: &Resource) -> Rc<[String]> {
        let explainer = self.explainer;
        let zone = self.zone_of(proxy);
        let names = || {
            zone.world
                .get(&explainer.key_in_zone(proxy))
                .map(|proxy| zone.identities(proxy))
                .unwrap_or_default()
                .into()
        };
        Rc::clone(
            self.identities
                .entry(proxy.key.clone())
                .or_insert_with(names),
        )
    }

    /// The permissions that can allow a client on the inbound at this position of a server.
    pub(crate) fn governing(
        &mut self,
        server: &Resource,
        inbound: usize,
    ) -> Option<(Form, BTreeSet<ResourceId>)> {
        let zone = self.zone_of(server);
        let server = zone.world.get(&self.explainer.key_in_zone(server))?;
        permission::governing(
            &zone,
            server,
            server
                .view::<Dataplane>()?
                .networking
                .inbound
                .get(inbound)?,
        )
    }

    /// What the inbound at this position of a server decides about a client.
    pub fn of_inbound(&mut self, client: &Resource, server: &Resource, inbound: usize) -> Verdict {
        let identities = self.identities(client);
        self.of_names(&identities, server, inbound)
    }

    /// The same for a client with these names in its certificate.
    pub(crate) fn of_names(
        &mut self,
        identities: &[String],
        server: &Resource,
        inbound: usize,
    ) -> Verdict {
        let zone = self.zone_of(server);
        let config = self.listeners.entry(server.key.clone()).or_insert_with(|| {
            let in_zone = zone.world.get(&self.explainer.key_in_zone(server));
            let generated = in_zone.and_then(|server| zone.generate_own(server).ok());
            let resources = generated.into_iter().flatten();
            ProxyConfig::new(resources.filter(|it| is_inbound(&it.name)).collect())
        });
        let listener = server
            .view::<Dataplane>()
            .and_then(|it| listener_of(config, it.networking.inbound.get(inbound)?));

        let caller = Caller {
            identities,
            server_name: None,
            request: None,
        };
        listener.map_or(Verdict::Unknown, |listener| {
            permission::verdict(listener, caller)
        })
    }

    /// The verdict that [`Explainer::why`] gives. This is for external services, about which an
    /// egress may decide.
    pub fn of_call(&mut self, client: &Resource, service: &str) -> Verdict {
        let zone = self.zone_of(client);
        let question = Question {
            mesh: client.mesh().to_owned(),
            client: client.name().to_owned(),
            service: service.to_owned(),
            ..Default::default()
        };
        let why = self.explainer.why_in(self.world, &zone, client, &question);
        why.ok()
            .and_then(|why| why.calls.first().map(|call| call.verdict))
            .unwrap_or(Verdict::Unknown)
    }
}
