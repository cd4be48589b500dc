//! The order in which a batch is written if it exceeds one write.
//!
//! Proxies see the world between two parts, and keep it if a later part fails. No such world may
//! allow a call that the worlds before and after the batch both deny. So all changes of access are
//! one write. If they exceed that too, they take three stages:
//!
//! 1. Those that can only narrow access. Each world then allows less than the old one.
//! 2. The switch, which is one write. It has all changes that may do both.
//! 3. Those that can only widen access. Each world then allows less than the new one.

#[cfg(test)]
mod tests;

use super::parts::{OpGroup, PART_BYTES};
use ikada_model::{JsonExt, Key, Kind, Resource};
use ikada_policy::{PolicySpec, permission::denies};
use ikada_world::World;
use std::collections::{BTreeSet, HashMap};

/// When a resource is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WriteStage {
    /// They have no effect until a Mesh or a policy names them, and it needs them at once.
    NewSecrets,
    Narrowing,
    /// The only stage that is never split.
    Switch,
    /// The edits that would be the switch, if none of them depends on another.
    IndependentEdits,
    /// They need their Mesh, and it issues no certificate without them.
    SecretsOfNewMeshes,
    Widening,
    /// Whatever does not decide access.
    Others,
    /// They find their policies in place, and their services are not generated.
    NewServers,
    Deletions,
}

/// How a resource decides access.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum AccessEffect {
    /// A permission that allows calls, and displaces no other.
    Allows,
    /// A permission that denies calls, and displaces no other.
    Denies,
    /// A proxy or an external service. Its labels decide which permissions it gets.
    Server,
    /// It may hold a CA, a Rego module or revocations.
    Secret,
    /// It may allow some calls and deny others.
    Both,
}

/// A label that the control plane does not interpret leaves the meaning of a policy as it is.
fn has_same_meaning(before: &Resource, after: &Resource) -> bool {
    let mut names = before.labels.keys().chain(after.labels.keys());
    before.spec == after.spec
        && names.all(|name| {
            let is_interpreted = name.contains("kuma.io/") || name.contains("ikada.io/");
            !is_interpreted || before.label(name) == after.label(name)
        })
}

fn is_server(kind: Kind) -> bool {
    use Kind::{ExternalService, MeshExternalService, MeshGateway};
    kind.descriptor().is_proxy()
        || matches!(kind, ExternalService | MeshExternalService | MeshGateway)
}

fn is_secret(kind: Kind) -> bool {
    matches!(kind, Kind::Secret | Kind::GlobalSecret)
}

/// A patch can change any filter.
fn decides_access(kind: Kind) -> bool {
    kind.is_security_policy()
        || kind.guards_inbounds()
        || is_server(kind)
        || is_secret(kind)
        || matches!(
            kind,
            Kind::Mesh | Kind::MeshProxyPatch | Kind::ProxyTemplate
        )
}

fn effect_of_permission(permission: &Resource) -> AccessEffect {
    let Some(spec) = permission.view::<PolicySpec>() else {
        return AccessEffect::Both;
    };

    let mut effects = BTreeSet::new();
    for item in &spec.from {
        effects.insert(if denies(&item.conf) {
            AccessEffect::Denies
        } else {
            AccessEffect::Allows
        });
    }
    for conf in spec.rules.iter().map(|rule| rule.default.tree()) {
        for (field, value) in conf.as_object().into_iter().flatten() {
            effects.extend(match field.as_str() {
                _ if value.is_array() && value.items().is_empty() => None,
                "allow" | "allowWithShadowDeny" => Some(AccessEffect::Allows),
                "deny" => Some(AccessEffect::Denies),
                _ => Some(AccessEffect::Both),
            });
        }
    }
    only_one(effects).unwrap_or(AccessEffect::Both)
}

fn only_one(mut effects: BTreeSet<AccessEffect>) -> Option<AccessEffect> {
    effects.pop_first().filter(|_| effects.is_empty())
}

/// Whether permissions of a mesh can displace each other. `rules` displace `from` on their
/// inbound, both displace TrafficPermissions, and one of those displaces a less specific one.
fn has_rival_permissions(worlds: [&World; 2], mesh: &str) -> bool {
    let of_kind = |kind: Kind| {
        worlds
            .into_iter()
            .flat_map(move |it| it.list_in(kind, mesh))
    };
    let specs = || of_kind(Kind::MeshTrafficPermission).filter_map(|it| it.view::<PolicySpec>());

    of_kind(Kind::TrafficPermission).next().is_some()
        || (specs().any(|it| !it.from.is_empty()) && specs().any(|it| !it.rules.is_empty()))
}

/// Places each change of a batch by itself.
struct ChangeClassifier<'a> {
    before: &'a World,
    after: &'a World,
    /// [`has_rival_permissions`], by mesh.
    has_rivals: HashMap<&'a str, bool>,
}

