//! The socket over which `join` and `leave` reach a sidecar. Each connection carries one order and
//! its answer, as JSON.

use super::{Order, Progress, StageState};
use crate::host::{sockets::listen_privately, workdir::WorkDir};
use anyhow::Context;
use ikada_dp_common::net::{accept_all, within};
use std::{
    io::{ErrorKind, Read, Write},
    net::Shutdown,
    path::Path,
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{UnixListener, UnixStream},
};

const SOCKET: &str = "ikada-stages";
const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_MESSAGE_BYTES: u64 = 64 << 10;

pub(super) fn listen(dir: &WorkDir) -> anyhow::Result<UnixListener> {
    listen_privately(&dir.socket(SOCKET))
}

/// Answers orders until dropped.
pub(super) async fn serve(listener: UnixListener, state: Arc<StageState>) {
    let serve = |stream| within(TIMEOUT, answer(stream, state.clone()));
    accept_all(|| listener.accept(), serve).await;
}

async fn answer(mut stream: UnixStream, state: Arc<StageState>) -> anyhow::Result<()> {
    let mut order = Vec::new();
    let mut limited = (&mut stream).take(MAX_MESSAGE_BYTES);
    limited.read_to_end(&mut order).await?;

    let outcome = state.obey(&serde_json::from_slice(&order)?);
    let answer = serde_json::to_vec(&outcome.map_err(|error| format!("{error:#}")))?;
    Ok(stream.write_all(&answer).await?)
}

fn exchange(socket: &Path, order: &Order) -> std::io::Result<Vec<u8>> {
    let mut stream = std::os::unix::net::UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(&serde_json::to_vec(order)?)?;
    stream.shutdown(Shutdown::Write)?;

    let mut answer = Vec::new();
    stream.take(MAX_MESSAGE_BYTES).read_to_end(&mut answer)?;
    Ok(answer)
}

/// Gives an order to the sidecar with this work directory. Returns `None` if none answers: it does
/// not run, has no steps, or is being reloaded. The order may then have had its effect or not.
pub fn ask(work_dir: &Path, order: &Order) -> anyhow::Result<Option<Progress>> {
    use ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, NotFound};

    let socket = WorkDir::socket_in(work_dir, SOCKET);
    let answer = match exchange(&socket, order) {
        Err(e)
            if [NotFound, ConnectionRefused, ConnectionReset, BrokenPipe].contains(&e.kind()) =>
        {
            return Ok(None);
        }
        Ok(answer) if answer.is_empty() => return Ok(None),
        answer => answer.with_context(|| format!("no answer at {}", socket.display()))?,
    };

    let outcome: Result<Progress, String> = serde_json::from_slice(&answer)?;
    outcome.map(Some).map_err(anyhow::Error::msg)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stages::Step;

    async fn step_after(dir: &WorkDir, order: Order) -> Option<Step> {
        let path = dir.path().to_owned();
        let answer = tokio::task::spawn_blocking(move || ask(&path, &order)).await;
        answer.unwrap().unwrap().map(|progress| progress.step)
    }

    #[tokio::test]
    async fn an_order_is_answered_only_while_a_sidecar_listens() {
        let dir = WorkDir::open(None).unwrap();
        assert_eq!(step_after(&dir, Order::Status).await, None);

        let state = Arc::new(StageState::load(None).unwrap());
        let server = tokio::spawn(serve(listen(&dir).unwrap(), state));
        assert_eq!(step_after(&dir, Order::Status).await, Some(Step::Joined));
        assert_eq!(step_after(&dir, Order::Leave).await, Some(Step::Opening));

        server.abort();
        server.await.unwrap_err();
        assert_eq!(step_after(&dir, Order::Status).await, None);
    }
}
