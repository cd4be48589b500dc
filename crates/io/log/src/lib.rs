//! Logging for `ikada-cp` and `ikada-dp`: Kuma's log flags, the format of lines, and their way to a
//! file or to standard error.
//!
//! Each event is one line of bounded length, whatever its fields contain. Writing a line never
//! fails and never blocks for long; a line that cannot be written is only counted ([`lost_lines`]).
//! The programs therefore use [`print_error`] in place of `eprintln!`, which panics.

mod args;
mod fields;
mod file;
mod format;
mod journal;
mod limit;
mod sink;

pub use args::{LogArgs, LogFormat, LogLevel};
pub use format::{Style, subscriber};
pub use sink::{Sink, lost_lines};

use anyhow::Context;
use std::{
    io::{self, IsTerminal},
    path::Path,
    sync::OnceLock,
    time::Duration,
};
use tracing_subscriber::{EnvFilter, util::SubscriberInitExt};

/// At exit, each destination gets this long to take the lines that still wait.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

static STDOUT: OnceLock<Sink> = OnceLock::new();
static STDERR: OnceLock<Sink> = OnceLock::new();
static FILE: OnceLock<Sink> = OnceLock::new();
static SET_FILTER: OnceLock<format::SetFilter> = OnceLock::new();

/// The sink of standard output.
pub fn stdout() -> &'static Sink {
    STDOUT.get_or_init(|| Sink::new(io::stdout()))
}

/// The sink of standard error.
pub fn stderr() -> &'static Sink {
    STDERR.get_or_init(|| {
        if journal::has_stderr() {
            Sink::new(journal::JournalWriter::new(io::stderr()))
        } else {
            Sink::new(io::stderr())
        }
    })
}

/// Starts logging. `style` is completed from the flags.
///
/// # Errors
/// The log file cannot be opened.
pub fn init(args: &LogArgs, filter: EnvFilter, style: Style) -> anyhow::Result<()> {
    let (sink, color) = match args
        .log_output_path
        .as_deref()
        .filter(|path| !path.is_empty())
    {
        Some(path) => {
            let file = file::LogFile::open(Path::new(path), args.rotation.into())
                .with_context(|| format!("cannot open the log file {path}"))?;
            (FILE.get_or_init(|| Sink::new(file)), false)
        }
        None => (stderr(), io::stderr().is_terminal()),
    };
    let (subscriber, set_filter) = format::reloadable_subscriber(
        filter,
        Style {
            json: args.log_format == LogFormat::Json,
            color,
            ..style
        },
        move || sink.clone(),
    );
    subscriber.init();
    SET_FILTER.get_or_init(|| set_filter);
    Ok(())
}

/// Replaces the filter that [`init`] was given.
pub fn set_filter(filter: EnvFilter) {
    if let Some(set_filter) = SET_FILTER.get() {
        set_filter(filter);
    }
}

/// Prints the error that ends the program on standard error, whatever the log level, and writes it
/// to the log file if there is one.
pub fn print_error(prefix: &str, error: &anyhow::Error) {
    let text = format!("{error:#}");
    if FILE.get().is_some() {
        tracing::error!("{text}");
    }
    stderr().send(format!("{prefix}: {}\n", ikada_text::escape::escape_lines(&text)).as_bytes());
}

/// Waits briefly for the lines that are still queued. Programs call this last.
pub fn drain() {
    [&FILE, &STDERR, &STDOUT]
        .into_iter()
        .filter_map(OnceLock::get)
        .for_each(|sink| sink.drain(DRAIN_TIMEOUT));
}
