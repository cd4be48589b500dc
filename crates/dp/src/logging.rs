//! This program's own log.

use anyhow::Context;
use clap::{Args, ValueEnum};
use parking_lot::Mutex;
use std::{
    fs::{self, File},
    io::{self, IsTerminal, Write},
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime},
};

/// Flags of every command.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Log")]
pub struct LogArgs {
    /// How much is logged
    #[arg(long, global = true, value_enum, default_value_t = LogLevel::Info)]
    pub log_level: LogLevel,
    /// File for the log of this program; Envoy's stays on standard error
    #[arg(long, global = true, value_name = "FILE")]
    log_output_path: Option<String>,
    /// Size at which a new file is begun
    #[arg(long, global = true, default_value_t = 100, value_name = "MB")]
    log_max_size: u32,
    /// Full files that are kept; 0: all
    #[arg(long, global = true, default_value_t = 1000, value_name = "COUNT")]
    log_max_retained_files: usize,
    /// How long they are kept; 0: for ever
    #[arg(long, global = true, default_value_t = 30, value_name = "DAYS")]
    log_max_age: u32,
}

/// Log levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogLevel {
    Off,
    Info,
    Debug,
}

impl LogLevel {
    /// As Envoy and `tracing` call it.
    pub fn name(self) -> &'static str {
        match self {
            LogLevel::Off => "off",
            LogLevel::Info => "info",
            LogLevel::Debug => "debug",
        }
    }
}

/// Begins the log. Errors when its file cannot be written.
pub fn init(args: &LogArgs) -> anyhow::Result<()> {
    if args.log_level == LogLevel::Off {
        return Ok(());
    }
    let filter = tracing_subscriber::EnvFilter::new(format!("warn,hickory_proto=off,ikada_dp={}", args.log_level.name()));
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_target(false);
    match args.log_output_path.as_deref().filter(|path| !path.is_empty()) {
        Some(path) => {
            let file = LogFile::open(Path::new(path), args.clone()).with_context(|| format!("cannot write the log {path}"))?;
            log.with_ansi(false).with_writer(std::sync::Mutex::new(file)).init();
        }
        None => log.with_ansi(io::stderr().is_terminal()).with_writer(io::stderr).init(),
    }
    Ok(())
}

/// A file that is renamed to `NAME.until-MICROSECONDS` when it is full.
struct LogFile {
    path: PathBuf,
    file: File,
    limits: LogArgs,
}

impl LogFile {
    fn open(path: &Path, limits: LogArgs) -> io::Result<LogFile> {
        Ok(LogFile { path: std::path::absolute(path)?, file: File::options().create(true).append(true).open(path)?, limits })
    }

    fn begin_anew(&mut self) -> io::Result<()> {
        let (prefix, now) = (format!("{}.until-", self.path.display()), SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros());
        if self.path.exists() {
            fs::rename(&self.path, format!("{prefix}{now}"))?;
        }
        *self = LogFile::open(&self.path, self.limits.clone())?;
        let entries = fs::read_dir(self.path.parent().unwrap_or(&self.path))?.flatten();
        let mut ends: Vec<u128> = entries.filter_map(|entry| entry.path().to_str()?.strip_prefix(&prefix)?.parse().ok()).collect();
        ends.sort_unstable();
        let (count, age) = (self.limits.log_max_retained_files, Duration::from_hours(24 * u64::from(self.limits.log_max_age)).as_micros());
        let is_over = |(newer, end): &(usize, u128)| (count > 0 && *newer >= count) || (age > 0 && now.saturating_sub(*end) > age);
        ends.into_iter().rev().enumerate().filter(is_over).try_for_each(|(_, end)| fs::remove_file(format!("{prefix}{end}")))
    }
}

impl Write for LogFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.file.metadata()?.len() >= u64::from(self.limits.log_max_size.max(1)) << 20 {
            // A file that is too long is better than a lost line.
            let _ = self.begin_anew();
        }
        self.file.write(line)
    }
    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// A warning about something that may fail again and again: it is logged once a minute.
#[derive(Debug, Default)]
pub struct Complaint(Mutex<Option<Instant>>);

impl Complaint {
    pub fn make(&self, text: std::fmt::Arguments<'_>) {
        let mut last = self.0.lock();
        if last.is_none_or(|at| at.elapsed() > Duration::from_secs(60)) {
            *last = Some(Instant::now());
            tracing::warn!("{text}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_files_are_kept_and_those_of_others() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("dp.log.1"), [9]).unwrap();
        let limits = LogArgs { log_level: LogLevel::Info, log_output_path: None, log_max_size: 1, log_max_retained_files: 2, log_max_age: 30 };
        let mut log = LogFile::open(&dir.path().join("dp.log"), limits).unwrap();
        (0..5).for_each(|n| log.write_all(&vec![n; 1 << 20]).unwrap());
        let mut kept: Vec<u8> = fs::read_dir(dir.path()).unwrap().map(|entry| fs::read(entry.unwrap().path()).unwrap()[0]).collect();
        kept.sort_unstable();
        assert_eq!(kept, [2, 3, 4, 9]);
    }
}
