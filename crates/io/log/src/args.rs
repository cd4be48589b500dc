//! The log flags of `ikada-cp` and `ikada-dp`. As in Kuma, they may stand before or after the
//! command.

use clap::{Args, ValueEnum};
use ikada_fs::rotation::Rotation;
use std::time::Duration;

/// The log flags.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Logging", about = None, long_about = None)]
pub struct LogArgs {
    /// Log messages of this level and more severe ones
    #[arg(long, global = true, value_enum, ignore_case = true, default_value_t = LogLevel::Info, value_name = "LEVEL")]
    pub log_level: LogLevel,
    /// Set other levels for parts of the program, as TARGET=LEVEL[,…]; in ikada-cp,
    /// ikada_trace=debug traces changes from request to ACK
    #[arg(
        long,
        global = true,
        value_name = "DIRECTIVES",
        env = "IKADA_LOG_FILTER"
    )]
    pub log_filter: Option<String>,
    /// Write log lines in this format
    #[arg(long, global = true, value_enum, default_value_t = LogFormat::Text, value_name = "FORMAT")]
    pub log_format: LogFormat,
    /// Write this program's log to a file instead of standard error
    #[arg(long, global = true, value_name = "FILE")]
    pub log_output_path: Option<String>,
    #[command(flatten)]
    pub rotation: RotationArgs,
}

/// When the log file is rotated, and which rotated files are kept.
#[derive(Debug, Clone, Copy, Args)]
pub struct RotationArgs {
    /// Rotate the log file at this size
    #[arg(long, global = true, default_value_t = DEFAULT_MAX_SIZE, value_name = "MB")]
    pub log_max_size: u32,
    /// Keep this many rotated log files; 0 keeps all
    #[arg(long, global = true, default_value_t = 1000, value_name = "COUNT")]
    pub log_max_retained_files: usize,
    /// Delete rotated log files after this many days; 0 keeps them forever
    #[arg(long, global = true, default_value_t = 30, value_name = "DAYS")]
    pub log_max_age: u32,
}

impl From<RotationArgs> for Rotation {
    fn from(args: RotationArgs) -> Rotation {
        Rotation {
            max_bytes: u64::from(if args.log_max_size == 0 {
                DEFAULT_MAX_SIZE
            } else {
                args.log_max_size
            }) << 20,
            max_files: (args.log_max_retained_files > 0).then_some(args.log_max_retained_files),
            max_age: (args.log_max_age > 0)
                .then(|| Duration::from_hours(24 * u64::from(args.log_max_age))),
        }
    }
}

/// In MB. As in Kuma, a size of 0 also means this.
const DEFAULT_MAX_SIZE: u32 = 100;

/// Kuma has `off`, `info` and `debug`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogLevel {
    Off,
    Error,
    Warn,
    Info,
    Debug,
    Trace,
}

impl LogLevel {
    /// The name that both Envoy and `tracing` accept.
    pub fn name(self) -> &'static str {
        ["off", "error", "warn", "info", "debug", "trace"][self as usize]
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    Text,
    Json,
}
