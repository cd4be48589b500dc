//! Gives each wanted MeshService its identities and its status, and writes those that differ from
//! the store.

use super::{PlannedMesh, members::Members, wanted::WantedService};
use crate::{
    hostnames::{self, NameRequest, Names},
    kubernetes,
    plan::Plan,
    synced_services,
    vips::Allocator,
};
use ikada_metrics::Component;
use ikada_model::{
    Json, Key, Kind, MeshService, Resource, kinds::mesh_identity::MeshIdentity,
    mesh_service::Identity,
};
use ikada_policy::{budget, identity::has_identities};
use ikada_world::{Expect, Op, Put};
use serde_json::{Value, json};
use std::{sync::Arc, time::Instant};

/// Adds the operations for these services to `plan`.
pub(super) fn add(
    mesh: &PlannedMesh<'_>,
    dataplanes: &[&Arc<Resource>],
    wanted: Vec<WantedService>,
    vips: &mut Allocator,
    plan: &mut Plan,
) {
    let has_certificates = has_certificates(mesh);
    let names = assign_host_names(mesh, &wanted, plan);

    if plan.whole {
        for service in synced_services::of_mesh(mesh.world, mesh.name) {
            plan.ops.extend(synced_services::plan(
                service,
                &names,
                vips,
                &mut plan.notes,
            ));
        }
    }

    for mut service in wanted {
        let members = budget::for_kind(Kind::MeshService, || {
            let mut members = Members::of(mesh, &service.spec, dataplanes);
            if let Some(pods) = service.derived().and_then(kubernetes::switching_pods) {
                let switching = Members::of(mesh, &pods, &[]);
                members.identities.extend(switching.identities);
                members.spiffe_ids.extend(switching.spiffe_ids);
            }
            members
        });
        update_spec(mesh, &mut service.spec, &members);

        let key = Key::new(Kind::MeshService, mesh.name, &service.name);
        let before = service
            .existing
            .as_ref()
            .map(|it| it.status.parsed())
            .unwrap_or_default();

        let mut status = json!({});
        let virtual_ips = match service.derived() {
            Some(_) => before.get("vips").cloned(),
            None => vips.keep_or_allocate(&key, &before, &mut plan.notes),
        };
        if let Some(list) = virtual_ips {
            status["vips"] = list;
        }
        let new_names = gets_host_names(&service, plan).then_some(&names);
        set_host_names(&mut status, &service, new_names, &before);
        status["tls"] = json!({"status": tls_status(has_certificates, &before, &members)});

        plan.ops.extend(put(mesh, &key, service, &status));
        plan.ops.extend(update_counts(mesh, key, &members));
    }
}

/// Whether the mesh's CA or a MeshIdentity issues certificates.
fn has_certificates(mesh: &PlannedMesh<'_>) -> bool {
    let mut identities = mesh
        .world
        .list_in(Kind::MeshIdentity, mesh.name)
        .filter_map(|it| it.view::<MeshIdentity>());

    mesh.spec.mtls_enabled()
        || (has_identities(mesh.spec) && identities.any(|it| it.provider.is_some()))
}

/// In a partial plan, stored services keep their host names. No generator sees other labels, and
/// the names of the other services are the same.
fn gets_host_names(service: &WantedService, plan: &Plan) -> bool {
    plan.whole || service.existing.is_none()
}

fn assign_host_names(mesh: &PlannedMesh<'_>, wanted: &[WantedService], plan: &mut Plan) -> Names {
    let mut names = Names::default();
    let asking: Vec<_> = wanted
        .iter()
        .filter(|it| gets_host_names(it, plan))
        .collect();
    if asking.is_empty() && !plan.whole {
        return names;
    }

    let all = hostnames::generators(mesh.world);
    // A user of one namespace must not get the host name of a machine's service.
    let mut for_kubernetes = all.clone();
    for_kubernetes.retain(|it| !kubernetes::UNIVERSAL_GENERATORS.contains(&it.display_name()));

    let began = Instant::now();
    for service in asking {
        let generators = match &service.existing {
            Some(stored) if stored.kubernetes_uid().is_some() => &for_kubernetes,
            _ => &all,
        };
        let request = service.name_request(mesh, generators);
        names.set(&service.name.as_str().into(), Some(request));
    }
    if plan.whole {
        for service in synced_services::of_mesh(mesh.world, mesh.name) {
            let request = NameRequest::new(&all, service, &service.labels, service.creation_time);
            names.set(&service.key.name, Some(request));
        }
    }

    plan.effort.add(Component::HostnameGenerator, began);
    names
}

