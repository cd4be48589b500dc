//! `zone diff`, `zone restore-global` and `zone confirm`: an operator picks a side after one of them has lost data.

use super::{
    args::{Consent, GlobalApi, RestoreGlobal},
    diff, join,
};
use crate::{
    cli::Root,
    client::{Client, item},
    inspect::links,
    output,
};
use anyhow::{Context, Result, ensure};
use ikada_model::Kind;
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// Bytes of the changes in one request, which the global stores in one commit.
const REQUEST_BYTES: usize = 768 * 1024;

/// The meshes, keys and policies of both sides.
struct Sides {
    global: Client,
    global_id: Value,
    of_zone: Vec<Value>,
    of_global: Vec<Value>,
}

async fn synced(client: &Client) -> Result<Value> {
    let answer = client.get("/zone/synced").await?;
    ensure!(
        answer.status != StatusCode::NOT_FOUND,
        "{} has no /zone/synced: it is a Kuma, or an Ikada that has to be upgraded first",
        client.address()
    );
    answer.ok().with_context(|| format!("cannot read {}/zone/synced", client.address()))?.json()
}

impl Sides {
    async fn read(root: &Root, zone: &Client, api: &GlobalApi) -> Result<Sides> {
        let global = Client::to(join::global_api(root, api)?, root.api_timeout)?;
        let (mut of_zone, mut of_global) = (synced(zone).await?, synced(&global).await?);
        ensure!(of_zone["isGlobal"] == false, "{} is a global: run this against a zone (--address, --context)", zone.address());
        ensure!(of_global["isGlobal"] == true, "--global: {} is no global control plane", global.address());
        ensure!(
            of_zone["globalClusterId"] == of_global["globalClusterId"],
            "{} is not the global of this zone. To give it the zone's meshes, run `ikadactl zone leave` and `ikadactl zone join`",
            global.address()
        );
        let items = |side: &mut Value| serde_json::from_value(side["items"].take()).context("/zone/synced has no items");
        Ok(Sides { global, global_id: of_zone["globalClusterId"].take(), of_zone: items(&mut of_zone)?, of_global: items(&mut of_global)? })
    }
}

fn is_frozen(status: &Value) -> bool {
    status["zoneInsight"]["sync"]["held"]["frozen"] == true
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
fn requests(changes: Vec<Value>) -> Vec<Vec<Value>> {
    let (mut all, mut current, mut bytes) = (Vec::new(), Vec::new(), 0);
    for change in changes {
        let size = change.to_string().len();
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
    if args.dry_run {
        return output::line("Nothing was changed (--dry-run).");
    }
    let status = join::status(zone).await?;
    ensure!(is_frozen(&status), "nothing was changed: the zone is not frozen, so it may only be behind the global. See `ikadactl zone status`");
    let only_on_global = all.iter().filter(|difference| difference.is_only_on_global()).count();
    let (written, deleted) = (all.len() - only_on_global, if args.keep_new { 0 } else { only_on_global });
    all.retain(|difference| !(args.keep_new && difference.is_only_on_global()));
    args.consent.ask(&format!("Restore the global from zone {}? This writes {written} resources there and deletes {deleted}.", status["name"]))?;
    for changes in requests(diff::changes(&all)) {
        let request = json!({"globalClusterId": sides.global_id, "changes": changes});
        let answer = sides.global.call(Method::POST, "/zone/restore", Some(&request)).await?;
        answer.ok().context("the global is not fully restored, and the zone stays frozen. Run this again; with --keep-new it deletes nothing")?;
    }
    output::line(&format!("Restored the global: {written} resources written, {deleted} deleted."))?;
    let (began, wait) = (Instant::now(), if deleted < only_on_global { Duration::ZERO } else { args.wait });
    while is_frozen(&join::status(zone).await?) {
        if began.elapsed() >= wait {
            return output::line(
                "The zone is still frozen. `ikadactl zone status` shows whether it is connected and what still differs; `ikadactl zone confirm` takes that \
                 from the global.",
            );
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    output::line("The zone follows the global again. So do other frozen zones that have the same state.")
}

/// `ikadactl zone confirm`.
pub async fn confirm(client: &Client, zone: Option<&str>, consent: Consent) -> Result<()> {
    let path = zone.map_or_else(|| "/zone".to_owned(), |zone| format!("{}/_overview", item(Kind::Zone, "", zone)));
    let shown = client.get(&path).await?;
    ensure!(shown.status != StatusCode::BAD_REQUEST, "on a global control plane the zone has to be named: ikadactl zone confirm ZONE");
    let shown = shown.ok()?.json()?;
    let (name, held) = (&shown["name"], &shown["zoneInsight"]["sync"]["held"]);
    output::write(links(std::slice::from_ref(&shown)).trim_start().as_bytes())?;
    let is_withheld = shown["zoneInsight"]["sync"]["withheld"].is_string();
    let (mut effects, mut request) = (Vec::new(), json!({"zone": zone, "held": held}));
    if is_withheld {
        consent.ask("Accept the state of this control plane? Every connected Kuma control plane deletes the resources that are missing here.")?;
        request["release"] = true.into();
        effects.push("connected Kuma control planes receive the state of this one");
    }
    if held["claimant"].is_string() {
        consent
            .ask(&format!("Move the name {name} to the cluster that asks for it? Its resources replace the {} of the former one.", held["count"]))?;
        effects.push("the name belongs to the new cluster, and the former one is refused");
    } else if !is_withheld || !held.is_null() {
        consent.ask("Accept the state of the other side? Resources that it lacks are deleted here, and a global's meshes, keys and policies replace the zone's.")?;
        effects.push("the held deletions and changes are applied");
    }
    client.call(Method::POST, "/zone/confirm", Some(&request)).await?.ok()?;
    output::line(&format!("Confirmed: {}.", effects.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_changes_are_split_into_requests_in_their_order() {
        let changes: Vec<Value> = [1, REQUEST_BYTES, REQUEST_BYTES / 3, REQUEST_BYTES / 3].map(|size| "x".repeat(size).into()).into();
        let split = requests(changes.clone());
        assert_eq!((split.iter().map(Vec::len).collect::<Vec<_>>(), split.concat()), (vec![1, 1, 2], changes));
    }
}
