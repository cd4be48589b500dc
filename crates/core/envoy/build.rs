//! Computes the fingerprint of the source that generation depends on. A node and a sidecar with the
//! same fingerprint generate the same resources, and nobody has to remember to change it.
//!
//! `assets/dependencies.txt` adds the versions of third-party crates, and a test in `ikada-testkit`
//! compares it with `Cargo.lock`. Reading that file here would rebuild this crate and all above it
//! for every unrelated dependency.

use std::{
    fs,
    hash::{DefaultHasher, Hash, Hasher},
    io,
    path::Path,
};

const SOURCES: [&str; 12] = [
    "src",
    "assets",
    "../policy/src",
    "../../domain/config-types/src",
    "../../domain/first-use/src",
    "../../domain/model/src",
    "../../domain/model-derive/src",
    "../../domain/pki/src",
    "../../domain/topology/src",
    "../../domain/world/src",
    "../../util/go-compat/src",
    "../../util/text/src",
];

fn add(path: &Path, hasher: &mut DefaultHasher) -> io::Result<()> {
    if !path.is_dir() {
        fs::read(path)?.hash(hasher);
        return Ok(());
    }
    let mut children = Vec::new();
    for entry in fs::read_dir(path)? {
        children.push(entry?.path());
    }
    children.sort();
    children.iter().try_for_each(|child| add(child, hasher))
}

fn main() -> io::Result<()> {
    let mut hasher = DefaultHasher::new();
    for source in SOURCES {
        println!("cargo::rerun-if-changed={source}");
        add(Path::new(source), &mut hasher)?;
    }
    println!("cargo::rustc-env=SOURCE_HASH={:016x}", hasher.finish());
    Ok(())
}
