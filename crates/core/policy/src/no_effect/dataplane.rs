//! Checks the services that a Dataplane names: its outbounds, and the lists of a transparent proxy.

use super::{Check, destinations::service_tag, no_port, not_found, zones};
use crate::{
    backend::{CallSite, nearest_with_labels, of_any_zone, of_global},
    resource::ports,
};
use ikada_model::{
    Dataplane, Kind, Mode,
    dataplane::{OutboundBackendRef, ReachableRef, TransparentProxying},
    labels::TAG_SERVICE,
    mesh::{MeshServicesMode, V3_SETTING},
};

pub(super) fn check(check: &Check<'_>) {
    let Some(dataplane) = check
        .resource
        .view::<Dataplane>()
        .filter(|_| check.mode != Mode::Global)
    else {
        return;
    };
    let own = dataplane.services();
    let is_own = |service: &str| own.iter().any(|name| *name == service);
    let is_transparent = dataplane
        .networking
        .transparent_proxying
        .as_ref()
        .is_some_and(|t| t.redirect_port_outbound > 0);
    if is_transparent && !dataplane.networking.outbound.is_empty() {
        check.warn(
            "networking.outbound",
            "a transparent proxy gets its outbounds from the virtual IPs of the mesh, so this \
             list has no effect",
        );
    }
    for (i, outbound) in dataplane
        .networking
        .outbound
        .iter()
        .enumerate()
        .filter(|_| !is_transparent)
    {
        if let Some(reference) = &outbound.backend_ref {
            if let Err(why) = resolve(check, reference) {
                check.warn(
                    &format!("networking.outbound[{i}].backendRef"),
                    &format!("{why}. The proxy does not listen on port {}", outbound.port),
                );
            } else if let Some(why) =
                zones::ambiguous_labels(check, &reference.kind, &reference.labels)
            {
                check.warn(&format!("networking.outbound[{i}].backendRef"), &why);
            }
        } else if let Some(found) = check.cross_mesh(&outbound.tags) {
            found.unwrap_or_else(|why| check.warn(&format!("networking.outbound[{i}].tags"), &why));
        } else if outbound
            .tags
            .get(TAG_SERVICE)
            .is_some_and(|service| !is_own(service))
        {
            check.require_tags(&format!("networking.outbound[{i}].tags"), &outbound.tags);
        }
    }
    let Some(TransparentProxying {
        reachable_services,
        direct_access_services,
        reachable_backends,
        ..
    }) = &dataplane.networking.transparent_proxying
    else {
        return;
    };
    let path = "networking.transparentProxying";
    if check.mesh.mesh_services.mode == MeshServicesMode::Exclusive
        && !reachable_services.is_empty()
    {
        check.warn(
            &format!("{path}.reachableServices"),
            "these services get no outbound if meshServices.mode is Exclusive: use \
             reachableBackends",
        );
    }
    // The metrics listener of every proxy has a service tag of its own.
    let has_metrics = check
        .world
        .mesh(check.resource.mesh())
        .is_some_and(|mesh| mesh.spec.value().get("metrics").is_some());
    let direct = if has_metrics {
        &[][..]
    } else {
        direct_access_services
    };
    for (list, services) in [
        ("reachableServices", reachable_services.as_slice()),
        ("directAccessServices", direct),
    ] {
        for (i, service) in services
            .iter()
            .enumerate()
            .filter(|(_, service)| *service != "*" && !is_own(service))
        {
            check.require_tags(&format!("{path}.{list}[{i}]"), &service_tag(service));
        }
    }
    for (i, reference) in reachable_backends
        .iter()
        .flat_map(|backends| &backends.refs)
        .enumerate()
    {
        if let Err(why) = reachable(check, reference) {
            check.warn(&format!("{path}.reachableBackends.refs[{i}]"), &why);
        }
    }
}

fn resolve(check: &Check<'_>, r: &OutboundBackendRef) -> Result<(), String> {
    let Some(kind) = Kind::by_name(&r.kind) else {
        return Ok(());
    };
    let found = if r.labels.is_empty() {
        let own = check
            .find(kind, &r.name)
            .filter(|service| service.display_name() == r.name);
        own.or_else(|| of_global(check.named(kind, &r.name), &r.name))
    } else {
        let behaviour = check.world.mesh_behaviour(check.mesh_name);
        let site = CallSite::of_outbound(behaviour, check.resource.zone());
        nearest_with_labels(
            check.labelled(kind, &r.labels),
            &r.labels,
            &r.port.to_string(),
            site,
        )
    };
    let target = || ikada_model::TargetRef {
        name: r.name.clone(),
        labels: r.labels.clone(),
        ..Default::default()
    };
    let service = match found.or_else(|| of_any_zone(check.named(kind, &r.name), &r.name)) {
        Some(service) if found.is_some() || check.mesh.is_v3() => service,
        Some(_) => {
            let why = check.why_not_found(kind, &target());
            return Err(format!("{why}, or give the Mesh {V3_SETTING}"));
        }
        None => return Err(check.why_not_found(kind, &target())),
    };
    let has_port = (r.port == 0 && kind == Kind::MeshExternalService)
        || ports(service).iter().any(|(number, _)| *number == r.port);
    if has_port {
        Ok(())
    } else {
        Err(no_port(service, &r.port.to_string()))
    }
}

fn reachable(check: &Check<'_>, r: &ReachableRef) -> Result<(), String> {
    let Some(kind) = Kind::by_name(&r.kind) else {
        return Ok(());
    };
    let any_port = ReachableRef {
        port: None,
        ..r.clone()
    };
    let mut first = None;
    let direct = check.find(kind, &r.name);
    for service in direct
        .into_iter()
        .chain(check.referenced(kind, &r.name, &r.labels))
        .filter(|service| any_port.selects(service, 0))
    {
        if ports(service)
            .iter()
            .any(|(number, _)| r.selects(service, *number))
        {
            return Ok(());
        }
        first = first.or(Some(service));
    }
    Err(match first.zip(r.port) {
        Some((service, port)) => no_port(service, &port.to_string()),
        None => not_found(&r.kind, &r.name, &r.labels),
    })
}
