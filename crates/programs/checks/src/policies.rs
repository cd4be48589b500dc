//! Policies, and parts of resources, that have no effect.

use ikada_admission::{StoredWarnings, WarningKind};
use ikada_api_types::{
    cause::Cause,
    check::{Finding, Severity::Warning},
};
use ikada_model::{Dataplane, Kind, Mode, Resource, kinds, labels, mesh::installed};
use ikada_policy::{effect::Idle, no_effect};
use ikada_world::World;
use ikada_zone_state::kuma;
use std::{
    collections::HashSet,
    sync::LazyLock,
    time::{Duration, Instant},
};

/// After this time a check reports only the findings that are known. The next one continues.
const TIME_LIMIT: Duration = Duration::from_secs(10);
/// The start of the finding about a policy that does nothing at all.
pub(super) const WHOLLY_IDLE: &str = "it has no effect";

fn why_idle(kind: &WarningKind) -> Option<(String, &'static str)> {
    let WarningKind::Idle(idle) = kind else {
        return None;
    };
    Some(match idle {
        Idle::SelectsNobody => (
            "its targetRef selects no proxy".to_owned(),
            "Compare its targetRef with `ikadactl get dataplanes`, or delete it.",
        ),
        Idle::NoDestination => (
            "its `to` items name no known service, port or route".to_owned(),
            "Correct its `to` items, or delete it.",
        ),
        Idle::NoMtls => (
            "its mesh has neither mtls nor a working MeshIdentity".to_owned(),
            "Enable mTLS. Until then the policy protects nothing.",
        ),
        Idle::Overridden(by) => (
            format!(
                "it is overridden by {}",
                by.iter().take(5).cloned().collect::<Vec<_>>().join(", ")
            ),
            "Delete it, or narrow its targetRef.",
        ),
    })
}

/// Whether somebody wrote the resource for this control plane. A policy of the global may be meant
/// for other zones.
pub(super) fn is_intended(resource: &Resource, mode: Mode) -> bool {
    let is_synced = resource.label(labels::ORIGIN)
        == Some(if mode == Mode::Global {
            "zone"
        } else {
            "global"
        });
    !is_synced && resource.label(labels::EFFECT) != Some("shadow") && !is_default(resource)
}

/// Whether a policy has the kind and the name of one that is created with its mesh.
fn is_default(resource: &Resource) -> bool {
    /// Each name ends with that of the mesh.
    static STEMS: LazyLock<Vec<(Kind, String)>> = LazyLock::new(|| {
        let all = ikada_admission::default_policies("", &labels::Labels::new(), true);
        all.into_iter()
            .map(|(kind, name, _)| (kind, name))
            .collect()
    });
    let stem = resource.display_name().strip_suffix(resource.mesh());
    STEMS
        .iter()
        .any(|(kind, name)| *kind == resource.kind() && stem == Some(name.as_str()))
}

/// Whether this is the installed permission, in a mesh that has no proxy yet.
fn awaits_first_proxy(world: &World, resource: &Resource) -> bool {
    resource.kind() == Kind::MeshTrafficPermission
        && !world.has_any(Kind::Dataplane, resource.mesh())
        && resource.spec.parsed() == installed::permission_spec()
}

/// What the instances of a workload have in common: everything but their names and addresses.
fn workload(resource: &Resource) -> Option<(&str, &str, String)> {
    let address = format!(
        "\"address\":\"{}\"",
        resource.view::<Dataplane>()?.networking.address
    );
    Some((
        resource.mesh(),
        resource.zone(),
        resource.spec.text().replace(&address, ""),
    ))
}

/// The denials that zones which run Kuma may ignore. Those of such a zone count too, because it has
/// no check of its own.
fn unenforced_denials(world: &World, mode: Mode) -> Vec<Finding> {
    let permissions = world
        .list(Kind::MeshTrafficPermission)
        .filter(|permission| {
            mode == Mode::Global && permission.label(labels::EFFECT) != Some("shadow")
        });
    let fix = "Move those zones to Ikada, or remove the client from the permissions that allow it.";
    permissions
        .filter_map(|permission| {
            let message = kuma::unenforced(world, permission)?;
            Some(Cause::ProtectionGap.finding(Warning, &permission.key, message, fix))
        })
        .collect()
}

pub(super) fn findings(world: &World, mode: Mode) -> Vec<Finding> {
    let mut all = unenforced_denials(world, mode);
    let mut faultless = HashSet::new();
    let stored = StoredWarnings::new(world, mode);
    let mut unchecked = 0_usize;
    let start = Instant::now();
    let checked = Kind::all().filter(|kind| {
        kind.descriptor().policy.is_some()
            || no_effect::is_checked(*kind)
            || kinds::spec_of(*kind).inert.is_some()
    });
    for resource in checked
        .flat_map(|kind| world.list(kind))
        .filter(|resource| is_intended(resource, mode) && !awaits_first_proxy(world, resource))
    {
        ikada_policy::deadline::check();
        let workload = workload(resource);
        if workload
            .as_ref()
            .is_some_and(|workload| faultless.contains(workload))
        {
            continue;
        }
        let Some(warnings) = stored.of(resource, || start.elapsed() < TIME_LIMIT) else {
            unchecked += 1;
            continue;
        };
        faultless.extend(workload.filter(|_| warnings.is_empty()));
        let unproven = warnings
            .iter()
            .filter(|warning| warning.kind == WarningKind::UnprovenTags);
        all.extend(unproven.map(|warning| {
            Cause::PermissionAnyNamespace.finding(
                Warning,
                &resource.key,
                warning.message.clone(),
                "Name the clients' namespace, or allow their SPIFFE IDs in `rules`.",
            )
        }));
        let oversized = warnings
            .iter()
            .filter(|warning| warning.kind == WarningKind::OverShare);
        all.extend(oversized.map(|warning| {
            let fix = "Remove rules or ports, or choose a port with sectionName.";
            Cause::ShareExceeded.finding(Warning, &resource.key, warning.message.clone(), fix)
        }));
        let mut add = |message: String, fix: &str| {
            all.push(Cause::PolicyNoEffect.finding(Warning, &resource.key, message, fix))
        };
        if let Some(why) = kinds::spec_of(resource.kind()).inert {
            add(
                why.to_owned(),
                "Delete it, or replace it with a supported kind.",
            );
        } else if let Some((why, fix)) = warnings.iter().find_map(|warning| why_idle(&warning.kind))
        {
            add(format!("{WHOLLY_IDLE}: {why}"), fix);
        } else if !resource.is_derived_from_kubernetes() {
            // Nobody can edit what is derived from a Service, and its health has its own finding.
            let parts = warnings
                .into_iter()
                .filter(|warning| warning.kind == WarningKind::NoEffect);
            parts.for_each(|warning| add(warning.message, "Correct that part, or remove it."));
        }
    }

    if unchecked > 0 {
        let message = format!(
            "the search for policies without effect stopped after {} s, with {unchecked} resources \
             left",
            TIME_LIMIT.as_secs()
        );
        let fix = "Run the check again. It continues where it stopped.";
        all.insert(
            0,
            Cause::PoliciesUnknown.finding(Warning, "cluster", message, fix),
        );
    }
    all
}
