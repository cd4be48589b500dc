//! What one modification does to one resource.

use super::{
    ChangeError, Item,
    additions::{VIRTUAL_HOST, give_way},
    json_patch,
};
use crate::{
    context::type_urls,
    wire::{json, lenient, merge, naming::Naming, resources::HCM},
};
use ikada_model::{
    JsonExt,
    kinds::mesh_proxy_patch::{
        Change, FilterMatch, FilterOperation, Modification, Operation, VirtualHostMatch,
    },
    yaml,
};
use ikada_policy::budget;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const NETWORK_FILTER: &str = "envoy.config.listener.v3.Filter";
const HTTP_FILTER: &str = "envoy.extensions.filters.network.http_connection_manager.v3.HttpFilter";
const ANY: &str = "google.protobuf.Any";

/// Does it; `false` when the resource is gone then.
pub(super) fn modify(item: &mut Item, m: &Modification) -> Result<bool, ChangeError> {
    if item.type_url == type_urls::CLUSTER {
        let Some(change) = &m.cluster else {
            return Ok(true);
        };
        let wanted = change.matching.clone().unwrap_or_default();
        let fits =
            is_of(item, wanted.origin.as_ref()) && wanted.name.is_none_or(|n| *n == *item.name);
        return if fits { whole(item, change) } else { Ok(true) };
    }
    if let Some(change) = &m.listener {
        let wanted = change.matching.clone().unwrap_or_default();
        if is_of(item, wanted.origin.as_ref())
            && is_called(item, wanted.name.as_ref())
            && has_tags(item, wanted.tags.as_ref())?
        {
            return whole(item, change);
        }
    }
    if let Some(change) = &m.network_filter
        && has_filters(item, change.matching.as_ref())?
    {
        for chain in list(item.value()?, "filterChains") {
            change_filters(chain, "filters", change, NETWORK_FILTER)?;
        }
        item.changed = true;
    }
    if let Some(change) = &m.http_filter
        && has_filters(item, change.matching.as_ref())?
    {
        managers(item.value()?)
            .try_for_each(|manager| change_filters(manager, "httpFilters", change, HTTP_FILTER))?;
        item.changed = true;
    }
    if let Some(change) = &m.virtual_host {
        let wanted = change.matching.clone().unwrap_or_default();
        if is_of(item, wanted.origin.as_ref()) {
            let mut changed = false;
            for routes in managers(item.value()?).filter_map(|m| m.get_mut("routeConfig")) {
                if wanted
                    .route_configuration_name
                    .as_deref()
                    .is_none_or(|name| named(routes, name))
                {
                    change_virtual_hosts(routes, change, wanted.name.as_deref())?;
                    changed = true;
                }
            }
            item.changed |= changed;
        }
    }
    Ok(true)
}

/// A change of the resource as such. What is added is another one.
fn whole<M>(item: &mut Item, change: &Change<Operation, M>) -> Result<bool, ChangeError> {
    if change.operation == Operation::Patch {
        let type_url = item.type_url;
        patch_value(item.value()?, type_url, change)?;
        item.changed = true;
    }
    Ok(change.operation != Operation::Remove)
}

fn is_of(item: &Item, origin: Option<&String>) -> bool {
    origin.is_none_or(|o| *o == item.origin)
}

/// Listeners for redirected traffic have two names, whichever are in force. A patch of an inbound
/// also applies to its copies, so that no address leads around it.
fn is_called(item: &Item, wanted: Option<&String>) -> bool {
    wanted.is_none_or(|wanted| plain_name(wanted) == plain_name(&item.name))
}

fn plain_name(name: &str) -> String {
    for direction in ["inbound", "outbound"] {
        for family in ["ipv4", "ipv6"] {
            let of = |unified| Naming { unified }.passthrough(direction, family);
            if name == of(true) {
                return of(false);
            }
        }
    }
    crate::wire::naming::original_listener(name).to_owned()
}

fn has_tags(
    item: &mut Item,
    wanted: Option<&BTreeMap<String, String>>,
) -> Result<bool, ChangeError> {
    let Some(wanted) = wanted.filter(|w| !w.is_empty()) else {
        return Ok(true);
    };
    let tags = item
        .value()?
        .pointer("/metadata/filterMetadata/io.kuma.tags");
    let has = |(key, value): (&String, &String)| {
        tags.and_then(|t| t.get(key)?.as_str())
            .is_some_and(|v| value == "*" || v == value)
    };
    Ok(wanted.iter().all(has))
}

/// It is one of the listeners that a match of filters is about.
fn has_filters(item: &mut Item, matching: Option<&FilterMatch>) -> Result<bool, ChangeError> {
    let Some(wanted) = matching else {
        return Ok(true);
    };
    Ok(is_of(item, wanted.origin.as_ref())
        && is_called(item, wanted.listener_name.as_ref())
        && has_tags(item, wanted.listener_tags.as_ref())?)
}

fn named(value: &Value, name: &str) -> bool {
    value
        .get("name")
        .and_then(Value::as_str)
        .unwrap_or_default()
        == name
}

pub(super) fn list<'v>(value: &'v mut Value, field: &str) -> impl Iterator<Item = &'v mut Value> {
    value
        .get_mut(field)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
}

/// HTTP connection managers of a listener.
pub(super) fn managers(listener: &mut Value) -> impl Iterator<Item = &mut Value> {
    let filters = list(listener, "filterChains")
        .flat_map(|chain| list(chain, "filters"))
        .inspect(|_| budget::steps(2));
    filters
        .filter(|f| named(f, HCM))
        .filter_map(|f| f.get_mut("typedConfig"))
}

