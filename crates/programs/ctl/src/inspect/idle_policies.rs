//! `inspect idle-policies`.

use crate::base::{
    args::Format,
    client::{Client, collection, encode, item},
    effect::{can_be_idle, effect},
    output::warn,
    pages::all_items,
    progress::Step,
    table,
    typed::{decode_items, print_items},
};
use ikada_api_types::inspection::{IneffectivePolicies, IneffectivePolicy, ResourceMeta};
use ikada_model::Kind;
use reqwest::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::value::to_raw_value;
use std::time::{Duration, Instant};

/// A control plane stops a search after this time, and continues it in the next request.
const SEARCH_TIME: Duration = Duration::from_secs(3);
const MAX_REQUESTS: usize = 40;

/// A row of `inspect idle-policies`.
#[derive(Serialize, Deserialize)]
struct IdlePolicy {
    mesh: String,
    message: String,
    name: String,
    reason: String,
    r#type: String,
}

/// It is `None` if the user may not read the whole mesh.
async fn of_mesh(client: &Client, mesh: &str) -> anyhow::Result<Option<IneffectivePolicies>> {
    let _step = Step::new("Checking the policies");
    let path = format!("/meshes/{}/_effects", encode(mesh));

    let mut list = IneffectivePolicies::default();
    for _ in 0..MAX_REQUESTS {
        let start = Instant::now();
        let answer = client.get(&path).await?;
        if answer.status == StatusCode::FORBIDDEN {
            return Ok(None);
        }
        list = answer.ok()?.decode()?;

        let mut effects = list.items.iter().map(|item| &item.effect);
        let is_partial = list.unchecked > 0 || effects.any(|it| it.unexamined.is_some());
        if !is_partial || start.elapsed() < SEARCH_TIME {
            break;
        }
    }
    Ok(Some(list))
}

/// Asks about each policy that the user may read.
async fn of_readable(client: &Client, mesh: &str) -> anyhow::Result<IneffectivePolicies> {
    let mut list = IneffectivePolicies::default();
    for kind in Kind::all().filter(|kind| can_be_idle(*kind)) {
        let (_, items) = all_items(client, &collection(kind, mesh)).await?;
        let policies: Vec<ResourceMeta> = decode_items(&items)?;

        let step = Step::counted(format!("Checking each {kind}"), policies.len());
        for policy in policies {
            let effect = effect(client, &item(kind, &policy.mesh, &policy.name)).await?;
            list.items.push(IneffectivePolicy { policy, effect });
            step.advance(1);
        }
    }
    Ok(list)
}

/// `ikadactl inspect idle-policies`.
///
/// # Errors
/// A call fails.
pub async fn list(client: &Client, mesh: &str, format: Format) -> anyhow::Result<()> {
    let mut found = match of_mesh(client, mesh).await? {
        Some(found) => found,
        None => of_readable(client, mesh).await?,
    };
    let kind_of = |item: &IneffectivePolicy| Kind::by_name(&item.policy.r#type);
    found
        .items
        .retain(|item| kind_of(item).is_none_or(can_be_idle));
    found.items.sort_by_cached_key(kind_of);

    let mut idle = Vec::new();
    let mut unexamined = None;
    for IneffectivePolicy { policy, effect } in found.items {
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
                mesh: policy.mesh.clone(),
                message,
                name: policy.name.clone(),
                reason,
                r#type: policy.r#type.clone(),
            })?);
        }
    }

    if let Some(text) = unexamined {
        warn(&text);
    }
    if found.unchecked > 0 {
        let count = found.unchecked;
        warn(&format!(
            "{count} policies were not checked in time; run this again to continue"
        ));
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
