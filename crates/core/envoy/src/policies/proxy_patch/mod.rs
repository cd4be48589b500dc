//! MeshProxyPatch: users change what was generated, after everything else.
//!
//! Each cluster and listener goes through all modifications by itself, in its JSON form, in which
//! policies write them. Only those that a modification is about are read, and what comes out is
//! remembered: proxies have many resources in common.

mod additions;
mod change;
mod error;
pub(crate) mod json_patch;
mod method_routes;
mod origin;
mod settle;
pub(super) mod template;

pub use error::{ChangeError, JsonPatchError, PatchError};
pub use method_routes::is_copy_for_methods;

use crate::{
    context::{GenerateError, Generated, type_urls},
    interception::UnpatchedPassthrough,
    memo::{ByPtr, Remembered, weight},
    parts::outbound::Outbound,
    policies::conf,
    view::ProxyView,
    wire::{
        encode::version,
        json::{self, JsonError},
        merge,
        resources::{ResourceSet, SharedResources},
    },
};
use bytes::Bytes;
use ikada_model::{
    Kind, Resource,
    kinds::mesh_proxy_patch::{Conf, Modification, Operation},
};
use ikada_policy::{TypedMatch, budget};
use origin::Origins;
use serde_json::Value;
use std::{collections::BTreeMap, sync::Arc};
use template::Template;

/// The JSON form of a message takes about this many bytes of memory for each encoded byte.
const JSON_BYTES: usize = 24;

/// The origin of the listeners and clusters of outbounds.
pub(crate) const ORIGIN_OF_OUTBOUND: &str = "outbound";
/// The origin of a cluster that a modification added.
const ORIGIN_OF_CLUSTER: &str = "proxy-template-modifications";

/// What MeshProxyPatch and ProxyTemplate call things.
#[derive(Clone, Copy)]
struct Names {
    /// The field with the modifications.
    list: &'static str,
    /// The origin of a listener that a modification added.
    origin_of_listener: &'static str,
}

const OF_PATCH: Names = Names {
    list: "appendModifications",
    origin_of_listener: "mesh-proxy-patch",
};

/// Whether the proxy has a MeshProxyPatch or a ProxyTemplate.
pub(crate) fn applies(proxy: &ProxyView<'_>, rules: &TypedMatch) -> bool {
    rules.single.is_some() || has_template(proxy)
}

pub(crate) fn has_template(proxy: &ProxyView<'_>) -> bool {
    Template::of(proxy).is_some()
}

/// Applies modifications that add no cluster or listener to the resources of an outbound.
pub(crate) fn patch_outbound(
    outbound: &SharedResources,
    modifications: &[Modification],
) -> Result<Vec<Generated>, PatchError> {
    let resources = outbound
        .iter()
        .map(|resource| (ORIGIN_OF_OUTBOUND.to_owned(), resource.clone()));
    apply_with(
        resources.collect(),
        OF_PATCH,
        modifications,
        |item, modifications| item.modify(modifications, settle::settle),
    )
}

/// Encodes the resources of a proxy, and applies its MeshProxyPatches and then its ProxyTemplate.
pub(crate) fn patch(
    proxy: &ProxyView<'_>,
    rules: &TypedMatch,
    outbounds: &[Outbound],
    set: ResourceSet,
) -> Result<Vec<Generated>, GenerateError> {
    let template = Template::of(proxy);
    if rules.single.is_none() && template.is_none() {
        return set.finish();
    }
    let of_outbounds = set.shared();
    let mut resources = set.finish()?;
    let origins = Origins::of(proxy, outbounds, &of_outbounds, &resources)?;
    let passthrough = UnpatchedPassthrough::of(proxy, &resources);

    if let Some(rule) = rules
        .single
        .as_ref()
        .filter(|_| template.as_ref().is_none_or(Template::imports_policies))
    {
        let with_origins = resources
            .into_iter()
            .map(|r| (origins.get(&r).to_owned(), r))
            .collect();
        resources = budget::for_kind(Kind::MeshProxyPatch, || {
            let modifications = conf::read::<Conf>(&rule.conf)
                .append_modifications
                .unwrap_or_default();
            modify(
                proxy,
                &rules.policies,
                OF_PATCH,
                &modifications,
                with_origins,
            )
        })?;
    }
    if let Some(template) = template {
        resources = budget::for_kind(Kind::ProxyTemplate, || {
            template.apply(proxy, &origins, resources)
        })?;
    }

    if let Some(passthrough) = passthrough {
        passthrough.compare(&mut resources);
    }
    Ok(resources)
}

