//! Arguments of `ca`.

use crate::base::{args::Output, consent::ConsentFlags};
use clap::{Args, Subcommand};
use ikada_api_types::ca::{RotationRequest, RotationSkip, RotationStep};
use std::{path::PathBuf, time::Duration};

/// `ca`.
#[derive(Debug, Args)]
#[command(
    after_help = "A rotation has three steps: start, switch, finish. Each waits until all proxies \
                  have acknowledged the previous one, so no request fails.
With several zones, run these commands against the global control plane.
With --cluster, they replace the keys of the cluster itself, as is needed after a stolen backup.
Run that as root on a node, in each zone and then on the global.

Examples:
  ikadactl ca status
  ikadactl ca rotate --mesh shop
  ikadactl ca start --name corp-2027 --cert-file chain.pem --key-file key.pem
  ikadactl ca switch && ikadactl ca finish
  ikadactl ca rotate --cluster"
)]
pub struct Ca {
    /// Mesh
    #[arg(short, long, global = true, default_value = "default")]
    pub mesh: String,
    /// Instead of a mesh's CA, the signing keys of all tokens and the CAs of the nodes
    #[arg(long, global = true)]
    pub cluster: bool,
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
                      --key-file key.pem\n  ikadactl ca rotate --backend vault.yaml\n  ikadactl ca \
                      rotate --cluster --dry-run"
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
    /// Do not wait for this proxy or zone, as `ca status` names it; a final * stands for any text,
    /// and commas separate several
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub skip: Vec<String>,
    /// Do not wait for proxies and zones that are offline: if they still run, their requests fail
    /// until they connect
    #[arg(long)]
    pub skip_offline: bool,
    /// Do not wait for any proxy: requests fail until all proxies have caught up. With `rotate
    /// --cluster`, all tokens end at once, and proxies and zones have to join again
    #[arg(long, conflicts_with = "skip_offline")]
    pub force: bool,
}

impl Default for Wait {
    fn default() -> Wait {
        Wait {
            timeout: Duration::from_mins(5),
            skip: Vec::new(),
            skip_offline: false,
            force: false,
        }
    }
}

impl Wait {
    /// The request of a step that waits in this way.
    pub fn request(&self, step: RotationStep) -> RotationRequest {
        let skip = if self.force {
            Some(RotationSkip::All)
        } else {
            self.skip_offline.then_some(RotationSkip::Offline)
        };
        RotationRequest {
            skip_names: self.skip.clone(),
            ..RotationRequest::of(step, skip)
        }
    }
}
