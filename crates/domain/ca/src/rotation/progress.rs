//! How far a rotation is, by the insights of proxies and zones.

use super::record::Rotation;
use crate::{external::External, mesh_ca};
use ikada_api_types::ca::{Awaited, CaStatus, CaSummary, RotationProgress, is_skipped};
use ikada_model::{
    DataplaneInsight, Kind, Mode, Resource, Timestamp, kinds::zone_proxy_insight::ZoneProxyInsight,
    mesh::CaBackend,
};
use ikada_world::World;
use ikada_zone_state::zone_online;
use std::time::UNIX_EPOCH;

/// Key in `metadata` of a ZoneEgressInsight, which has no `mTLS`, for the steps that it has
/// acknowledged.
pub const EGRESS_RECEIPTS: &str = "ikada.caRotations";

fn summary(
    backend: &CaBackend,
    issues: bool,
    own_secrets: Vec<String>,
    pem: Result<String, mesh_ca::MeshCaError>,
) -> CaSummary {
    let chain = pem
        .map_err(|e| e.to_string())
        .and_then(|pem| ikada_pki::parse_chain(&pem).map_err(|e| e.to_string()));
    let end = chain
        .iter()
        .flatten()
        .filter_map(|c| c.not_after.duration_since(UNIX_EPOCH).ok())
        .min();
    CaSummary {
        name: backend.name.clone(),
        kind: backend.kind.clone(),
        issues,
        own_secrets,
        subject: chain
            .iter()
            .flatten()
            .next()
            .map(|c| c.subject.clone())
            .unwrap_or_default(),
        expires: end
            .map(|end| Timestamp(i64::try_from(end.as_nanos()).unwrap_or(i64::MAX)).to_string())
            .unwrap_or_default(),
        error: chain.err().unwrap_or_default(),
    }
}

/// The CAs of a mesh in which this backend issues.
pub(super) fn status(
    world: &World,
    mode: Mode,
    mesh: &str,
    backend: &CaBackend,
    own_secrets: impl Fn(&CaBackend) -> Vec<String>,
) -> CaStatus {
    let rotation = Rotation::of(world, mesh, &backend.name);
    let chain = mesh_ca::chain(world, mesh, backend);
    let mut authorities = vec![summary(backend, true, own_secrets(backend), chain)];
    if let Some(idle) = rotation.as_ref().map(|r| r.idle(&backend.name)) {
        let chain = External::of_mesh(mesh, &idle.backend())
            .and_then(|external| external.certificates(world))
            .unwrap_or_else(|| idle.pem());
        let idle = idle.backend();
        authorities.push(summary(&idle, false, own_secrets(&idle), Ok(chain)));
    }
    CaStatus {
        authorities,
        rotation: rotation.map(|r| progress(world, mode, mesh, &r, &backend.name, &[])),
        deleted: Awaited::default(),
    }
}

/// A proxy that has, or may have, a certificate of the mesh.
struct Holder<'w> {
    proxy: &'w Resource,
    is_online: bool,
    has_certificate: bool,
    has_acknowledged: bool,
}

fn holders<'w>(
    world: &'w World,
    mesh: &'w str,
    receipt: &'w str,
) -> impl Iterator<Item = Holder<'w>> {
    let dataplanes = world.list_in(Kind::Dataplane, mesh).map(move |proxy| {
        let insight = world
            .find(Kind::DataplaneInsight, mesh, proxy.name())
            .and_then(|r| r.view::<DataplaneInsight>());
        let has_acknowledged = insight
            .and_then(|i| i.mtls.as_ref())
            .is_some_and(|m| m.supported_backends.iter().any(|b| **b == *receipt));
        let has_certificate = insight.is_some_and(DataplaneInsight::has_certificate);
        Holder {
            proxy,
            is_online: insight.is_some_and(DataplaneInsight::is_online),
            has_certificate,
            has_acknowledged,
        }
    });
    dataplanes.chain(world.list(Kind::ZoneEgress).map(move |proxy| {
        let insight = world.find(Kind::ZoneEgressInsight, "", proxy.name());
        let mut receipts = insight
            .and_then(|r| r.spec.value()["metadata"][EGRESS_RECEIPTS].as_array())
            .into_iter()
            .flatten();
        Holder {
            proxy,
            is_online: insight
                .and_then(|r| r.view())
                .is_some_and(ZoneProxyInsight::is_online),
            has_certificate: true,
            has_acknowledged: receipts.any(|r| r == receipt),
        }
    }))
}

/// The zones that are not connected to this global.
pub(super) fn absent_zones(world: &World, mode: Mode) -> Vec<&str> {
    world
        .list(Kind::Zone)
        .map(|zone| zone.name())
        .filter(|zone| mode == Mode::Global && !zone_online(world, zone))
        .collect()
}

/// The absent zones, and the proxies with a certificate of the mesh that do not report this
/// receipt. One that is offline may still serve requests.
pub(crate) fn unaware(world: &World, mode: Mode, mesh: &str, receipt: &str) -> Awaited {
    let mut all = Awaited::default();
    absent_zones(world, mode)
        .iter()
        .for_each(|zone| all.add(|| format!("zone {zone}")));
    let proxies = holders(world, mesh, receipt)
        .filter(|holder| holder.has_certificate && !holder.has_acknowledged);
    proxies.for_each(|holder| all.add(|| holder.proxy.display_name().to_owned()));
    all
}

pub(super) fn shown_name(proxy: &Resource, mode: Mode) -> String {
    if mode == Mode::Global {
        format!("{}/{}", proxy.zone(), proxy.display_name())
    } else {
        proxy.name().to_owned()
    }
}

pub(super) fn progress(
    world: &World,
    mode: Mode,
    mesh: &str,
    rotation: &Rotation,
    issuer: &str,
    skip_names: &[String],
) -> RotationProgress {
    let old = rotation.old.name.clone();
    let new = rotation.new.name.clone();
    let receipt = rotation.receipt(issuer);
    let mut progress = RotationProgress {
        switched: new == issuer,
        old,
        new,
        ..RotationProgress::default()
    };
    let away = absent_zones(world, mode);
    for name in away.iter().map(|zone| format!("zone {zone}")) {
        if !is_skipped(skip_names, &name) {
            progress.offline.add(|| name);
        }
    }

    for Holder {
        proxy,
        is_online,
        has_acknowledged,
        ..
    } in holders(world, mesh, &receipt)
    {
        if has_acknowledged {
            progress.acknowledged += 1;
            continue;
        }

        let name = shown_name(proxy, mode);
        if is_skipped(skip_names, &name) {
            continue;
        }
        if is_online && !away.contains(&proxy.zone()) {
            progress.behind.add(|| name);
        } else {
            progress.offline.add(|| name);
        }
    }
    progress
}
