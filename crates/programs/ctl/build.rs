//! Gives the main thread on Windows the 8 MiB of stack that it has on Linux and macOS.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let is = |name: &str, value: &str| {
        std::env::var(format!("CARGO_CFG_TARGET_{name}")).is_ok_and(|found| found == value)
    };
    if is("OS", "windows") {
        println!(
            "cargo::rustc-link-arg-bins={}{}",
            if is("ENV", "msvc") {
                "/STACK:"
            } else {
                "-Wl,--stack,"
            },
            8 << 20
        );
    }
}
