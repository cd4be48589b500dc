//! The `nft` process that owns the held tables. They vanish when it exits.

use crate::firewall;
use anyhow::{Context, bail, ensure};
use ikada_dp_common::net::within;
use std::{
    fs,
    io::Write,
    process::{Child, Command, Stdio},
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    net::unix::pipe,
};

/// A script takes milliseconds, unless the machine is starved.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(30);
/// A script that succeeds prints nothing, so each is followed by a command that prints one line.
const LAST_COMMAND: &str = "describe meta mark";
const LAST_OUTPUT: &str = "meta expression";

pub struct TableHolder {
    nft: Child,
    /// Its standard output and its standard error.
    output: Lines<BufReader<pipe::Receiver>>,
    script: tempfile::NamedTempFile,
}

impl TableHolder {
    pub fn start() -> anyhow::Result<TableHolder> {
        let mut nft = Command::new(firewall::find("nft").context("nft is not installed")?);
        let script = tempfile::NamedTempFile::new()?;
        let (reader, writer) = std::io::pipe()?;
        let output = BufReader::new(pipe::Receiver::from_owned_fd(reader.into())?).lines();

        nft.arg("--interactive").stdin(Stdio::piped());
        nft.stdout(writer.try_clone()?).stderr(writer);
        Ok(TableHolder {
            nft: nft.spawn()?,
            output,
            script,
        })
    }

    pub fn is_running(&mut self) -> bool {
        matches!(self.nft.try_wait(), Ok(None))
    }

    /// Runs a script as one transaction, and returns when the kernel has it.
    pub async fn run(&mut self, script: &str) -> anyhow::Result<()> {
        fs::write(self.script.path(), script)?;
        writeln!(
            self.nft.stdin.as_ref().context("nft has no input")?,
            "include \"{}\"\n{LAST_COMMAND}",
            self.script.path().display()
        )?;

        let error = within(SCRIPT_TIMEOUT, self.read_first_error()).await;
        if error.is_err() {
            // Its late output would pass for that of the next script.
            self.stop();
        }
        let error = error?;
        ensure!(error.is_empty(), "nft has failed: {error}");
        Ok(())
    }

    /// Reads all output of a script. The result is empty if that has no error.
    async fn read_first_error(&mut self) -> anyhow::Result<String> {
        let mut error = String::new();
        while let Some(line) = self.output.next_line().await? {
            if line.contains(LAST_OUTPUT) {
                return Ok(error);
            }
            if error.is_empty() && line.contains("Error") {
                error = line;
            }
        }
        bail!("nft has exited {error}")
    }

    fn stop(&mut self) {
        let _ = self.nft.kill().and_then(|()| self.nft.wait());
    }
}

impl Drop for TableHolder {
    fn drop(&mut self) {
        self.stop();
    }
}
