//! Checks that a service has instances, and that clients can reach it.

use super::{Check, pairs};
use crate::resource::ports;
use ikada_model::{
    Key, Kind, MeshService, Mode,
    kinds::{
        mesh_external_service::{MeshExternalService, Tls, VerificationMode},
        mesh_multi_zone_service::MeshMultiZoneService,
    },
    labels,
    mesh_service::TargetPort,
};

pub(super) fn mesh_service(check: &Check<'_>) {
    let Some(spec) = check.resource.view::<MeshService>() else {
        return;
    };
    let inbounds: Vec<_> = check
        .dataplanes_for_selector(&spec.selector)
        .filter_map(|dataplane| spec.selector.inbounds(dataplane))
        .flatten()
        .collect();
    if inbounds.is_empty() {
        return check.warn(
            "spec.selector",
            "it selects no inbound of a Dataplane, so the service has no endpoints",
        );
    }
    for (i, port) in spec.ports.iter().enumerate() {
        let missing = match &port.target_port {
            Some(TargetPort::Number(number))
                if check
                    .bounded(inbounds.iter())
                    .all(|inbound| inbound.port != *number) =>
            {
                format!("port {number}")
            }
            Some(TargetPort::Name(name))
                if check
                    .bounded(inbounds.iter())
                    .all(|inbound| inbound.name != *name) =>
            {
                format!("name {name:?}")
            }
            _ => continue,
        };
        check.warn(
            &format!("spec.ports[{i}].targetPort"),
            &format!("no selected inbound has the {missing}, so this port has no endpoints"),
        );
    }
}

pub(super) fn multi_zone_service(check: &Check<'_>) {
    let Some(spec) = check.resource.view::<MeshMultiZoneService>() else {
        return;
    };
    let selector = &spec.selector.mesh_service;
    let members: Vec<_> = check
        .labelled(Kind::MeshService, &selector.match_labels)
        .filter(|service| selector.selects(&service.labels))
        .collect();
    if members.is_empty() {
        return check.warn(
            "spec.selector",
            &format!(
                "no MeshService has the labels {}",
                pairs(&selector.match_labels)
            ),
        );
    }
    if members
        .windows(2)
        .any(|pair| pair[0].zone() != pair[1].zone())
        && !check.has_mtls()
    {
        check.warn(
            "spec.selector",
            "the mesh has neither mtls nor a working MeshIdentity, so clients reach only the \
             MeshServices of their own zone",
        );
    }
    for (i, port) in spec.ports().iter().enumerate() {
        if !check.bounded(members.iter()).any(|service| {
            ports(service)
                .iter()
                .any(|(number, _)| *number == port.port)
        }) {
            check.warn(
                &format!("spec.ports[{i}].port"),
                &format!(
                    "no selected MeshService has the port {}, so it has no endpoints",
                    port.port
                ),
            );
        }
    }
}

pub(super) fn external_service(check: &Check<'_>) {
    let Some(spec) = check.resource.view::<MeshExternalService>() else {
        return;
    };
    let zone = check.resource.zone();
    if !zone.is_empty() && check.lacks_zone(zone) {
        check.warn(
            "labels",
            &format!(
                "{} binds the service to zone {zone:?}, which does not exist",
                labels::ZONE
            ),
        );
    }
    let has_zone_egress = check.mesh.mtls_enabled() && check.world.has_any(Kind::ZoneEgress, "");
    if spec.direct == Some(true) {
        if check
            .mesh
            .routing
            .default_forbid_mesh_external_service_access
        {
            check.warn(
                "spec.direct",
                "the mesh sets routing.defaultForbidMeshExternalServiceAccess, so every call fails",
            );
        }
    } else if !check.has_mtls() {
        check.warn(
            "spec",
            "clients reach an external service through an egress, which needs mtls or a \
             MeshIdentity in the mesh",
        );
    } else if !has_zone_egress && !has_egress_listener(check) {
        let scope = if check.mode == Mode::Global {
            "no zone has one"
        } else {
            "this zone has none"
        };
        check.warn(
            "spec",
            &format!(
                "clients reach an external service through an egress, and {scope} for this mesh; \
                 start one, or set spec.direct"
            ),
        );
    }
    if spec.extension.is_some() {
        return check.warn(
            "spec.extension",
            "extensions are not supported, so the service has no endpoints",
        );
    }
    if spec.endpoints.as_ref().is_none_or(Vec::is_empty) {
        check.warn(
            "spec.endpoints",
            "the service has no endpoints, so every call fails",
        );
    }
    spec.tls.iter().for_each(|settings| tls(check, settings));
}

#[derive(Clone)]
struct HasEgressListener(bool);

fn has_egress_listener(check: &Check<'_>) -> bool {
    check.note(Kind::Dataplane);
    let mesh = Key::new(Kind::Mesh, "", check.mesh_name);
    let found = check.world.derived(&mesh, || {
        let mut all = check.world.list_in(Kind::Dataplane, check.mesh_name);
        HasEgressListener(all.any(|it| it.label(labels::LISTENER_ZONE_EGRESS).is_some()))
    });
    found.0
}

fn tls(check: &Check<'_>, tls: &Tls) {
    if !tls.enabled {
        if tls.version.is_some() || tls.verification.is_some() {
            check.warn(
                "spec.tls",
                "enabled is not true, so the egress sends plain text and the other fields have no \
                 effect",
            );
        }
        return;
    }
    let Some(verification) = &tls.verification else {
        return;
    };
    let checks_ca = matches!(
        verification.mode,
        VerificationMode::Secured | VerificationMode::SkipSan
    );
    if !checks_ca && verification.ca_cert.is_some() {
        check.warn(
            "spec.tls.verification.caCert",
            "this mode does not check the CA, so this has no effect",
        );
    }
    if verification.mode != VerificationMode::Secured && verification.subject_alt_names.is_some() {
        check.warn(
            "spec.tls.verification.subjectAltNames",
            "only the mode Secured checks names, so this has no effect",
        );
    }
}
