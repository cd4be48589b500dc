//! Converts an OPAPolicy. Only its package `envoy.authz` decides, and a proxy has only one such
//! policy, whereas all MeshOPAs add up.

use super::{
    draft::{Drafts, Unconvertible, spec},
    input::Input,
    plan::of_proxies,
};
use ikada_model::{
    Kind, Resource,
    kinds::{
        mesh_opa::{Conf, Document},
        opa_policy::OpaPolicy,
    },
};
use serde_json::{Value, json};

pub fn drafts(input: &Input<'_>, policy: &Resource) -> Drafts {
    let mut conf = spec::<OpaPolicy>(policy)?.conf.successor();
    let is_alone = conf.items().len() == 1;
    for item in conf
        .append_policies
        .iter_mut()
        .flatten()
        .filter(|item| !is_alone || item.rego.secret().is_none())
    {
        let alone = Document::of(
            Kind::OPAPolicy,
            &Conf {
                append_policies: Some(vec![item.clone()]),
                ..Conf::default()
            },
            |_| None,
        );
        let module = alone.modules.first().ok_or(Unconvertible::ModuleInSecret)?;
        if module.ignores_deny {
            return Err(Unconvertible::RuleDeny);
        }
        item.ignore_decision = (!module.decides).then_some(true);
    }
    if !conf.enforces() {
        return Err(Unconvertible::NoDecision);
    }
    let own = of_proxies(policy, Kind::MeshOPA, &json!(conf));
    let mut others = input
        .of_kind(Kind::OPAPolicy)
        .filter(|other| other.key != policy.key);
    let overlaps = |other: &&Resource| {
        of_proxies(other, Kind::MeshOPA, &Value::Null)
            .iter()
            .any(|other| own.iter().any(|own| own.overlaps(other)))
    };
    others
        .find(overlaps)
        .map_or(Ok(()), |other| {
            Err(Unconvertible::AddsUp(other.name().to_owned()))
        })
        .map(|()| own)
}
