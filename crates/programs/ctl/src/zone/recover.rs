//! `zone diff`, `zone restore-global` and `zone confirm`: an operator picks a side after one of
//! them has lost data.

use super::{
    args::{GlobalApi, RestoreGlobal},
    diff, join,
};
use crate::{
    base::{
        args::Root,
        client::{Client, item},
        confirmed,
        consent::{ConsentFlags, NOTHING_CHANGED, report_dry_run},
        output,
    },
    inspect::links,
};
use anyhow::{Context, Result, ensure};
use ikada_api_types::{
    batch::{BatchResult, ItemOutcome},
    overview::Overview,
    zone::{ConfirmRequest, RestoreChange, RestoreRequest, SyncedResource, SyncedResources},
};
use ikada_model::Kind;
use reqwest::StatusCode;
use std::time::{Duration, Instant};

/// Bytes of the changes in one request, which the global stores in one commit.
const REQUEST_BYTES: usize = 768 * 1024;

/// The meshes, keys and policies of both sides.
struct Sides {
    global: Client,
    global_id: String,
    of_zone: Vec<SyncedResource>,
    of_global: Vec<SyncedResource>,
}

async fn synced(client: &Client) -> Result<SyncedResources> {
    let answer = client.get("/zone/synced").await?;
    ensure!(
        answer.status != StatusCode::NOT_FOUND,
        "{} has no /zone/synced: it is a Kuma, or an Ikada that has to be upgraded first",
        client.address()
    );
    answer
        .ok()
        .with_context(|| format!("cannot read {}/zone/synced", client.address()))?
        .decode()
}

impl Sides {
    async fn read(root: &Root, zone: &Client, api: &GlobalApi) -> Result<Sides> {
        let global = Client::to(join::global_api(root, api)?, root.api_timeout)?;
        let of_zone = synced(zone).await?;
        let of_global = synced(&global).await?;
        ensure!(
            !of_zone.is_global,
            "{} is a global: run this against a zone (--address, --context)",
            zone.address()
        );
        ensure!(
            of_global.is_global,
            "--global: {} is no global control plane",
            global.address()
        );
        ensure!(
            of_zone.global_cluster_id == of_global.global_cluster_id,
            "{} is not the global of this zone. To give it the zone's meshes, run `ikadactl zone \
             leave` and `ikadactl zone join`",
            global.address()
        );
        Ok(Sides {
            global,
            global_id: of_zone.global_cluster_id,
            of_zone: of_zone.items,
            of_global: of_global.items,
        })
    }
}

fn is_frozen(status: &join::Status) -> bool {
    status
        .overview
        .insight
        .sync
        .as_ref()
        .and_then(|sync| sync.held.as_ref())
        .is_some_and(|held| held.frozen == Some(true))
}

const EQUAL: &str = "The zone and the global have the same meshes, keys and policies.";

/// `ikadactl zone diff`.
pub async fn show_diff(root: &Root, zone: &Client, api: &GlobalApi) -> Result<()> {
    let sides = Sides::read(root, zone, api).await?;
    match &diff::compare(&sides.of_zone, &sides.of_global)[..] {
        [] => output::line(EQUAL),
        all => output::write(diff::render(all).as_bytes()),
    }
}

/// Splits changes into requests, in their order.
fn requests(changes: Vec<RestoreChange>) -> Vec<Vec<RestoreChange>> {
    let mut all = Vec::new();
    let mut current = Vec::new();
    let mut bytes = 0;
    for change in changes {
        let size = serde_json::to_vec(&change).map_or(0, |text| text.len());
        if !current.is_empty() && bytes + size > REQUEST_BYTES {
            all.push(std::mem::take(&mut current));
            bytes = 0;
        }
        bytes += size;
        current.push(change);
    }
    all.extend((!current.is_empty()).then_some(current));
    all
}

