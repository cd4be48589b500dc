//! Reaches a machine through the command that the operator supplied.

use anyhow::{Context, Result, bail};
use std::{process::Stdio, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncReadExt, Join},
    process::{Child, ChildStdin, ChildStdout, Command},
    sync::Semaphore,
    time::{sleep, timeout},
};

/// What stands for the machine's name in the operator's commands.
pub const PLACEHOLDER: &str = "{node}";
pub(super) const SCRIPT_TIMEOUT: Duration = Duration::from_secs(120);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Each attempt is a login, so a client waits after one that failed.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// By default sshd drops logins while ten are pending. The rest is for the tools and the repairs.
const PENDING_RELAY_LOGINS: usize = 6;

/// One machine, and the command that reaches it.
#[derive(Clone, Debug)]
pub struct Shell {
    /// The name of the machine.
    pub node: String,
    command: String,
    relay_logins: Arc<Semaphore>,
}

/// Makes one word for a POSIX shell.
pub fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// A local shell in its own process group, so that ^C does not end the commands that heal the
/// cluster.
fn sh(line: &str) -> Command {
    let mut command = Command::new("sh");
    command
        .args(["-c", line])
        .stdin(Stdio::null())
        .process_group(0)
        .kill_on_drop(true);
    command
}

impl Shell {
    /// `template` is a command line. As with ssh, one more argument is added to it, which a shell
    /// on the machine must run.
    pub fn new(template: &str, node: &str) -> Shell {
        Shell {
            node: node.to_owned(),
            command: template.replace(PLACEHOLDER, node),
            relay_logins: Arc::new(Semaphore::new(PENDING_RELAY_LOGINS)),
        }
    }
    /// Returns the local command that runs a bash script on the machine.
    pub fn remote(&self, script: &str) -> Command {
        sh(&format!(
            "exec {} {}",
            self.command,
            quote(&format!("bash -ec {}", quote(script)))
        ))
    }
    /// Runs one of the operator's commands about the machine here.
    pub async fn run_locally(&self, template: &str) -> Result<()> {
        let mut command = sh(&template.replace(PLACEHOLDER, &self.node));
        let done = timeout(SCRIPT_TIMEOUT, command.output())
            .await
            .with_context(|| format!("{}: the command timed out", self.node))??;
        if !done.status.success() {
            bail!(
                "{}: the command failed ({}): {}",
                self.node,
                done.status,
                String::from_utf8_lossy(&done.stderr).trim()
            );
        }
        Ok(())
    }
    /// Connects to a port of the machine's loopback interface. The connection lasts as long as the
    /// returned process.
    pub async fn connect(&self, port: u16) -> Result<(Join<ChildStdout, ChildStdin>, Child)> {
        // The first byte says that the connection is open. Until then a request is known to have
        // had no effect.
        let relay = format!(
            "exec 3<>/dev/tcp/127.0.0.1/{port} 4<&0; printf +; cat <&3 & cat <&4 >&3 & wait -n || \
             true; kill $(jobs -p)"
        );
        let _pending = self.relay_logins.acquire().await?;
        let mut child = self
            .remote(&relay)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .context("sh")?;
        let (mut reader, writer) = child
            .stdout
            .take()
            .zip(child.stdin.take())
            .context("the relay has no pipes")?;
        if !matches!(
            timeout(CONNECT_TIMEOUT, reader.read_u8()).await,
            Ok(Ok(b'+'))
        ) {
            sleep(RECONNECT_DELAY).await;
            bail!("{}: cannot connect to 127.0.0.1:{port}", self.node);
        }
        Ok((tokio::io::join(reader, writer), child))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::{io::AsyncWriteExt, net::TcpListener};

    #[tokio::test]
    async fn the_relay_carries_bytes_and_ends_with_its_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (mut stream, _relay) = Shell::new("sh -c", "cp-1")
            .connect(listener.local_addr().unwrap().port())
            .await
            .unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        stream.write_u8(0xff).await.unwrap();
        assert_eq!(server.read_u8().await.unwrap(), 0xff);
        server.write_all(b"\0\r\n").await.unwrap();
        drop(server);
        let mut received = Vec::new();
        stream.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, b"\0\r\n");
    }
}
