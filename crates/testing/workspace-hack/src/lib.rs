//! Has no code. It depends on every third-party crate that is not behind a cargo feature, with
//! every feature that any member turns on.
//!
//! Cargo chooses the features of a dependency by the packages that a command names. Every member
//! except procedural macros has this crate as a dev-dependency, so `cargo test -p X` uses the same
//! builds of dependencies as `make test`. Programs that are built alone, as for a release, do not
//! include it. `make fmt` rewrites its `Cargo.toml`, and `make lint` checks it.
