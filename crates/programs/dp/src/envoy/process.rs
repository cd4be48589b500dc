//! Finds, starts and stops the Envoy process.

use super::{
    library::{Library, LibrarySettings, check_library},
    output,
};
use crate::host::descriptors;
use anyhow::{Context, anyhow, bail};
use nix::{
    sys::{
        signal::{Signal, kill, killpg},
        wait::{WaitPidFlag, WaitStatus, waitpid},
    },
    unistd::Pid,
};
use serde::Serialize;
use std::{
    ffi::OsStr,
    fs, io,
    os::{
        fd::OwnedFd,
        unix::{
            fs::FileExt,
            process::{CommandExt, ExitStatusExt},
        },
    },
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};
use tokio::{
    process::Command,
    signal::unix::{SignalKind, signal},
    sync::{OnceCell, oneshot},
};

/// After SIGTERM Envoy may take this long.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// After Envoy has exited, its last output is waited for this long. A process that it started may
/// keep the pipes open.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);
/// Oldest and newest minor version of Envoy 1 that this program is tested with.
const COMPATIBLE: std::ops::RangeInclusive<u32> = 38..=40;

/// Where the package `ikada-envoy` puts its program. Envoy's own packages have `/usr/bin/envoy`.
const PACKAGE_DIRECTORY: &str = "/usr/libexec/ikada-envoy";

/// Version of the Envoy binary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct EnvoyVersion {
    /// E.g. `1.40.0`.
    pub version: String,
    /// `<commit>/<version>/<state>/<type>/<ssl>`.
    pub build: String,
    /// Tested with this program.
    pub kuma_dp_compatible: bool,
}

impl EnvoyVersion {
    /// It is 0 if the version has another form than `1.40.0`.
    pub fn minor(&self) -> u32 {
        let minor = self.version.split('.').nth(1);
        minor.and_then(|it| it.parse().ok()).unwrap_or_default()
    }

    pub fn is_too_old(&self) -> bool {
        let numbers: Vec<u32> = self
            .version
            .split('.')
            .map_while(|number| number.parse().ok())
            .collect();
        numbers < vec![1, *COMPATIBLE.start()]
    }

    /// Says so if this program is not tested with this version.
    pub fn warning(&self) -> Option<String> {
        let relation = if self.is_too_old() { "older" } else { "newer" };
        let first = COMPATIBLE.start();
        let last = COMPATIBLE.end();
        (!self.kuma_dp_compatible).then(|| {
            format!(
                "Envoy {} is {relation} than the tested versions, 1.{first} to 1.{last}",
                self.version
            )
        })
    }
}

/// An Envoy on disk. Each question about it needs a run of it, so the answers are cached.
pub struct EnvoyBinary<'a> {
    pub path: &'a Path,
    library: &'a LibrarySettings,
    version: OnceCell<EnvoyVersion>,
    library_error: OnceCell<Option<String>>,
}

impl<'a> EnvoyBinary<'a> {
    pub fn new(path: &'a Path, library: &'a LibrarySettings) -> Self {
        EnvoyBinary {
            path,
            library,
            version: OnceCell::new(),
            library_error: OnceCell::new(),
        }
    }

    pub async fn version(&self) -> anyhow::Result<&EnvoyVersion> {
        self.version.get_or_try_init(|| version(self.path)).await
    }

    /// Says why the library cannot hold connections in this Envoy.
    pub async fn library_error(&self, work_dir: &Path) -> Option<&str> {
        let trial = || async {
            let outcome = check_library(self.path, self.library, work_dir).await;
            outcome.err().map(|error| format!("{error:#}"))
        };
        self.library_error.get_or_init(trial).await.as_deref()
    }
}

