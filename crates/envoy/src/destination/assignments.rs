//! The endpoints of one proxy's clusters, made anew without the rest of its configuration.
//!
//! Most changes of a mesh are instances that come and go. For a proxy that reaches them they change one assignment of many, and everybody who
//! reaches the service gets the same one.

use crate::{
    context::{Generated, Settings},
    destination::{Destination, MeshView, SidecarView, spread::Spread},
    memo::{
        Memo,
        inputs::{Trace, Tracked},
    },
    sidecar::outbound,
    wire::{naming::Naming, tls::Membership},
};
use ikada_model::Mesh;
use ikada_world::World;
use std::sync::Arc;

/// Something about a destination, by what it was made from.
pub(crate) struct Made {
    pub(crate) destination: Arc<Destination>,
    /// How the proxy groups its endpoints.
    pub(crate) spread: Option<Arc<Spread>>,
    pub(crate) trace: Arc<Trace>,
}

/// What the endpoints of a proxy were made from, and what else depends on the Dataplanes of others.
pub struct Assignments {
    naming: Naming,
    membership: Arc<Membership>,
    ipv6: bool,
    /// Those of legacy outbounds, which are found by the inbounds behind them.
    protocols: Box<[Made]>,
    endpoints: Box<[Made]>,
    others: Box<[Arc<Trace>]>,
}

impl Assignments {
    pub(crate) fn new(sidecar: &SidecarView<'_>, protocols: Vec<Made>, endpoints: Vec<Made>, others: Vec<Arc<Trace>>) -> Self {
        let (naming, membership, ipv6) = (sidecar.naming, sidecar.membership.clone(), sidecar.ipv6);
        Assignments { naming, membership, ipv6, protocols: protocols.into(), endpoints: endpoints.into(), others: others.into() }
    }

    /// Goes on to a later world, in which nothing that concerns the proxy has changed but other Dataplanes. Gives the assignments that are others
    /// now; with them the proxy has what a whole generation would give. `None`: more has changed, or it cannot be told; then this is not
    /// to be used any more.
    pub fn renew(&mut self, world: &World, settings: &Settings, mesh_name: &str, memo: &Memo) -> Option<Vec<Generated>> {
        let tick = memo.see(world, settings);
        if !self.others.iter().all(|t| memo.is_right(t, tick)) {
            return None;
        }
        let mesh = world.mesh(mesh_name)?.view::<Mesh>()?;
        let world = Tracked::new(world, settings);
        let mesh_view = MeshView { world, memo, tick, mesh_name, mesh, naming: self.naming, membership: &self.membership, ipv6: self.ipv6 };
        let stale = |made: &&mut Made| !memo.is_right(&made.trace, tick);
        for made in self.protocols.iter_mut().filter(stale) {
            let (protocol, trace) = made.destination.legacy_protocol(&mesh_view)?;
            if protocol != made.destination.protocol {
                return None;
            }
            made.trace = trace;
        }
        let mut changed = Vec::new();
        for made in self.endpoints.iter_mut().filter(stale) {
            let (endpoints, trace) = outbound::endpoints(&mesh_view, &made.destination, made.spread.clone()).ok()?;
            // Should they ever leave traces of their own, the planner has to know the new ones.
            if trace.print != made.trace.print {
                return None;
            }
            made.trace = trace;
            changed.push(endpoints);
        }
        Some(changed)
    }
}
