//! Detects the OPA policies that an upgrade affects, including their modules in Secrets.

use super::{
    AffectedItem,
    UpgradeImpact::{Broken, Changed, Unknown},
    rego_text::{ModuleRemark, ModuleTokens},
};
use ikada_model::{
    Kind, Resource,
    kinds::mesh_opa::{Conf, Document, Module, Scope, package_of, replaces},
};
use ikada_policy::selection;
use ikada_rego::{OtherPackages, name_of};
use ikada_world::World;
use std::collections::BTreeSet;

struct PolicyModules<'w> {
    resource: &'w Resource,
    modules: Vec<Module>,
    /// Why each of its other modules cannot be read.
    errors: Vec<String>,
}

impl<'w> PolicyModules<'w> {
    /// Reads each module alone, so that a missing Secret does not hide the others.
    fn read(world: &'w World, resource: &'w Resource) -> Self {
        let mut policy = PolicyModules {
            resource,
            modules: Vec::new(),
            errors: Vec::new(),
        };
        let Some(conf) = Conf::of(resource.kind(), resource.spec.value()) else {
            policy.errors.push("its spec cannot be read".to_owned());
            return policy;
        };

        let find = |name: &str| {
            world
                .find(Kind::Secret, resource.mesh(), name)
                .map(|it| &**it)
        };
        for item in conf.items() {
            let alone = Conf {
                append_policies: Some(vec![item.clone()]),
                ..Conf::default()
            };
            let mut document = Document::of(resource.kind(), &alone, find);
            document
                .modules
                .retain(|module| !policy.modules.contains(module));
            policy.modules.extend(document.modules);
            policy
                .errors
                .extend(document.error.or(document.shadow_error));
        }
        policy
    }

    /// Compiles the enforced program, or the one in shadow mode.
    fn compile(&self, shadow: bool) -> Option<AffectedItem> {
        let key = &self.resource.key;
        if !self.modules.iter().any(|module| module.shadow == shadow) {
            return None;
        }
        if !ikada_rego::has_evaluator() {
            return Some(Unknown.on(key, ikada_rego::CompileError::no_evaluator()));
        }

        let modules = Vec::from_iter(
            self.modules
                .iter()
                .filter(|it| it.takes_part(shadow))
                .cloned(),
        );
        let others = match key.kind {
            Kind::OPAPolicy => OtherPackages::Missing,
            _ => OtherPackages::Assumed,
        };
        match ikada_rego::compile(modules.clone(), others) {
            Ok(Ok(_)) => None,
            Ok(Err(error)) => {
                let module = error.module.and_then(|at| modules.get(at));
                let name = module.map_or_else(|| "a module".to_owned(), name_of);
                Some(Broken.on(key, format!("{name} does not compile: {error}")))
            }
            Err(error) => Some(Unknown.on(key, error)),
        }
    }

    fn secrets(&self) -> BTreeSet<&str> {
        self.modules
            .iter()
            .filter_map(|module| Some(module.secret.as_ref()?.name.as_str()))
            .collect()
    }

    /// Whether it merges with a package of `other`, or refers to one, and no longer can.
    fn loses_modules_of(&self, other: &PolicyModules<'_>) -> bool {
        let scope = Scope::of(self.resource);
        let other_scope = Scope::of(other.resource);
        if scope == other_scope && self.secrets() == other.secrets() {
            return false;
        }

        other.modules.iter().any(|theirs| {
            let package = package_of(theirs.source()).unwrap_or_default();
            let reference = format!("data.{package}");
            let is_shared = other_scope.encloses(&scope)
                && theirs.secret.is_none()
                && self.secrets().is_empty();
            self.modules.iter().any(|own| {
                if package_of(own.source()) == Some(package) {
                    theirs.decides || !is_shared
                } else {
                    !is_shared && own.source().contains(&reference)
                }
            })
        })
    }
}

fn policies(world: &World) -> impl Iterator<Item = PolicyModules<'_>> {
    world
        .list(Kind::MeshOPA)
        .chain(world.list(Kind::OPAPolicy))
        .map(move |policy| PolicyModules::read(world, policy))
}

pub(super) fn is_used(world: &World) -> bool {
    policies(world).next().is_some()
}

pub(super) fn may_read_principal(world: &World, mesh: &str) -> bool {
    policies(world)
        .filter(|policy| policy.resource.mesh() == mesh)
        .any(|policy| {
            !policy.errors.is_empty()
                || policy
                    .modules
                    .iter()
                    .any(|module| module.source().contains("principal"))
        })
}

pub(super) fn rejected_modules(world: &World) -> Vec<AffectedItem> {
    let mut found = Vec::new();
    for policy in policies(world) {
        if policy.errors.is_empty() {
            found.extend(policy.compile(false).or_else(|| policy.compile(true)));
        }
        for error in &policy.errors {
            found.push(Unknown.on(
                &policy.resource.key,
                format!("a module was not checked: {error}"),
            ));
        }
    }
    found
}

fn scan(world: &World, find: fn(&ModuleTokens) -> Vec<ModuleRemark>) -> Vec<AffectedItem> {
    let mut found = Vec::new();
    for policy in policies(world) {
        for module in &policy.modules {
            for remark in find(&ModuleTokens::new(module.source())) {
                let message = format!("{}, line {}, {}", name_of(module), remark.line, remark.text);
                found.push(remark.impact.on(&policy.resource.key, message));
            }
        }
    }
    found
}

pub(super) fn negations(world: &World) -> Vec<AffectedItem> {
    scan(world, ModuleTokens::negations)
}

pub(super) fn changed_builtins(world: &World) -> Vec<AffectedItem> {
    scan(world, ModuleTokens::changed_builtins)
}

pub(super) fn changed_input(world: &World) -> Vec<AffectedItem> {
    scan(world, ModuleTokens::changed_input)
}

pub(super) fn separated_modules(world: &World) -> Vec<AffectedItem> {
    let all = Vec::from_iter(policies(world).filter(|it| it.resource.kind() == Kind::MeshOPA));
    let proxies = Vec::from_iter(
        all.iter()
            .map(|policy| selected_proxies(world, policy.resource)),
    );

    let mut found = Vec::new();
    for (policy, own_proxies) in all.iter().zip(&proxies) {
        let own = policy.resource;
        let lost = all.iter().zip(&proxies).find(|(other, their_proxies)| {
            other.resource.mesh() == own.mesh()
                && (are_nested(own, other.resource) || !own_proxies.is_disjoint(their_proxies))
                && policy.loses_modules_of(other)
        });
        if let Some((other, _)) = lost {
            let name = other.resource.name();
            found.push(Changed.on(
                &own.key,
                format!("it is compiled apart from the MeshOPA {name:?}"),
            ));
        }

        if let Some(legacy) = world
            .list_in(Kind::OPAPolicy, own.mesh())
            .find(|it| !replaces(own, it))
        {
            let name = legacy.name();
            found.push(Changed.on(
                &own.key,
                format!("it does not replace the OPAPolicy {name:?}"),
            ));
        }
    }
    found
}

fn are_nested(first: &Resource, second: &Resource) -> bool {
    let first = Scope::of(first);
    let second = Scope::of(second);
    first.encloses(&second) || second.encloses(&first)
}

fn selected_proxies<'w>(world: &'w World, policy: &Resource) -> BTreeSet<&'w str> {
    world
        .list_in(Kind::Dataplane, policy.mesh())
        .filter(|proxy| !selection(world, proxy, policy).is_empty())
        .map(|proxy| proxy.name())
        .collect()
}
