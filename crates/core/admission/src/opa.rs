//! The Rego modules of a MeshOPA or an OPAPolicy must compile, also when they are in Secrets.

use crate::{AdmissionError, warnings::listed};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use ikada_model::{
    Dataplane, JsonExt, Key, Kind, Resource, Violation,
    kinds::mesh_opa::{
        AgentConfig, AgentConfigError, Conf, Document, FEATURE, MAX_MODULE_BYTES, MAX_MODULES,
        Module, Policies, replaces,
    },
};
use ikada_policy::{legacy, selection};
use ikada_rego::OtherPackages;
use ikada_shares::{Holder, Pool};
use ikada_world::World;
use std::collections::BTreeSet;

pub(crate) const KINDS: [Kind; 2] = [Kind::MeshOPA, Kind::OPAPolicy];
/// The most proxies that a warning names.
const NAMED: usize = 5;
/// The most policies, or combinations of them, that are compiled for one write.
const MAX_TRIALS: usize = 8;
/// The most pairs of a proxy and another policy that are matched for one write.
const MAX_MATCHES: usize = 20_000;

/// The writes that compile. They wait here, because the sandbox rejects what exceeds a share.
static WRITES: Pool = Pool::with_share(16, 1);

/// The modules of one policy that are compiled together, each with its field.
pub(crate) struct Trial {
    modules: Vec<Module>,
    fields: Vec<String>,
    others: OtherPackages,
}

fn field(kind: Kind, at: usize) -> String {
    if kind == Kind::MeshOPA {
        format!("spec.default.appendPolicies[{at}].rego")
    } else {
        format!("conf.policies[{at}]")
    }
}

fn in_conf(kind: Kind, name: &str) -> String {
    format!(
        "{}.{name}",
        if kind == Kind::MeshOPA {
            "spec.default"
        } else {
            "conf"
        }
    )
}

fn secret<'w>(world: &'w World, mesh: &str, name: &str) -> Option<&'w Resource> {
    world.find(Kind::Secret, mesh, name).map(|secret| &**secret)
}

/// Why a Secret's module cannot be read. Editors and shells on Windows write such files.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum EncodingError {
    #[error("the Secret {0:?} begins with a byte order mark: save the module as UTF-8 without one")]
    ByteOrderMark(String),
    #[error("the Secret {0:?} is in UTF-16 or UTF-32: save the module as UTF-8")]
    Wide(String),
    #[error("the Secret {0:?} is not in UTF-8, and may be in Latin-1: save the module as UTF-8")]
    NotUtf8(String),
}

fn check_encoding(secret: &Resource) -> Result<(), EncodingError> {
    let data = secret.spec.value()["data"].text();
    // `Document::of` reports a Secret that is too large, or not in base64.
    if data.len() > 2 * MAX_MODULE_BYTES {
        return Ok(());
    }
    let name = secret.name().to_owned();
    match BASE64.decode(data).unwrap_or_default().as_slice() {
        [0xef, 0xbb, 0xbf, ..] => Err(EncodingError::ByteOrderMark(name)),
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, _, ..] | [_, 0, ..] => {
            Err(EncodingError::Wide(name))
        }
        bytes if str::from_utf8(bytes).is_err() => Err(EncodingError::NotUtf8(name)),
        _ => Ok(()),
    }
}