/// Applies the modifications of these policies, and caches what becomes of each resource.
fn modify(
    proxy: &ProxyView<'_>,
    policies: &[Arc<Resource>],
    names: Names,
    modifications: &[Modification],
    resources: Vec<(String, Generated)>,
) -> Result<Vec<Generated>, GenerateError> {
    let identities: Arc<[ByPtr<Resource>]> = policies.iter().cloned().map(ByPtr).collect();
    let apply = |item: Item, modifications: &[Prepared<'_>]| {
        let Some(generated) = &item.generated else {
            return item.modify(modifications, settle::settle);
        };
        let origin = item.origin.clone();
        let name = item.name.clone();
        let bytes = generated.bytes.clone();
        let key = PatchedKey {
            policies: identities.clone(),
            type_url: item.type_url,
            origin,
            name,
            bytes,
        };
        proxy
            .memo
            .intern(key, || item.modify(modifications, settle::settle))
    };
    apply_with(resources, names, modifications, apply).map_err(|error| {
        // Modifications of several policies add up, and cannot be told apart any more.
        let policies: Vec<String> = policies.iter().map(|p| p.key.to_string()).collect();
        GenerateError::Invalid {
            resource: policies.join(", "),
            message: error.to_string(),
        }
    })
}

/// A resource as it was generated, and the policies that change it.
#[derive(PartialEq, Eq, Hash)]
struct PatchedKey {
    policies: Arc<[ByPtr<Resource>]>,
    type_url: &'static str,
    origin: String,
    name: Arc<str>,
    bytes: Bytes,
}

impl Remembered for PatchedKey {
    type Value = Patched;
    const NAME: &'static str = "patched_resources";
    fn weight(&self, patched: &Patched) -> usize {
        weight::of_resources(patched.iter().flatten())
    }
}

/// What becomes of a resource: nothing when it is removed. The error names the modification that
/// cannot be done.
type Patched = Result<Option<Generated>, PatchError>;

/// Changes clusters and listeners, each given with what it was generated for. The result is ordered
/// by type and name.
pub fn apply_modifications(
    resources: Vec<(String, Generated)>,
    modifications: &[Modification],
) -> Result<Vec<Generated>, PatchError> {
    apply_with(resources, OF_PATCH, modifications, |item, modifications| {
        item.modify(modifications, |_| {})
    })
}

