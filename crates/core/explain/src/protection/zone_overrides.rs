//! Finds the policies of a zone that let in what the resources of its global alone would stop.
//!
//! The generated listeners show that a call gets in. The order of the policies shows which one
//! decides, and which one would decide without those of the zone.

use super::{
    certificates::issuer,
    chains::verdict,
    flaw::{Flaw, Outcome},
    inspection::{Applied, Inspection, Port, for_all_traffic},
    intent::{Who, networks, read},
    permissions::typical_names,
    survey::Survey,
};
use ikada_api_types::explain::Verdict;
use ikada_model::{
    Key, Kind, Resource, Tags,
    kinds::mesh_tls::{Conf, Mode},
    labels::ORIGIN,
    mesh::TlsMode,
};
use ikada_policy::{PolicySpec, permission::denies, spec::tags_of};

/// The most kinds of clients that are tried on one port.
const MAX_CLIENTS: usize = 256;

/// The keys that the two resources have in the zone.
struct WeakenedPair {
    policy: Key,
    weakened: Key,
}

/// An item of `from` in a MeshTrafficPermission.
struct PermissionItem<'a> {
    policy: &'a Resource,
    tags: Tags,
    who: Who,
    denies: bool,
}

/// The resource must have the labels that it has in the zone.
fn is_of_global(resource: &Resource) -> bool {
    resource.label(ORIGIN) == Some("global")
}

/// Whether a policy can let plain text in.
pub(super) fn may_admit_plain_text(policy: &Resource) -> bool {
    policy.kind() == Kind::MeshTLS || admits_addresses(policy)
}

fn admits_addresses(policy: &Resource) -> bool {
    policy.kind() == Kind::MeshTrafficPermission && !networks(policy, "allow").is_empty()
}

/// Whether a zone of a global has a policy of its own among these that may let plain text in.
pub(super) fn may_open_plain_text(survey: &Survey<'_>, applied: &[Applied<'_>]) -> bool {
    let policies = applied.iter().map(|it| it.policy);
    let mut own = policies.filter(|it| !is_of_global(it));
    survey.has_global() && own.any(may_admit_plain_text)
}

/// What the zone's policies weaken on one proxy, by their stored keys.
pub(super) fn find(inspection: &Inspection<'_, '_>) -> Vec<(Key, Outcome)> {
    if !inspection.survey.has_global() {
        return Vec::new();
    }

    let mut pairs = Vec::new();
    for port in inspection.ports.values().filter(|it| it.inbound.is_some()) {
        pairs.extend(of_tls(inspection, port));
        pairs.extend(of_addresses(inspection, port));
        pairs.extend(of_permissions(inspection, port));
    }

    let stored = |key: &Key| inspection.site.zone.stored_key(key).clone();
    pairs
        .iter()
        .map(|it| (stored(&it.policy), Outcome::Weakens(stored(&it.weakened))))
        .collect()
}

fn of_tls(inspection: &Inspection<'_, '_>, port: &Port<'_>) -> Option<WeakenedPair> {
    if port.why_open() != Some(Flaw::AcceptsPlainText) {
        return None;
    }

    let (policy, mode) = *modes(inspection, port).first()?;
    if is_of_global(policy) || mode != Mode::Permissive {
        return None;
    }
    Some(WeakenedPair {
        policy: policy.key.clone(),
        weakened: strict_by_global(inspection, port)?,
    })
}

fn of_addresses(inspection: &Inspection<'_, '_>, port: &Port<'_>) -> Vec<WeakenedPair> {
    let mut policies = inspection.on_port(Kind::MeshTrafficPermission, port);
    policies.retain(|it| !is_of_global(it) && admits_addresses(it));
    if policies.is_empty() || port.chains.iter().all(|chain| chain.has_mtls()) {
        return Vec::new();
    }
    let Some(weakened) = strict_by_global(inspection, port) else {
        return Vec::new();
    };

    let pair = |policy: &Resource| WeakenedPair {
        policy: policy.key.clone(),
        weakened: weakened.clone(),
    };
    policies.into_iter().map(pair).collect()
}

