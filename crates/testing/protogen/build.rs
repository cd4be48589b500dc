//! Generates Rust code from `proto/` into `OUT_DIR`.

use std::error::Error;
use tonic_prost_build::{Builder, configure};

const ROOT: &str = "../../../proto";

fn generate(files: &[&str], builder: Builder) -> Result<(), Box<dyn Error>> {
    files
        .iter()
        .for_each(|file| println!("cargo:rerun-if-changed={ROOT}/{file}"));
    Ok(builder.compile_fds(protox::compile(files, [ROOT])?)?)
}

fn main() -> Result<(), Box<dyn Error>> {
    // Payloads are slices of the message that they came in, and too large for `Debug`.
    let large = [
        ".ikada.peer.v1.Entry",
        ".ikada.peer.v1.SnapshotRecords",
        ".ikada.peer.v1.ProposeRequest",
    ];
    generate(
        &["ikada/peer/v1/peer.proto"],
        configure()
            .bytes(".")
            .build_transport(false)
            .skip_debug(large),
    )?;
    // These carry secrets, so crates/components/cluster/src/proto.rs implements `Debug` for them.
    let secret = [
        "ikada.cluster.v1.JoinRequest",
        "ikada.cluster.v1.AdminResponse",
    ];
    generate(
        &["ikada/cluster/v1/cluster.proto"],
        configure().build_transport(false).skip_debug(secret),
    )?;
    generate(
        &["ikada/sync/v1/sync.proto", "kuma/kds.proto"],
        configure().bytes(".").btree_map("."),
    )?;
    generate(&["etcd/kv.proto"], configure().build_client(false))
}
