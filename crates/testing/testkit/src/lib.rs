//! What the tests of all crates need from outside their process: programs, ports, seeds and Kuma's
//! test data.
//!
//! A test that did not run never prints `ok`. So nothing here returns an `Option`: a missing
//! prerequisite fails the test and names the fix. A test that cannot run everywhere says so in its
//! `ignore` attribute, and the runner decides whether to run it:
//!
//! | attribute | runs in |
//! |---|---|
//! | none | `make test`, which has neither root nor system packages |
//! | `#[ignore = "long"]` | `make test-system SUITES=long`, which needs no more than `make test` |
//! | `#[ignore = "needs root"]` | `make test-system SUITES=root` |
//! | `#[ignore = "needs prometheus"]` | `make test-system SUITES=prometheus` |
//! | `#[ignore = "needs kuma_sd"]` | `make test-system SUITES=kuma-sd` |
//! | `#[ignore = "needs opa"]` | `make test-system SUITES=rego` |
//! | `#[ignore = "needs shared"]` | `make conformance`; only these tests may call [`shared`] |
//! | `#[ignore = "soak"]` | `make soak` |

#[cfg(test)]
mod advice;
pub mod edits;
pub mod exceptions;
#[cfg(test)]
mod fingerprint;
#[cfg(test)]
mod layers;
#[cfg(test)]
mod outgoing;
#[cfg(test)]
mod platforms;
#[cfg(test)]
mod pools;
mod ports;
pub mod shapes;

pub use ports::free_port;

use anyhow::{Context, Result, ensure};
use std::{
    env,
    path::{Path, PathBuf},
};

/// The root of the repository.
pub fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(3)
        .expect("this crate is three levels below the root")
        .to_path_buf()
}

/// Finds a program of this workspace in `IKADA_BIN_DIR`, or else beside or above the running
/// program.
pub fn program(name: &str) -> Result<PathBuf> {
    let exe = env::current_exe().context("cannot find the running program")?;
    let folders = match env::var_os("IKADA_BIN_DIR") {
        Some(folder) => vec![PathBuf::from(folder)],
        None => exe.ancestors().skip(1).map(PathBuf::from).collect(),
    };

    let mut paths = folders.iter().map(|folder| folder.join(name));
    paths
        .find(|path| path.is_file())
        .with_context(|| format!("{name} is missing: run `make build` first"))
}

/// Finds Envoy: `IKADA_ENVOY`, or else the one that `make setup` installed.
pub fn find_envoy() -> Result<PathBuf> {
    let path =
        env::var_os("IKADA_ENVOY").map_or_else(|| workspace().join(".venv/envoy"), PathBuf::from);
    ensure!(
        path.is_file(),
        "there is no Envoy at {}: run `make setup`, or set IKADA_ENVOY",
        path.display()
    );
    Ok(path)
}

/// [`find_envoy`] for tests.
///
/// # Panics
/// If Envoy is missing.
pub fn envoy() -> PathBuf {
    find_envoy().unwrap_or_else(|error| panic!("{error}"))
}

/// Finds a folder of Kuma's test data and recordings, which are not in the repository:
/// `conformance`, `live` or `recorded`.
///
/// It is `IKADA_<NAME>_DIR`, or else `<name>` in `IKADA_SHARED_DIR`, which defaults to `../shared`
/// beside the repository.
///
/// # Panics
/// If it is missing.
pub fn shared(name: &str) -> PathBuf {
    let root = env::var_os("IKADA_SHARED_DIR")
        .map_or_else(|| workspace().join("../shared"), PathBuf::from);
    let dir = env::var_os(format!("IKADA_{}_DIR", name.to_uppercase()))
        .map_or_else(|| root.join(name), PathBuf::from);
    assert!(
        dir.is_dir(),
        "{} is missing. A test that reads it needs #[ignore = \"needs shared\"] and runs in `make \
         conformance`",
        dir.display()
    );
    dir
}

/// The first seed of randomized tests: `IKADA_SEED`, or else 0. In CI the runner derives it from
/// the commit hash.
///
/// # Panics
/// If the variable is not a number.
pub fn seed() -> u64 {
    env::var("IKADA_SEED").map_or(0, |text| text.parse().expect("IKADA_SEED must be a number"))
}
