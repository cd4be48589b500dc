//! One login to a machine, which runs all scripts of a run.
//!
//! A login can take many seconds, so none may stand between a fault and its repair. The session
//! also holds the machine's lock, which a runner that dies releases with its connection.

use super::shell::{SCRIPT_TIMEOUT, Shell};
use crate::rng;
use anyhow::{Context, Result, bail, ensure};
use std::process::Stdio;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    process::{Child, ChildStdin, ChildStdout},
    sync::Mutex,
    time::timeout,
};

/// A session of the same run passes, because its lost connection may still hold the lock. A run
/// that has just ended may need a moment to release it.
const TAKE_LOCK: &str = r#"fail() { echo "$1" >&2; exit 1; }
touch "$lock" || fail "the command must run scripts as root"
exec 9>> "$lock"
if [ "$(< "$lock")" = "$run" ]; then
  flock --nonblock 9 || true
else
  flock --wait 10 9 || fail "another run is using this machine, or it is named twice"
  echo "$run" > "$lock"
fi"#;

/// Reads scripts that end with a zero. The answer to each is its output, its exit code and its
/// errors, which end likewise. It gives up a runner that has been silent for ten minutes.
const SERVE_SCRIPTS: &str = r#"printf +
while IFS= read -r -d '' -t 600 script; do
  code=0
  { errors=$(bash -ec "$script" 2>&1 >&3 3>&- 9>&- < /dev/null) || code=$?; } 3>&1
  printf '\0%s\0%s\0' "$code" "$errors"
done"#;

/// Runs scripts on a machine, one at a time. It logs in again after it has lost its connection.
pub struct ControlSession {
    shell: Shell,
    /// The script that each login runs.
    server: String,
    login: Mutex<Option<OpenLogin>>,
}

struct OpenLogin {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

struct ScriptResult {
    output: String,
    exit_code: String,
    errors: String,
}

impl ControlSession {
    /// It logs in with the first script. `lock` is a file on the machine.
    pub fn new(shell: Shell, lock: &str) -> ControlSession {
        let run = rng::unique_number();
        ControlSession {
            shell,
            server: format!("lock={lock} run={run}\n{TAKE_LOCK}\n{SERVE_SCRIPTS}"),
            login: Mutex::default(),
        }
    }

    /// Runs a bash script, and returns its output.
    pub async fn run(&self, script: &str) -> Result<String> {
        let node = &self.shell.node;
        let result = timeout(SCRIPT_TIMEOUT, self.send(script))
            .await
            .with_context(|| format!("{node}: the command timed out"))?
            .with_context(|| node.clone())?;

        ensure!(
            result.exit_code == "0",
            "{node}: the command failed (exit code {}): {}",
            result.exit_code,
            result.errors
        );
        Ok(result.output)
    }

    /// Drops a connection whose other end is gone without having closed it.
    pub fn disconnect(&mut self) {
        *self.login.get_mut() = None;
    }

    /// Keeps the login only if the script's answer has arrived.
    async fn send(&self, script: &str) -> Result<ScriptResult> {
        let mut kept = self.login.lock().await;
        kept.take_if(|login| !matches!(login.process.try_wait(), Ok(None)));
        let mut login = match kept.take() {
            Some(login) => login,
            None => self.log_in().await?,
        };

        let request = format!("{script}\0");
        login.input.write_all(request.as_bytes()).await?;
        let result = ScriptResult {
            output: login.read_field().await?,
            exit_code: login.read_field().await?,
            errors: login.read_field().await?,
        };

        *kept = Some(login);
        Ok(result)
    }

    async fn log_in(&self) -> Result<OpenLogin> {
        let mut process = self
            .shell
            .remote(&self.server)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("sh")?;
        let input = process.stdin.take().context("it has no input")?;
        let mut output = BufReader::new(process.stdout.take().context("it has no output")?);

        match output.read_u8().await {
            Ok(b'+') => Ok(OpenLogin {
                process,
                input,
                output,
            }),
            Ok(_) => bail!(
                "the command prints text of its own, such as a banner; it must print only the \
                 script's output"
            ),
            Err(_) => {
                drop(input);
                let done = process.wait_with_output().await?;
                let errors = String::from_utf8_lossy(&done.stderr);
                bail!("the command failed ({}): {}", done.status, errors.trim())
            }
        }
    }
}

impl OpenLogin {
    async fn read_field(&mut self) -> Result<String> {
        let mut field = Vec::new();
        self.output.read_until(0, &mut field).await?;
        ensure!(field.pop() == Some(0), "the connection was lost");
        Ok(String::from_utf8_lossy(&field).trim().to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tempfile::TempDir;

    fn session(folder: &TempDir, command: &str) -> ControlSession {
        let lock = folder.path().join("lock");
        ControlSession::new(Shell::new(command, "cp-1"), lock.to_str().unwrap())
    }

    #[tokio::test]
    async fn a_script_arrives_unchanged_and_a_failure_names_the_machine() {
        let folder = TempDir::new().unwrap();
        let session = session(&folder, "env NODE={node} sh -c");

        let printed = session.run(r#"echo "$NODE" 'a  "b" $c \'"#).await.unwrap();
        let error = session.run("echo denied >&2; false; true").await;

        assert_eq!(printed, r#"cp-1 a  "b" $c \"#);
        assert_eq!(
            error.unwrap_err().to_string(),
            "cp-1: the command failed (exit code 1): denied"
        );
    }

    #[tokio::test]
    async fn scripts_share_one_login_until_it_is_lost() {
        let folder = TempDir::new().unwrap();
        let mut session = session(&folder, "env LOGIN=$$ sh -c");

        let first = session.run("echo $LOGIN").await.unwrap();
        session.run("cat; exit 3").await.unwrap_err();
        assert_eq!(session.run("echo $LOGIN").await.unwrap(), first);

        session.disconnect();
        assert_ne!(session.run("echo $LOGIN").await.unwrap(), first);
    }

    #[tokio::test]
    async fn a_banner_is_rejected() {
        let folder = TempDir::new().unwrap();
        let session = session(&folder, r#"sh -c 'echo Welcome; eval "$0"'"#);

        let error = session.run("true").await.unwrap_err();

        assert!(format!("{error:#}").contains("banner"), "{error:#}");
    }
}
