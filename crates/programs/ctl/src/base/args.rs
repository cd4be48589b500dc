//! The arguments that several commands share.

use clap::{Args, ValueEnum};
use ikada_model::Kind;
use std::{path::PathBuf, time::Duration};

/// Flags of every command.
#[derive(Debug, Args)]
pub struct Root {
    /// Address of the control plane's API; overrides the configuration file [default:
    /// http://localhost:5681]
    #[arg(
        long,
        global = true,
        env = "IKADA_API_URL",
        value_name = "URL",
        help_heading = "Control plane"
    )]
    pub address: Option<String>,
    /// User token
    #[arg(
        long,
        global = true,
        env = "IKADA_API_TOKEN",
        hide_env_values = true,
        conflicts_with = "token_file",
        value_name = "JWT",
        help_heading = "Control plane"
    )]
    pub token: Option<String>,
    /// File with the user token
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        help_heading = "Control plane"
    )]
    pub token_file: Option<PathBuf>,
    /// File with the CA (PEM) that the control plane's certificate is checked with [default: the
    /// system's CAs]
    #[arg(
        long,
        global = true,
        env = "IKADA_API_CA_CERT_FILE",
        value_name = "FILE",
        help_heading = "Control plane"
    )]
    pub ca_cert_file: Option<PathBuf>,
    /// Do not check the control plane's certificate
    #[arg(long, global = true, help_heading = "Control plane")]
    pub skip_verify: bool,
    /// Timeout of each API call, e.g. 30s or 1m
    #[arg(long, global = true, value_parser = ikada_cli::duration, default_value = "1m", value_name = "DURATION", help_heading = "Control plane")]
    pub api_timeout: Duration,
    /// Read consistency: linearizable (confirmed by a quorum), local (the node is in contact with
    /// the leader) or stale (any state)
    #[arg(long, global = true, value_parser = ["linearizable", "local", "stale"], value_name = "LEVEL", help_heading = "Control plane")]
    pub read: Option<String>,
    /// Configuration file [default: ~/.ikadactl/config, or ~/.kumactl/config if only that exists]
    #[arg(
        long,
        global = true,
        env = "IKADACTL_CONFIG",
        value_name = "FILE",
        help_heading = "Control plane"
    )]
    pub config_file: Option<PathBuf>,
    /// Name of the configured control plane to use [default: the current one]
    #[arg(
        long,
        global = true,
        value_name = "NAME",
        help_heading = "Control plane"
    )]
    pub context: Option<String>,
    /// Do not read the configuration file
    #[arg(long, global = true, help_heading = "Control plane")]
    pub no_config: bool,
}

/// How results are printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    Table,
    Yaml,
    Json,
}

/// The flag of commands that print results.
#[derive(Debug, Clone, Copy, Args)]
pub struct Output {
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub output: Format,
}

/// The help text that lists every type that an argument may name.
pub fn types() -> String {
    let mut out = "Types:".to_owned();
    let mut width = usize::MAX;
    for name in Kind::all()
        .map(|k| k.descriptor().plural)
        .filter(|name| !name.is_empty())
    {
        if width > 100 {
            out.push_str("\n ");
            width = 0;
        }
        out.extend([" ", name]);
        width += name.len() + 1;
    }
    out
}
