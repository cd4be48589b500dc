//! `inspect idle-policies`.

use crate::base::{
    args::Format,
    client::{Client, collection, item},
    effect::{can_be_idle, effect},
    output::warn,
    pages::all_items,
    table,
    typed::{decode_items, print_items},
};
use ikada_api_types::inspection::ResourceMeta;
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
    let mut unexamined = None;
    for kind in Kind::all().filter(|kind| can_be_idle(*kind)) {
        for ResourceMeta {
            mesh, name, r#type, ..
        } in decode_items(&all_items(client, &collection(kind, mesh)).await?.1)?
        {
            let effect = effect(client, &item(kind, &mesh, &name)).await?;
            unexamined = unexamined.or(effect.unexamined);
            let gaps = effect.gaps.iter();
            let reasons: Vec<(String, String)> = match effect.reason.zip(effect.message) {
                Some(whole) => vec![whole],
                None => gaps
                    .map(|gap| (gap.cause.to_string(), gap.to_string()))
                    .collect(),
            };
            for (reason, message) in reasons {
                idle.push(to_raw_value(&IdlePolicy {
                    mesh: mesh.clone(),
                    message,
                    name: name.clone(),
                    reason,
                    r#type: r#type.clone(),
                })?);
            }
        }
    }
    if let Some(text) = unexamined {
        warn(&text);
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
