//! Arguments of `ca`.

use crate::base::{args::Output, consent::ConsentFlags};
use clap::{Args, Subcommand};
use std::{path::PathBuf, time::Duration};

/// `ca`.
#[derive(Debug, Args)]
#[command(
    after_help = "A rotation has three steps: start, switch, finish. Each waits until all proxies \
                  have acknowledged the previous one, so no request fails.
With several zones, run these commands against the global control plane.

Examples:
  ikadactl ca status
  ikadactl ca rotate --mesh shop
  ikadactl ca start --name corp-2027 --cert-file chain.pem --key-file key.pem
  ikadactl ca switch && ikadactl ca finish"
)]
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
    /// Show the CAs of a mesh and the progress of a rotation
    #[command(after_help = "Examples:\n  ikadactl ca status --mesh shop -o json")]
    Status(Output),
    /// Rotate the CA by running start, switch and finish
    #[command(
        after_help = "Examples:\n  ikadactl ca rotate\n  ikadactl ca rotate --cert-file chain.pem \
                      --key-file key.pem\n  ikadactl ca rotate --backend vault.yaml"
    )]
    Rotate {
        #[command(flatten)]
        new: NewCa,
        #[command(flatten)]
        wait: Wait,
        #[command(flatten)]
        consent: ConsentFlags,
    },
    /// Add a new CA to the trust bundle of all proxies
    #[command(after_help = "Examples:\n  ikadactl ca start --name ca-2027")]
    Start {
        #[command(flatten)]
        new: NewCa,
        #[command(flatten)]
        consent: ConsentFlags,
    },
    /// Issue certificates from the new CA, once all proxies trust it
    #[command(after_help = "Examples:\n  ikadactl ca switch --timeout 10m")]
    Switch {
        #[command(flatten)]
        wait: Wait,
        #[command(flatten)]
        consent: ConsentFlags,
    },
    /// Delete the old CA, once no proxy uses a certificate that it issued
    #[command(after_help = "Examples:\n  ikadactl ca finish --skip-offline")]
    Finish {
        #[command(flatten)]
        wait: Wait,
        #[command(flatten)]
        consent: ConsentFlags,
    },
    /// Go back to the old CA, and delete the new one
    #[command(after_help = "Examples:\n  ikadactl ca abort")]
    Abort {
        #[command(flatten)]
        wait: Wait,
        #[command(flatten)]
        consent: ConsentFlags,
    },
}

/// The CA that a mesh is to have.
#[derive(Debug, Args)]
pub struct NewCa {
    /// Name of the new backend [default: that of the old one with the next number]
    #[arg(long)]
    pub name: Option<String>,
    /// PEM file with the certificate of your own CA, followed by its chain [default: the control
    /// plane generates a CA]
    #[arg(long, requires = "key_file", value_name = "FILE")]
    pub cert_file: Option<PathBuf>,
    /// File with its private key (PEM)
    #[arg(long, requires = "cert_file", value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// YAML file with the `type` (vault, acmpca or certmanager), the `conf` and optionally the
    /// `name` of an external CA
    #[arg(long, conflicts_with = "cert_file", value_name = "FILE")]
    pub backend: Option<PathBuf>,
}

/// How proxies are waited for.
#[derive(Debug, Args)]
pub struct Wait {
    /// Timeout of each step; after it the rotation stays at its current step
    #[arg(long, value_parser = ikada_cli::duration, default_value = "5m", value_name = "DURATION")]
    pub timeout: Duration,
    /// Do not wait for proxies and zones that are offline: if they still run, their requests fail
    /// until they connect
    #[arg(long)]
    pub skip_offline: bool,
    /// Do not wait for any proxy: requests fail until all proxies have caught up
    #[arg(long, conflicts_with = "skip_offline")]
    pub force: bool,
}
