//! What the control plane at the other end of a KDS stream can read.

use super::export::FEATURES;
use ikada_model::{JsonExt, Resource, release::Release};
use ikada_world::{Capabilities, Capability};
use serde::Deserialize;
use serde_json::Value;
use std::sync::LazyLock;

/// A control plane that is sent resources. The default is this build.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reader {
    /// Its kinds and Ikada's own fields.
    pub capabilities: Capabilities,
    /// The release of Kuma whose forms it reads.
    pub release: Release,
    /// Those of [`FEATURES`] that it has listed.
    pub features: Vec<&'static str>,
    /// It is a Kuma on Kubernetes, where every resource has a display name.
    pub is_kuma_on_kubernetes: bool,
}

/// Why a control plane of a release that is not in [`Release::SYNCED`] is refused.
#[derive(Debug, thiserror::Error)]
#[error(
    "Ikada does not sync with Kuma 3, which drops fields and would allow denied calls. Run Kuma \
     2.13, Kuma 2.14 or Ikada there"
)]
pub struct UnsupportedRelease;

/// The one of a zone's many settings that matters here.
#[derive(Default, Deserialize)]
struct Settings {
    environment: Option<String>,
}

impl Default for Reader {
    fn default() -> Reader {
        Reader::ikada(Capabilities::default())
    }
}

/// Those of [`FEATURES`] that a JSON array has.
pub fn listed_features(list: &Value) -> Vec<&'static str> {
    let is_listed = |feature: &&str| list.texts().any(|listed| listed == *feature);
    FEATURES.into_iter().filter(is_listed).collect()
}

impl Reader {
    /// An Ikada with these capabilities.
    pub fn ikada(capabilities: Capabilities) -> Reader {
        Reader {
            capabilities,
            release: Release::default(),
            features: FEATURES.to_vec(),
            is_kuma_on_kubernetes: false,
        }
    }

    /// A peer that announces no capabilities, which is Kuma. `settings` is the JSON that a zone
    /// reports.
    pub fn silent(
        version: &str,
        listed: &[&str],
        settings: &str,
    ) -> Result<Reader, UnsupportedRelease> {
        let release = Release::of(version, |feature| listed.contains(&feature));
        if !Release::SYNCED.contains(&release) {
            return Err(UnsupportedRelease);
        }

        let missing = release.traits().missing_kinds.iter().copied();
        let has = |feature: &&str| listed.contains(feature);
        let parsed: Settings = serde_json::from_str(settings).unwrap_or_default();
        Ok(Reader {
            capabilities: Capabilities::of_kuma().without(missing.map(Capability::Kind)),
            release,
            features: FEATURES.into_iter().filter(has).collect(),
            is_kuma_on_kubernetes: parsed.environment.as_deref() == Some("kubernetes"),
        })
    }

    /// The peer of a ZoneInsight when it last connected. That is a zone on the global, and the
    /// global in a zone. It is `None` for a peer that would now be refused.
    pub fn of_insight(insight: &Resource) -> Option<Reader> {
        Reader::last_peer(insight)?.ok()
    }

    /// Whether the last peer of a stored ZoneInsight would now be refused.
    pub fn is_refused(insight: &Resource) -> bool {
        Reader::last_peer(insight).is_some_and(|peer| peer.is_err())
    }

    fn last_peer(insight: &Resource) -> Option<Result<Reader, UnsupportedRelease>> {
        let insight = insight.spec.value();
        let sync = &insight["sync"];
        // Every write asks, and most peers run this build.
        static OWN: LazyLock<Value> = LazyLock::new(|| Capabilities::default().names().into());
        if sync["capabilities"] == *OWN {
            return Some(Ok(Reader::default()));
        }
        if let Some(announced) = Capabilities::from_json(&sync["capabilities"]) {
            return Some(Ok(Reader::ikada(announced)));
        }
        let newest = |pointer: &str| {
            let mut streams = insight["subscriptions"].items().iter().rev();
            streams.find_map(|stream| stream.pointer(pointer)?.as_str())
        };
        let version = newest("/version/kumaCp/version").filter(|_| sync["protocol"] != "ikada");
        let settings = newest("/config");
        // An insight that an earlier release has stored may lack the features.
        let listed = sync
            .get("features")
            .map_or_else(|| FEATURES.to_vec(), listed_features);
        version.or(settings)?;
        Some(Reader::silent(
            version.unwrap_or_default(),
            &listed,
            settings.unwrap_or_default(),
        ))
    }

    /// Whether it knows the forms and meanings that Kuma 3.0 has added.
    pub fn knows_v3(&self) -> bool {
        self.capabilities.has(Capability::Baseline)
    }
}
