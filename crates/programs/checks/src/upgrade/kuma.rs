//! Detects the zones and proxies that run a release of Kuma other than 2.14.

use super::{
    AffectedItem,
    UpgradeImpact::{Changed, Unknown},
};
use ikada_model::{Kind, release::Release};
use ikada_world::World;
use serde::Deserialize;

const PROXY_INSIGHTS: [Kind; 3] = [
    Kind::DataplaneInsight,
    Kind::ZoneIngressInsight,
    Kind::ZoneEgressInsight,
];

/// The versions in an insight, which the model's views skip.
#[derive(Default, Deserialize)]
#[serde(default)]
struct InsightVersions {
    subscriptions: Vec<StreamVersions>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StreamVersions {
    version: PeerPrograms,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PeerPrograms {
    #[serde(rename = "kumaDp", alias = "kumaCp")]
    kuma: PeerBuild,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PeerBuild {
    version: String,
    git_tag: String,
}

/// The peers whose last connection came from one of the affected versions of Kuma.
fn peers(world: &World, kinds: &[Kind], is_affected: fn(&str) -> bool) -> Vec<AffectedItem> {
    let mut found = Vec::new();
    for insight in kinds.iter().flat_map(|kind| world.list(*kind)) {
        let Ok(versions) = serde_json::from_str::<InsightVersions>(insight.spec.text()) else {
            found.push(Unknown.on(&insight.key, "its version cannot be read"));
            continue;
        };

        if let Some(build) = versions.subscriptions.last().map(|last| &last.version.kuma)
            && !build.git_tag.starts_with("ikada")
            && is_affected(&build.version)
        {
            found.push(Changed.on(&insight.key, format!("it runs Kuma {}", build.version)));
        }
    }
    found
}

pub(super) fn zones_with_stricter_forms(world: &World) -> Vec<AffectedItem> {
    peers(world, &[Kind::ZoneInsight], |version| {
        Release::of(version, |_| false) != Release::V2_14
    })
}

pub(super) fn development_proxies(world: &World) -> Vec<AffectedItem> {
    peers(world, &PROXY_INSIGHTS, |version| {
        Release::is_unknown(version) && Release::of(version, |_| false) == Release::V3_0
    })
}

pub(super) fn proxies_of_2_13(world: &World) -> Vec<AffectedItem> {
    peers(world, &PROXY_INSIGHTS, |version| {
        Release::known(version) == Some(Release::V2_13)
    })
}
