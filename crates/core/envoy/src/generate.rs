//! The entry points of generation, which choose the generator for a proxy's type.

use crate::{
    budget,
    context::{GenerateError, Generated, ProxyContext},
    destination::assignments::Assignments,
    egress,
    first_use::FirstUse,
    ingress,
    memo::{Memo, inputs::Tracked, reach::Reach},
    parts::identity,
    policies::matching,
    shares::{self, Suspended},
    sidecar::{self, ServiceChoice},
    view::{MeshView, ProxyView},
    wire::{naming::Naming, tls::Membership},
    zone_proxy,
};
use ikada_first_use::listed::CallTemplate;
use ikada_model::{Dataplane, Mesh, mesh::MeshServicesMode};
use ikada_policy::{MatchOptions, Matched, writer::Omission};
use std::{collections::BTreeSet, sync::Arc};

/// Everything that one proxy gets, ordered by type (as [`crate::type_urls::ALL`]) and name.
///
/// Errors leave nothing half-made: the caller keeps what the proxy has.
pub fn generate(context: &ProxyContext<'_>) -> Result<Vec<Generated>, GenerateError> {
    generate_shared(context, &Memo::default())
}

/// [`generate`] for one of many proxies, see [`Memo`]. The result is the same.
pub fn generate_shared(
    context: &ProxyContext<'_>,
    memo: &Memo,
) -> Result<Vec<Generated>, GenerateError> {
    generate_traced(context, memo).resources
}

/// [`generate_shared`] for a Dataplane, without the outbounds that virtual IPs make. Its cost does
/// not grow with the services of the mesh.
pub fn generate_without_services(
    context: &ProxyContext<'_>,
    memo: &Memo,
) -> Result<Vec<Generated>, GenerateError> {
    generate_sidecar(context, memo, Some(&BTreeSet::new())).resources
}

/// The first step of [`generate_shared`] alone: what policies say about the proxy.
pub fn match_shared(context: &ProxyContext<'_>, memo: &Memo) -> Result<Matched, GenerateError> {
    let own_mesh = MeshOfProxy::of(context)?;
    let options = MatchOptions {
        include_shadow: context.include_shadow,
        ..Default::default()
    };
    budget::within(context, || {
        Ok(matching::matched(
            &view(context, memo, &own_mesh)?.mesh_view,
            context.dataplane,
            &options,
        ))
    })
}

/// What policies say about the listeners of a gateway. Those take no `to` item for a service.
pub fn match_listeners(context: &ProxyContext<'_>, memo: &Memo) -> Result<Matched, GenerateError> {
    let options = MatchOptions {
        include_shadow: context.include_shadow,
        ..Default::default()
    };
    with_view(context, memo, |gateway| {
        Ok(matching::for_mesh_and_services(
            gateway,
            context.dataplane,
            &options,
            &BTreeSet::new(),
        ))
    })
}

