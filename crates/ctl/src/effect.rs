//! Policies that do nothing.

use crate::{
    cli::Format,
    client::{Client, collection, item},
    get::{all_items, print_list},
    output::warn,
    table,
};
use ikada_model::Kind;
use serde_json::{Value, json, value::to_raw_value};

async fn effect(client: &Client, path: &str) -> anyhow::Result<Value> {
    client.get(&format!("{path}/_effect")).await?.ok()?.json()
}

/// Marks the warnings of a write that depend on other resources.
const CURRENTLY: &str = "currently ";

/// Splits the header `Ikada-Warning` into the warnings that hold for good and those that a later write may resolve.
pub fn split_warnings(header: &str) -> (Vec<&str>, Vec<String>) {
    let mut lasting: Vec<&str> = header.split("; ").filter(|warning| !warning.is_empty()).collect();
    let current = lasting.split_off(lasting.iter().position(|warning| warning.starts_with(CURRENTLY)).unwrap_or(lasting.len()));
    (lasting, current.into_iter().map(|warning| warning.strip_prefix(CURRENTLY).unwrap_or(warning).to_owned()).collect())
}

/// Prints warnings about the parts of a resource.
pub fn warn_of_parts<'a>(kind: Kind, name: &str, warnings: impl Iterator<Item = &'a str>) {
    warnings.for_each(|warning| warn(&format!("{kind} {name:?}: {warning}")));
}

/// Warns of the parts of the resource at a path that have no effect now, and of a policy that does nothing at all. It is only advice: if the
/// control plane cannot tell, the warnings from the time of the write are printed.
pub async fn warn_if_idle(client: &Client, kind: Kind, name: &str, path: &str, at_write: &[String]) {
    if !kind.is_target_ref_policy() && at_write.is_empty() {
        return;
    }
    let Ok(answer) = effect(client, path).await else { return warn_of_parts(kind, name, at_write.iter().map(String::as_str)) };
    warn_of_parts(kind, name, answer["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str));
    if let Some(why) = answer["message"].as_str() {
        warn(&format!("{kind} {name:?} has no effect now: {why}"));
    }
}

/// Warns of a kind that is stored and matched, and changes no proxy yet.
pub fn warn_if_inert(kind: Kind) {
    if let Some(why) = ikada_model::kinds::spec_of(kind).inert {
        warn(&format!("{kind} in Ikada: {why}"));
    }
}

/// Warns of a RateLimit that is shown on an outbound, as Kuma shows it.
pub fn warn_of_outbound_limits() {
    warn("RateLimit in Ikada: acts on the inbounds of the destination, not on outbounds");
}

/// `ikadactl inspect idle-policies`.
///
/// # Errors
/// A call fails.
pub async fn list(client: &Client, mesh: &str, format: Format) -> anyhow::Result<()> {
    let mut idle = Vec::new();
    for kind in Kind::all().filter(|k| k.is_target_ref_policy()) {
        for policy in all_items(client, &collection(kind, mesh)).await?.1 {
            let policy: Value = serde_json::from_str(policy.get())?;
            let name = policy["name"].as_str().unwrap_or_default();
            let answer = effect(client, &item(kind, mesh, name)).await?;
            if answer["idle"] == true {
                let entry = json!({"type": kind.name(), "mesh": mesh, "name": name, "reason": answer["reason"], "message": answer["message"]});
                idle.push(to_raw_value(&entry)?);
            }
        }
    }
    print_list(idle.len() as u64, idle, None, format, |items| {
        let row = |policy: &Value| ["type", "name", "message"].map(|field| policy[field].as_str().unwrap_or("").to_owned()).to_vec();
        table::render(&["TYPE", "NAME", "WHY"], &items.iter().map(row).collect::<Vec<_>>())
    })
}