/// What must compile of a policy. A Secret that does not exist is left out, because it may be
/// written later.
fn trials_of<'w>(
    kind: Kind,
    conf: &Conf,
    find: impl Fn(&str) -> Option<&'w Resource>,
) -> Result<Vec<Trial>, Violation> {
    let is_missing = |name: Option<&str>| name.is_some_and(|name| find(name).is_none());
    if let Some(source) = conf
        .agent_config
        .as_ref()
        .filter(|source| !is_missing(source.secret()))
    {
        source
            .read(&find)
            .map_err(AgentConfigError::Source)
            .and_then(|text| AgentConfig::parse(&text))
            .map_err(|why| Violation::new(in_conf(kind, "agentConfig"), why))?;
    }
    let list = in_conf(
        kind,
        if kind == Kind::MeshOPA {
            "appendPolicies"
        } else {
            "policies"
        },
    );
    if conf.items().len() > MAX_MODULES {
        return Err(Violation::new(
            list,
            format!("must have at most {MAX_MODULES} modules"),
        ));
    }
    let mut all: Vec<(usize, Module)> = Vec::new();
    let mut present = Vec::new();
    for (at, item) in conf
        .items()
        .iter()
        .enumerate()
        .filter(|(_, item)| !is_missing(item.rego.secret()))
    {
        if let Some(secret) = item.rego.secret().and_then(&find) {
            check_encoding(secret).map_err(|why| Violation::new(field(kind, at), why))?;
        }
        let alone = Document::of(
            kind,
            &Conf {
                append_policies: Some(vec![item.clone()]),
                ..Conf::default()
            },
            &find,
        );
        alone
            .error
            .or(alone.shadow_error)
            .map_or(Ok(()), |why| Err(Violation::new(field(kind, at), why)))?;
        let new = alone
            .modules
            .into_iter()
            .find(|new| all.iter().all(|(_, known)| known != new));
        all.extend(new.map(|module| (at, module)));
        present.push(item.clone());
    }
    let is_whole = kind == Kind::OPAPolicy && present.len() == conf.items().len();
    let together = Document::of(
        kind,
        &Conf {
            append_policies: Some(present),
            ..Conf::default()
        },
        &find,
    );
    together
        .error
        .or(together.shadow_error)
        .map_or(Ok(()), |why| Err(Violation::new(list, why)))?;
    let trial = |shadow: bool| {
        let own = all.iter().filter(|(_, module)| module.takes_part(shadow));
        let (fields, modules): (Vec<_>, Vec<_>) = own
            .map(|(at, module)| (field(kind, *at), module.clone()))
            .unzip();
        let others = if is_whole {
            OtherPackages::Missing
        } else {
            OtherPackages::Assumed
        };
        modules
            .iter()
            .any(|module| module.shadow == shadow)
            .then_some(Trial {
                modules,
                fields,
                others,
            })
    };
    Ok([false, true].into_iter().filter_map(trial).collect())
}

/// The OPA policies that read a Secret.
fn users<'w>(world: &'w World, secret: &Key) -> Vec<(&'w Resource, Conf)> {
    let policies = KINDS
        .into_iter()
        .filter(|_| secret.kind == Kind::Secret)
        .flat_map(|kind| world.list_in(kind, &secret.mesh));
    let named = policies.filter(|policy| policy.spec.text().contains(&*secret.name));
    let with_confs =
        named.filter_map(|policy| Some((&**policy, Conf::of(policy.kind(), policy.spec.value())?)));
    with_confs
        .filter(|(_, conf)| conf.secrets().any(|name| name == &*secret.name))
        .collect()
}

/// What must compile for a resource to be written: a policy itself, or the policies that read a
/// Secret.
pub(crate) fn trials(
    world: &World,
    key: &Key,
    spec: &ikada_model::Json,
) -> Result<Vec<Trial>, AdmissionError> {
    let invalid = |violation| AdmissionError::Invalid(vec![violation]);
    if KINDS.contains(&key.kind) {
        let Some(conf) = Conf::of(key.kind, spec.value()) else {
            return Ok(Vec::new());
        };
        if !ikada_rego::has_evaluator() {
            return Err(invalid(Violation::new(
                "type",
                "this program was built without the cargo feature opa, so it cannot check Rego",
            )));
        }
        return trials_of(key.kind, &conf, |name| secret(world, &key.mesh, name)).map_err(invalid);
    }
    let mut all = Vec::new();
    for (policy, conf) in users(world, key).into_iter().take(MAX_TRIALS) {
        let written = Resource::new(key.clone(), spec.clone());
        let at = format!("data (for the {} {:?})", policy.kind(), policy.name());
        let find = |name: &str| {
            if name == &*key.name {
                Some(&written)
            } else {
                secret(world, &key.mesh, name)
            }
        };
        let trials = trials_of(policy.kind(), &conf, find)
            .map_err(|violation| invalid(Violation::new(&at, violation.message)))?;
        all.extend(trials.into_iter().map(|trial| Trial {
            fields: vec![at.clone(); trial.fields.len()],
            ..trial
        }));
    }
    Ok(all)
}

