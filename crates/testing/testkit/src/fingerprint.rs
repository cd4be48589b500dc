//! Tests that the fingerprint of `ikada-envoy` covers the third-party crates that it uses.

use crate::{layers::members, workspace};
use std::{collections::BTreeSet, fs};

const LIST: &str = "crates/core/envoy/assets/dependencies.txt";

/// Transports, system interfaces, build tools and ciphers cannot change a generated resource.
const WITHOUT_INFLUENCE: [&str; 14] = [
    "tokio",
    "tonic",
    "tonic-prost",
    "libc",
    "getrandom",
    "js-sys",
    "wasm-bindgen",
    "cc",
    "pkg-config",
    "proc-macro2",
    "quote",
    "syn",
    "aws-lc-rs",
    "ring",
];

/// An entry of `Cargo.lock`.
struct LockedPackage<'a> {
    name: &'a str,
    name_and_version: String,
    /// Each has a version only if its name is ambiguous.
    dependencies: Vec<&'a str>,
}

fn parse_package(entry: &str) -> LockedPackage<'_> {
    let quoted = Vec::from_iter(entry.split('"').skip(1).step_by(2));
    LockedPackage {
        name: quoted[0],
        name_and_version: quoted[..2].join(" "),
        dependencies: entry
            .lines()
            .filter_map(|line| line.strip_prefix(" \"")?.strip_suffix("\","))
            .collect(),
    }
}

/// The name and the version of each third-party crate that can influence generation.
fn locked_versions() -> BTreeSet<String> {
    let lock = fs::read_to_string(workspace().join("Cargo.lock")).unwrap();
    let packages = Vec::from_iter(lock.split("[[package]]").skip(1).map(parse_package));
    let members = members();

    let mut versions = BTreeSet::new();
    let mut seen = BTreeSet::new();
    let mut todo = vec!["ikada-envoy"];
    while let Some(id) = todo.pop() {
        let package = packages
            .iter()
            .find(|package| package.name == id || package.name_and_version == id)
            .unwrap();
        if WITHOUT_INFLUENCE.contains(&package.name) || !seen.insert(id) {
            continue;
        }

        let dependencies = package.dependencies.iter().copied();
        if let Some(member) = members.get(package.name) {
            // The lock file also has the dependencies of a member's tests.
            todo.extend(dependencies.filter(|id| {
                member
                    .dependencies()
                    .any(|name| id.split(' ').next() == Some(name))
            }));
        } else {
            versions.insert(package.name_and_version.clone());
            todo.extend(dependencies);
        }
    }
    versions
}

#[test]
fn the_generators_fingerprint_has_the_locked_versions() {
    let text = fs::read_to_string(workspace().join(LIST)).unwrap();
    let listed = BTreeSet::from_iter(text.lines().map(str::to_owned));
    let locked = locked_versions();

    assert!(
        listed == locked,
        "in {LIST}, add {:?} and remove {:?}",
        &locked - &listed,
        &listed - &locked
    );
}
