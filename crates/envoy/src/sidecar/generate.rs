//! The order in which a sidecar's resources are made.

use crate::{
    budget,
    context::{GenerateError, Generated, ProxyContext},
    destination::{
        MeshView, SidecarView,
        assignments::{Assignments, MadeList},
    },
    egress, ingress,
    memo::{Memo, inputs::Tracked, reach::Reach},
    policies::{self, Added, matching, outbound_rules::OutboundPolicies, proxy_patch},
    sidecar::{
        admin, direct_access,
        dynamic_config::DynamicConfig,
        identity, local,
        outbound::Outbound,
        outbounds::Outbounds,
        transparent::{Transparent, limit_wait_of_handoffs, virtual_outbounds},
    },
    wire::{
        naming::Naming,
        resources::ResourceSet,
        tls::{self, Membership},
    },
    zone_listeners, zone_proxy,
};
use ikada_model::{Dataplane, Kind, Mesh, Resource, mesh::MeshServicesMode};
use ikada_policy::{MatchOptions, Matched};
use std::sync::Arc;

/// Everything that one proxy gets, ordered by type (as [`crate::type_urls::ALL`]) and name.
///
/// Errors leave nothing half-made: the caller keeps what the proxy has.
pub fn generate(context: &ProxyContext<'_>) -> Result<Vec<Generated>, GenerateError> {
    generate_shared(context, &Memo::default())
}

/// [`generate`] for one of many proxies, see [`Memo`]. The result is the same.
pub fn generate_shared(context: &ProxyContext<'_>, memo: &Memo) -> Result<Vec<Generated>, GenerateError> {
    generate_traced(context, memo).resources
}

/// The first step of [`generate_shared`] alone: what policies say about the proxy.
pub fn match_shared(context: &ProxyContext<'_>, memo: &Memo) -> Result<Matched, GenerateError> {
    let own_mesh = MeshOfProxy::of(context)?;
    let options = MatchOptions { include_shadow: context.include_shadow, ..Default::default() };
    budget::within(context, || Ok(matching::matched(&sidecar(context, memo, &own_mesh)?.mesh_view, context.dataplane, &options)))
}

/// What came out of a generation, and what the next one of the same proxy can make use of.
pub struct Generation {
    /// Everything that the proxy gets, or why it cannot be made.
    pub resources: Result<Vec<Generated>, GenerateError>,
    /// What it depended on: as long as nothing of that changes, another generation gives the same.
    pub reach: Reach,
    /// To make only those anew that a change of other Dataplanes changes. `None` where more may change with them.
    pub assignments: Option<Assignments>,
}

/// [`generate_shared`], and what it depended on.
pub fn generate_traced(context: &ProxyContext<'_>, memo: &Memo) -> Generation {
    if let Some(role) = ingress::role(context).or_else(|| egress::role(context)) {
        // What concerns a zone proxy follows from its type.
        let resources = budget::within(context, || zone_proxy::generate::generate(context, memo, role).inspect(|all| budget::deliver(all)));
        return Generation { resources, reach: Reach::default(), assignments: None };
    }
    let failed = |e| Generation { resources: Err(e), reach: Reach { unknown: true, ..Reach::default() }, assignments: None };
    let own_mesh = match MeshOfProxy::of(context) {
        Ok(own_mesh) => own_mesh,
        Err(e) => return failed(e),
    };
    let sidecar = match sidecar(context, memo, &own_mesh) {
        Ok(sidecar) => sidecar,
        Err(e) => return failed(e),
    };
    let (mut protocols, mut assigned) = (None, None);
    let resources = budget::within(context, || generate_in(&sidecar, &mut protocols, &mut assigned).inspect(|all| budget::deliver(all)));
    let others = sidecar.world.on_dataplanes().filter(|_| resources.is_ok());
    protocols.iter().chain(&assigned).for_each(|made| sidecar.world.note_all(made.trace.clone()));
    let reach = sidecar.world.reach(resources.is_err());
    Generation { resources, reach, assignments: others.and_then(|others| Some(Assignments::new(&sidecar, protocols?, assigned?, others))) }
}

/// `protocols` and `assigned`: what those of legacy outbounds and the endpoints are made from; to be noted, also after an error.
fn generate_in(
    sidecar: &SidecarView<'_>,
    protocols: &mut Option<MadeList>,
    assigned: &mut Option<MadeList>,
) -> Result<Vec<Generated>, GenerateError> {
    let context = sidecar.context;
    let Base { mut set, outbounds, mut dynamic, transparent } = base(sidecar)?;
    identity::add_agent(sidecar, &mut set);
    *protocols = Some(outbounds.protocols.clone());
    let options = MatchOptions { include_shadow: context.include_shadow, ..Default::default() };
    let matched = matching::matched(sidecar, context.dataplane, &options);
    // Matching leaves out what it cannot read.
    if let Some(lost) = matching::unreadable(sidecar, context.include_shadow) {
        return Err(unreadable(&lost));
    }
    policies::edit_own(sidecar, &mut set, &matched);
    limit_wait_of_handoffs(sidecar, &mut set, &outbounds.all);
    local::add(sidecar, &mut set, transparent, &matched)?;
    let said = OutboundPolicies::of(sidecar, &matched);
    *assigned = Some(outbounds.add(sidecar, &mut set, &said).map_err(|r| sidecar.refused(r))?);
    zone_listeners::add(sidecar, &mut set, &matched, &said)?;
    policies::add_own(sidecar, &mut Added { set: &mut set, dynamic: &mut dynamic }, &matched);
    dynamic.generate(sidecar, &mut set);
    tls::add_secrets(&mut set, sidecar.membership, context.secrets, || identity::trusted(sidecar, context.secrets.mesh_ca.as_ref()))?;
    proxy_patch::patch(sidecar, matched.of(Kind::MeshProxyPatch), &outbounds.all, set.finish()?)
}

