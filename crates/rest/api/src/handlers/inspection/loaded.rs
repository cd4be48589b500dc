//! `GET …/dataplanes/{name}/_loaded`: the listeners that a proxy's Envoy has. They are read from
//! Envoy, so the store never holds their names.

use crate::{
    base::{
        backends::{EnvoyPage, EnvoyQuestion},
        call::Call,
        error::ApiError,
        reply::Json,
    },
    handlers::inspection::envoy_admin::{TITLE, read},
};
use http::StatusCode;
use ikada_api_types::loaded::LoadedListeners;
use ikada_model::Kind;
use serde::{
    Deserialize, Deserializer,
    de::{self, IgnoredAny, SeqAccess, Visitor},
};
use std::{fmt, marker::PhantomData};

/// The part of Envoy's configuration dump that names its listeners.
#[derive(Deserialize)]
struct Dump {
    #[serde(default)]
    configs: AtMost<Section, 16>,
}

#[derive(Deserialize)]
struct Section {
    #[serde(default)]
    dynamic_listeners: AtMost<Listener, 100_000>,
}

#[derive(Deserialize)]
struct Listener {
    name: String,
    active_state: Option<IgnoredAny>,
}

/// A list with at most `N` items. Whoever runs a proxy decides what its dump holds.
struct AtMost<T, const N: usize>(Vec<T>);

impl<T, const N: usize> Default for AtMost<T, N> {
    fn default() -> Self {
        AtMost(Vec::new())
    }
}

impl<'de, T: Deserialize<'de>, const N: usize> Deserialize<'de> for AtMost<T, N> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_seq(Items(PhantomData))
    }
}

struct Items<T, const N: usize>(PhantomData<T>);

impl<'de, T: Deserialize<'de>, const N: usize> Visitor<'de> for Items<T, N> {
    type Value = AtMost<T, N>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a list of at most {N} items")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
        let mut all = Vec::new();
        while let Some(item) = list.next_element()? {
            if all.len() == N {
                return Err(de::Error::invalid_length(N + 1, &self));
            }
            all.push(item);
        }
        Ok(AtMost(all))
    }
}

fn active_listeners(dump: &[u8]) -> Option<Vec<String>> {
    let all = serde_json::from_slice::<Dump>(dump)
        .ok()?
        .configs
        .0
        .into_iter()
        .flat_map(|section| section.dynamic_listeners.0);
    let mut names: Vec<String> = all
        .filter(|listener| listener.active_state.is_some())
        .map(|listener| listener.name)
        .collect();
    names.sort_unstable();
    Some(names)
}

/// The names say which services a proxy calls, as its statistics do, so this needs the permission
/// for those.
pub async fn answer(call: Call) -> Result<Json<LoadedListeners>, ApiError> {
    let dump = read(
        &call,
        EnvoyQuestion {
            page: EnvoyPage::ConfigDump,
            json: true,
            endpoints: false,
            used_only: true,
            traffic_only: false,
        },
    )
    .await?;
    let listeners = ikada_shares::spawn_blocking(move || active_listeners(&dump))
        .await
        .ok()
        .flatten();
    let listeners = listeners.ok_or_else(|| {
        ApiError::new(
            StatusCode::BAD_GATEWAY,
            TITLE,
            "Envoy's configuration dump cannot be read",
        )
    })?;
    let world = call.state.replicator.world();
    let key = call.target.key();
    let first_use = world
        .find(Kind::DataplaneInsight, &key.mesh, &key.name)
        .map(|insight| insight.spec.parsed()["firstUse"].clone())
        .unwrap_or_default();
    Ok(Json(LoadedListeners {
        on_first_use: first_use.is_object(),
        reason: first_use["reason"].as_str().map(str::to_owned),
        no_catalogue: first_use["noCatalogue"].as_str().map(str::to_owned),
        listeners,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_active_listeners_count_and_an_endless_dump_is_rejected() {
        let listeners = json!([
            {"name": "b", "active_state": {}},
            {"name": "rejected", "error_state": {}},
            {"name": "a", "active_state": {"x": 1}},
        ]);
        let dump = json!({
            "configs": [
                {"bootstrap": {}},
                {"static_listeners": [{}], "dynamic_listeners": listeners},
            ],
        });
        assert_eq!(
            active_listeners(dump.to_string().as_bytes()).unwrap(),
            ["a", "b"]
        );
        assert_eq!(
            active_listeners(
                json!({"configs": vec![json!({}); 17]})
                    .to_string()
                    .as_bytes()
            ),
            None
        );
    }
}
