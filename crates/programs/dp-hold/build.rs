//! Compiles this crate once more, as the shared library that it then contains. Cargo cannot make a
//! program depend on the file of a `cdylib`.

use std::{env, error::Error, fs, path::Path, process::Command};

/// `sys.rs` has the system calls of these.
const ARCHITECTURES: [&str; 2] = ["x86_64", "aarch64"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=src");
    println!("cargo::rustc-check-cfg=cfg(preload)");
    let library = Path::new(&env::var("OUT_DIR")?).join("libikada_hold.so");
    if !ARCHITECTURES.contains(&env::var("CARGO_CFG_TARGET_ARCH")?.as_str()) {
        println!("cargo::warning=on this architecture, ikada-dp always loads all services");
        return Ok(fs::write(library, [])?);
    }
    // The flags of the program are left out, because they may ask for a static or instrumented one.
    let mut rustc = Command::new(env::var("RUSTC")?);
    rustc
        .args(["src/lib.rs", "--edition=2024", "--cfg=preload"])
        .args(["--crate-name=ikada_hold", "--crate-type=cdylib"])
        .args(["-Copt-level=2", "-Clto", "-Cpanic=abort", "-Cstrip=symbols"])
        // The library names no C library, and so uses the one that Envoy has.
        .args(["-Ctarget-feature=-crt-static", "-Clink-arg=-nostdlib"])
        .args(["--target", &env::var("TARGET")?])
        .arg("-o")
        .arg(library);
    if let Ok(linker) = env::var("RUSTC_LINKER") {
        rustc.arg(format!("-Clinker={linker}"));
    }
    if !rustc.status()?.success() {
        return Err(format!("{rustc:?} has failed").into());
    }
    Ok(())
}
