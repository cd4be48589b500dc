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

/// Warns when the resource at a path is a policy that does nothing. It is only advice: a control plane that cannot tell is no error.
pub async fn warn_if_idle(client: &Client, kind: Kind, name: &str, path: &str) {
    if kind.is_target_ref_policy()
        && let Ok(answer) = effect(client, path).await
        && let Some(why) = answer["message"].as_str()
    {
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
