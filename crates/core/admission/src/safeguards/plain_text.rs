//! Finds a write after which proxies accept plain text, although nobody has asked for that.
//!
//! The deliberate way to turn mTLS off leads through a permissive mode, in which servers already
//! accept the clients that have switched. No denial may be left, because none would be enforced.

use super::{
    Harm,
    issuers::{Certificate, CertificateChange, Certificates, MeshChange},
    permissions::Permission,
};
use crate::defaults::is_unused_mesh;
use ikada_model::{
    Kind, Mesh, Resource,
    kinds::mesh_tls::{Conf, Mode},
    mesh::{MeshBehaviour, TlsMode},
};
use ikada_policy::{
    Proxy, identity::has_identities, inbound::inbound_rules, index::candidate_policies, selection,
    spec::is_shadow,
};
use ikada_world::World;
use serde::Deserialize;
use std::sync::Arc;

const DROPS_MTLS: &str = "this would turn off mTLS, and with it all permissions. Keep the stored \
                          `mtls` in the Mesh. To turn it off on purpose, first set its backend to \
                          `mode: PERMISSIVE` and remove all denials. Then remove only \
                          `enabledBackend`";
const OMITS_MTLS: &str = "this would turn off mTLS for the proxies that start later. Keep the stored \
                          `mtls` in the Mesh, or turn it off on purpose with `mtls: {}`";
const DROPS_IDENTITIES: &str = "this would turn off the MeshIdentities, and with them mTLS and \
                                all permissions. Keep the mode Exclusive, or first delete the \
                                identities";
const DROPS_IDENTITY: &str = "proxies would lose their certificates, and with them mTLS and all \
                              permissions. First enable `mtls` in the Mesh, or give them another \
                              identity. To turn mTLS off on purpose, first select them with a \
                              MeshTLS that has `mode: Permissive`, and remove their denials";
const BECOMES_PERMISSIVE: &str = "proxies would lose their identity and accept plain text, to \
                                  which no permission applies, because the Mesh's `mtls` is \
                                  PERMISSIVE. First make it STRICT, or select them with a MeshTLS \
                                  that sets their `mode`";

fn is_permissive(mesh: &Mesh) -> bool {
    let backend = mesh.enabled_backend();
    backend.is_some_and(|it| it.mode == TlsMode::Permissive)
}

fn names_denial(denial: &Permission<'_>) -> String {
    let name = denial.policy.name();
    format!("MeshTrafficPermission {name:?} has a denial")
}

/// The policies of a kind that select a proxy.
fn selecting<'w>(world: &'w World, kind: Kind, proxy: &Proxy<'_>) -> Vec<&'w Arc<Resource>> {
    let mut all = candidate_policies(world, kind, proxy);
    all.retain(|it| !is_shadow(it) && !selection(world, proxy.resource, it).is_empty());
    all
}

/// The mode that MeshTLS policies give a proxy.
fn chosen_mode(world: &World, proxy: &Proxy<'_>) -> Option<Mode> {
    let rules = inbound_rules(selecting(world, Kind::MeshTLS, proxy));
    let mut strongest_first = rules.iter().rev();
    strongest_first.find_map(|rule| Conf::deserialize(&*rule.conf.tree()).ok()?.mode)
}

fn loses_mesh_ca<T>(certificate: &CertificateChange<T>) -> bool {
    certificate.before == Certificate::OfMesh
        && matches!(certificate.after, Certificate::None | Certificate::Withheld)
}

fn loses_identity<T>(certificate: &CertificateChange<T>) -> bool {
    certificate.before.is_of_identity() && certificate.after == Certificate::None
}

/// No call can fail yet, so the Mesh only has to say that it wants no mTLS. Nobody has asked for
/// that of the installed mesh, which a user's first Mesh or a joining zone's replaces.
fn of_empty_mesh(change: &MeshChange<'_>, certificates: &Certificates<'_>) -> Option<Harm> {
    let stored = change.before.resource;
    let is_omitted = !change.has_proxies()
        && change.after.mesh.mtls.is_none()
        && certificates.absent.iter().any(loses_mesh_ca)
        && MeshBehaviour::of(&stored.labels).is_ikada()
        && !is_unused_mesh(change.before.world, stored);
    is_omitted.then(|| Harm::new(&stored.key, "mtls", OMITS_MTLS))
}

/// The harm of a Mesh that lacks a field.
fn of_mesh(change: &MeshChange<'_>, certificates: &Certificates<'_>) -> Option<Harm> {
    let mesh = change.after.mesh;
    let key = &change.after.resource.key;
    let permissions = Permission::all(change.after.world, change.name());
    // Without proxies, only a stored permission shows that somebody relies on mTLS.
    let is_relied_on = |permission: &Permission<'_>| {
        !permission.allows_everyone() && change.before.world.get(&permission.policy.key).is_some()
    };
    let is_awaited = !change.has_proxies() && permissions.iter().any(is_relied_on);
    let mut proxies = certificates.proxies.iter();
    let mut absent = certificates.absent.iter().filter(|_| is_awaited);

    if !has_identities(mesh)
        && (proxies.clone().any(loses_identity) || absent.clone().any(loses_identity))
    {
        return Some(Harm::new(key, "meshServices.mode", DROPS_IDENTITIES));
    }
    if !proxies.any(loses_mesh_ca) && !absent.any(loses_mesh_ca) {
        return of_empty_mesh(change, certificates);
    }

    let denial = permissions.iter().find(|it| it.denies());
    let keeps_backend = mesh.mtls.as_ref().is_some_and(|it| !it.backends.is_empty());
    let is_deliberate = is_permissive(change.before.mesh) && keeps_backend && denial.is_none();
    let harm = Harm::new(key, "mtls", DROPS_MTLS).with_example(denial.map(names_denial));
    (!is_deliberate).then_some(harm)
}

/// The harm to a proxy whose identity no longer selects it.
fn of_proxy(
    change: &MeshChange<'_>,
    certificates: &Certificates<'_>,
    certificate: &CertificateChange<&Resource>,
) -> Option<Harm> {
    let world = change.after.world;
    let becomes_permissive = certificate.before.is_of_identity()
        && certificate.after == Certificate::OfMesh
        && is_permissive(change.after.mesh);
    if !becomes_permissive && !loses_identity(certificate) {
        return None;
    }
    let proxy = Proxy::new(world, certificate.holder)
        .filter(|proxy| !proxy.dataplane.networking.inbound.is_empty())?;

    let mode = chosen_mode(world, &proxy);
    let names_proxy = || format!("Dataplane {:?} is one of them", proxy.resource.name());
    let (reason, example) = if becomes_permissive {
        (BECOMES_PERMISSIVE, mode.is_none().then(names_proxy)?)
    } else if mode == Some(Mode::Permissive) {
        let policies = selecting(world, Kind::MeshTrafficPermission, &proxy).into_iter();
        let denial = policies
            .filter_map(Permission::new)
            .find(Permission::denies);
        (DROPS_IDENTITY, names_denial(&denial?))
    } else {
        (DROPS_IDENTITY, names_proxy())
    };
    Some(Harm::new(&certificates.cause, "spec", reason).with_example(Some(example)))
}

pub(super) fn find_harm(change: &MeshChange<'_>, certificates: &Certificates<'_>) -> Option<Harm> {
    let mut proxies = certificates.proxies.iter();
    of_mesh(change, certificates)
        .or_else(|| proxies.find_map(|proxy| of_proxy(change, certificates, proxy)))
}
