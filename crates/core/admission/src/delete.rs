//! Admits a deletion, by the rows of [`crate::table::DELETION`].

use crate::{
    AdmissionError, Context, Origin, Warning, certificates, revocations, table,
    warnings::{WarningKind, of_frozen_zones, users_of},
};
use ikada_ca::rotation::Rotation;
use ikada_model::{Kind, Mesh, Mode, Resource, Violations, labels};
use ikada_pki::token::KeyScope;
use ikada_world::{Expect, Op, World};
use ikada_zone_state::{global_nodes, zone_online};

/// A deletion that is allowed.
pub struct Deletion {
    /// The deletion of the resource, and then of what cannot stay without it, such as a zone's
    /// tokens. The store itself deletes what the resource owns.
    pub ops: Vec<Op>,
    /// What the caller should know.
    pub warnings: Vec<Warning>,
}

/// Decides whether a stored resource may be deleted.
///
/// # Errors
/// It belongs to another control plane, or it is in use.
pub fn admit_deletion(
    cx: Context<'_>,
    origin: Origin,
    r: &Resource,
) -> Result<Deletion, AdmissionError> {
    for (_, rule) in table::DELETION
        .iter()
        .filter(|(exempt, _)| !origin.is_in(*exempt))
    {
        let mut violations = Violations::new();
        rule(&cx, r, &mut violations);
        if !violations.is_empty() {
            return Err(AdmissionError::Invalid(violations.into_vec()));
        }
    }
    let mut ops = vec![Op::Delete {
        key: r.key.clone(),
        expect: Expect::Version(r.version),
    }];
    if r.kind() == Kind::Mesh {
        ops.extend(strays(cx.world, r.name()));
    }
    if r.kind() == Kind::Zone && cx.settings.mode == Mode::Global {
        let ids = global_nodes::token_ids(cx.world, r.name());
        ops.extend(revocations::revoke(cx.world, &KeyScope::Zone, &ids));
    }
    let mut warnings = of_frozen_zones(cx, r.kind());
    warnings.extend(WarningKind::Certificate.about(
        r.mesh(),
        users_of(r.kind()),
        certificates::of_deletion(cx.world, r),
    ));
    warnings.extend(WarningKind::SecretInUse.about(
        r.mesh(),
        &crate::opa::KINDS,
        crate::opa::of_deletion(cx.world, r),
    ));
    warnings.extend(WarningKind::ReturningZone.of(of_returning_zone(cx, r)));
    Ok(Deletion { ops, warnings })
}

/// Says whether a deleted zone can come back, if it has ever connected.
fn of_returning_zone(cx: Context<'_>, r: &Resource) -> Option<String> {
    if cx.settings.mode != Mode::Global || r.kind() != Kind::Zone {
        return None;
    }

    let zone = r.name();
    let insight = cx.world.find(Kind::ZoneInsight, "", zone)?;
    let last = insight.spec.value()["subscriptions"].as_array()?.last()?;
    let comes_back = format!(
        "zone {zone:?} registers again, enabled and trusted, when one of its nodes connects. \
         Unless it has left or is uninstalled,"
    );

    Some(if last["authTokenProvided"] != true {
        format!(
            "{comes_back} require a token from it: set multizone.global.kds.auth.type to \
             zoneToken, and remove the zone from exemptZones"
        )
    } else if global_nodes::token_ids(cx.world, zone).is_empty() {
        format!("{comes_back} revoke its token with `ikadactl token revoke ID --kind zone`")
    } else {
        format!(
            "this revokes the tokens that zone {zone:?} has used. To let a zone of that name \
             connect again, run `ikadactl enroll --zone {zone}`"
        )
    })
}

pub(crate) fn origin_label(cx: &Context<'_>, r: &Resource, out: &mut Violations) {
    labels::validate_delete(&cx.settings.label_rules(), r.kind(), &r.labels, out);
}

/// Whether the resource is of this kind, and `store.unsafeDelete` has not turned its protection
/// off.
fn is_protected(cx: &Context<'_>, r: &Resource, kind: Kind) -> bool {
    r.kind() == kind && !cx.settings.unsafe_delete
}

pub(crate) fn mesh_has_no_dataplanes(cx: &Context<'_>, r: &Resource, out: &mut Violations) {
    if is_protected(cx, r, Kind::Mesh)
        && cx.world.list_in(Kind::Dataplane, r.name()).next().is_some()
    {
        out.add(
            "mesh",
            "unable to delete mesh, there are still some dataplanes attached",
        );
    }
}

pub(crate) fn zone_is_offline(cx: &Context<'_>, r: &Resource, out: &mut Violations) {
    if is_protected(cx, r, Kind::Zone) && zone_online(cx.world, r.name()) {
        out.add(
            "zone",
            "unable to delete Zone, Zone CP is still connected, please shut it down first",
        );
    }
}

pub(crate) fn secret_is_unused(cx: &Context<'_>, r: &Resource, out: &mut Violations) {
    if !is_protected(cx, r, Kind::Secret) {
        return;
    }
    if is_of_rotation(cx.world, r) {
        out.add(
            "name",
            "the secret is part of a rotation of the mesh's CA: end that with `ikadactl ca \
             finish` or `abort`",
        );
    } else if let Some(backend) = secret_user(cx.world, r) {
        let s = r.name();
        let m = r.mesh();
        let reason = format!(
            "The secret {s:?} that you are trying to remove is currently in use in Mesh {m:?} in \
             mTLS backend {backend:?}. Please remove the reference from the {backend:?} backend \
             before removing the secret."
        );
        out.add("name", reason);
    }
}

/// A zone's own resource that has outlived its mesh names itself as its owner, because a write
/// cannot remove an owner.
pub(crate) fn has_no_owner(r: &Resource) -> bool {
    r.owner.as_ref().is_none_or(|owner| *owner == r.key)
}

/// Deletions of what lies in a mesh and has no owner (it came from a bundle): nobody could reach it
/// without its mesh.
fn strays(world: &World, mesh: &str) -> Vec<Op> {
    Kind::all()
        .filter(|k| k.is_mesh_scoped())
        .flat_map(|k| world.list_in(k, mesh))
        .filter(|r| has_no_owner(r))
        .map(|r| Op::Delete {
            key: r.key.clone(),
            expect: Expect::Any,
        })
        .collect()
}

/// Name of the mTLS backend that uses a secret.
fn secret_user(world: &World, secret: &Resource) -> Option<String> {
    let mesh = world.mesh(secret.mesh())?.view::<Mesh>()?;
    mesh.mtls
        .iter()
        .flat_map(|m| &m.backends)
        .find(|b| b.secrets(secret.mesh()).iter().any(|s| s == secret.name()))
        .map(|b| b.name.clone())
}

/// It is the record of a rotation that is under way, or holds the CA that does not issue.
fn is_of_rotation(world: &World, secret: &Resource) -> bool {
    let mesh = secret.mesh();
    let Some(issuer) = world
        .mesh(mesh)
        .and_then(|m| m.view::<Mesh>()?.enabled_backend())
    else {
        return false;
    };
    let holds = |rotation: Rotation| {
        rotation
            .idle(&issuer.name)
            .backend()
            .secrets(mesh)
            .iter()
            .any(|s| s == secret.name())
    };
    Rotation::of(world, mesh, &issuer.name)
        .is_some_and(|rotation| secret.key == Rotation::key(mesh) || holds(rotation))
}