/// Finds the binary: a path as it is, a bare name in `PATH`, in the package `ikada-envoy`, in the
/// working directory, and beside this program.
///
/// # Errors
/// There is none.
pub fn find(binary: &Path) -> anyhow::Result<PathBuf> {
    if binary.components().count() > 1 {
        return if binary.is_file() {
            Ok(binary.to_owned())
        } else {
            Err(anyhow!("there is no Envoy at {}", binary.display()))
        };
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let beside = std::env::current_exe()
        .ok()
        .and_then(|p| p.parent().map(Path::to_owned));
    std::env::split_paths(&path)
        .chain([PACKAGE_DIRECTORY.into()])
        .chain(std::env::current_dir())
        .chain(beside)
        .map(|dir| dir.join(binary))
        .find(|p| is_executable(p))
        .ok_or_else(|| {
            anyhow!(
                "there is no {} in PATH, in the working directory or beside ikada-dp. Install \
                 the package ikada-envoy, or put Envoy 1.{} to 1.{} from \
                 https://github.com/envoyproxy/envoy/releases into /usr/local/bin as `envoy`, or \
                 set --binary-path",
                binary.display(),
                COMPATIBLE.start(),
                COMPATIBLE.end()
            )
        })
}

fn is_executable(path: &Path) -> bool {
    use std::os::unix::fs::PermissionsExt;
    fs::metadata(path).is_ok_and(|m| m.is_file() && m.permissions().mode() & 0o111 != 0)
}

async fn ask(binary: &Path, args: &[&OsStr]) -> anyhow::Result<std::process::Output> {
    let run = Command::new(binary)
        .args(args)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    match tokio::time::timeout(Duration::from_secs(20), run).await {
        Ok(output) => output.with_context(|| format!("cannot run {}", binary.display())),
        Err(_) => bail!(
            "{} {} did not finish in 20 s",
            binary.display(),
            args.join(OsStr::new(" ")).to_string_lossy()
        ),
    }
}

/// Asks the binary for its version.
///
/// # Errors
/// It cannot be run, or is no Envoy.
pub async fn version(binary: &Path) -> anyhow::Result<EnvoyVersion> {
    let output = ask(binary, &["--version".as_ref()]).await?;
    let text = String::from_utf8_lossy(&output.stdout);
    parse_version(&text).ok_or_else(|| {
        anyhow!(
            "{} is not Envoy: its --version prints {:?}",
            binary.display(),
            text.trim()
        )
    })
}

fn parse_version(text: &str) -> Option<EnvoyVersion> {
    let build = text.split_once("version:")?.1.trim();
    let parts: Vec<&str> = build.split('/').collect();
    let [_, version, _, _, _] = parts.as_slice() else {
        return None;
    };
    let mut numbers = version.split('.').map(str::parse::<u32>);
    let kuma_dp_compatible = matches!(
        (numbers.next(), numbers.next()),
        (Some(Ok(1)), Some(Ok(minor))) if COMPATIBLE.contains(&minor)
    );
    Some(EnvoyVersion {
        version: (*version).to_owned(),
        build: build.to_owned(),
        kuma_dp_compatible,
    })
}

/// Two Envoys can hand over to each other only if this is the same.
pub async fn hot_restart_version(binary: &Path) -> anyhow::Result<String> {
    Ok(String::from_utf8_lossy(
        &ask(binary, &["--hot-restart-version".as_ref()])
            .await?
            .stdout,
    )
    .trim()
    .to_owned())
}

/// Has Envoy check a bootstrap file.
pub async fn validate(binary: &Path, config: &Path) -> anyhow::Result<()> {
    let args = [
        "--mode",
        "validate",
        "--log-level",
        "error",
        "--config-path",
    ]
    .map(OsStr::new);
    let output = ask(binary, &[&args[..], &[config.as_os_str()]].concat()).await?;
    let reason = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(
        output.status.success(),
        "{} rejects the bootstrap configuration: {}",
        binary.display(),
        reason.trim()
    );
    Ok(())
}

/// Fails if Envoy exits within a few seconds, with nothing to do and apart from the one that
/// serves.
pub async fn try_out(binary: &Path, work_dir: &Path) -> anyhow::Result<()> {
    const TIME: Duration = Duration::from_secs(5);
    // The name is short, because the path of a socket has a limit.
    let temporary = tempfile::Builder::new()
        .prefix("t")
        .rand_bytes(2)
        .tempdir_in(work_dir)
        .with_context(|| format!("cannot write to {}", work_dir.display()))?;
    let work_dir = temporary.path();
    let config = work_dir.join("empty.yaml");
    let alone = HotRestart {
        work_dir,
        epoch: 0,
        linger: TIME,
    };
    fs::write(&config, "{}").with_context(|| format!("cannot write {}", config.display()))?;
    let launch = Launch {
        binary,
        drain_time: Duration::ZERO,
        concurrency: 1,
        log_level: "error",
        component_log_level: None,
        library: None,
    };
    let mut envoy = launch.start(&config, Some(&alone))?;
    let exit = tokio::time::timeout(TIME, envoy.wait()).await.ok();
    if exit.is_none() {
        envoy.kill().await;
    }
    alone.clean_up();
    exit.map_or(Ok(()), |status| {
        bail!("{} exits at its start ({})", binary.display(), status?)
    })
}

/// The place of an Envoy in a sequence of hot restarts.
#[derive(Debug)]
pub struct HotRestart<'a> {
    pub work_dir: &'a Path,
    pub epoch: u32,
    /// How long the previous Envoy keeps its connections.
    pub linger: Duration,
}

