//! The connections between a global and its zones, as the ZoneInsights record them.

use crate::validity::span;
use ikada_api_types::{
    cause::Cause,
    check::{
        Finding,
        Severity::{Critical, Warning},
    },
    cluster_status::Health,
};
use ikada_health::zone::ZoneHealth;
use ikada_model::{Kind, Mode, Timestamp, release::Release};
use ikada_world::World;
use ikada_zone_state::{sync::reader::Reader, zones::may_sync};

/// Seconds after which unacknowledged changes are a finding.
const MAX_LAG: i64 = 60;
/// Seconds without any stream, after which the stalls of earlier ones explain nothing.
const MAX_STALL_AGE: i64 = 60;
/// How much of a zone's own text a finding quotes.
const MAX_SUMMARY_CHARS: usize = 300;

pub(super) fn findings(world: &World, mode: Mode, own_zone: &str, now: Timestamp) -> Vec<Finding> {
    let zones: Vec<&str> = match mode {
        Mode::Global => world
            .list(Kind::Zone)
            .filter(|zone| zone.spec.value()["enabled"] != false)
            .map(|zone| zone.name())
            .collect(),
        Mode::Zone { federated: true } if !may_sync(world) => {
            let message =
                "it has a global's address, but does not sync because it has meshes of its own";
            return vec![Cause::ZoneNotJoined.finding(
                Critical,
                format!("zone {own_zone:?}"),
                message,
                "Run `ikadactl zone join`.",
            )];
        }
        Mode::Zone { federated: true } => vec![own_zone],
        Mode::Zone { federated: false } => Vec::new(),
    };
    zones
        .into_iter()
        .flat_map(|zone| {
            let health = ZoneHealth::of(world, zone);
            let mut all = of_zone(zone, &health, now);
            all.extend(unknown_version(world, zone, &health));
            all
        })
        .collect()
}

/// On a global: the finding about what a zone has reported about its own nodes.
pub fn of_zone_cluster(zone: &str, health: &Health) -> Option<Finding> {
    let summary: String = health.summary.chars().take(MAX_SUMMARY_CHARS).collect();
    (!health.healthy).then(|| {
        Cause::ZoneDegraded.finding(
            if health.writable { Warning } else { Critical },
            format!("zone {zone:?}"),
            format!("the status of its cluster is {summary:?}"),
            "Run `ikadactl check` in the zone, which names the node and the fix.",
        )
    })
}

/// On a global: the finding about a connected zone that has not reported on its nodes.
pub fn of_silent_zone(zone: &str, reason: &str) -> Finding {
    Cause::ZoneUnknown.finding(
        Warning,
        format!("zone {zone:?}"),
        format!("the health of its nodes is unknown: {reason}"),
        "Run `ikadactl check` in the zone, and check the network.",
    )
}

fn unknown_version(world: &World, zone: &str, health: &ZoneHealth<'_>) -> Option<Finding> {
    let version = health.stream["version"]["kumaCp"]["version"].as_str();
    let version = version.filter(|version| Release::is_unknown(version))?;
    let release = Reader::of_insight(world.find(Kind::ZoneInsight, "", zone)?)?.release;
    Some(Cause::ZoneVersion.finding(
        Warning,
        format!("zone {zone:?}"),
        format!(
            "the other side runs {version}, which Ikada does not know. It is treated as Kuma \
             {release}, and may read policies differently"
        ),
        "Upgrade the older side.",
    ))
}