/// `ikadactl zone restore-global`.
pub async fn restore_global(root: &Root, zone: &Client, args: &RestoreGlobal) -> Result<()> {
    let sides = Sides::read(root, zone, &args.global).await?;
    let mut all = diff::compare(&sides.of_zone, &sides.of_global);
    if all.is_empty() {
        return output::line(EQUAL);
    }
    output::write(diff::render(&all).as_bytes())?;
    if args.consent.dry_run {
        return output::line(NOTHING_CHANGED);
    }
    let status = join::status(zone).await?;
    ensure!(
        is_frozen(&status),
        "nothing was changed: the zone is not frozen, so it may only be behind the global. See \
         `ikadactl zone status`"
    );
    let only_on_global = all
        .iter()
        .filter(|difference| difference.is_only_on_global())
        .count();
    let written = all.len() - only_on_global;
    let deleted = if args.keep_new { 0 } else { only_on_global };
    all.retain(|difference| !(args.keep_new && difference.is_only_on_global()));
    args.consent.ask(&format!(
        "Restore the global from zone {:?}? This writes {written} resources there and deletes \
         {deleted}.",
        status.link.name
    ))?;
    for changes in requests(diff::changes(&all)) {
        let request = RestoreRequest {
            global_cluster_id: sides.global_id.clone(),
            changes,
        };
        let answer = sides.global.post("/zone/restore", &request).await?;
        answer.ok().context(
            "the global is not fully restored, and the zone stays frozen. Run this again; with \
             --keep-new it deletes nothing",
        )?;
    }
    output::line(&format!(
        "Restored the global: {written} resources written, {deleted} deleted."
    ))?;
    let began = Instant::now();
    let wait = if deleted < only_on_global {
        Duration::ZERO
    } else {
        args.wait
    };
    while is_frozen(&join::status(zone).await?) {
        if began.elapsed() >= wait {
            return output::line(
                "The zone is still frozen. `ikadactl zone status` shows whether it is connected \
                 and what still differs; `ikadactl zone confirm` takes that from the global.",
            );
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    output::line(
        "The zone follows the global again. So do other frozen zones that have the same state.",
    )
}

/// What kind of decision a confirmation is, which the control plane says with its first item.
fn effects(preview: &BatchResult) -> String {
    let zone = preview.items.first();
    zone.map(|zone| zone.warnings.join("; "))
        .unwrap_or_default()
}

/// Prints every resource that a confirmation deletes or replaces.
fn print_changes(preview: &BatchResult) -> Result<()> {
    for (title, outcome) in [
        ("Deleted here:", ItemOutcome::Deleted),
        ("Replaced here:", ItemOutcome::Updated),
    ] {
        let all = preview.items.iter().skip(1).chain(&preview.companions);
        let items = Vec::from_iter(all.filter(|item| item.outcome == outcome));
        if !items.is_empty() {
            output::line(title)?;
        }
        for item in items {
            output::line(&output::shown(&format!("  {}", item.id)))?;
        }
    }

    match preview.unlisted_companions {
        0 => Ok(()),
        more => output::line(&format!("{more} more resources are deleted or replaced.")),
    }
}

/// `ikadactl zone confirm`.
pub async fn confirm(client: &Client, zone: Option<&str>, consent: ConsentFlags) -> Result<()> {
    const PATH: &str = "/zone/confirm";

    let path = zone.map_or_else(
        || "/zone".to_owned(),
        |zone| format!("{}/_overview", item(Kind::Zone, "", zone)),
    );
    let shown = client.get(&path).await?;
    ensure!(
        shown.status != StatusCode::BAD_REQUEST,
        "on a global control plane the zone has to be named: ikadactl zone confirm ZONE"
    );
    let overview: Overview = shown.ok()?.decode()?;
    output::write(
        links(std::slice::from_ref(&overview))
            .trim_start()
            .as_bytes(),
    )?;

    let request = ConfirmRequest {
        zone: zone.map(str::to_owned),
        release: overview
            .insight
            .sync
            .is_some_and(|sync| sync.withheld.is_some()),
        ..ConfirmRequest::default()
    };
    let dry_run = ConfirmRequest {
        dry_run: true,
        ..request.clone()
    };
    let answer = client.post(PATH, &dry_run).await?;
    ensure!(
        answer.status != StatusCode::BAD_REQUEST || !answer.body.contains("dryRun"),
        "nothing was changed: {} cannot list what this deletes. Upgrade it first",
        client.address()
    );
    let preview: BatchResult = answer.ok()?.decode()?;

    if consent.dry_run {
        print_changes(&preview)?;
        return report_dry_run(&if preview.has_changes() {
            output::shown(&format!("Would confirm: {}.", effects(&preview)))
        } else {
            "Nothing waits for a confirmation.".to_owned()
        });
    }
    ensure!(
        preview.has_changes(),
        "this control plane holds nothing back"
    );

    let agree = |preview: &BatchResult| {
        print_changes(preview)?;
        consent.ask(&output::shown(&format!(
            "Confirm that {}?",
            effects(preview)
        )))
    };
    let body = serde_json::to_value(&request)?;
    let answer = confirmed::send(client, PATH, &body, preview, consent, agree).await?;
    let done: BatchResult = answer.ok()?.decode()?;
    output::line(&output::shown(&format!("Confirmed: {}.", effects(&done))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_changes_are_split_into_requests_in_their_order() {
        let change = |size: usize| RestoreChange {
            name: "x".repeat(size),
            ..RestoreChange::default()
        };
        let changes = [1, REQUEST_BYTES, REQUEST_BYTES / 3, REQUEST_BYTES / 3]
            .map(change)
            .to_vec();
        let split = requests(changes.clone());
        assert_eq!(
            (
                split.iter().map(Vec::len).collect::<Vec<_>>(),
                split.concat()
            ),
            (vec![1, 1, 2], changes)
        );
    }
}
