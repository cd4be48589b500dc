//! The table of interpreted labels has a row for each label that the control plane's source names.

use ikada_model::labels::interpreted;
use std::{collections::BTreeSet, fs, path::Path};

/// These look like labels. They are API names, Envoy's metadata, or marks on objects that never
/// become resources.
const NOT_OF_RESOURCES: &[&str] = &[
    "gateways.kuma.io/controller",
    "gateways.kuma.io/gateway.networking.k8s.io-owner",
    "ikada.io/",
    "ikada.io/PartlyIgnored",
    "ikada.io/certificate-request",
    "ikada.io/defaults-namespace",
    "ikada.io/digest",
    "ikada.io/fixed-replicas",
    "ikada.io/former-selector",
    "ikada.io/limit",
    "ikada.io/passive",
    "ikada.io/replace-proxies",
    "ikada.io/replaces-cluster",
    "ikada.io/shadow",
    "ikada.io/switch",
    "k8s.kuma.io/",
    "k8s.kuma.io/mesh-defaults-generated",
    "kuma.io/",
    "kuma.io/type",
    "kuma.io/unified-name",
    "kuma.io/unresolved-backend",
    "kuma.io/v1alpha1",
    "system.kuma.io/global-secret",
    "system.kuma.io/secret",
];
/// The first two have the annotations of Pods, and the others have no code of the control plane.
const SKIPPED: [&str; 5] = ["k8s-annotations", "k8s-inject", "gui", "tests", "tests.rs"];

fn is_label(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"./-_".contains(&byte);
    (text.contains("kuma.io/") || text.contains("ikada.io/"))
        && text.matches('/').count() == 1
        && text.bytes().all(is_plain)
}

fn collect(path: &Path, found: &mut BTreeSet<String>) {
    if SKIPPED.iter().any(|name| path.ends_with(name)) {
        return;
    }
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            collect(&entry.unwrap().path(), found);
        }
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        let source = fs::read_to_string(path).unwrap();
        let code = source.split("\nmod tests {").next().unwrap();
        found.extend(
            code.split('"')
                .filter(|text| is_label(text))
                .map(str::to_owned),
        );
    }
}

#[test]
fn every_label_in_the_source_has_a_row() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut found = BTreeSet::new();
    for folder in [
        "util",
        "domain",
        "io",
        "core",
        "components",
        "rest",
        "programs/checks",
        "programs/cp",
    ] {
        collect(&crates.join(folder), &mut found);
    }
    assert!(found.contains("kuma.io/kds-sync"), "{found:?}");
    found.retain(|name| {
        interpreted::row(name).is_none() && !NOT_OF_RESOURCES.contains(&name.as_str())
    });
    assert!(
        found.is_empty(),
        "say in labels/interpreted.rs who may set {found:?}"
    );
}