impl HotRestart<'_> {
    /// Names Envoy's shared memory. It follows from the work directory, which no other proxy has.
    /// Envoy multiplies it by ten.
    fn base_id(&self) -> u32 {
        let [a, b, c, d, ..] = ikada_pki::sha256(self.work_dir.as_os_str().as_encoded_bytes());
        u32::from_le_bytes([a, b, c, d]) >> 5
    }

    fn arguments(&self) -> Vec<String> {
        let pairs = [
            ("--base-id", self.base_id().to_string()),
            ("--restart-epoch", self.epoch.to_string()),
            (
                "--parent-shutdown-time-s",
                self.linger
                    .as_secs()
                    .clamp(1, u64::from(u32::MAX >> 1))
                    .to_string(),
            ),
            // By default the socket is abstract, and every user of the machine could ask for the
            // listeners.
            (
                "--socket-path",
                self.work_dir.join("hot").display().to_string(),
            ),
            ("--socket-mode", "600".to_owned()),
        ];
        pairs
            .into_iter()
            .flat_map(|(flag, value)| [flag.to_owned(), value])
            .collect()
    }

    /// The socket on which the Envoy of an epoch acts as a `parent` or as a `child`. Envoy uses
    /// three sets of sockets in turn.
    pub fn socket(&self, role: &str, epoch: u32) -> PathBuf {
        self.work_dir
            .join(format!("hot_{role}_{}", self.base_id() * 10 + epoch % 3))
    }

    fn shared_memory(&self) -> PathBuf {
        format!("/dev/shm/envoy_shared_memory_{}", self.base_id() * 10).into()
    }

    /// An Envoy that dies while it initializes leaves a flag in the shared memory, which makes
    /// every later one exit. The memory begins with its size and ends with the flags. Call this
    /// only while no Envoy is initializing.
    pub fn forget_failed_start(&self) -> anyhow::Result<()> {
        const WORD: usize = size_of::<u64>();
        let clear = || {
            let file = fs::OpenOptions::new()
                .read(true)
                .write(true)
                .open(self.shared_memory())?;
            let mut word = [0; WORD];
            file.read_exact_at(&mut word, 0)?;
            let size = file.metadata()?.len();
            if u64::from_ne_bytes(word) == size {
                file.read_exact_at(&mut word, size - WORD as u64)?;
                file.write_all_at(
                    &(u64::from_ne_bytes(word) & !1).to_ne_bytes(),
                    size - WORD as u64,
                )?;
            }
            io::Result::Ok(())
        };
        clear().with_context(|| {
            format!(
                "cannot use Envoy's shared memory {}",
                self.shared_memory().display()
            )
        })
    }

    /// Envoy leaves its shared memory behind.
    pub fn clean_up(&self) {
        let _ = fs::remove_file(self.shared_memory());
    }
}

/// How to start Envoy.
#[derive(Debug)]
pub struct Launch<'a> {
    /// Binary.
    pub binary: &'a Path,
    /// `--drain-time-s`.
    pub drain_time: Duration,
    /// 0: as many workers as the CPU set allows.
    pub concurrency: u32,
    /// `--log-level`.
    pub log_level: &'a str,
    /// `--component-log-level`.
    pub component_log_level: Option<&'a str>,
    /// The library that holds and closes connections.
    pub library: Option<&'a Library>,
}