/// The MeshTLS policies that set the mode of a port, the strongest first.
fn modes<'i>(inspection: &'i Inspection<'_, '_>, port: &Port<'_>) -> Vec<(&'i Resource, Mode)> {
    let mut all = Vec::new();
    for policy in inspection.on_port(Kind::MeshTLS, port).into_iter().rev() {
        let confs = for_all_traffic(policy, port);
        let mode = confs.iter().rev().find_map(|it| read::<Conf>(it).mode);
        all.extend(mode.map(|mode| (policy, mode)));
    }
    all
}

/// The resource of the global that would make a port strict without the zone's policies.
fn strict_by_global(inspection: &Inspection<'_, '_>, port: &Port<'_>) -> Option<Key> {
    let mut all = modes(inspection, port).into_iter();
    match all.find(|(policy, _)| is_of_global(policy)) {
        Some((policy, Mode::Strict)) => Some(policy.key.clone()),
        Some(_) => None,
        None => strict_issuer_of_global(inspection),
    }
}

fn strict_issuer_of_global(inspection: &Inspection<'_, '_>) -> Option<Key> {
    let (key, mode) = issuer(inspection)?;
    let resource = inspection.site.zone.world.get(&key)?;
    (mode == TlsMode::Strict && is_of_global(resource)).then_some(key)
}

/// A denial in `rules` always wins, so only those in `from` can be weakened.
fn of_permissions(inspection: &Inspection<'_, '_>, port: &Port<'_>) -> Vec<WeakenedPair> {
    let policies = inspection.on_port(Kind::MeshTrafficPermission, port);
    if policies.iter().all(|it| is_of_global(it)) || port.why_open() == Some(Flaw::NoCertificate) {
        return Vec::new();
    }

    let items = Vec::from_iter(policies.into_iter().flat_map(permission_items));
    let denials = Vec::from_iter(
        items
            .iter()
            .filter(|it| it.denies && is_of_global(it.policy)),
    );
    let clients = items
        .iter()
        .filter(|it| !it.denies && !is_of_global(it.policy))
        .take_while(|_| inspection.survey.has_time())
        .flat_map(|allow| {
            let denials = denials.iter();
            denials.filter_map(move |denial| common_clients(&allow.tags, &denial.tags))
        });

    let mesh = inspection.survey.name();
    clients
        .take(MAX_CLIENTS)
        .map(|tags| typical_names(mesh, &Who::of_tags(mesh, &tags), true))
        .filter_map(|names| of_client(&items, port, &names))
        .collect()
}

fn permission_items(policy: &Resource) -> Vec<PermissionItem<'_>> {
    let spec = policy.view::<PolicySpec>();
    let items = spec.into_iter().flat_map(|spec| &spec.from);
    items
        .filter_map(|item| {
            let tags = tags_of(&item.target_ref)?;
            Some(PermissionItem {
                policy,
                who: Who::of_tags(policy.mesh(), &tags),
                tags,
                denies: denies(&item.conf),
            })
        })
        .collect()
}

/// The tags of the clients that two items both match, if there can be any.
fn common_clients(first: &Tags, second: &Tags) -> Option<Tags> {
    let is_compatible = second
        .iter()
        .all(|(name, value)| first.get(name).is_none_or(|other| other == value));
    is_compatible.then(|| first.clone().into_iter().chain(second.clone()).collect())
}

/// The last item that matches a client decides about it.
fn of_client(
    items: &[PermissionItem<'_>],
    port: &Port<'_>,
    names: &[String],
) -> Option<WeakenedPair> {
    let mut matching = items.iter().rev().filter(|it| it.who.includes(names));
    let deciding = matching.next()?;
    let of_global = matching.find(|it| is_of_global(it.policy))?;
    if deciding.denies || is_of_global(deciding.policy) || !of_global.denies {
        return None;
    }

    let mut chains = port.chains.iter().filter(|chain| chain.has_mtls());
    let gets_in = chains.any(|chain| verdict(chain, names) != Verdict::Denied);
    gets_in.then(|| WeakenedPair {
        policy: deciding.policy.key.clone(),
        weakened: of_global.policy.key.clone(),
    })
}
