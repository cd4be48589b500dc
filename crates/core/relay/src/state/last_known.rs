//! Gives Envoy the last known instances of a service that has none, while no control plane answers.
//!
//! When a site shuts down, clients often see their servers leave before the control plane stops.
//! The servers can return from their saved configurations, and nobody would tell the clients.

use super::RelayState;
use crate::{
    saved::{KnownAddress, KnownInstances},
    wire::{ENDPOINTS, Request, Resource, Response},
};
use ikada_envoy::last_known::{self, AssignedEndpoints, EncodedAddress};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{SystemTime, UNIX_EPOCH},
};

const LOG_TARGET: &str = "ikada_dp::first_use::machine::last_known";

/// The most addresses that are kept for one assignment.
const MAX_INSTANCES: usize = 16;
/// An instance that left more than this long before the last endpoint is not among the last ones.
const SHUTDOWN_SECONDS: u64 = 600;

/// Instances leave one by one, so those that have left are kept a while, unless a new one arrives.
fn follow_instances(known: &mut Vec<KnownAddress>, all: &[EncodedAddress], now: u64) {
    let current = &all[..all.len().min(MAX_INSTANCES)];
    let is_known = |address: &EncodedAddress| known.iter().any(|it| it.encoded == *address);
    if !current.iter().all(is_known) {
        *known = current
            .iter()
            .map(|address| KnownAddress {
                encoded: address.clone(),
                left_at: None,
            })
            .collect();
    }

    known.retain_mut(|address| {
        address.left_at = if current.contains(&address.encoded) {
            None
        } else {
            address.left_at.or(Some(now))
        };
        address
            .left_at
            .is_none_or(|at| now.abs_diff(at) <= SHUTDOWN_SECONDS)
    });
}

#[derive(Default)]
pub struct LastKnown {
    by_assignment: BTreeMap<String, KnownInstances>,
    /// The control plane has been absent for longer than a move to another node takes.
    is_outage: bool,
    is_in_use: bool,
    unix_seconds: u64,
}

impl LastKnown {
    pub fn restore(&mut self, saved: BTreeMap<String, KnownInstances>) {
        self.by_assignment.extend(saved);
    }

    pub fn on_request(&mut self, request: &Request) {
        if request.type_url == ENDPOINTS {
            for name in &request.unsubscribe {
                self.by_assignment.remove(name);
            }
        }
    }

    /// Notes the instances of an assignment. Returns true if it is empty, and has had some.
    fn observe(&mut self, assignment: &Resource) -> bool {
        let body = assignment.resource.as_ref();
        let Some(endpoints) = body.and_then(|it| AssignedEndpoints::read(&it.value)) else {
            return false;
        };

        let known = self
            .by_assignment
            .entry(assignment.name.clone())
            .or_default();
        match &endpoints {
            AssignedEndpoints::Empty if known.has_lost_all => {}
            AssignedEndpoints::Empty => {
                follow_instances(&mut known.addresses, &[], self.unix_seconds);
            }
            AssignedEndpoints::Instances(all) => {
                follow_instances(&mut known.addresses, all, self.unix_seconds);
            }
        }
        known.has_lost_all = endpoints == AssignedEndpoints::Empty && !known.addresses.is_empty();
        known.has_lost_all
    }

    /// The result has a version of its own, so that a new stream of Envoy gets the real one.
    fn fill(&self, assignment: &mut Resource) {
        if let Some(known) = self.by_assignment.get(&assignment.name)
            && let Some(body) = &mut assignment.resource
        {
            tracing::info!(
                target: LOG_TARGET,
                cluster = %assignment.name,
                instances = known.addresses.len(),
                "no control plane answers, so calls go to the last known instances"
            );
            let addresses: Vec<_> = known
                .addresses
                .iter()
                .map(|it| it.encoded.clone())
                .collect();
            body.value = last_known::assignment(&assignment.name, &addresses).into();
            assignment.version.push_str("-last-known");
        }
    }
}

impl RelayState {
    pub(crate) fn set_time(&mut self, now: SystemTime) {
        self.last_known.unix_seconds = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    }

    pub(crate) fn set_outage(&mut self, is_outage: bool) {
        self.last_known.is_outage = is_outage;
    }

    pub(super) fn save_last_known(&self) -> BTreeMap<String, KnownInstances> {
        let mut all = self.last_known.by_assignment.clone();
        all.retain(|name, known| !known.addresses.is_empty() && self.endpoints.get(name).is_some());
        all
    }

    /// Sends Envoy the assignments that are due, and the empty ones when an outage begins or ends.
    pub(super) fn send_endpoints(&mut self, out: &mut Vec<Response>) {
        let is_in_use =
            (self.last_known.is_outage || self.freshness.is_stale) && !self.freshness.is_rejected;
        if std::mem::replace(&mut self.last_known.is_in_use, is_in_use) != is_in_use {
            for (name, known) in &self.last_known.by_assignment {
                if known.has_lost_all {
                    self.endpoints.repeat(&name.as_str().into());
                }
            }
        }

        let mut responses = Vec::new();
        let due = self.endpoints.due(|_| true);
        self.endpoints.send(due, &mut responses);

        let mut verified: Option<BTreeSet<String>> = None;
        for resource in responses.iter_mut().flat_map(|it| &mut it.resources) {
            if self.last_known.observe(resource)
                && is_in_use
                && verified
                    .get_or_insert_with(|| self.verified_assignments())
                    .contains(&resource.name)
            {
                self.last_known.fill(resource);
            }
        }
        out.extend(responses);
    }

    /// The assignments for which mTLS proves who answers, in each cluster that uses them.
    fn verified_assignments(&self) -> BTreeSet<String> {
        let is_ingress = last_known::is_zone_ingress(&self.node);
        let mut all: BTreeMap<&str, bool> = BTreeMap::new();
        for (_, cluster) in self.clusters.iter() {
            if let Some(name) = cluster.endpoints.as_deref()
                && self.last_known.by_assignment.contains_key(name)
            {
                *all.entry(name).or_insert(true) &=
                    is_ingress || last_known::verifies_servers(&cluster.body);
            }
        }
        all.retain(|_, is_verified| *is_verified);
        all.into_keys().map(str::to_owned).collect()
    }
}