fn apply_with(
    resources: Vec<(String, Generated)>,
    names: Names,
    modifications: &[Modification],
    apply: impl Fn(Item, &[Prepared<'_>]) -> Patched,
) -> Result<Vec<Generated>, PatchError> {
    let prepared: Vec<Prepared<'_>> = modifications
        .iter()
        .enumerate()
        .map(|(i, m)| Prepared::of(names.list, i, m))
        .collect::<Result<_, _>>()?;
    let mut out = Vec::with_capacity(resources.len());
    for (origin, generated) in resources {
        if matches!(generated.type_url, type_urls::CLUSTER | type_urls::LISTENER) {
            let type_url = generated.type_url;
            let name = generated.name.clone();
            let item = Item {
                origin,
                type_url,
                name,
                generated: Some(generated),
                value: None,
                changed: false,
            };
            out.extend(apply(item, &prepared)?);
        } else {
            out.push(generated);
        }
    }
    // What was added is changed by what comes after it.
    for (i, p) in prepared.iter().enumerate() {
        if let Some((type_url, value)) = p.added.clone() {
            let origin = if type_url == type_urls::CLUSTER {
                ORIGIN_OF_CLUSTER
            } else {
                names.origin_of_listener
            };
            let item = Item {
                origin: origin.to_owned(),
                type_url,
                name: name_of(&value),
                generated: None,
                value: Some(value),
                changed: true,
            };
            out.extend(apply(item, prepared.get(i + 1..).unwrap_or_default())?);
        }
    }
    let rank = |r: &Generated| type_urls::ALL.iter().position(|t| *t == r.type_url);
    let sorted: BTreeMap<_, Generated> = out
        .into_iter()
        .map(|r| ((rank(&r), r.name.clone()), r))
        .collect();
    Ok(sorted.into_values().collect())
}

fn name_of(resource: &Value) -> Arc<str> {
    resource
        .get("name")
        .and_then(Value::as_str)
        .unwrap_or_default()
        .into()
}

/// A modification with the resource that it adds.
struct Prepared<'m> {
    list: &'static str,
    index: usize,
    modification: &'m Modification,
    added: Option<(&'static str, Value)>,
    /// The steps that it takes to compare it with one resource.
    steps: usize,
}

impl<'m> Prepared<'m> {
    fn of(
        list: &'static str,
        index: usize,
        modification: &'m Modification,
    ) -> Result<Self, PatchError> {
        let cluster = modification
            .cluster
            .as_ref()
            .filter(|c| c.operation == Operation::Add)
            .map(|c| (type_urls::CLUSTER, &c.value));
        let listener = modification
            .listener
            .as_ref()
            .filter(|c| c.operation == Operation::Add)
            .map(|c| (type_urls::LISTENER, &c.value));
        let added = cluster.or(listener).map(|(type_url, text)| {
            change::written(type_url, text.as_deref()).map(|value| (type_url, value))
        });
        let steps = 8 + serde_json::to_vec(modification).map_or(0, |text| text.len() / 256);
        Ok(Prepared {
            list,
            index,
            modification,
            steps,
            added: added.transpose().map_err(|why| at(list, index, why))?,
        })
    }
}

fn at(list: &'static str, index: usize, cause: ChangeError) -> PatchError {
    PatchError::Item { list, index, cause }
}

/// A cluster or listener on its way.
struct Item {
    origin: String,
    type_url: &'static str,
    name: Arc<str>,
    /// As it was generated; none for what was added.
    generated: Option<Generated>,
    /// Once something has looked into it.
    value: Option<Value>,
    changed: bool,
}

impl Item {
    /// Takes it through modifications, in their order, and through `last` if they have changed it.
    fn modify(self, modifications: &[Prepared<'_>], last: fn(&mut Value)) -> Patched {
        let before = self.generated.as_ref().map(|generated| generated.version);
        let patched = budget::temporary(|| self.modify_all(modifications, last))?;
        patched
            .iter()
            .filter(|resource| Some(resource.version) != before)
            .for_each(crate::budget::keep);
        Ok(patched)
    }
    fn modify_all(mut self, modifications: &[Prepared<'_>], last: fn(&mut Value)) -> Patched {
        for m in modifications {
            budget::steps(m.steps);
            // Something else takes its place.
            let replaced = m.added.as_ref().is_some_and(|(type_url, value)| {
                *type_url == self.type_url && name_of(value) == self.name
            });
            if replaced
                || !change::modify(&mut self, m.modification)
                    .map_err(|why| at(m.list, m.index, why))?
            {
                return Ok(None);
            }
        }
        self.value.iter_mut().for_each(last);
        self.finish().map(Some).map_err(PatchError::Encode)
    }
    fn value(&mut self) -> Result<&mut Value, ChangeError> {
        let read = match (self.value.take(), &self.generated) {
            (Some(value), _) => value,
            (None, Some(generated)) => {
                budget::bytes(JSON_BYTES * generated.bytes.len());
                let mut value = json::to_value(self.type_url, &generated.bytes)?;
                method_routes::remove_copies(&mut value);
                value
            }
            (None, None) => Value::Null,
        };
        Ok(self.value.insert(read))
    }
    fn finish(self) -> Result<Generated, JsonError> {
        match (self.generated, self.value) {
            (Some(generated), _) if !self.changed => Ok(generated),
            (_, value) => {
                let mut value = value.unwrap_or_default();
                method_routes::restore_copies(&mut value);
                let bytes = merge::encode(json::read(self.type_url, &value)?);
                Ok(Generated {
                    name: name_of(&value),
                    type_url: self.type_url,
                    version: version(&bytes),
                    bytes: bytes.into(),
                })
            }
        }
    }
}