/// The message and the fix for a zone that is not connected.
fn disconnection(health: &ZoneHealth<'_>, now: Timestamp) -> (String, &'static str) {
    let age = |time: Timestamp| now.seconds().saturating_sub(time.seconds()).max(0);
    let since = health
        .disconnected_at
        .map(|time| format!(" for {}", span(age(time))))
        .unwrap_or_default();

    let closed_at = health.stream["disconnectTime"].as_str();
    let is_recent = closed_at
        .and_then(|time| Timestamp::parse(time).ok())
        .is_none_or(|time| age(time) <= MAX_STALL_AGE);
    if is_recent && let Some(evidence) = health.connection.lost_messages() {
        let message = format!("it has not synced with the global{since}: {evidence}");
        let fix = "Test the link's MTU in both directions, as with `ping -M do -s 1472`. If large \
                   packets are lost, clamp the TCP MSS or lower the MTU. Otherwise read the log \
                   of the other side.";
        return (message, fix);
    }

    if health.connection.is_open {
        let message = format!("it has a connection, but has not synced with the global{since}");
        let fix = "A slow line can need minutes. If this lasts, read the log of the other side, \
                   and run `ikadactl zone status` in the zone.";
        return (message, fix);
    }

    let error = health.sync["error"]
        .as_str()
        .map(|error| format!(": {error}"))
        .unwrap_or_default();
    let message = format!("it has had no connection to the global{since}{error}");
    let fix = "Run `ikadactl zone status` in the zone, which names the cause. If the zone is \
               retired, delete it on the global.";
    (message, fix)
}

fn of_zone(zone: &str, health: &ZoneHealth<'_>, now: Timestamp) -> Vec<Finding> {
    let mut all = Vec::new();
    let subject = format!("zone {zone:?}");
    let sync = health.sync;
    let age = |time: Timestamp| now.seconds().saturating_sub(time.seconds()).max(0);
    let behind_since = sync["behindSince"]
        .as_str()
        .and_then(|time| Timestamp::parse(time).ok());
    let mut add = |cause: Cause, severity, message: String, fix: &str| {
        all.push(cause.finding(severity, &subject, message, fix))
    };
    if !health.is_connected {
        let (message, fix) = disconnection(health, now);
        add(Cause::ZoneDisconnected, Critical, message, fix);
    } else if let Some(lag) = behind_since.map(age).filter(|lag| *lag > MAX_LAG) {
        let fix = "Read the log of the other side, and check the network.";
        add(
            Cause::ZoneBehind,
            Warning,
            format!("changes have been unacknowledged for {}", span(lag)),
            fix,
        );
    }
    let resolve = "Compare both sides with `ikadactl zone diff`, then run `ikadactl zone \
                   restore-global` or `ikadactl zone confirm`.";
    for held in [&sync["held"], &sync["heldByPeer"]]
        .into_iter()
        .filter(|held| held.is_object())
    {
        let (severity, state) = if held["frozen"] == true {
            (Critical, "it is frozen and gets no policy changes")
        } else {
            (Warning, "changes are held")
        };
        add(
            Cause::ZoneHeld,
            severity,
            format!(
                "{state}: {}",
                held["reason"].as_str().unwrap_or("no reason is known")
            ),
            if held["cause"] == ikada_zone_state::holds::OWN_RESOURCES {
                "Run one of these in the zone. `ikadactl zone status` lists the resources."
            } else {
                resolve
            },
        );
    }
    if let Some(why) = sync["withheld"].as_str() {
        add(
            Cause::ZoneWithheld,
            Critical,
            format!("it is sent no meshes, keys or policies: {why}"),
            resolve,
        );
    }
    for (count, examples) in [
        ("refusedCount", "refused"),
        ("refusedCountByPeer", "refusedByPeer"),
        ("notSentCount", "notSent"),
    ] {
        if let Some(count) = sync[count].as_u64().filter(|count| *count > 0) {
            let example = sync[examples][0]
                .as_str()
                .map(|example| format!(", such as {example}"))
                .unwrap_or_default();
            add(
                Cause::ZoneUnsynced,
                Warning,
                format!("{count} resources are not synced{example}"),
                "Correct or delete the resources that `ikadactl inspect zones` lists.",
            );
        }
    }
    if !sync["namesake"].is_null() {
        add(
            Cause::ZoneDuplicateName,
            Warning,
            "another cluster tries to connect under its name".to_owned(),
            "Give the other cluster its own multizone.zone.name, or stop it.",
        );
    }
    all
}
