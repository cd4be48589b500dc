//! Runs the program of `credential_process`.

use crate::Credentials;
use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use std::{process::Stdio, time::Duration};
use tokio::{io::AsyncReadExt, process::Command};

const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_OUTPUT: u64 = 64 << 10;

#[derive(Deserialize)]
struct Output {
    #[serde(rename = "Version")]
    version: u32,
    #[serde(flatten)]
    credentials: Credentials,
}

/// An error has neither the program's arguments nor its output, since both may hold secrets and
/// errors reach the API. The program's standard error goes to this process's log.
pub(crate) async fn run(words: &[String]) -> Result<Credentials> {
    let (program, arguments) = words.split_first().context("it is empty")?;
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("cannot start {program}"))?;
    let stdout = child.stdout.take().context("it has no output")?;
    let finish = async {
        let mut output = Vec::new();
        stdout.take(MAX_OUTPUT + 1).read_to_end(&mut output).await?;
        ensure!(
            output.len() as u64 <= MAX_OUTPUT,
            "{program} printed more than 64 KiB"
        );
        let status = child.wait().await?;
        ensure!(status.success(), "{program} ended with {status}");
        Ok(output)
    };
    let output = tokio::time::timeout(TIMEOUT, finish)
        .await
        .with_context(|| format!("{program} did not end within {TIMEOUT:?}"))??;
    let output: Output = serde_json::from_slice(&output).ok().with_context(|| {
        format!("{program} did not print JSON with Version, AccessKeyId and SecretAccessKey")
    })?;
    ensure!(
        output.version == 1,
        "{program} printed a Version other than 1"
    );
    ensure!(
        output.credentials.outlast(Duration::ZERO),
        "{program} printed expired credentials"
    );
    Ok(output.credentials)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn error(words: &[&str]) -> String {
        let words = Vec::from_iter(words.iter().map(|&word| word.to_owned()));
        format!("{:#}", run(&words).await.unwrap_err())
    }

    #[tokio::test]
    async fn output_is_bounded_and_never_quoted() {
        assert_eq!(error(&["yes"]).await, "yes printed more than 64 KiB");
        let malformed = error(&["echo", r#"{"Version": "SECRET"}"#]).await;
        assert!(malformed.contains("did not print JSON") && !malformed.contains("SECRET"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_program_that_hangs_is_given_up() {
        let error = error(&["sleep", "600"]).await;
        assert!(error.starts_with("sleep did not end within 30s"), "{error}");
    }
}
