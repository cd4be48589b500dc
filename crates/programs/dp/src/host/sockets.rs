//! Unix sockets and FIFOs through which Envoy reaches this program.

use super::{descriptors, workdir::WorkDir};
use ikada_dp_common::net::listen_at;
use nix::sys::stat::Mode;
use std::{os::unix::fs::PermissionsExt, path::Path};
use tokio::net::unix::pipe;

/// Whoever connects to the relay acts with the proxy's token, so the socket gets its name only when
/// nobody else can connect.
pub fn listen_privately(socket: &Path) -> anyhow::Result<tokio::net::UnixListener> {
    let private = tempfile::Builder::new()
        .prefix("x")
        .permissions(PermissionsExt::from_mode(0o700))
        .tempdir_in(socket.with_file_name(""))?;
    let listener = listen_at(&private.path().join("s"))?;
    std::fs::set_permissions(private.path().join("s"), PermissionsExt::from_mode(0o600))?;
    std::fs::rename(private.path().join("s"), socket)?;
    Ok(listener)
}

/// The next program inherits the socket, so that Envoy's questions wait in it during a reload.
pub fn listen_for_questions(dir: &WorkDir, name: &str) -> anyhow::Result<tokio::net::UnixListener> {
    let open = || {
        listen_privately(&dir.socket(name))
            .map_err(|e| std::io::Error::other(format!("{e:#}")))?
            .into_std()
    };
    Ok(tokio::net::UnixListener::from_std(
        descriptors::inherit_or_open(name, open)?,
    )?)
}

/// Makes a FIFO for this user only and opens it, or takes the one that the previous program had
/// open.
pub fn open_fifo(path: &Path) -> std::io::Result<pipe::Receiver> {
    let create = || {
        // The pipe of an earlier Envoy may still be there.
        let _ = std::fs::remove_file(path);
        nix::unistd::mkfifo(path, Mode::S_IRUSR | Mode::S_IWUSR)?;
        // Open for writing too: the pipe does not end when Envoy closes it.
        std::fs::OpenOptions::new()
            .read(true)
            .write(true)
            .open(path)
    };
    let file = descriptors::inherit_or_open(&path.to_string_lossy(), create)?;
    // Release 0.6.0 has left that of the access logs open to everybody.
    file.set_permissions(PermissionsExt::from_mode(0o600))?;
    pipe::Receiver::from_file(file)
}
