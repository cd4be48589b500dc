//! Suites `gateway-*`: the whole configuration of a builtin gateway.

use crate::corpus::{self, Case};
use anyhow::{Context, Result};
use ikada_envoy::{ProxyContext, ProxyMetadata, ProxySecrets, Settings, generate, json, type_urls};
use ikada_model::{Json, Key, Kind, Labels, Resource, kinds::spec_of};
use ikada_policy::external::{SKIP, TLS_VERIFICATION, newly_verified};
use ikada_world::World;
use serde_json::{Value, json};

const SECTIONS: [(&str, &str); 6] = [
    ("Clusters", type_urls::CLUSTER),
    ("Endpoints", type_urls::ENDPOINT),
    ("Listeners", type_urls::LISTENER),
    ("Routes", type_urls::ROUTE),
    ("Runtimes", type_urls::RUNTIME),
    ("Secrets", type_urls::SECRET),
];

/// `proxy-snapshot`.
pub fn snapshot(case: &Case) -> Result<Value> {
    let world = as_migrated(&corpus::world(&resources(case)?)?)?;
    let text = |field: &str| case.spec["proxy"][field].as_str().unwrap_or_default();
    let dataplane = world
        .find(Kind::Dataplane, text("mesh"), text("name"))
        .context("the case has no such proxy")?;
    let secrets = ProxySecrets::dummy();
    let metadata = ProxyMetadata::from_json(&json!({}));
    let internal = ["127.0.0.1/32", "::1/128"].map(str::to_owned);
    let settings = Settings {
        zone: case.field("zone").to_owned(),
        known_internal_cidrs: internal.into(),
        ..Settings::default()
    };
    let context = ProxyContext {
        world: &world,
        dataplane,
        metadata: &metadata,
        settings: &settings,
        secrets: &secrets,
        include_shadow: false,
    };
    let generated = generate(&context)?;
    let mut snapshot = json!({});
    for (section, type_url) in SECTIONS {
        snapshot[section] = json!({"Resources": {}});
        for resource in generated
            .iter()
            .filter(|resource| resource.type_url == type_url)
        {
            snapshot[section]["Resources"][&*resource.name] =
                json::to_value(type_url, &resource.bytes)?;
        }
    }
    // Kuma's stub gives the word "combined" for the CAs of all meshes. Here they are the stub of a
    // single CA.
    let all = snapshot.pointer_mut(
        "/Secrets/Resources/mesh_ca:secret:all/validationContext/trustedCa/inlineBytes",
    );
    all.into_iter()
        .filter(|bundle| **bundle == "Q0E=")
        .for_each(|bundle| *bundle = "Y29tYmluZWQ=".into());
    Ok(snapshot)
}

/// Marks the servers that Kuma does not verify, as `ikadactl migrate` does.
fn as_migrated(world: &World) -> Result<World> {
    let marked = newly_verified(world).into_iter().map(|server| {
        let mut labels = Labels::clone(&server.labels);
        labels.insert(TLS_VERIFICATION.to_owned(), SKIP.to_owned());
        Resource::clone(server).with_labels(labels)
    });
    let marked = Vec::from_iter(marked);
    if marked.is_empty() {
        return Ok(world.clone());
    }
    corpus::written(world, &marked)
}

/// The resources of the case, and the default policies of its meshes that it does not delete.
fn resources(case: &Case) -> Result<Vec<Resource>> {
    let mut all = case.resources("resources")?;
    // Some are written with the field names of the protobuf files, which a write would replace.
    for resource in &mut all {
        let spec = spec_of(resource.kind())
            .canonical(resource.spec.value())
            .map_err(anyhow::Error::msg)?;
        resource.spec = Json::from_value(&spec);
    }
    let meshes = all
        .iter()
        .filter(|r| r.kind() == Kind::Mesh && case.spec["initial_policies"] == true);
    let defaults: Vec<Resource> = meshes
        .flat_map(|mesh| {
            let policies =
                ikada_admission::default_policies(mesh.name(), &mesh.labels, false).into_iter();
            policies.map(|(kind, name, spec)| {
                Resource::new(Key::new(kind, mesh.name(), &name), Json::from_value(&spec))
            })
        })
        .collect();
    let deleted = case.spec["delete"]
        .as_array()
        .map_or(&[][..], Vec::as_slice);
    all.extend(
        defaults
            .into_iter()
            .filter(|policy| deleted.iter().all(|item| item["name"] != policy.name())),
    );
    Ok(all)
}
