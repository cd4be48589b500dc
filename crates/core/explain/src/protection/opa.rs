//! Examines MeshOPA and OPAPolicy.

use super::{
    classes::HASH_KEY,
    flaw::{Flaw, Obstacle, Outcome},
    inspection::{Applied, Inspection, Port},
    intent::opa_conf,
};
use crate::{
    reader::FilterConfig,
    why::opa::{is_dynamic, served},
    zone::listeners,
};
use ikada_model::{
    Kind, Resource,
    kinds::mesh_opa::{Document, Module, package_of, replaces},
};
use ikada_rego::name_of;
use std::{
    collections::BTreeMap,
    hash::BuildHasher,
    sync::{Mutex, PoisonError},
};

/// The most programs for which the result of compiling is cached.
const MAX_PROGRAMS: usize = 65_536;

pub(super) fn examine(
    inspection: &Inspection<'_, '_>,
    subject: &Applied<'_>,
    port: &Port<'_>,
) -> Result<Outcome, Obstacle> {
    let policy = subject.policy;
    let has_filter = port.chains.iter().all(|chain| {
        chain
            .enabled_filters()
            .any(|it| matches!(it, FilterConfig::Opa(_)))
    });
    let is_replaced = policy.kind() == Kind::OPAPolicy
        && inspection
            .on_port(Kind::MeshOPA, port)
            .into_iter()
            .any(|newer| opa_conf(newer).enforces() && replaces(newer, policy));
    Ok(match (opa_conf(policy).enforces(), has_filter) {
        (false, true) => Outcome::Holds,
        (false, false) => Outcome::Exempt(Flaw::OnlyLibraries),
        _ if !port.is_http() => inspection.not_http(subject, port),
        _ if is_replaced => Outcome::Fails(Flaw::Overridden),
        (true, false) => Outcome::Fails(Flaw::NoFilter),
        (true, true) => flaw_of_modules(inspection, policy)?.map_or(Outcome::Holds, Outcome::Fails),
    })
}

/// The modules that a proxy is sent. One without an evaluator gets none, and denies every request.
fn document(inspection: &Inspection<'_, '_>) -> Result<Option<Document>, Obstacle> {
    let dynamic = listeners(inspection.config.resources()).find(|it| is_dynamic(&it.name));
    let listener = dynamic
        .map(|it| {
            inspection
                .config
                .listener(&it.name)
                .or(Err(Obstacle::TooLarge))
        })
        .transpose()?;
    let text = listener.and_then(served);
    Ok(text.and_then(|text| serde_json::from_str(text).ok()))
}

/// What is wrong with the program that has a policy's modules.
fn flaw_of_modules(
    inspection: &Inspection<'_, '_>,
    policy: &Resource,
) -> Result<Option<Flaw>, Obstacle> {
    let sent = inspection.opa_document.get_or_init(|| document(inspection));
    let Some(document) = sent.as_ref().map_err(|obstacle| *obstacle)? else {
        return Ok(None);
    };
    let name = format!("{} {:?}", policy.kind(), policy.name());
    let mut groups = document.groups_of(false).into_iter();
    let Some(group) = groups.find(|it| it.policies.is_empty() || it.policies.contains(&name))
    else {
        return Ok(None);
    };
    let conf = opa_conf(policy);
    let world = &inspection.site.zone.world;
    let find = |name: &str| {
        world
            .find(Kind::Secret, policy.mesh(), name)
            .map(|it| &**it)
    };
    if inspection.survey.explainer.is_global && conf.secrets().any(|name| find(name).is_none()) {
        return Err(Obstacle::OnlyInZone);
    }
    let Some(modules) = document
        .modules_of(&group)
        .filter(|_| group.error.is_none())
    else {
        return Ok(Some(Flaw::UnusableModules));
    };
    let own = Document::of(policy.kind(), &conf, find).modules;
    let is_shared = modules.iter().any(|module| adds_to_allow(module, &own));
    Ok(match flaw_of_program(modules)? {
        Some(Flaw::UnusableModules) => Some(Flaw::UnusableModules),
        _ if is_shared => Some(Flaw::SharedPackage),
        flaw => flaw,
    })
}

/// Whether a module of another policy defines `allow` in a package of the `own` modules. Such
/// definitions are alternatives.
fn adds_to_allow(module: &Module, own: &[Module]) -> bool {
    let source = module.source();
    let defines_allow =
        |line: &str| line.trim_start().split([' ', '\t', '{', ':', '=']).next() == Some("allow");
    let mut deciding = own.iter().filter(|it| it.decides && !it.shadow);
    own.iter().all(|it| it.source() != source)
        && deciding.any(|it| package_of(it.source()) == package_of(source))
        && source.split(['\n', ';']).any(defines_allow)
}

fn flaw_of_program(modules: Vec<Module>) -> Result<Option<Flaw>, Obstacle> {
    static RESULTS: Mutex<BTreeMap<u64, Option<Flaw>>> = Mutex::new(BTreeMap::new());
    let results = || RESULTS.lock().unwrap_or_else(PoisonError::into_inner);
    let content = modules
        .iter()
        .map(|it| (it.source(), it.decides, it.ignores_deny, name_of(it)));
    let hash = HASH_KEY.hash_one(Vec::from_iter(content));
    if let Some(known) = results().get(&hash) {
        return Ok(known.clone());
    }
    if !ikada_rego::has_evaluator() {
        return Err(Obstacle::NotCompiled);
    }
    let document = Document {
        modules,
        ..Document::default()
    };
    let flaw = match ikada_rego::check(&document, false) {
        Err(ikada_rego::DocumentError::Worker(_)) => return Err(Obstacle::NotCompiled),
        Err(_) => Some(Flaw::UnusableModules),
        Ok(undefined) => {
            let first = undefined.into_iter().next();
            first.map(|reference| Flaw::UndefinedReference { reference })
        }
    };
    let mut results = results();
    if results.len() >= MAX_PROGRAMS {
        results.pop_first();
    }
    results.insert(hash, flaw.clone());
    Ok(flaw)
}
