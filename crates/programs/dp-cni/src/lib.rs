//! Redirects the traffic of Pods from their node, so that they need no privileged init container.
//!
//! The `installer` copies this program to the node and adds it to the node's `network`
//! configuration. The container runtime then runs it as the `plugin`, which installs the rules that
//! a Pod's `annotations` describe. The installer evicts the `stuck_pods` that started before it.

// `println!` and `eprintln!` panic when the write fails.
#![cfg_attr(not(test), warn(clippy::print_stdout, clippy::print_stderr))]

mod annotations;
mod api;
pub mod installer;
mod network;
pub mod plugin;
mod stuck_pods;

use anyhow::Context;
use std::{fs, io, os::unix::fs::PermissionsExt, path::Path};

/// The name of the plugin's file, and so its type in a network configuration.
const PLUGIN: &str = "ikada-cni";
/// The capability that makes a runtime give a Pod's annotations to the plugin.
const POD_ANNOTATIONS: &str = "io.kubernetes.cri.pod-annotations";

/// Replaces a file atomically. A crash of the node leaves the old content or the new one.
fn replace(path: &Path, mut content: impl io::Read, mode: u32) -> anyhow::Result<()> {
    let mut write = || -> io::Result<()> {
        let mut file = tempfile::Builder::new()
            .prefix(".ikada-")
            .tempfile_in(path.with_file_name(""))?;
        io::copy(&mut content, file.as_file_mut())?;
        file.as_file()
            .set_permissions(fs::Permissions::from_mode(mode))?;
        file.as_file().sync_all()?;
        // This closes the file first, because a program that is open for writing cannot be run.
        Ok(file.into_temp_path().persist(path)?)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

/// Removes a file if it exists.
fn remove(path: &Path) -> anyhow::Result<()> {
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => {
            Err(e).with_context(|| format!("cannot remove {}", path.display()))
        }
        _ => Ok(()),
    }
}
