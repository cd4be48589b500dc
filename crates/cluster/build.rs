//! Generates the cluster protocol from `proto/`.

use std::{error::Error, path::Path};

fn main() -> Result<(), Box<dyn Error>> {
    let root = Path::new("../../proto");
    println!("cargo:rerun-if-changed={}", root.join("ikada/cluster/v1/cluster.proto").display());
    let files = protox::compile(["ikada/cluster/v1/cluster.proto"], [&root])?;
    // They carry secrets: `src/proto.rs` says what of them is shown.
    let secret = ["ikada.cluster.v1.JoinRequest", "ikada.cluster.v1.AdminResponse"];
    tonic_prost_build::configure().build_transport(false).skip_debug(secret).compile_fds(files)?;
    Ok(())
}
