//! Generates the messages of both protocols from `proto/`.

use std::{error::Error, path::Path};

const FILES: [&str; 2] = ["ikada/sync/v1/sync.proto", "kuma/kds.proto"];

fn main() -> Result<(), Box<dyn Error>> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto");
    for file in FILES {
        println!("cargo:rerun-if-changed={}", root.join(file).display());
    }
    tonic_prost_build::configure().bytes(".").btree_map(".").compile_fds(protox::compile(FILES, [&root])?)?;
    Ok(())
}
