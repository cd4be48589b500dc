//! What users change of a whole configuration.

use crate::real_envoy;
use ikada_envoy::{
    Generated, PatchError, ProxyContext, ProxyMetadata, ProxySecrets, Settings,
    apply_modifications, generate, json, type_urls,
};
use ikada_model::{Kind, kinds::mesh_proxy_patch::Modification};
use serde_json::{Value, json};

fn resources() -> Vec<Generated> {
    let world = real_envoy::world("PERMISSIVE").world();
    let dataplane = world.find(Kind::Dataplane, "default", "web").unwrap();
    let metadata = ProxyMetadata::from_json(&json!({
        "features": ["feature-transparent-proxy-in-dataplane-metadata"],
        "dataplane.dns.port": "15054",
    }));
    let settings = Settings::default();
    let secrets = ProxySecrets::dummy();
    let context = ProxyContext {
        world: &world,
        dataplane,
        metadata: &metadata,
        settings: &settings,
        secrets: &secrets,
        include_shadow: false,
    };
    generate(&context).unwrap()
}

fn patched(resources: &[Generated], modifications: Value) -> Result<Vec<Generated>, PatchError> {
    let modifications: Vec<Modification> = serde_json::from_value(modifications).unwrap();
    apply_modifications(
        resources
            .iter()
            .map(|r| ("outbound".to_owned(), r.clone()))
            .collect(),
        &modifications,
    )
}

/// What is read and written again says the same, in the same bytes each time, whatever is packed in
/// it: else proxies would get everything anew.
#[test]
fn a_patch_without_effect_changes_nothing() {
    let before = resources();
    let same = json!([{"op": "copy", "from": "/name", "path": "/name"}]);
    let all = json!([
        {"cluster": {"operation": "Patch", "jsonPatches": same}},
        {"listener": {"operation": "Patch", "jsonPatches": same}},
    ]);
    let after = patched(&before, all.clone()).unwrap();
    let text = |r: &Generated| json::to_value(r.type_url, &r.bytes).unwrap();
    for (a, b) in before.iter().zip(&after) {
        assert_eq!((&a.name, text(a)), (&b.name, text(b)));
    }
    assert!(patched(&before, all).unwrap() == after);
}

#[test]
fn what_cannot_be_done_is_named() {
    let before = resources();
    let missing = json!([{"op": "replace", "path": "/missing", "value": 1}]);
    let fine = json!({"cluster": {"operation": "Remove", "match": {"name": "nobody"}}});
    let why = patched(
        &before,
        json!([fine, {"cluster": {"operation": "Patch", "jsonPatches": missing}}]),
    )
    .unwrap_err()
    .to_string();
    assert_eq!(
        why,
        "appendModifications[1]: jsonPatches[0]: there is nothing at \"/missing\""
    );
    let another = "name: envoy.filters.http.router\ntypedConfig: {'@type': \
                   type.googleapis.com/envoy.extensions.filters.http.cors.v3.Cors}";
    let change = json!({
        "operation": "Patch",
        "match": {"name": "envoy.filters.http.router"},
        "value": another,
    });
    assert!(
        patched(&before, json!([{ "httpFilter": change }]))
            .unwrap_err()
            .to_string()
            .contains("router.v3.Router")
    );
}

#[test]
fn what_is_added_takes_the_place_of_its_name() {
    let before = resources();
    let count = |all: &[Generated], t: &str| all.iter().filter(|r| r.type_url == t).count();
    let added = |name: &str| {
        json!({
            "cluster": {
                "operation": "Add",
                "value": format!("name: {name}\nconnect_timeout: 3s\ntype: STATIC"),
            },
        })
    };
    let after = patched(&before, json!([added("web"), added("new")])).unwrap();
    assert_eq!(
        count(&after, type_urls::CLUSTER),
        count(&before, type_urls::CLUSTER) + 1
    );
    let web = after
        .iter()
        .find(|r| &*r.name == "web" && r.type_url == type_urls::CLUSTER)
        .unwrap();
    assert_eq!(
        json::to_value(web.type_url, &web.bytes).unwrap(),
        json!({"name": "web", "connectTimeout": "3s", "type": "STATIC"})
    );
}
