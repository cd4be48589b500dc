//! What `apply` shares with `kumactl apply`: the lines that it prints, and single writes to Kuma's
//! API, which has no atomic ones.

use super::read::{PreparedResource, print_resources};
use crate::base::{
    client::{Client, item},
    effect::warn_of_parts,
    output::{self, warn},
};
use anyhow::{Result, anyhow};
use ikada_api_types::batch::{BatchResult, ItemOutcome, ResourceId};
use reqwest::StatusCode;
use std::collections::BTreeMap;

fn subject(resource: &PreparedResource) -> String {
    format!(
        "resource type={:?} mesh={:?} name={:?}",
        resource.kind.name(),
        resource.mesh,
        resource.name
    )
}

fn print_line(resource: &PreparedResource, is_created: bool) -> Result<()> {
    let outcome = if is_created { "Created" } else { "Updated" };
    output::line(&format!("{} {outcome}", subject(resource)))
}

/// Prints the result of a batch in the order of the files.
pub fn print_result(resources: &[PreparedResource], result: &BatchResult) -> Result<()> {
    let items = BTreeMap::from_iter(result.items.iter().map(|item| (&item.id, item)));
    for resource in resources {
        let Some(item) = items.get(&ResourceId::from(&resource.key())) else {
            continue;
        };
        let warnings = item.warnings.iter().map(String::as_str);
        warn_of_parts(resource.kind, &resource.name, warnings);
        print_line(resource, item.outcome == ItemOutcome::Created)?;
    }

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
    for (written, resource) in resources.iter().enumerate() {
        write(client, resource).await.inspect_err(|_| {
            if resources.len() > 1 {
                warn(&progress(resources.split_at(written).0, resources.len()));
            }
        })?;
    }
    Ok(())
}

async fn write(client: &Client, resource: &PreparedResource) -> Result<()> {
    let path = item(resource.kind, &resource.mesh, &resource.name);
    let answer = client.put(&path, &resource.body).await?;
    let answer = answer
        .ok()
        .map_err(|e| anyhow!("{}: failed server side: {e:#}", subject(resource)))?;

    answer.body_warnings().iter().for_each(|text| warn(text));
    print_line(resource, answer.status == StatusCode::CREATED)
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