/// Runs [`compile`] away from the threads that serve requests.
pub(crate) async fn check(trials: Vec<Trial>) -> Result<(), AdmissionError> {
    let turn = WRITES.acquire(Holder::current()).await;
    let work = move || {
        let _turn = turn;
        compile(trials)
    };
    ikada_shares::spawn_blocking(work)
        .await
        .map_err(|error| AdmissionError::Failed(error.to_string()))?
        .map(drop)
        .map_err(|violation| AdmissionError::Invalid(vec![violation]))
}

/// Compiles, which may take seconds. It returns the deciding packages that have no rule `allow`.
pub(crate) fn compile(trials: Vec<Trial>) -> Result<Vec<String>, Violation> {
    let mut lacking = Vec::new();
    for Trial {
        modules,
        fields,
        others,
    } in trials
    {
        let at = |module: Option<usize>| {
            fields
                .get(module.unwrap_or_default())
                .cloned()
                .unwrap_or_default()
        };
        lacking.extend(
            ikada_rego::compile(modules, others)
                .map_err(|why| Violation::new(at(None), why))?
                .map_err(|e| Violation::new(at(e.module), e.message))?
                .lacking_allow,
        );
    }
    Ok(lacking)
}

/// The warning about the deletion of a Secret.
pub(crate) fn of_deletion(world: &World, secret: &Resource) -> Option<String> {
    let users: Vec<String> = users(world, &secret.key)
        .iter()
        .map(|(policy, _)| format!("{} {:?}", policy.kind(), policy.name()))
        .collect();
    let effect =
        "Proxies keep their last policy until they restart or reload, and are not ready after that";
    (!users.is_empty())
        .then(|| format!("the Secret is read by {}. {effect}", listed(&users, NAMED)))
}

/// The settings of a policy that have no effect. Those in a Secret are only counted.
pub(crate) fn unused(world: &World, policy: &Resource, conf: &Conf) -> Vec<String> {
    let Some(source) = &conf.agent_config else {
        return Vec::new();
    };
    let agent = source
        .read(|name| secret(world, policy.mesh(), name))
        .map_err(AgentConfigError::Source)
        .and_then(|text| AgentConfig::parse(&text))
        .unwrap_or_default();
    let what = if source.secret().is_some() {
        format!("{} of its settings", agent.ignored.len())
    } else {
        listed(&agent.ignored, NAMED)
    };
    let warning = format!(
        "{}: Ikada ignores {what}. Only decision_logs.console has an effect",
        in_conf(policy.kind(), "agentConfig")
    );
    Vec::from_iter((!agent.ignored.is_empty()).then_some(warning))
}

/// What keeps the modules of a policy from deciding.
pub(crate) fn of_modules(world: &World, policy: &Resource, conf: &Conf) -> Vec<String> {
    let find = |name: &str| secret(world, policy.mesh(), name);
    let missing: BTreeSet<&str> = conf.secrets().filter(|name| find(name).is_none()).collect();
    if !missing.is_empty() {
        return missing
            .into_iter()
            .map(|name| {
                format!("the Secret {name:?} does not exist, so proxies cannot use this policy")
            })
            .collect();
    }
    let decides = Document::of(policy.kind(), conf, find)
        .modules
        .iter()
        .any(|module| module.decides);
    match trials_of(policy.kind(), conf, find).and_then(compile) {
        Err(violation) => {
            // The worker that compiles may have failed, and not the module.
            ikada_world::record_unstamped();
            vec![format!("proxies cannot use this policy: {violation}")]
        }
        Ok(_) if policy.kind() == Kind::OPAPolicy && !decides => {
            vec!["no module has the package envoy.authz, so every request is denied".to_owned()]
        }
        Ok(_) if conf.items().is_empty() => vec![
            "it has no module, so a proxy that gets none from another MeshOPA denies every request"
                .to_owned(),
        ],
        Ok(lacking) => lacking
            .iter()
            .map(|package| {
                format!("the package {package} has no rule allow, so it denies every request")
            })
            .collect(),
    }
}

