//! The API on a Unix socket: for programs on this machine, and for proxies in front of it.

use crate::listen::{Reply, http1, is_owning_user, is_proxy_process};
use anyhow::{Context, Result, anyhow, bail};
use http::Request;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use ikada_api::OverSocket;
use std::{
    fs, io,
    os::unix::{
        fs::{FileTypeExt, MetadataExt, PermissionsExt},
        net::UnixStream as Probe,
    },
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::{net::UnixListener, net::UnixStream, sync::Semaphore, time::timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// Longest path that a socket may have.
const MAX_PATH: usize = 107;
/// At a time; those of the other listeners are apart. Further ones wait in the kernel's queue.
const CONNECTIONS: usize = 256;
/// How long a client may take for the head of a request, and between two.
const IDLE: Duration = Duration::from_secs(60);

/// A socket that listens. Its file goes with it, unless it is another's by then.
pub struct Socket {
    listener: UnixListener,
    path: PathBuf,
    inode: u64,
}

impl Drop for Socket {
    fn drop(&mut self) {
        if fs::symlink_metadata(&self.path).is_ok_and(|m| m.ino() == self.inode) {
            fs::remove_file(&self.path).ok();
        }
    }
}

/// Listens at a path, for everybody who may enter its folder: what a client may do depends on who
/// it is. A socket that a process left behind is replaced; anything else there is left alone.
///
/// # Errors
/// Somebody listens there, something else is there, or the path cannot be used.
pub fn bind(path: &Path) -> Result<Socket> {
    const SETTING: &str = "see apiServer.unixSocket";
    if path.as_os_str().len() > MAX_PATH {
        bail!(
            "{} is too long for a socket: at most {MAX_PATH} bytes; {SETTING}",
            path.display()
        );
    }
    match fs::symlink_metadata(path) {
        Ok(m) if !m.file_type().is_socket() => bail!(
            "cannot listen on {}: the path exists and is not a socket; {SETTING}",
            path.display()
        ),
        Ok(_) if Probe::connect(path).is_ok() => bail!(
            "cannot listen on {}: another process does; {SETTING}",
            path.display()
        ),
        Ok(_) => fs::remove_file(path).with_context(|| {
            format!(
                "cannot replace {}, which a process left behind",
                path.display()
            )
        })?,
        Err(_) => {}
    }
    let listener = UnixListener::bind(path).map_err(|e| match e.kind() {
        io::ErrorKind::NotFound => anyhow!(
            "cannot listen on {}: its folder does not exist; {SETTING}",
            path.display()
        ),
        _ => anyhow!("cannot listen on {}: {e}; {SETTING}", path.display()),
    })?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o666))
        .with_context(|| format!("cannot set the mode of {}", path.display()))?;
    let inode = fs::symlink_metadata(path)
        .with_context(|| format!("cannot look at {}", path.display()))?
        .ino();
    Ok(Socket {
        listener,
        path: path.to_owned(),
        inode,
    })
}

/// Whether the process at the other end runs as root or as our own user, and is no proxy.
fn is_owner(stream: &UnixStream) -> bool {
    let Ok(peer) = stream.peer_cred() else {
        return false;
    };
    is_owning_user(peer.uid())
        && !peer
            .pid()
            .is_some_and(|pid| is_proxy_process(pid.unsigned_abs()))
}

/// Accepts and serves until `stop`, then lets open requests end for `grace`.
pub async fn serve<F, Fut>(socket: Socket, grace: Duration, handler: F, stop: CancellationToken)
where
    F: Fn(Request<Incoming>) -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output = Reply> + Send + 'static,
{
    let connections = Arc::new(Semaphore::new(CONNECTIONS));
    let tasks = TaskTracker::new();
    let forced = CancellationToken::new();
    loop {
        let permit = tokio::select! {
            () = stop.cancelled() => break,
            permit = connections.clone().acquire_owned() => permit,
        };
        let Ok(permit) = permit else { break };
        let accepted = tokio::select! {
            () = stop.cancelled() => break,
            accepted = socket.listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, _)) => {
                let handler = handler.clone();
                let stop = stop.clone();
                let forced = forced.clone();
                tasks.spawn(async move {
                    tokio::select! {
                        () = forced.cancelled() => {}
                        () = connection(stream, handler, stop) => {}
                    }
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection to the Unix socket");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
    drop(socket);
    tasks.close();
    if timeout(grace, tasks.wait()).await.is_err() {
        forced.cancel();
        tasks.wait().await;
    }
}

async fn connection<F, Fut>(stream: UnixStream, handler: F, stop: CancellationToken)
where
    F: Fn(Request<Incoming>) -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output = Reply> + Send + 'static,
{
    let owner = is_owner(&stream);
    let service = hyper::service::service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(OverSocket { owner });
        let reply = Box::pin(handler(request));
        async move { Ok::<_, !>(reply.await) }
    });
    http1(TokioIo::new(stream), service, IDLE, stop).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::StatusCode;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn a_socket_answers_its_owner_and_leaves_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("api.sock");
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        let socket = bind(&path).expect("what a process left behind is replaced");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o666);
        assert!(
            bind(&path)
                .err()
                .unwrap()
                .to_string()
                .contains("another process")
        );
        let stop = CancellationToken::new();
        let handler = |request: Request<Incoming>| async move {
            let owner = request
                .extensions()
                .get::<OverSocket>()
                .is_some_and(|s| s.owner);
            crate::listen::reply(StatusCode::OK, "text/plain", format!("owner: {owner}"))
        };
        let served = tokio::spawn(serve(socket, Duration::from_secs(5), handler, stop.clone()));
        let mut client = UnixStream::connect(&path).await.unwrap();
        client
            .write_all(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
            .await
            .unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert!(answer.ends_with("owner: true"), "{answer}");
        stop.cancel();
        served.await.unwrap();
        assert!(!path.exists());
        fs::write(&path, "text").unwrap();
        assert!(
            bind(&path)
                .err()
                .unwrap()
                .to_string()
                .contains("not a socket")
        );
        assert!(
            bind(&dir.path().join("missing/api.sock"))
                .err()
                .unwrap()
                .to_string()
                .contains("folder")
        );
        assert!(
            bind(&dir.path().join("a".repeat(120)))
                .err()
                .unwrap()
                .to_string()
                .contains("too long")
        );
    }
}
