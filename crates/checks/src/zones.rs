//! The connections between a global and its zones, as the ZoneInsights record them.

use crate::validity::span;
use ikada_api_types::check::{
    Finding,
    Severity::{Critical, Warning},
    Topic,
};
use ikada_model::{Kind, Mode, Timestamp};
use ikada_world::World;
use ikada_zone_state::zones::may_sync;
use serde_json::Value;

/// Seconds after which unacknowledged changes are a finding.
const MAX_LAG: i64 = 60;

pub(super) fn findings(world: &World, mode: Mode, own_zone: &str, now: Timestamp) -> Vec<Finding> {
    let zones: Vec<&str> = match mode {
        Mode::Global => world.list(Kind::Zone).filter(|zone| zone.spec.value()["enabled"] != false).map(|zone| zone.name()).collect(),
        Mode::Zone { federated: true } if !may_sync(world) => {
            let message = "it has a global's address, but does not sync because it has meshes of its own";
            return vec![Topic::Zones.finding(Critical, format!("zone {own_zone:?}"), message, "Run `ikadactl zone join`.")];
        }
        Mode::Zone { federated: true } => vec![own_zone],
        Mode::Zone { federated: false } => Vec::new(),
    };
    let insight = |zone: &str| world.find(Kind::ZoneInsight, "", zone).map_or(Value::Null, |insight| insight.spec.parsed());
    zones.into_iter().flat_map(|zone| of_zone(zone, &insight(zone), now)).collect()
}

fn of_zone(zone: &str, insight: &Value, now: Timestamp) -> Vec<Finding> {
    let (mut all, subject, sync) = (Vec::new(), format!("zone {zone:?}"), &insight["sync"]);
    let age = |time: &Value| Some(now.seconds().saturating_sub(Timestamp::parse(time.as_str()?).ok()?.seconds()).max(0));
    let last = insight["subscriptions"].as_array().and_then(|all| all.last());
    let mut add = |severity, message: String, fix: &str| all.push(Topic::Zones.finding(severity, &subject, message, fix));
    if last.is_none_or(|last| !last["disconnectTime"].is_null()) {
        let since = last.and_then(|last| age(&last["disconnectTime"])).map(|age| format!(" for {}", span(age))).unwrap_or_default();
        let error = sync["error"].as_str().map(|error| format!(": {error}")).unwrap_or_default();
        let fix = "Run `ikadactl zone status` in the zone, which names the cause. If the zone is retired, delete it on the global.";
        add(Critical, format!("it has had no connection to the global{since}{error}"), fix);
    } else if let Some(lag) = age(&sync["behindSince"]).filter(|lag| *lag > MAX_LAG) {
        add(Warning, format!("changes have been unacknowledged for {}", span(lag)), "Run `ikadactl check` on the other side, and check the network.");
    }
    let resolve = "Compare both sides with `ikadactl zone diff`, then run `ikadactl zone restore-global` or `ikadactl zone confirm`.";
    for held in [&sync["held"], &sync["heldByPeer"]].into_iter().filter(|held| held.is_object()) {
        let (severity, state) =
            if held["frozen"] == true { (Critical, "it is frozen and gets no policy changes") } else { (Warning, "changes are held") };
        add(severity, format!("{state}: {}", held["reason"].as_str().unwrap_or("no reason is known")), resolve);
    }
    if let Some(why) = sync["withheld"].as_str() {
        add(Critical, format!("it is sent no meshes, keys or policies: {why}"), resolve);
    }
    for (count, examples) in [("refusedCount", "refused"), ("refusedCountByPeer", "refusedByPeer"), ("notSentCount", "notSent")] {
        if let Some(count) = sync[count].as_u64().filter(|count| *count > 0) {
            let example = sync[examples][0].as_str().map(|example| format!(", such as {example}")).unwrap_or_default();
            add(
                Warning,
                format!("{count} resources are not synced{example}"),
                "Correct or delete the resources that `ikadactl inspect zones` lists.",
            );
        }
    }
    if !sync["namesake"].is_null() {
        add(Warning, "another cluster tries to connect under its name".to_owned(), "Give the other cluster its own multizone.zone.name, or stop it.");
    }
    let version = last.map_or(&Value::Null, |last| &last["version"]["kumaCp"]);
    if let Some(number) = version["version"].as_str().filter(|_| version["kumaCpGlobalCompatible"] != true) {
        let message = format!("the other side runs {number}, which is more than two minor versions apart");
        all.push(Topic::Versions.finding(Warning, subject, message, "Upgrade the older side."));
    }
    all
}