impl Launch<'_> {
    fn arguments(&self, config: &Path, hot_restart: Option<&HotRestart<'_>>) -> Vec<String> {
        let mut args = vec![
            "--config-path".to_owned(),
            config.display().to_string(),
            "--drain-time-s".to_owned(),
            self.drain_time.as_secs().to_string(),
            "--drain-strategy".to_owned(),
            "immediate".to_owned(),
            // The reports of open streams would otherwise wait for 10 s.
            "--file-flush-interval-msec".to_owned(),
            "1000".to_owned(),
        ];
        args.extend(hot_restart.map_or_else(
            || vec!["--disable-hot-restart".to_owned()],
            HotRestart::arguments,
        ));
        // Only Envoy can tell a line break within a message from the end of the message.
        args.extend(["--log-format-escaped", "--log-level", self.log_level].map(str::to_owned));
        if let Some(levels) = self.component_log_level.filter(|l| !l.is_empty()) {
            args.extend(["--component-log-level".to_owned(), levels.to_owned()]);
        }
        if self.concurrency > 0 {
            args.extend(["--concurrency".to_owned(), self.concurrency.to_string()]);
        } else {
            args.push("--cpuset-threads".to_owned());
        }
        args
    }

    /// Starts Envoy in a process group of its own (a terminal's Ctrl-C does not reach it) and bound
    /// to this process's life.
    ///
    /// # Errors
    /// The binary cannot be run.
    pub fn start(
        &self,
        config: &Path,
        hot_restart: Option<&HotRestart<'_>>,
    ) -> anyhow::Result<Envoy> {
        let mut command = std::process::Command::new(self.binary);
        command
            .args(self.arguments(config, hot_restart))
            .stdin(Stdio::null())
            .process_group(0);
        if let Some(library) = self.library {
            library.add_to(&mut command);
        }
        let pipe = || io::pipe().context("cannot create a pipe for Envoy's output");
        let stdout = pipe()?;
        let stderr = pipe()?;
        command.stdout(stdout.1).stderr(stderr.1);
        bind_to_parent(&mut command);
        let pid = command
            .spawn()
            .with_context(|| format!("cannot run {}", self.binary.display()))?
            .id();
        Envoy::new(
            Pid::from_raw(pid.try_into()?),
            [Some(stdout.0.into()), Some(stderr.0.into())],
        )
    }
}

/// Kills the child when this thread ends, however it does: an Envoy without its launcher would
/// never be drained.
#[allow(unsafe_code)]
fn bind_to_parent(command: &mut std::process::Command) {
    let parent = nix::unistd::getpid();
    let hook = move || {
        nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
        // The parent may have died before the line above.
        if nix::unistd::getppid() == parent {
            Ok(())
        } else {
            Err(nix::errno::Errno::ESRCH.into())
        }
    };
    // SAFETY: between fork and exec the hook makes only the system calls prctl and getppid, which
    // are async-signal-safe, and does not allocate.
    unsafe {
        command.pre_exec(hook);
    }
}

