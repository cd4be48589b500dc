//! Arguments of `ca`.

use crate::cli::Output;
use clap::{Args, Subcommand};
use std::{path::PathBuf, time::Duration};

/// `ca`.
#[derive(Debug, Args)]
#[command(after_help = "A rotation has three steps: start, switch, finish. Each waits until all proxies have the one before, so no request fails.
With several zones, talk to the global control plane.

Examples:
  ikadactl ca status
  ikadactl ca rotate --mesh shop
  ikadactl ca start --name corp-2027 --cert-file chain.pem --key-file key.pem
  ikadactl ca switch && ikadactl ca finish")]
pub struct Ca {
    /// Mesh
    #[arg(short, long, global = true, default_value = "default")]
    pub mesh: String,
    #[command(subcommand)]
    pub command: Command,
}

/// What is done with the CA.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Show the CAs of a mesh, and how far a rotation is
    #[command(after_help = "Examples:\n  ikadactl ca status --mesh shop -o json")]
    Status(Output),
    /// Replace the CA: start, switch and finish in one go
    #[command(after_help = "Examples:\n  ikadactl ca rotate\n  ikadactl ca rotate --cert-file chain.pem --key-file key.pem")]
    Rotate {
        #[command(flatten)]
        new: NewCa,
        #[command(flatten)]
        wait: Wait,
    },
    /// Have all proxies accept a new CA beside the old one
    #[command(after_help = "Examples:\n  ikadactl ca start --name ca-2027")]
    Start(NewCa),
    /// Have the new CA issue the certificates, when all proxies accept it
    #[command(after_help = "Examples:\n  ikadactl ca switch --timeout 10m")]
    Switch(Wait),
    /// Delete the old CA, when no proxy has a certificate of it
    #[command(after_help = "Examples:\n  ikadactl ca finish --skip-offline")]
    Finish(Wait),
    /// Go back to the old CA, and delete the new one
    #[command(after_help = "Examples:\n  ikadactl ca abort")]
    Abort(Wait),
}

/// The CA that a mesh is to have.
#[derive(Debug, Args)]
pub struct NewCa {
    /// Name of the new backend [default: that of the old one with the next number]
    #[arg(long)]
    pub name: Option<String>,
    /// File with the certificate (PEM) of your own CA, then those above it [default: the control plane makes a CA]
    #[arg(long, requires = "key_file", value_name = "FILE")]
    pub cert_file: Option<PathBuf>,
    /// File with its private key (PEM)
    #[arg(long, requires = "cert_file", value_name = "FILE")]
    pub key_file: Option<PathBuf>,
}

/// How proxies are waited for.
#[derive(Debug, Args)]
pub struct Wait {
    /// Longest wait of a step; after it the rotation stays where it is
    #[arg(long, value_parser = ikada_cli::duration, default_value = "5m", value_name = "DURATION")]
    pub timeout: Duration,
    /// Do not wait for proxies and zones that are offline: if they still run, their requests fail until they connect
    #[arg(long)]
    pub skip_offline: bool,
    /// Wait for nobody: requests fail until all proxies have caught up
    #[arg(long, conflicts_with = "skip_offline")]
    pub force: bool,
}
