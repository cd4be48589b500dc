//! `inspect idle-policies`.

use crate::base::{
    args::Format,
    client::{Client, collection, item},
    effect::effect,
    pages::all_items,
    table,
    typed::{decode_items, print_items},
};
use ikada_api_types::inspection::{Effect, ResourceMeta};
use ikada_model::Kind;
use serde::{Deserialize, Serialize};
use serde_json::value::to_raw_value;

/// A row of `inspect idle-policies`.
#[derive(Serialize, Deserialize)]
struct IdlePolicy {
    mesh: String,
    message: String,
    name: String,
    reason: String,
    r#type: String,
}

/// `ikadactl inspect idle-policies`.
///
/// # Errors
/// A call fails.
pub async fn list(client: &Client, mesh: &str, format: Format) -> anyhow::Result<()> {
    let mut idle = Vec::new();
    for kind in Kind::all().filter(|k| k.is_target_ref_policy()) {
        for ResourceMeta {
            mesh, name, r#type, ..
        } in decode_items(&all_items(client, &collection(kind, mesh)).await?.1)?
        {
            if let Effect {
                idle: true,
                reason: Some(reason),
                message: Some(message),
                ..
            } = effect(client, &item(kind, &mesh, &name)).await?
            {
                idle.push(to_raw_value(&IdlePolicy {
                    mesh,
                    message,
                    name,
                    reason,
                    r#type,
                })?);
            }
        }
    }
    print_items(idle.len() as u64, idle, format, |items: &[IdlePolicy]| {
        let rows: Vec<_> = items
            .iter()
            .map(|policy| {
                vec![
                    policy.r#type.clone(),
                    policy.name.clone(),
                    policy.message.clone(),
                ]
            })
            .collect();
        table::render(&["TYPE", "NAME", "WHY"], &rows)
    })
}