/// Does some work with the view of a Dataplane, within the budget of a generation.
pub(crate) fn with_view<T>(
    context: &ProxyContext<'_>,
    memo: &Memo,
    work: impl FnOnce(&ProxyView<'_>) -> Result<T, GenerateError>,
) -> Result<T, GenerateError> {
    let own_mesh = MeshOfProxy::of(context)?;
    budget::within(context, || work(&view(context, memo, &own_mesh)?))
}

/// What came out of a generation, and what the next one of the same proxy can make use of.
pub struct Generation {
    /// Everything that the proxy gets, or why it cannot be made.
    pub resources: Result<Vec<Generated>, GenerateError>,
    /// What it depended on: as long as nothing of that changes, another generation gives the same.
    pub reach: Reach,
    /// To make only those anew that a change of other Dataplanes changes. `None` where more may
    /// change with them.
    pub assignments: Option<Assignments>,
    /// What waits for a first use, if the proxy has asked for that.
    pub first_use: Option<FirstUse>,
    /// How it calls listed addresses, if it does.
    pub call_template: Option<CallTemplate>,
    /// Says what was left out because the proxy's Envoy lacks it.
    pub warnings: Vec<String>,
    /// Says what was left out because it exceeds its share of the budget.
    pub omissions: Vec<Omission>,
}

/// The last step for every type of proxy.
pub(crate) fn finish(
    context: &ProxyContext<'_>,
    memo: &Memo,
    mut resources: Vec<Generated>,
    warnings: &mut Vec<String>,
) -> Result<Vec<Generated>, GenerateError> {
    budget::deliver(&resources);
    let missing = context.metadata.missing_extensions;
    *warnings = missing.leave_out(memo, &mut resources)?;
    Ok(resources)
}

/// [`generate_shared`], and what it depended on.
pub fn generate_traced(context: &ProxyContext<'_>, memo: &Memo) -> Generation {
    memo.for_proxy(&context.dataplane.key, || generate_proxy(context, memo))
}

fn generate_proxy(context: &ProxyContext<'_>, memo: &Memo) -> Generation {
    if let Some(role) = ingress::role(context).or_else(|| egress::role(context)) {
        let mut warnings = Vec::new();
        // What concerns a zone proxy follows from its type.
        let (resources, omissions) = shares::fit(context, Suspended::new, |shares| {
            zone_proxy::generate::generate(context, memo, &role, shares)
                .and_then(|all| finish(context, memo, all, &mut warnings))
        });
        return Generation {
            resources,
            reach: Reach::default(),
            assignments: None,
            first_use: None,
            call_template: None,
            warnings,
            omissions,
        };
    }
    generate_sidecar(context, memo, None)
}

/// Generates a Dataplane. With `only`, it gets a manifest of the catalogue in place of all other
/// services, if it can.
pub(crate) fn generate_sidecar(
    context: &ProxyContext<'_>,
    memo: &Memo,
    only: Option<&BTreeSet<String>>,
) -> Generation {
    let failed = |e| Generation {
        resources: Err(e),
        reach: Reach {
            unknown: true,
            ..Reach::default()
        },
        assignments: None,
        first_use: None,
        call_template: None,
        warnings: Vec::new(),
        omissions: Vec::new(),
    };
    let own_mesh = match MeshOfProxy::of(context) {
        Ok(own_mesh) => own_mesh,
        Err(e) => return failed(e),
    };
    let proxy = match view(context, memo, &own_mesh) {
        Ok(proxy) => proxy,
        Err(e) => return failed(e),
    };
    let mut protocols = None;
    let mut assigned = None;
    let mut first_use = None;
    let mut call_template = None;
    let mut warnings = Vec::new();
    let suspend = || shares::policies::suspended(&proxy);
    let (resources, omissions) = shares::fit(context, suspend, |shares| {
        let again = shares.is_some().then(|| ProxyView {
            mesh_view: MeshView {
                shares,
                ..proxy.again()
            },
            context,
            dataplane: proxy.dataplane,
        });
        let view = again.as_ref().unwrap_or(&proxy);
        let services = only.map_or(ServiceChoice::All, ServiceChoice::Reserved);
        let all = sidecar::generate(
            view,
            services,
            &mut protocols,
            &mut assigned,
            &mut first_use,
            &mut call_template,
        );
        if let Some(again) = &again {
            proxy.world.note_all(again.world.trace(proxy.tick));
        }
        finish(context, memo, all?, &mut warnings)
    });
    // Any change may make room for what was left out.
    let is_whole = resources.is_ok() && omissions.is_empty();
    let others = proxy.world.on_dataplanes().filter(|_| is_whole);
    protocols
        .iter()
        .chain(&assigned)
        .for_each(|made| proxy.world.note_all(made.trace.clone()));
    let reach = proxy.world.reach(!is_whole);
    Generation {
        resources,
        reach,
        assignments: others
            .and_then(|others| Some(Assignments::new(&proxy, protocols?, assigned?, others))),
        first_use,
        call_template,
        warnings,
        omissions,
    }
}

/// What the generators make before any policy: admin, transparent proxying, DNS and inbounds; no
/// outbounds and no secrets.
pub fn generate_base(context: &ProxyContext<'_>) -> Result<Vec<Generated>, GenerateError> {
    let memo = Memo::default();
    let own_mesh = MeshOfProxy::of(context)?;
    let proxy = view(context, &memo, &own_mesh)?;
    sidecar::base_only(&proxy)
}

/// The mesh of a proxy, and how it takes part there.
pub(crate) struct MeshOfProxy<'a> {
    pub(crate) mesh: &'a Mesh,
    pub(crate) naming: Naming,
    pub(crate) membership: Arc<Membership>,
}

impl<'a> MeshOfProxy<'a> {
    pub(crate) fn of(context: &ProxyContext<'a>) -> Result<MeshOfProxy<'a>, GenerateError> {
        let name = context.dataplane.mesh();
        let stored = context
            .world
            .mesh(name)
            .ok_or_else(|| GenerateError::NoMesh(name.to_owned()))?;
        let mesh = stored
            .view::<Mesh>()
            .ok_or_else(|| GenerateError::unreadable(stored))?;
        // Without the backend the listeners would be open.
        if let Some(mtls) = mesh
            .mtls
            .as_ref()
            .filter(|m| !m.enabled_backend.is_empty() && mesh.enabled_backend().is_none())
        {
            let message = format!(
                "mtls.enabledBackend {:?} is none of mtls.backends",
                mtls.enabled_backend
            );
            return Err(GenerateError::Invalid {
                resource: stored.key.to_string(),
                message,
            });
        }
        let exclusive = mesh.mesh_services.mode == MeshServicesMode::Exclusive;
        let naming = Naming {
            unified: exclusive
                && context
                    .metadata
                    .has_feature("feature-unified-resource-naming"),
        };
        Ok(MeshOfProxy {
            mesh,
            naming,
            membership: Arc::new(identity::membership(context, mesh, naming)?),
        })
    }
}

pub(crate) fn view<'a>(
    context: &'a ProxyContext<'a>,
    memo: &'a Memo,
    own_mesh: &'a MeshOfProxy<'a>,
) -> Result<ProxyView<'a>, GenerateError> {
    let resource = context.dataplane;
    let mesh_name = resource.mesh();
    let tick = memo.see(context.world, context.settings);
    let world = Tracked::new(context.world, context.settings).with_mesh(mesh_name);
    let dataplane = resource
        .view::<Dataplane>()
        .ok_or_else(|| GenerateError::unreadable(resource))?;
    let MeshOfProxy {
        mesh,
        naming,
        membership,
    } = own_mesh;
    let mesh_view = MeshView {
        world,
        memo,
        tick,
        mesh_name,
        mesh,
        naming: *naming,
        membership,
        ipv6: context.metadata.ipv6_enabled,
        excerpt: None,
        shares: None,
    };
    Ok(ProxyView {
        mesh_view,
        context,
        dataplane,
    })
}
