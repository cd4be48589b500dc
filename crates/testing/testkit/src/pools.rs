//! Tests that what a caller can fill on a node is an `ikada_shares::Pool`.

use crate::{layers::files, workspace};
use std::{collections::BTreeSet, fs};

/// The folders of `crates/` whose code runs in a node.
const NODE: [&str; 8] = [
    "util",
    "domain",
    "io",
    "core",
    "node",
    "components",
    "rest/api",
    "programs/cp",
];

/// The files that may create a plain semaphore, because no user's request holds it.
const PLAIN_SEMAPHORES: [&str; 15] = [
    // The caller is not known yet. Connections have a limit for each address.
    "io/net/src/connection_limiter.rs",
    "io/request-budget/src/load.rs",
    "components/k8s/src/authentication.rs",
    "components/proxies/src/authentication/mod.rs",
    "programs/cp/src/dp_server.rs",
    // The port has no users.
    "components/mads/src/server.rs",
    // Only administrators, members and nodes that join get here.
    "components/cluster/src/context.rs",
    "components/cluster/src/node.rs",
    "programs/cp/src/socket.rs",
    // Only a zone's global sends these requests, and it gives each of its users a share.
    "programs/cp/src/envoy_admin/send.rs",
    "programs/cp/src/envoy_admin/zone.rs",
    // The node takes these for its own work, once for each export, revision, name or mesh.
    "components/proxies/src/configure/hosts/lookups.rs",
    "io/otlp-client/src/client.rs",
    "components/proxies/src/progress/traces.rs",
    "rest/api/src/handlers/inspection/service_map/collection.rs",
];

/// The source files in these folders that have one of these texts outside of their tests.
fn files_with(folders: &[&str], texts: &[&str]) -> BTreeSet<String> {
    let root = workspace().join("crates");
    let mut found = BTreeSet::new();
    for file in folders.iter().flat_map(|folder| files(&root.join(folder))) {
        let name = file.strip_prefix(&root).unwrap().to_str().unwrap();
        if !name.ends_with(".rs") || name.contains("tests") {
            continue;
        }
        let source = fs::read_to_string(&file).unwrap();
        let code = source.split("\nmod tests {").next().unwrap();
        if texts.iter().any(|text| code.contains(text)) {
            found.insert(name.to_owned());
        }
    }
    found
}

#[test]
fn every_semaphore_without_shares_has_a_reason() {
    assert_eq!(
        files_with(&NODE, &["Semaphore::new", "Semaphore::const_new"]),
        BTreeSet::from(PLAIN_SEMAPHORES.map(str::to_owned)),
        "use ikada_shares::Pool, or list the file with the reason why no user can fill it"
    );
}

#[test]
fn the_blocking_work_of_a_request_keeps_its_holder() {
    let found = files_with(&["rest/api", "core/admission"], &["task::spawn_blocking"]);
    assert!(
        found.is_empty(),
        "use ikada_shares::spawn_blocking in {found:?}"
    );
}
