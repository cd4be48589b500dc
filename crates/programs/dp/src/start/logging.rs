//! This program's own log.

use anyhow::Context;
use ikada_log::{LogArgs, LogLevel, Style};

/// Starts logging. Fails if the log file cannot be opened or `--log-filter` is invalid.
///
/// `rate_limit` is for the tunnel process, whose lines strangers can cause. The other commands have
/// none: `--dns-enable-logging` logs every query, and repeated warnings go through
/// `ThrottledWarning`.
pub fn init(args: &LogArgs, rate_limit: bool) -> anyhow::Result<()> {
    let level = args.log_level.name();
    let more = args.log_filter.as_deref().unwrap_or_default();
    let libraries = if matches!(args.log_level, LogLevel::Off | LogLevel::Error) {
        level
    } else {
        "warn"
    };
    let own = format!("ikada_dp={level},ikada_relay={level},ikada_rate_limit={level}");
    let filter = tracing_subscriber::EnvFilter::try_new(
        format!("{libraries},hickory_proto=off,{own},{more}").trim_end_matches(','),
    );
    ikada_log::init(
        args,
        filter.with_context(|| format!("--log-filter {more:?}"))?,
        Style {
            rate_limit,
            ..Style::default()
        },
    )
}
