//! What generators and policies see: a mesh, and one proxy in it.

use crate::{
    context::{GenerateError, ProxyContext},
    destination::traits::Excerpt,
    memo::{
        Memo, Overrun, Remembered,
        inputs::{Input, Trace, Tracked},
        measure,
    },
    shares::{Shares, Suspended},
    wire::{naming::Naming, tls::Membership},
};
use ikada_model::{
    Dataplane, Mesh, Resource,
    mesh::{MeshBehaviour, TlsMode},
};
use ikada_policy::budget;
use ikada_topology::Topology;
use ikada_world::World;
use std::{ops::Deref, sync::Arc};

/// What outbounds are made from: a mesh as proxies with the same features see it, and nothing of a
/// single proxy.
pub(crate) struct MeshView<'a> {
    pub(crate) world: Tracked<'a>,
    pub(crate) memo: &'a Memo,
    /// Tick of [`Memo`] at which the world is this one.
    pub(crate) tick: u64,
    pub(crate) mesh_name: &'a str,
    pub(crate) mesh: &'a Mesh,
    pub(crate) naming: Naming,
    /// How they take part in the mesh.
    pub(crate) membership: &'a Arc<Membership>,
    /// The proxies have IPv6.
    pub(crate) ipv6: bool,
    /// In a sidecar, this stands in for the instances and zone proxies that its world lacks.
    pub(crate) excerpt: Option<&'a Excerpt>,
    /// It is set while a proxy that has exceeded its budget is generated again. A cached value
    /// that depends on it has what is left out in its key.
    pub(crate) shares: Option<&'a Shares>,
}

/// One proxy of any type during one generation.
pub(crate) struct ProxyView<'a> {
    pub(crate) mesh_view: MeshView<'a>,
    pub(crate) context: &'a ProxyContext<'a>,
    /// For a ZoneIngress or ZoneEgress, a Dataplane that has only its address.
    pub(crate) dataplane: &'a Dataplane,
}

impl<'a> Deref for ProxyView<'a> {
    type Target = MeshView<'a>;
    fn deref(&self) -> &MeshView<'a> {
        &self.mesh_view
    }
}

/// Why an outbound cannot be made. It is the same for every proxy that has the outbound, and
/// becomes an error that names the proxy.
pub(crate) enum Refusal {
    /// The proxy asks for what cannot be.
    Invalid(String),
    /// Another resource is at fault.
    Other(GenerateError),
}

/// A key, and everything in a [`MeshView`] that does not come from the world.
#[derive(PartialEq, Eq, Hash)]
struct InView<K> {
    key: K,
    mesh: String,
    naming: Naming,
    membership: Arc<Membership>,
    ipv6: bool,
}

impl<K: Remembered> Remembered for InView<K> {
    type Value = K::Value;
    const NAME: &'static str = K::NAME;
    fn weight(&self, value: &K::Value) -> usize {
        self.key.weight(value)
    }
    fn is_superseded(&self, world: &World) -> bool {
        self.key.is_superseded(world)
    }
    fn own_trace(value: &K::Value) -> Option<&Arc<Trace>> {
        K::own_trace(value)
    }
}

