//! What `apply` shares with `kumactl apply`: the lines that it prints, and single writes to Kuma's
//! API, which has no atomic ones.

use super::read::{PreparedResource, print_resources};
use crate::base::{
    batch::ItemLines,
    client::{Client, item},
    output::{self, warn},
    progress::Step,
};
use anyhow::{Result, anyhow};
use ikada_api_types::batch::{BatchResult, ItemOutcome};
use ikada_model::Key;
use reqwest::StatusCode;
use std::collections::HashMap;

fn subject(key: &Key) -> String {
    format!(
        "resource type={:?} mesh={:?} name={:?}",
        key.kind.name(),
        key.mesh,
        key.name
    )
}

fn line(key: &Key, is_created: bool) -> String {
    let outcome = if is_created { "Created" } else { "Updated" };
    format!("{} {outcome}", subject(key))
}

/// Prints the result of a batch for these resources, in their order.
pub fn print_result(keys: &[Key], result: &BatchResult) -> Result<()> {
    let items = result.items.iter();
    let items: HashMap<Key, _> = items.filter_map(|it| Some((it.id.key()?, it))).collect();
    let mut lines = ItemLines::default();
    for key in keys {
        let Some(item) = items.get(key) else {
            continue;
        };
        for warning in &item.warnings {
            lines.warn(&format!("{} {:?}: {warning}", key.kind, key.name))?;
        }
        lines.push(&line(key, item.outcome == ItemOutcome::Created));
    }
    lines.flush()?;

    let companions = result.companions.iter();
    for deleted in companions.filter(|item| item.outcome == ItemOutcome::Deleted) {
        warn(&format!("this change has also deleted {}", deleted.id));
    }
    Ok(())
}

pub fn dry_run(resources: &[PreparedResource]) -> Result<()> {
    warn("this control plane has no dry run, so it has not checked these resources");
    resources
        .iter()
        .flat_map(|it| &it.warnings)
        .for_each(|text| warn(text));
    print_resources(resources)
}

/// Writes the resources in turn, up to the first that is rejected.
pub async fn write_one_by_one(client: &Client, resources: &[PreparedResource]) -> Result<()> {
    let step = Step::counted("Applying", resources.len());
    for (written, resource) in resources.iter().enumerate() {
        write(client, resource).await.inspect_err(|_| {
            if resources.len() > 1 {
                warn(&progress(resources.split_at(written).0, resources.len()));
            }
        })?;
        step.advance(1);
    }
    Ok(())
}

async fn write(client: &Client, resource: &PreparedResource) -> Result<()> {
    let key = resource.key();
    let path = item(resource.kind, &resource.mesh, &resource.name);
    let answer = client.put(&path, &resource.body).await?;
    let answer = answer
        .ok()
        .map_err(|e| anyhow!("{}: failed server side: {e:#}", subject(&key)))?;

    answer.body_warnings().iter().for_each(|text| warn(text));
    output::line(&line(&key, answer.status == StatusCode::CREATED))
}

/// What has become of resources when one fails.
fn progress(applied: &[PreparedResource], all: usize) -> String {
    const NAMED: usize = 20;
    let mut names: Vec<String> = applied
        .iter()
        .take(NAMED)
        .map(|r| r.key().to_string())
        .collect();
    if applied.len() > NAMED {
        names.push(format!("{} more", applied.len() - NAMED));
    }
    let names = if names.is_empty() {
        String::new()
    } else {
        format!(": {}", names.join(", "))
    };
    format!(
        "{} of {all} resources have been applied{names}. The next one failed, and what comes \
         after it was not sent",
        applied.len()
    )
}
