//! This program's own log.

use anyhow::Context;
use ikada_log::{LogArgs, LogLevel, Style};
use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// Starts logging. Fails if the log file cannot be opened or `--log-filter` is invalid.
pub fn init(args: &LogArgs) -> anyhow::Result<()> {
    let level = args.log_level.name();
    let more = args.log_filter.as_deref().unwrap_or_default();
    let libraries = if matches!(args.log_level, LogLevel::Off | LogLevel::Error) {
        level
    } else {
        "warn"
    };
    let filter = tracing_subscriber::EnvFilter::try_new(
        format!("{libraries},hickory_proto=off,ikada_dp={level},ikada_rate_limit={level},{more}")
            .trim_end_matches(','),
    );
    // No rate limit: `--dns-enable-logging` logs every query, and repeated warnings go through
    // `ThrottledWarning`.
    ikada_log::init(
        args,
        filter.with_context(|| format!("--log-filter {more:?}"))?,
        Style::default(),
    )
}

/// A warning about a failure that can repeat. It is logged at most once a minute.
#[derive(Debug, Default)]
pub struct ThrottledWarning(Mutex<Option<Instant>>);

impl ThrottledWarning {
    pub fn log(&self, text: std::fmt::Arguments<'_>) {
        let mut last = self.0.lock();
        if last.is_none_or(|at| at.elapsed() > Duration::from_secs(60)) {
            *last = Some(Instant::now());
            tracing::warn!("{text}");
        }
    }
}