fn unreadable(r: &Resource) -> GenerateError {
    GenerateError::Invalid { resource: r.key.to_string(), message: "its spec cannot be read".into() }
}

/// What the generators make before any policy: admin, transparent proxying, DNS and inbounds; no outbounds and no secrets.
pub fn generate_base(context: &ProxyContext<'_>) -> Result<Vec<Generated>, GenerateError> {
    let memo = Memo::default();
    let own_mesh = MeshOfProxy::of(context)?;
    let sidecar = sidecar(context, &memo, &own_mesh)?;
    let Base { mut set, transparent, .. } = base(&sidecar)?;
    admin::generate(&sidecar, &mut set, false)?;
    local::generate(&sidecar, &mut set, transparent)?;
    set.finish()
}

/// The mesh of a proxy, and how it takes part there.
struct MeshOfProxy<'a> {
    mesh: &'a Mesh,
    naming: Naming,
    membership: Arc<Membership>,
}

impl<'a> MeshOfProxy<'a> {
    fn of(context: &ProxyContext<'a>) -> Result<MeshOfProxy<'a>, GenerateError> {
        let name = context.dataplane.mesh();
        let stored = context.world.mesh(name).ok_or_else(|| GenerateError::NoMesh(name.to_owned()))?;
        let mesh = stored.view::<Mesh>().ok_or_else(|| unreadable(stored))?;
        // Without the backend the listeners would be open.
        if let Some(mtls) = mesh.mtls.as_ref().filter(|m| !m.enabled_backend.is_empty() && mesh.enabled_backend().is_none()) {
            let message = format!("mtls.enabledBackend {:?} is none of mtls.backends", mtls.enabled_backend);
            return Err(GenerateError::Invalid { resource: stored.key.to_string(), message });
        }
        let exclusive = mesh.mesh_services.mode == MeshServicesMode::Exclusive;
        let naming = Naming { unified: exclusive && context.metadata.has_feature("feature-unified-resource-naming") };
        Ok(MeshOfProxy { mesh, naming, membership: Arc::new(identity::membership(context, mesh, naming)?) })
    }
}

fn sidecar<'a>(context: &'a ProxyContext<'a>, memo: &'a Memo, own_mesh: &'a MeshOfProxy<'a>) -> Result<SidecarView<'a>, GenerateError> {
    let resource = context.dataplane;
    let mesh_name = resource.mesh();
    let tick = memo.see(context.world, context.settings);
    let world = Tracked::new(context.world, context.settings);
    let dataplane = resource.view::<Dataplane>().ok_or_else(|| unreadable(resource))?;
    world.mesh(mesh_name);
    let MeshOfProxy { mesh, naming, membership } = own_mesh;
    let mesh_view = MeshView { world, memo, tick, mesh_name, mesh, naming: *naming, membership, ipv6: context.metadata.ipv6_enabled };
    let sidecar = SidecarView { mesh_view, context, dataplane };
    supported(&sidecar)?;
    Ok(sidecar)
}

struct Base {
    set: ResourceSet,
    outbounds: Outbounds,
    dynamic: DynamicConfig,
    /// Traffic is redirected to the proxy.
    transparent: bool,
}

/// Outbounds, and what redirected traffic needs.
fn base(sidecar: &SidecarView<'_>) -> Result<Base, GenerateError> {
    let (mut set, mut dynamic) = (ResourceSet::default(), DynamicConfig::default());
    let transparent = Transparent::of(sidecar)?;
    let outbounds = match transparent {
        // Virtual addresses are the machine's own, and nothing is redirected to get there.
        _ if sidecar.context.metadata.has_feature("feature-bind-outbounds") => {
            Outbounds::of(sidecar, virtual_outbounds(sidecar).0.into_iter().map(|outbound| Outbound { bind: true, ..outbound }).collect())
        }
        None => Outbounds::listed(sidecar)?,
        Some(t) => {
            let (outbounds, domains) = virtual_outbounds(sidecar);
            t.generate(sidecar, &mut set);
            direct_access::generate(sidecar, &mut set, &outbounds);
            t.dns(sidecar, &mut set, &mut dynamic, &domains);
            Outbounds::of(sidecar, outbounds)
        }
    };
    Ok(Base { set, outbounds, dynamic, transparent: transparent.is_some() })
}

/// Refuses what would come out silently wrong.
fn supported(sidecar: &SidecarView<'_>) -> Result<(), GenerateError> {
    if sidecar.dataplane.is_builtin_gateway() {
        return Err(sidecar.unsupported("a builtin gateway"));
    }
    Ok(())
}
