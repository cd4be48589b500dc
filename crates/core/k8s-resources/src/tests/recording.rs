//! Compares with the recording of a Kuma zone: its custom resources, its REST API, and its
//! global's.

use super::federated;
use crate::{Object, read, read_derived, write};
use ikada_model::{Kind, Resource, kri::synced_name, labels, rest, yaml};
use serde_json::Value;

fn documents(file: &str) -> Vec<Value> {
    let text = std::fs::read_to_string(
        ikada_testkit::shared("recorded")
            .join("kubernetes")
            .join(file),
    )
    .unwrap();
    yaml::parse_documents(&text).unwrap()
}

fn resources(side: &str, kind: Kind) -> Vec<Resource> {
    documents(&format!("{side}/{}.yaml", kind.descriptor().path))
        .iter()
        .map(|body| rest::from_value_verbatim(body).unwrap())
        .collect()
}

#[test]
#[ignore = "needs shared"]
fn objects_have_the_names_and_labels_that_they_have_in_kuma_and_on_its_global() {
    use Kind::{
        Dataplane, HostnameGenerator, MeshGateway, MeshHTTPRoute, MeshService, MeshTimeout,
        Workload, ZoneEgress, ZoneIngress,
    };
    let zone = federated();
    let mut compared = 0;
    for kind in [
        Dataplane,
        HostnameGenerator,
        MeshGateway,
        MeshHTTPRoute,
        MeshService,
        MeshTimeout,
        Workload,
        ZoneEgress,
        ZoneIngress,
    ] {
        let in_zone = resources("zone-api", kind);
        let on_global = resources("global", kind);
        for object in documents(&format!("cluster/{kind}.yaml")) {
            let key = Object::of(&object).key().unwrap();
            let kuma = in_zone
                .iter()
                .find(|r| r.key == key)
                .unwrap_or_else(|| panic!("Kuma has no {key}"));
            if kuma.label(labels::ORIGIN) == Some("global") {
                assert!(Object::of(&object).is_copy(&zone), "{key}");
                continue;
            }
            assert_eq!(
                Object::of(&object).is_copy(&zone),
                matches!(
                    kind,
                    Dataplane | MeshService | Workload | ZoneEgress | ZoneIngress
                ),
                "{key}"
            );
            let ours = if Object::of(&object).is_copy(&zone) {
                read_derived(&zone, &object, "u")
            } else {
                read(&zone, &object)
            }
            .unwrap()
            .resource();
            assert!(
                kuma.labels
                    .iter()
                    .all(|(name, value)| ours.label(name) == Some(value.as_str())),
                "{key}: {:?} {:?}",
                ours.labels,
                kuma.labels
            );
            let synced = synced_name(
                ours.mesh(),
                ours.display_name(),
                ours.label(labels::ZONE),
                ours.label(labels::NAMESPACE),
            );
            assert!(
                on_global.iter().any(|r| r.name() == synced),
                "{key} is not {synced} on the global"
            );
            let written = write("kuma-system", &ours, &Value::Null);
            for path in [
                "/apiVersion",
                "/kind",
                "/metadata/name",
                "/metadata/namespace",
                "/metadata/labels/kuma.io~1policy-role",
            ] {
                assert_eq!(written.pointer(path), object.pointer(path), "{key}{path}");
            }
            assert_eq!(
                read_derived(&zone, &written, "u").unwrap().spec,
                ours.spec,
                "{key}"
            );
            compared += 1;
        }
    }
    assert_eq!(compared, 34);
}