/// Without `names`, the service keeps those of its status `before`.
fn set_host_names(
    status: &mut Value,
    service: &WantedService,
    names: Option<&Names>,
    before: &Value,
) {
    let lists = match names {
        Some(names) => {
            let (mut addresses, conditions) = names.status(Kind::MeshService, &service.name);
            addresses.extend(
                service
                    .derived()
                    .and_then(|it| kubernetes::address(it, &service.spec)),
            );
            [json!(addresses), json!(conditions)]
        }
        None => [
            before["addresses"].clone(),
            before["hostnameGenerators"].clone(),
        ],
    };

    for (field, list) in ["addresses", "hostnameGenerators"].into_iter().zip(lists) {
        if list.as_array().is_some_and(|it| !it.is_empty()) {
            status[field] = list;
        }
    }
}

/// Sets the identities and the state.
fn update_spec(mesh: &PlannedMesh<'_>, spec: &mut MeshService, members: &Members) {
    // Nobody is accepted for a service without identities. While it has no instances it keeps those
    // it had: the next ones most likely are the same, and clients see them before this is written
    // again.
    if members.total > 0 {
        let tags = members.identities.iter().map(|it| ("ServiceTag", it));
        let all = tags.chain(members.spiffe_ids.iter().map(|it| ("SpiffeID", it)));

        // They are held as text, parsed and typed.
        let bytes = all.clone().map(|(_, id)| 256 + 3 * id.len()).sum();
        budget::for_kind(Kind::MeshService, || budget::bytes(bytes));

        spec.identities = all
            .map(|(kind, value)| Identity {
                kind: kind.into(),
                value: value.clone(),
            })
            .collect();
    }
    // Only the mesh's own CA issues such names, and Kuma 3.0 cannot read them.
    if mesh.spec.is_v3() && !mesh.spec.mtls_enabled() {
        spec.identities.retain(|it| it.kind != "ServiceTag");
    }

    spec.state = match members.healthy {
        0 => "Unavailable".to_owned(),
        _ => "Available".to_owned(),
    };
}

/// Whether all proxies of a service are known to accept mTLS. It never goes back while there are
/// certificates, of the mesh's CA or of identities.
fn tls_status(certificates: bool, before: &Value, m: &Members) -> &'static str {
    let was_ready = before.pointer("/tls/status").and_then(Value::as_str) == Some("Ready");
    if certificates && (was_ready || (m.total > 0 && m.with_certificate == m.total)) {
        "Ready"
    } else {
        "NotReady"
    }
}

/// Writes a service, unless it is stored like that.
fn put(mesh: &PlannedMesh<'_>, key: &Key, service: WantedService, status: &Value) -> Option<Op> {
    let spec = Json::from_value(&serde_json::to_value(&service.spec).ok()?);
    let status = Json::from_value(status);

    let expect = match &service.existing {
        Some(it) if it.spec == spec && it.labels == service.labels && it.status == status => {
            return None;
        }
        Some(stored) => Expect::Version(stored.version),
        None => Expect::Absent,
    };

    Some(Op::Put(Put {
        status: Some(status),
        owner: Some(mesh.key.clone()),
        expect,
        ..Put::new(key.clone(), service.labels, spec)
    }))
}

/// Writes the numbers of a service's proxies, if they have changed.
fn update_counts(mesh: &PlannedMesh<'_>, key: Key, members: &Members) -> Option<Op> {
    let counts = [
        ("connected", members.connected),
        ("healthy", members.healthy),
        ("total", members.total),
    ];
    let status = Json::from_value(&json!({
        "dataplaneProxies": counts.into_iter().filter(|(_, n)| *n > 0).collect::<Value>(),
    }));

    (mesh.world.status_overlay(&key) != Some(&status)).then_some(Op::Status { key, status })
}