/// What the proxies that a policy selects will not do as it says.
pub(crate) fn of_proxies(world: &World, policy: &Resource, conf: &Conf) -> Vec<String> {
    let mesh = policy.mesh();
    let is_legacy = policy.kind() == Kind::OPAPolicy;
    let selects = |other: &Resource, proxy: &Resource| !selection(world, proxy, other).is_empty();
    let mut stock = Vec::new();
    let mut tcp = Vec::new();
    let mut displaced = Vec::new();
    let mut combinations = BTreeSet::new();
    let selectors = legacy::Selectors::of(policy);
    let confs = |other: &Resource| Conf::of(other.kind(), other.spec.value());
    let others = world
        .list_in(Kind::MeshOPA, mesh)
        .filter(|other| other.key != policy.key && !ikada_policy::spec::is_shadow(other));
    let others: Vec<(&Resource, Conf)> = others
        .filter_map(|other| Some((&**other, confs(other)?)))
        .collect();
    let mut matches = 0;
    for proxy in world.list_in(Kind::Dataplane, mesh) {
        let Some(dataplane) = proxy.view::<Dataplane>() else {
            continue;
        };
        if if is_legacy {
            !selectors.select(dataplane)
        } else {
            !selects(policy, proxy)
        } {
            continue;
        }
        let is_http: Vec<bool> = dataplane
            .networking
            .inbound
            .iter()
            .map(|it| matches!(it.protocol(), Some("http" | "http2" | "grpc")))
            .collect();
        let insight = world
            .find(Kind::DataplaneInsight, mesh, proxy.name())
            .map(|insight| insight.spec.text());
        let lacks_evaluator =
            insight.is_some_and(|text| text.contains("\"metadata\"") && !text.contains(FEATURE));
        stock.extend(
            (lacks_evaluator && (is_http.contains(&true) || dataplane.is_builtin_gateway()))
                .then(|| proxy.name().to_owned()),
        );
        tcp.extend(is_http.contains(&false).then(|| proxy.name().to_owned()));
        matches += others.len();
        if matches <= MAX_MATCHES {
            let beside: Vec<usize> = (0..others.len())
                .filter(|at| selects(others[*at].0, proxy))
                .collect();
            let has_both = match is_legacy {
                true => beside
                    .iter()
                    .any(|at| others[*at].1.enforces() && replaces(others[*at].0, policy)),
                false => {
                    conf.enforces()
                        && legacy::for_proxy(world.list_in(Kind::OPAPolicy, mesh), dataplane)
                            .is_some_and(|legacy| replaces(policy, legacy))
                }
            };
            displaced.extend(has_both.then(|| proxy.name().to_owned()));
            combinations.extend((!is_legacy).then_some(beside));
        }
    }
    let effect = if conf.enforces() {
        "deny every HTTP request"
    } else {
        "do not evaluate it"
    };
    let about = |proxies: &[String], text: &str| {
        (!proxies.is_empty()).then(|| format!("{text}: {}", listed(proxies, NAMED)))
    };
    let mut warnings = Vec::new();
    warnings.extend(about(
        &stock,
        &format!("these proxies run kuma-dp or an ikada-dp without an evaluator, so they {effect}"),
    ));
    warnings.extend(about(
        &tcp,
        "the policy does not protect the inbounds of these proxies whose protocol is not http, \
         http2 or grpc",
    ));
    warnings.extend(about(
        &displaced,
        "a MeshOPA switches off the OPAPolicy of at least these proxies",
    ));
    if combinations.is_empty() {
        // A MeshOPA that selects no proxy yet may get any of the others beside it.
        let all = (0..others.len()).filter(|_| !is_legacy);
        let all = Vec::from_iter(all.map(|at| &others[at]));
        if let Some(Problem::UndefinedReference(text)) = problem(world, policy, conf, &all) {
            warnings.push(text);
        }
    }
    warnings.extend(combinations.iter().take(MAX_TRIALS).find_map(|beside| {
        let beside = Vec::from_iter(beside.iter().map(|at| &others[*at]));
        let (Problem::DoesNotCompile(text) | Problem::UndefinedReference(text)) =
            problem(world, policy, conf, &beside)?;
        Some(text)
    }));
    warnings
}