impl<'a> ChangeClassifier<'a> {
    fn effect(&mut self, key: &'a Key) -> AccessEffect {
        let worlds = [self.before, self.after];
        match key.kind {
            kind if is_server(kind) => return AccessEffect::Server,
            kind if is_secret(kind) => return AccessEffect::Secret,
            Kind::MeshTrafficPermission => {}
            _ => return AccessEffect::Both,
        }

        let has_rivals = self.has_rivals.entry(&key.mesh);
        if *has_rivals.or_insert_with(|| has_rival_permissions(worlds, &key.mesh)) {
            return AccessEffect::Both;
        }

        let versions = worlds.into_iter().filter_map(|world| world.get(key));
        let effects = versions.map(|version| effect_of_permission(version));
        only_one(effects.collect()).unwrap_or(AccessEffect::Both)
    }

    /// A stored route of a gateway must not stay while a new permission lets its calls through.
    fn may_expose_backend(&self, key: &Key) -> bool {
        use Kind::{MeshGateway, MeshGatewayRoute, MeshHTTPRoute, MeshTCPRoute};

        let has_gateway = |world: &World| world.list_in(MeshGateway, &key.mesh).next().is_some();
        matches!(key.kind, MeshHTTPRoute | MeshTCPRoute | MeshGatewayRoute)
            && self.before.get(key).is_some()
            && (has_gateway(self.before) || has_gateway(self.after))
    }

    /// The effect is that of a change of access.
    fn classify(&mut self, group: &OpGroup<'a>) -> (WriteStage, Option<AccessEffect>) {
        use AccessEffect::{Allows, Both, Denies, Secret, Server};

        let key = group.key;
        let before = self.before.get(key);
        let after = self.after.get(key);
        let is_relabelled = |(before, after): (&Resource, &Resource)| {
            !is_server(key.kind) && !group.has_companions() && has_same_meaning(before, after)
        };
        let versions = before.zip(after).map(|(old, new)| (&**old, &**new));
        let is_about_access = decides_access(key.kind) || self.may_expose_backend(key);
        if !is_about_access || versions.is_some_and(is_relabelled) {
            let stage = after.map_or(WriteStage::Deletions, |_| WriteStage::Others);
            return (stage, None);
        }
        // What it replaces, such as the default permission of a new mesh, must never apply.
        if group.replaces_companion {
            return (WriteStage::Switch, Some(Both));
        }

        let effect = self.effect(key);
        let is_in_new_mesh = key.kind.is_mesh_scoped() && self.before.mesh(&key.mesh).is_none();
        let stage = match (effect, before, after) {
            // Admission has found that nothing needs them any more.
            (Secret, _, None) => return (WriteStage::Deletions, None),
            (_, _, None) if key.kind == Kind::Mesh => return (WriteStage::Deletions, None),
            (Secret, None, _) if is_in_new_mesh => return (WriteStage::SecretsOfNewMeshes, None),
            (Secret, None, _) => return (WriteStage::NewSecrets, None),
            (Server, None, _) => WriteStage::NewServers,
            (Allows | Server, _, None) => WriteStage::Narrowing,
            (Denies, None, _) if !is_in_new_mesh => WriteStage::Narrowing,
            (Allows, None, _) | (Denies, _, None) => WriteStage::Widening,
            _ => WriteStage::Switch,
        };
        (stage, Some(effect))
    }
}

/// The stage of each group of a batch that leads from one world to the other.
pub(super) fn stages<'a>(
    [before, after]: [&'a World; 2],
    groups: &[OpGroup<'a>],
) -> Vec<WriteStage> {
    use WriteStage::{Deletions, IndependentEdits, Narrowing, Switch, Widening};

    let mut classifier = ChangeClassifier {
        before,
        after,
        has_rivals: HashMap::new(),
    };
    let mut stages = Vec::new();
    let mut effects = BTreeSet::new();
    let mut effects_in_switch = BTreeSet::new();
    let mut access_bytes = 0;
    for group in groups {
        let (stage, effect) = classifier.classify(group);
        stages.push(stage);
        effects.extend(effect);
        effects_in_switch.extend(effect.filter(|_| stage == Switch));
        if matches!(stage, Narrowing | Switch | Widening) {
            access_bytes += group.bytes;
        }
    }

    // One allow is enough for a call, so a mixture of old and new ones allows nothing further. Old
    // and new proxies meet even after one write, because each gets its certificate by itself.
    // Denials and Secrets are different, because one may take over from another.
    let are_independent = |effects| {
        use AccessEffect::{Allows, Server};
        matches!(only_one(effects), Some(Allows | Server))
    };
    let may_narrow_last = are_independent(effects);
    let may_split_switch = are_independent(effects_in_switch);

    for stage in &mut stages {
        *stage = match *stage {
            // The replacements are there by then, so no call fails.
            Narrowing if may_narrow_last => Deletions,
            Narrowing | Switch | Widening if access_bytes <= PART_BYTES => Switch,
            Switch if may_split_switch => IndependentEdits,
            other => other,
        };
    }
    stages
}
