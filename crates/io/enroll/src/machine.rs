//! The files of the machine that is being set up. Paths are absolute, and `--root` moves all of
//! them below another directory.

use crate::Environment;
use clap::Args;
use serde_json::Value;
use std::{
    cell::Cell,
    fs,
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::Duration,
};

/// The Unix socket of the API on a node that `ikada-cp init` or `join` has set up.
pub const API_SOCKET: &str = "/run/ikada-cp/api.sock";

/// The flags of every command that sets up a machine.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Machine")]
pub struct MachineArgs {
    /// Start a background process instead of a systemd unit; it does not start again after a reboot
    #[arg(long)]
    no_systemd: bool,
    /// Put all files below this directory; implies --no-systemd, and needs no root
    #[arg(long, env = "IKADA_ROOT", value_name = "DIR")]
    root: Option<PathBuf>,
    /// Fail if the service is not ready after this long
    #[arg(long, default_value = "5m", value_parser = ikada_cli::duration, value_name = "DURATION")]
    timeout: Duration,
}

#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    #[error("this command changes the machine: run it as root, or give --root DIR")]
    NotRoot,
    #[error("this machine does not run systemd: give --no-systemd to start a background process")]
    NoSystemd,
    #[error("another command is setting up this machine: wait until it has finished")]
    Busy,
    #[error("cannot {action} {}: {cause}", path.display())]
    File {
        action: &'static str,
        path: PathBuf,
        cause: io::Error,
    },
    #[error("the value for {name} has quotes or control characters")]
    Value { name: String },
    #[error("cannot write YAML: {0}")]
    Yaml(String),
    #[error("`{command}` failed: {output}")]
    Command { command: String, output: String },
    #[error("the unit's sandbox hides {}: install the program in /usr/local/bin", .0.display())]
    Hidden(PathBuf),
    #[error("{unit} {problem}")]
    NotReady { unit: String, problem: String },
    #[error("{unit} is not ready after {timeout:?} (--timeout), and keeps trying: {reason}")]
    Timeout {
        unit: String,
        timeout: Duration,
        reason: String,
    },
}

pub(crate) fn failed(action: &'static str, path: &Path) -> impl Fn(io::Error) -> SetupError {
    let path = path.to_owned();
    move |cause| SetupError::File {
        action,
        path: path.clone(),
        cause,
    }
}

pub fn to_yaml(value: &Value) -> Result<String, SetupError> {
    let text = serde_saphyr::to_string(value).map_err(|e| SetupError::Yaml(e.to_string()))?;
    Ok(format!("{}\n", text.trim_end()))
}

/// A machine, locked against other commands that set it up.
pub struct Machine {
    root: PathBuf,
    pub(crate) timeout: Duration,
    pub(crate) has_systemd: bool,
    has_changed: Cell<bool>,
    _lock: fs::File,
}

impl Machine {
    /// Fails if another command has the machine.
    pub fn open(args: &MachineArgs) -> Result<Machine, SetupError> {
        Machine::open_with(args, fs::File::try_lock)
    }

    /// Waits until no other command has the machine.
    pub fn open_when_free(args: &MachineArgs) -> Result<Machine, SetupError> {
        Machine::open_with(args, |file| file.lock().map_err(fs::TryLockError::Error))
    }

    fn open_with(
        args: &MachineArgs,
        take_lock: fn(&fs::File) -> Result<(), fs::TryLockError>,
    ) -> Result<Machine, SetupError> {
        let root = args.root.as_deref().unwrap_or(Path::new("/"));
        let root = std::path::absolute(root).map_err(failed("use", root))?;
        let has_systemd = !args.no_systemd && args.root.is_none();
        if args.root.is_none() && !nix::unistd::geteuid().is_root() {
            return Err(SetupError::NotRoot);
        }
        if has_systemd && !Path::new("/run/systemd/system").is_dir() {
            return Err(SetupError::NoSystemd);
        }
        let path = root.join("run/ikada-setup.lock");
        create_parent(&path)?;
        let lock = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(&path)
            .map_err(failed("open", &path))?;
        match take_lock(&lock) {
            Ok(()) => Ok(Machine {
                root,
                timeout: args.timeout,
                has_systemd,
                has_changed: Cell::new(false),
                _lock: lock,
            }),
            Err(fs::TryLockError::WouldBlock) => Err(SetupError::Busy),
            Err(fs::TryLockError::Error(cause)) => Err(failed("lock", &path)(cause)),
        }
    }

    pub fn has_systemd(&self) -> bool {
        self.has_systemd
    }

    /// The value of `--timeout`.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Where an absolute path really is.
    pub fn path(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    /// Reports progress on standard error.
    pub fn say(&self, text: &str) {
        // Progress that cannot be shown is no reason to stop halfway.
        let _ = writeln!(io::stderr(), "{}", ikada_text::escape::escape(text));
    }

    /// Reports a change of the machine.
    pub fn changed(&self, text: &str) {
        self.has_changed.set(true);
        self.say(text);
    }

    /// Prints the command's last line. Scripts recognize a run without effect by it.
    pub fn finish(&self, text: &str) {
        self.say(&format!(
            "{text}{}",
            if self.has_changed.get() {
                ""
            } else {
                " Nothing was changed."
            }
        ));
    }

    /// Returns `None` if there is no such file.
    pub fn read(&self, path: &str) -> Result<Option<String>, SetupError> {
        match ikada_fs::read_text(&self.path(path)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(failed("read", &self.path(path))),
        }
    }

    pub fn environment(&self, path: &str) -> Result<Environment, SetupError> {
        Ok(Environment::parse(&self.read(path)?.unwrap_or_default()))
    }

    /// Replaces a file atomically and durably, unless it has this content already. Returns whether
    /// it did.
    pub fn write(&self, path: &str, content: &str, mode: u32) -> Result<bool, SetupError> {
        if self.read(path)?.as_deref() == Some(content) {
            return Ok(false);
        }
        let path = self.path(path);
        create_parent(&path)?;
        ikada_fs::atomic::write_with_mode(&path, content.as_bytes(), mode)
            .map_err(failed("write", &path))?;
        self.changed(&format!("Wrote {}", path.display()));
        Ok(true)
    }

    /// Creates an empty file that records a step of a command.
    pub fn mark(&self, path: &str) -> Result<(), SetupError> {
        let path = self.path(path);
        create_parent(&path)?;
        fs::File::create(&path)
            .and_then(|file| file.sync_all())
            .map_err(failed("write", &path))
    }

    /// Removes a file, a link, or a directory with its content, if it exists.
    pub fn remove(&self, path: &str) -> Result<(), SetupError> {
        let path = self.path(path);
        let Ok(found) = path.symlink_metadata() else {
            return Ok(());
        };
        let removed = if found.is_dir() {
            fs::remove_dir_all(&path)
        } else {
            fs::remove_file(&path)
        };
        removed.map_err(failed("remove", &path))?;
        self.changed(&format!("Removed {}", path.display()));
        Ok(())
    }
}

pub(crate) fn create_parent(path: &Path) -> Result<(), SetupError> {
    let parent = path.parent().unwrap_or(path);
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o755)
        .create(parent)
        .map_err(failed("create", parent))
}