impl<'a> ProxyView<'a> {
    /// [`MeshView::remembered`] of something that is made for this proxy alone.
    pub(crate) fn remembered_for_proxy<K: Remembered>(
        &self,
        key: K,
        make: impl FnOnce(&ProxyView<'a>) -> Result<K::Value, Refusal>,
    ) -> Result<K::Value, Refusal> {
        self.remembered(key, |mesh_view| {
            let again = ProxyView {
                mesh_view: self.mesh_view.again(),
                ..*self
            };
            let made = make(&again);
            mesh_view.world.note_all(again.world.trace(mesh_view.tick));
            made
        })
    }
    /// An error that names the dataplane.
    pub(crate) fn invalid(&self, message: impl Into<String>) -> GenerateError {
        GenerateError::Invalid {
            resource: self.context.dataplane.key.to_string(),
            message: message.into(),
        }
    }
    /// An outbound cannot be made.
    pub(crate) fn refused(&self, refusal: Refusal) -> GenerateError {
        match refusal {
            Refusal::Invalid(message) => self.invalid(message),
            Refusal::Other(e) => e,
        }
    }
}

impl<'a> MeshView<'a> {
    /// The same, of which nothing has been read yet but the mesh.
    pub(crate) fn again(&self) -> MeshView<'a> {
        let world = self.world.again().with_mesh(self.mesh_name);
        MeshView { world, ..*self }
    }
    /// What is known under a key, or else is made from this place and remembered with what was read
    /// of the world for it.
    pub(crate) fn remembered<K: Remembered>(
        &self,
        key: K,
        make: impl FnOnce(&MeshView<'a>) -> Result<K::Value, Refusal>,
    ) -> Result<K::Value, Refusal> {
        let (value, trace) = self.traced(key, make)?;
        self.world.note_all(trace);
        Ok(value)
    }
    /// The same with what was read, which is left to the caller to note.
    pub(crate) fn traced<K: Remembered>(
        &self,
        key: K,
        make: impl FnOnce(&MeshView<'a>) -> Result<K::Value, Refusal>,
    ) -> Result<(K::Value, Arc<Trace>), Refusal> {
        self.memo
            .get(self.tick, &key)
            .map_or_else(|| self.made(key, make), Ok)
    }
    /// [`MeshView::remembered`] of something that has traces of its own, which are left to the
    /// caller to note. `holds`: they are right.
    pub(crate) fn remembered_while<K: Remembered>(
        &self,
        key: K,
        holds: impl FnOnce(&K::Value) -> bool,
        make: impl FnOnce(&MeshView<'a>) -> Result<K::Value, Refusal>,
    ) -> Result<K::Value, Refusal> {
        let known = self.memo.get_if(self.tick, &key, holds);
        let (value, trace) = known.map_or_else(|| self.made(key, make), Ok)?;
        self.world.note_all(trace);
        Ok(value)
    }
    /// [`MeshView::remembered_while`] with a key that cannot be incomplete. `make` is a plain
    /// function, so it sees only the key and the view. The view's own fields are added to the key
    /// here, and its reads of the world are tracked.
    pub(crate) fn derived<K: Remembered>(
        &self,
        key: K,
        holds: impl FnOnce(&K::Value) -> bool,
        make: fn(&MeshView<'_>, &K) -> K::Value,
    ) -> K::Value {
        // The pattern names every field, so that a new one cannot be forgotten.
        let MeshView {
            world: _,
            memo,
            tick,
            mesh_name,
            mesh: _,
            naming,
            membership,
            ipv6,
            // Each excerpt has a memo of its own.
            excerpt: _,
            // `make` gets none.
            shares: _,
        } = *self;
        let key = InView {
            key,
            mesh: mesh_name.to_owned(),
            naming,
            membership: membership.clone(),
            ipv6,
        };
        let known = memo.get_if(tick, &key, holds);
        let (value, trace) = known.unwrap_or_else(|| {
            let mesh_view = MeshView {
                shares: None,
                ..self.again()
            };
            let (value, effort) = measure(|| make(&mesh_view, &key.key));
            let trace = mesh_view.world.trace(tick);
            memo.put(key, value.clone(), trace.clone(), effort);
            (value, trace)
        });
        self.world.note_all(trace);
        value
    }
    fn made<K: Remembered>(
        &self,
        mut key: K,
        make: impl FnOnce(&MeshView<'a>) -> Result<K::Value, Refusal>,
    ) -> Result<(K::Value, Arc<Trace>), Refusal> {
        let mesh_view = self.again();
        // With `const`, a table of overruns is compiled only for the keys that use one.
        let (value, effort) = if const { matches!(K::OVERRUN, Overrun::NotCached) } {
            measure(|| make(&mesh_view))
        } else {
            key = self.memo.stop_if_overrun(self.tick, key);
            match measure(|| budget::intercept(|| make(&mesh_view))) {
                (Ok(value), effort) => (value, effort),
                (Err(exceeded), effort) => {
                    if K::OVERRUN == Overrun::UntilAnythingChanges {
                        mesh_view.world.note(Input::Anything);
                    }
                    let trace = mesh_view.world.trace(self.tick);
                    self.memo.put_overrun(key, trace, effort);
                    budget::stop(exceeded)
                }
            }
        };
        let trace = mesh_view.world.trace(self.tick);
        // A refusal depends on what was read too.
        let value = value.inspect_err(|_| self.world.note_all(trace.clone()))?;
        self.memo.put(key, value.clone(), trace.clone(), effort);
        Ok((value, trace))
    }
    /// The services and zone proxies of the mesh. What is asked of it counts as read.
    pub(crate) fn topology(&self) -> Topology<'a, &Tracked<'a>> {
        let zone = &self.world.settings().zone;
        Topology::recorded(&self.world, self.mesh_name, self.mesh, zone)
    }
    /// Whether a policy is left out because its writer exceeds its share of the budget.
    pub(crate) fn leaves_out(&self, policy: &Resource) -> bool {
        self.shares.is_some_and(|shares| shares.leaves_out(policy))
    }
    /// Returns what [`MeshView::leaves_out`] depends on, for a key.
    pub(crate) fn suspended(&self) -> Option<Arc<Suspended>> {
        self.shares.map(|shares| shares.suspended.clone())
    }
    /// `ipam.knownInternalCIDRs`, without the IPv6 ones when the proxy has no IPv6.
    pub(crate) fn known_internal(&self) -> Vec<String> {
        self.world
            .settings()
            .known_internal_cidrs
            .iter()
            .filter(|c| self.ipv6 || !c.contains(':'))
            .cloned()
            .collect()
    }
    /// The loopback ranges of the proxy's address families.
    pub(crate) fn loopback(&self) -> Vec<String> {
        ["127.0.0.1/32", "::1/128"]
            .into_iter()
            .filter(|c| self.ipv6 || !c.contains(':'))
            .map(str::to_owned)
            .collect()
    }
    /// What the mesh does differently from Kuma.
    pub(crate) fn behaviour(&self) -> MeshBehaviour {
        let mesh = self.world.mesh(self.mesh_name);
        mesh.map(|mesh| MeshBehaviour::of(&mesh.labels))
            .unwrap_or_default()
    }
    /// Mode of the enabled mTLS backend.
    pub(crate) fn mtls(&self) -> Option<TlsMode> {
        self.mesh.enabled_backend().map(|b| b.mode)
    }
    /// Whom inbounds take for a client: with a MeshIdentity members of the mesh and nobody else.
    pub(crate) fn inbound_tls(&self) -> Option<TlsMode> {
        if self.membership.has_identity() {
            Some(TlsMode::Strict)
        } else {
            self.mtls()
        }
    }
}