/// Returns when all these Envoys have exited and were collected.
pub async fn until_exited(envoys: Vec<i32>) {
    let exists = |pid: &i32| kill(Pid::from_raw(*pid), None).is_ok();
    while envoys.iter().any(exists) {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// The names under which the next program finds the pipes of Envoy's output.
const OUTPUTS: [&str; 2] = ["stdout", "stderr"];

/// A running Envoy. It is known by its process id, because an earlier program of this process may
/// have started it.
pub struct Envoy {
    group: Pid,
    status: Option<ExitStatus>,
    pipes: [Option<OwnedFd>; 2],
    output: Vec<oneshot::Receiver<()>>,
}

impl Envoy {
    fn new(group: Pid, pipes: [Option<OwnedFd>; 2]) -> anyhow::Result<Envoy> {
        let forward = |(pipe, sink): (&Option<OwnedFd>, _)| {
            pipe.as_ref()
                .map(|pipe| output::forward_from(pipe.try_clone()?.into(), sink))
        };
        let output = pipes
            .iter()
            .zip([ikada_log::stdout(), ikada_log::stderr()])
            .filter_map(forward)
            .collect::<io::Result<_>>();
        Ok(Envoy {
            group,
            status: None,
            output: output.context("cannot forward Envoy's output")?,
            pipes,
        })
    }
    /// The Envoy that the previous program has left.
    pub fn adopt(pid: Pid) -> anyhow::Result<Envoy> {
        Envoy::new(pid, OUTPUTS.map(descriptors::release))
    }
    /// Has the next program forward this Envoy's output.
    pub fn keep_output(&mut self) {
        for (name, pipe) in OUTPUTS.into_iter().zip(&mut self.pipes) {
            if let Some(pipe) = pipe.take() {
                descriptors::keep(name, pipe);
            }
        }
    }
    pub fn pid(&self) -> Pid {
        self.group
    }
    pub fn has_exited(&self) -> bool {
        self.status.is_some()
    }
    /// Whether it has exited, and not because it was asked to.
    pub fn has_crashed(&self) -> bool {
        self.status.is_some_and(|status| !status.success())
    }
    /// Sends a signal to Envoy.
    pub fn signal(&self, signal: Signal) {
        if let Err(e) = killpg(self.group, signal) {
            tracing::debug!("cannot signal Envoy: {e}");
        }
    }
    /// Waits for its end.
    ///
    /// # Errors
    /// The system cannot tell.
    pub async fn wait(&mut self) -> anyhow::Result<ExitStatus> {
        let mut exits = signal(SignalKind::child()).context("cannot wait for Envoy")?;
        loop {
            if let Some(status) = self.status {
                return Ok(status);
            }
            match waitpid(self.group, Some(WaitPidFlag::WNOHANG))
                .context("cannot wait for Envoy")?
            {
                WaitStatus::Exited(_, code) => self.status = Some(ExitStatus::from_raw(code << 8)),
                WaitStatus::Signaled(_, signal, _) => {
                    self.status = Some(ExitStatus::from_raw(signal as i32))
                }
                _ => _ = exits.recv().await,
            }
        }
    }
    /// Ends it at once, with whatever it has started.
    pub async fn kill(&mut self) {
        self.signal(Signal::SIGKILL);
        let _ = tokio::time::timeout(STOP_TIMEOUT, self.wait()).await;
    }
    /// Waits until the last output of an Envoy that has exited is forwarded. It usually says why
    /// Envoy exited.
    pub async fn finish_output(self) {
        let _ = tokio::time::timeout(OUTPUT_TIMEOUT, futures::future::join_all(self.output)).await;
    }
    /// SIGTERM, and SIGKILL five seconds later.
    ///
    /// # Errors
    /// The system cannot tell whether it ended.
    pub async fn stop(&mut self) -> anyhow::Result<()> {
        self.signal(Signal::SIGTERM);
        if tokio::time::timeout(STOP_TIMEOUT, self.wait())
            .await
            .is_err()
        {
            tracing::warn!("Envoy did not exit after SIGTERM and is being killed");
            self.signal(Signal::SIGKILL);
        }
        self.wait().await.map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_trial_leaves_the_work_directory_as_it_was() {
        let work_dir = tempfile::tempdir().unwrap();
        let foreign = work_dir.path().join("try");
        fs::create_dir(&foreign).unwrap();

        let failure = try_out(Path::new("/bin/false"), work_dir.path()).await;

        assert!(
            failure
                .unwrap_err()
                .to_string()
                .contains("exits at its start")
        );
        assert!(foreign.exists());
        assert_eq!(fs::read_dir(work_dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn versions() {
        let text = "\n/usr/bin/envoy  version: \
                    9e5580933739775e8bce696a57a2e1bc99368f23/1.40.0/Clean/RELEASE/BoringSSL\n\n";
        let version = parse_version(text).unwrap();
        assert_eq!(
            (version.version.as_str(), version.kuma_dp_compatible),
            ("1.40.0", true)
        );
        assert_eq!(
            version.build,
            "9e5580933739775e8bce696a57a2e1bc99368f23/1.40.0/Clean/RELEASE/BoringSSL"
        );
        assert!(
            !parse_version("version: a/1.22.1/Clean/RELEASE/BoringSSL")
                .unwrap()
                .kuma_dp_compatible
        );
        let warning = |version: &str| {
            parse_version(&format!("version: a/{version}/Clean/RELEASE/BoringSSL"))
                .unwrap()
                .warning()
        };
        assert!(
            warning("1.9.0").unwrap().contains("older")
                && warning("1.41.0-dev").unwrap().contains("newer")
                && warning("1.38.0").is_none()
        );
        assert!(parse_version("version: 1.40.0").is_none());
        assert!(parse_version("bash 5").is_none());
    }

    #[test]
    fn command_lines() {
        let mut launch = Launch {
            binary: Path::new("envoy"),
            drain_time: Duration::from_secs(30),
            concurrency: 0,
            log_level: "info",
            component_log_level: None,
            library: None,
        };
        let config = Path::new("/w/bootstrap.yaml");
        let common = "--config-path /w/bootstrap.yaml --drain-time-s 30 --drain-strategy \
                      immediate --file-flush-interval-msec 1000 --disable-hot-restart \
                      --log-format-escaped --log-level info";
        assert_eq!(
            launch.arguments(config, None).join(" "),
            format!("{common} --cpuset-threads")
        );
        launch.concurrency = 3;
        launch.component_log_level = Some("rbac:debug");
        assert_eq!(
            launch.arguments(config, None).join(" "),
            format!("{common} --component-log-level rbac:debug --concurrency 3")
        );
    }

    #[test]
    fn a_missing_binary_is_named() {
        assert!(
            find(Path::new("no-such-envoy"))
                .unwrap_err()
                .to_string()
                .contains("--binary-path")
        );
        assert!(
            find(Path::new("/no/such/envoy"))
                .unwrap_err()
                .to_string()
                .contains("/no/such/envoy")
        );
        assert!(find(Path::new("sh")).is_ok());
    }
}