/// What is wrong with the modules of a policy beside those of others.
enum Problem {
    DoesNotCompile(String),
    UndefinedReference(String),
}

fn problem(
    world: &World,
    policy: &Resource,
    conf: &Conf,
    beside: &[&(&Resource, Conf)],
) -> Option<Problem> {
    let find = |name: &str| secret(world, policy.mesh(), name);
    // A missing Secret has a warning of its own.
    if conf.secrets().any(|name| find(name).is_none()) {
        return None;
    }
    let document = if policy.kind() == Kind::OPAPolicy {
        Document::of(policy.kind(), conf, find)
    } else {
        let mut all = Vec::from_iter(beside.iter().copied().cloned());
        all.push((policy, conf.clone()));
        Policies::new(all, None).document(find)
    };

    let own = Document::of(policy.kind(), conf, find).modules;
    let checked = [false, true].map(|shadow| ikada_rego::check_for(&document, shadow, &own));
    if let Some(why) = checked.iter().find_map(|it| it.as_ref().err()) {
        let names = Vec::from_iter(beside.iter().map(|(it, _)| format!("{:?}", it.name())));
        let with = if names.is_empty() {
            String::new()
        } else {
            format!(" together with the MeshOPA {}", listed(&names, NAMED))
        };
        return Some(Problem::DoesNotCompile(format!(
            "some proxies cannot compile it{with}, so they keep their last policy: {why}"
        )));
    }

    let reference = checked.into_iter().flatten().flatten().next()?;
    Some(Problem::UndefinedReference(format!(
        "{reference}, which is always undefined, so a rule that needs it never holds. A module \
         sees only the packages of its own policy and of wider ones, and no stored data"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::Json;
    use serde_json::json;

    fn rejection(module: &[u8]) -> Option<String> {
        let spec = Json::from_value(&json!({"data": BASE64.encode(module)}));
        let secret = Resource::new(Key::new(Kind::Secret, "default", "gate"), spec);
        let spec = json!({"default": {"appendPolicies": [{"rego": {"secret": "gate"}}]}});
        let conf = Conf::of(Kind::MeshOPA, &spec).unwrap();
        let compiled = trials_of(Kind::MeshOPA, &conf, |_| Some(&secret)).and_then(compile);
        compiled.err().map(|violation| violation.message)
    }

    #[test]
    fn a_secret_in_another_encoding_is_rejected_with_the_cause() {
        let module = "package gate\n# café\nallow := true";
        let marked = format!("\u{feff}{module}");
        let latin1 = Vec::from_iter(module.chars().map(|c| c as u8));
        let little = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));
        let big = Vec::from_iter(module.encode_utf16().flat_map(u16::to_be_bytes));
        assert_eq!(rejection(module.as_bytes()), None);
        for (bytes, cause) in [
            (marked.as_bytes(), "byte order mark"),
            (&latin1, "Latin-1"),
            (&little, "UTF-16"),
            (&big, "UTF-16"),
        ] {
            assert!(rejection(bytes).unwrap().contains(cause), "{cause}");
        }
    }
}