/// The elements of a list, which may be absent.
fn elements<'v>(holder: &'v mut Value, field: &str) -> Result<&'v mut Vec<Value>, ChangeError> {
    let fields = holder
        .as_object_mut()
        .ok_or_else(|| ChangeError::NotAnObject {
            field: field.to_owned(),
        })?;
    fields
        .entry(field.to_owned())
        .or_insert_with(|| json!([]))
        .as_array_mut()
        .ok_or_else(|| ChangeError::NotAList {
            field: field.to_owned(),
        })
}

fn change_filters(
    holder: &mut Value,
    field: &str,
    change: &Change<FilterOperation, FilterMatch>,
    type_url: &str,
) -> Result<(), ChangeError> {
    let wanted = change.matching.as_ref().and_then(|m| m.name.as_deref());
    let filters = elements(holder, field)?;
    budget::steps(4 + filters.len());
    let fits = |f: &Value| wanted.is_none_or(|name| named(f, name));
    let new = || written(type_url, change.value.as_deref());
    match change.operation {
        FilterOperation::Remove => filters.retain(|f| !fits(f)),
        FilterOperation::AddFirst => filters.insert(0, new()?),
        FilterOperation::AddLast => filters.push(new()?),
        FilterOperation::AddBefore | FilterOperation::AddAfter => {
            if let Some(i) = filters.iter().position(fits) {
                filters.insert(
                    i + usize::from(change.operation == FilterOperation::AddAfter),
                    new()?,
                );
            }
        }
        FilterOperation::Patch => {
            for filter in filters.iter_mut().filter(|f| fits(f)) {
                patch_filter(filter, change, type_url)?;
            }
        }
    }
    Ok(())
}

/// A value is that of a filter; operations are about its configuration.
fn patch_filter(
    filter: &mut Value,
    change: &Change<FilterOperation, FilterMatch>,
    type_url: &str,
) -> Result<(), ChangeError> {
    if change.value.is_none() {
        let config = filter.get_mut("typedConfig");
        return config.map_or(Ok(()), |config| patch_value(config, ANY, change));
    }
    let kind = |f: &Value| {
        f.pointer("/typedConfig/@type")
            .and_then(Value::as_str)
            .map(str::to_owned)
    };
    let new = written(type_url, change.value.as_deref())?;
    match (kind(filter), kind(&new)) {
        (Some(old), Some(new)) if old != new => Err(ChangeError::FilterType { old, new }),
        _ => patch_value(filter, type_url, change),
    }
}

fn change_virtual_hosts(
    routes: &mut Value,
    change: &Change<Operation, VirtualHostMatch>,
    wanted: Option<&str>,
) -> Result<(), ChangeError> {
    let hosts = elements(routes, "virtualHosts")?;
    budget::steps(4 + hosts.len());
    let fits = |host: &Value| wanted.is_none_or(|name| named(host, name));
    match change.operation {
        Operation::Add => hosts.push(written(VIRTUAL_HOST, change.value.as_deref())?),
        Operation::Remove => hosts.retain(|host| !fits(host)),
        Operation::Patch => hosts
            .iter_mut()
            .filter(|host| fits(host))
            .try_for_each(|host| patch_value(host, VIRTUAL_HOST, change))?,
    }
    Ok(())
}

/// What a policy wrote as text.
fn parsed(text: Option<&str>) -> Result<Value, ChangeError> {
    budget::steps(2 * text.map_or(0, str::len));
    yaml::parse_snippet(text.unwrap_or_default()).map_err(ChangeError::from)
}

/// The same with the names of fields as Envoy's JSON has them.
pub(super) fn written(type_url: &str, text: Option<&str>) -> Result<Value, ChangeError> {
    normal(type_url, &parsed(text)?).inspect(budget::copy)
}

fn normal(type_url: &str, value: &Value) -> Result<Value, ChangeError> {
    charge_conversion(value);
    lenient::read(type_url, value)
        .and_then(|message| json::json_of(type_url, &message))
        .map_err(ChangeError::from)
}

/// Charges the way from JSON to a message and back.
fn charge_conversion(value: &Value) {
    budget::steps(budget::weight(value) / 16);
}

/// Merges the value of a change, or applies its operations.
fn patch_value<O, M>(
    target: &mut Value,
    type_url: &str,
    change: &Change<O, M>,
) -> Result<(), ChangeError> {
    if change.value.is_none() {
        let operations = change.json_patches.as_deref().unwrap_or_default();
        let fields: Vec<&str> = operations
            .iter()
            .map(|operation| operation.path.split('/').nth(1).unwrap_or_default())
            .collect();
        return give_way(target, type_url, &Value::Null, &fields, |target| {
            json_patch::apply(target, operations)?;
            *target = normal(type_url, target)?;
            Ok(())
        });
    }
    let patch = parsed(change.value.as_deref())?;
    let fields: Vec<&str> = patch.entries().map(|(key, _)| key.as_str()).collect();
    give_way(target, type_url, &patch, &fields, |target| {
        merge_into(target, type_url, &patch)
    })
}

fn merge_into(target: &mut Value, type_url: &str, patch: &Value) -> Result<(), ChangeError> {
    budget::copy(patch);
    charge_conversion(target);
    let merged = || {
        let mut message = json::read(type_url, target)?;
        merge::merge(&mut message, lenient::read(type_url, patch)?)?;
        json::json_of(type_url, &message)
    };
    *target = merged()?;
    Ok(())
}
