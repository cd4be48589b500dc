//! Flat kinds as control planes send them to each other, against recorded conversations.

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use ikada_model::{
    Kind,
    kinds::{Shape, spec_of},
    protobuf::{Message, Type, field, wire},
};
use serde_json::Value;
use std::{collections::BTreeMap, fs};

static ANY: Message = Message {
    name: "google.protobuf.Any",
    fields: &[
        field(1, "typeUrl", Type::String),
        field(2, "value", Type::Bytes),
    ],
};
static RESPONSE: Message = Message {
    name: "envoy.service.discovery.v3.DeltaDiscoveryResponse",
    fields: &[
        field(
            2,
            "resources",
            Type::List(&Type::Message(&Message {
                name: "envoy.service.discovery.v3.Resource",
                fields: &[field(2, "resource", Type::Message(&ANY))],
            })),
        ),
        field(4, "typeUrl", Type::String),
    ],
};
static RESOURCE: Message = Message {
    name: "kuma.mesh.v1alpha1.KumaResource",
    fields: &[field(2, "spec", Type::Message(&ANY))],
};

fn bytes(value: &Value) -> Vec<u8> {
    BASE64.decode(value.as_str().unwrap_or_default()).unwrap()
}

#[test]
#[ignore = "needs shared"]
fn recorded_specs_keep_their_bytes() {
    let dir = ikada_testkit::shared("live");
    let mut seen: BTreeMap<String, usize> = BTreeMap::new();
    for file in [
        "multizone/east",
        "multizone/west",
        "multizone-services/east",
        "multizone-services/west",
    ] {
        let Ok(text) = fs::read_to_string(dir.join(file).with_extension("jsonl")) else {
            continue;
        };
        for line in text.lines() {
            let line: Value = serde_json::from_str(line).unwrap();
            let raw = bytes(&line["raw"]);
            let sends = matches!(
                (line["method"].as_str(), line["from"].as_str()),
                (Some("GlobalToZoneSync"), Some("global"))
                    | (Some("ZoneToGlobalSync"), Some("zone"))
            );
            if !sends {
                continue;
            }
            let response = wire::decode(&RESPONSE, &raw).unwrap();
            let kind = response["typeUrl"].as_str().and_then(Kind::by_name);
            let Some(kind) = kind else { continue };
            let Shape::Flat(message) = spec_of(kind).shape else {
                continue;
            };
            for resource in response["resources"].as_array().into_iter().flatten() {
                let spec = wire::decode(&RESOURCE, &bytes(&resource["resource"]["value"])).unwrap()
                    ["spec"]
                    .clone();
                assert_eq!(
                    spec["typeUrl"],
                    format!("type.googleapis.com/{}", message.name)
                );
                let sent = bytes(&spec["value"]);
                let value = wire::decode(message, &sent).unwrap();
                assert_eq!(
                    wire::encode(message, &value).unwrap(),
                    sent,
                    "{file}: {kind}: {value}"
                );
                *seen.entry(kind.to_string()).or_default() += 1;
            }
        }
    }
    println!("{seen:?}");
    for kind in [
        "Mesh",
        "Dataplane",
        "Config",
        "ServiceInsight",
        "ZoneIngress",
        "ZoneEgress",
    ] {
        assert!(
            seen.contains_key(kind),
            "no {kind} in the recordings: {seen:?}"
        );
    }
}
