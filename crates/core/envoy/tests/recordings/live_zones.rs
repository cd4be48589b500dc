//! Two stock zones: with the resources that a zone had, as its talk with the global tells, its
//! proxies get what theirs got.

use crate::common::{Filler, differences_from_kuma, recorded};
use ikada_envoy::{
    ProxyContext, ProxyMetadata, ProxySecrets, Settings, config_view, generate, json, type_urls,
};
use ikada_model::{Kind, ProxyKind};
use ikada_world::World;
use serde_json::{Value, json};
use std::{collections::BTreeMap, fs, path::Path};

/// A resource of a message in REST form, as the zone has it.
fn stored(kind: &str, sent: &Value, is_own: bool) -> Value {
    let mut body = sent["spec"]
        .get("proto")
        .cloned()
        .unwrap_or_else(|| json!({"spec": sent["spec"]["json"]}));
    body["type"] = kind.into();
    body.as_object_mut()
        .unwrap()
        .extend(sent["meta"].as_object().unwrap().clone());
    if is_own {
        body["name"] = body["labels"]["kuma.io/display-name"].clone();
        if kind == "Dataplane" {
            body["labels"]
                .as_object_mut()
                .unwrap()
                .remove("kuma.io/display-name");
        }
    }
    body
}

/// The world of a zone so many milliseconds into the recording, and what its proxies said of
/// themselves.
fn zone_at(talk: &Path, until: u64) -> (World, BTreeMap<String, ProxyMetadata>) {
    let mut resources = BTreeMap::new();
    let mut said = BTreeMap::new();
    for line in fs::read_to_string(talk)
        .unwrap()
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap())
    {
        let message = &line["message"];
        let in_time = line["ms"].as_u64().unwrap() <= until;
        let Some(kind) = message["typeUrl"]
            .as_str()
            .or(message["type_url"].as_str())
            .filter(|kind| !kind.ends_with("Secret"))
        else {
            continue;
        };
        for sent in message["resources"].as_array().into_iter().flatten() {
            let body = stored(kind, sent, line["from"] == "zone");
            if kind.ends_with("Insight") {
                said.insert(
                    body["name"].as_str().unwrap().to_owned(),
                    ProxyMetadata::from_json(&body["metadata"]),
                );
            } else if in_time {
                resources.insert(format!("{kind} {}", sent["name"]), body);
            }
        }
        for gone in message["removedResources"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|_| in_time)
        {
            resources.remove(&format!("{kind} {gone}"));
        }
    }
    let mut filler = Filler::default();
    resources.values().for_each(|body| filler.put(body));
    (filler.world(), said)
}

/// What a proxy of any type gets, by type and name.
pub fn configuration(world: &World, zone: &str, name: &str, metadata: &ProxyMetadata) -> Value {
    let settings = Settings {
        zone: zone.to_owned(),
        ..Settings::default()
    };
    configuration_with(world, &settings, name, metadata)
}

pub fn configuration_with(
    world: &World,
    settings: &Settings,
    name: &str,
    metadata: &ProxyMetadata,
) -> Value {
    let dataplane = ProxyKind::ALL
        .into_iter()
        .flat_map(|kind| world.list(kind.resource()))
        .find(|r| r.name() == name)
        .unwrap();
    let meshes = world
        .list(Kind::Mesh)
        .map(|mesh| (mesh.name().to_owned(), ProxySecrets::dummy()))
        .collect();
    let secrets = ProxySecrets {
        meshes,
        ..ProxySecrets::dummy()
    };
    let context = ProxyContext {
        world,
        dataplane,
        metadata,
        settings,
        secrets: &secrets,
        include_shadow: false,
    };
    config_view(&generate(&context).unwrap()).unwrap()["xds"].take()
}

/// Keys and certificates are masked in recordings, and Envoy writes out its defaults of endpoints.
fn strip(value: &mut Value) {
    let defaults = json!({
        "health_check_config": {},
        "health_status": "HEALTHY",
        "locality": {},
        "load_balancing_weight": 0,
        "policy": {"overprovisioning_factor": 140},
    });
    match value {
        Value::Array(items) => items.iter_mut().for_each(strip),
        Value::Object(fields) => {
            fields.retain(|name, field| {
                !matches!(name.as_str(), "inlineBytes" | "inline_bytes")
                    && defaults.get(name) != Some(field)
            });
            fields.values_mut().for_each(strip);
        }
        _ => {}
    }
}

/// What Envoy says that it has, in the form of `_config`.
fn of_dump(dump: &Value) -> Value {
    let mut all = json!({});
    for (title, resource) in dump.as_object().unwrap() {
        let (kind, name) = title.split_once(' ').unwrap();
        let type_url = type_urls::ALL
            .into_iter()
            .find(|url| url.ends_with(kind))
            .unwrap();
        if type_url == type_urls::SECRET {
            all[type_url][name] = true.into();
        } else if type_url != type_urls::ENDPOINT
            || dump[format!("Cluster {name}")]["type"] == "EDS"
        {
            let mut resource = resource.clone();
            resource.as_object_mut().unwrap().remove("@type");
            all[type_url][name] =
                json::to_value(type_url, &json::from_value(type_url, &resource).unwrap()).unwrap();
        }
    }
    all
}

/// Each case: zone, proxy, time and file.
fn compare(recording: &str, cases: &[(&str, &str, u64, &str)]) {
    let live = ikada_testkit::shared("live");
    let dir = live.join(recording);
    let mut wrong = Vec::new();
    for (zone, proxy, until, file) in cases {
        let (world, said) = zone_at(&dir.join(format!("{zone}.jsonl")), *until);
        let mut got = configuration(&world, zone, proxy, &said[*proxy]);
        let mut want = recorded(&dir.join(file));
        strip(&mut got);
        strip(&mut want);
        let want = want.get("xds").cloned().unwrap_or_else(|| {
            // Of secrets it has the names.
            got.get_mut(type_urls::SECRET)
                .and_then(Value::as_object_mut)
                .into_iter()
                .flatten()
                .for_each(|(_, secret)| *secret = true.into());
            of_dump(&want)
        });
        assert!(want[type_urls::LISTENER].is_object(), "{file} is empty");
        differences_from_kuma(&format!("live/{recording}"), file, &got, &want, &mut wrong);
    }
    assert!(
        wrong.is_empty(),
        "{} differences\n{}",
        wrong.len(),
        wrong.join("\n")
    );
}

/// `cli.envoy.json` is of a moment in which stock took any member of the mesh for the server.
#[test]
#[ignore = "needs shared"]
fn a_service_of_another_zone() {
    compare(
        "multizone",
        &[
            ("east", "cli", 11_000, "cli.json"),
            ("west", "web", 11_000, "web.json"),
            ("west", "ingress-west", 11_000, "ingress-west.envoy.json"),
            ("east", "cli", 55_000, "cli-egress.json"),
            ("east", "cli", 55_000, "cli-egress.envoy.json"),
            ("east", "egress-east", 55_000, "egress-east.envoy.json"),
        ],
    );
}

#[test]
#[ignore = "needs shared"]
fn services_of_every_kind() {
    compare(
        "multizone-services",
        &[
            ("east", "cli", 17_000, "cli.json"),
            ("east", "cli", 17_000, "cli.envoy.json"),
            ("east", "cli-old", 17_000, "client-tags.json"),
            ("east", "cli-old", 17_000, "client-tags.envoy.json"),
            ("east", "egress-east", 17_000, "egress-east.envoy.json"),
            ("west", "ingress-west", 17_000, "ingress-west.envoy.json"),
        ],
    );
}
