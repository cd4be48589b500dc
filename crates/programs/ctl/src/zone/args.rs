//! Arguments of `zone`.

use crate::base::{args::Output, consent::ConsentFlags};
use clap::{Args, Subcommand};
use std::{path::PathBuf, time::Duration};

/// `zone`.
#[derive(Debug, Args)]
pub struct Zone {
    #[command(subcommand)]
    pub what: What,
}

/// `zone …`.
#[derive(Debug, Subcommand)]
pub enum What {
    /// Show whether this zone is a member of a global, and the status of its KDS connection
    #[command(
        after_help = "Examples:\n  ikadactl zone status\n  ikadactl zone status --check > \
                      /dev/null || echo 'the zone does not sync'"
    )]
    Status {
        /// Exit with code 3 unless the zone is connected to its global and nothing waits for an
        /// operator
        #[arg(long)]
        check: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Join this running zone to a global
    Join(Join),
    /// Make this zone standalone and keep its resources; the global need not be reachable
    #[command(
        after_help = "Example:\n  ikadactl zone leave --context west\n  ikadactl delete zone west \
                      --context global"
    )]
    Leave(ConsentFlags),
    /// Show how the meshes, keys and policies of this zone differ from those of its global
    #[command(after_help = "Example:\n  ikadactl zone diff --context west --global prod")]
    Diff(GlobalApi),
    /// Copy the meshes, keys and policies of this frozen zone back to a global that has lost data
    RestoreGlobal(RestoreGlobal),
    /// Unfreeze a zone by accepting the global's state, or move a zone's name to a new cluster
    #[command(after_help = "Examples:
  ikadactl zone confirm west --context global   # west was set up again with an empty disk: the \
                            new cluster gets the name
  ikadactl zone confirm --context west          # the global was restored: west accepts the \
                            global's older meshes, keys and policies
  ikadactl zone confirm east --context global   # the global was restored, and east runs Kuma: all \
                            Kuma zones get the global's state")]
    Confirm {
        /// The zone; needed on a global
        zone: Option<String>,
        #[command(flatten)]
        consent: ConsentFlags,
    },
}

/// How a command reaches the global.
#[derive(Debug, Args)]
pub struct GlobalApi {
    /// The global's REST API: the name of a configured control plane, or an address
    #[arg(long, value_name = "NAME|URL")]
    pub global: String,
    /// File with the user token of the global's administrator
    #[arg(long, value_name = "FILE")]
    pub global_token_file: Option<PathBuf>,
    /// File with the CA (PEM) of the global's certificates; `zone join` also gives it to the zone
    /// [default: as configured, else the system's CAs]
    #[arg(long, value_name = "FILE")]
    pub global_ca_cert_file: Option<PathBuf>,
}

/// `zone restore-global`.
#[derive(Debug, Args)]
#[command(
    after_help = "The command needs administrator access to a frozen zone (--address, --context) \
                  and its global. It shows the differences, asks, and then
makes the meshes, keys and policies of the global equal to the zone's copies. That ends the \
                  freeze. If several zones are frozen, use the one that
synced last.

Examples:
  ikadactl zone restore-global --context west --global prod
  ikadactl zone restore-global --context west --global prod --keep-new   # then: ikadactl zone \
                  confirm --context west"
)]
pub struct RestoreGlobal {
    #[command(flatten)]
    pub global: GlobalApi,
    /// Do not delete resources that only the global has. They may be new, or may have been deleted
    /// after its backup
    #[arg(long)]
    pub keep_new: bool,
    /// How long to wait for the freeze to end
    #[arg(long, value_parser = ikada_cli::duration, default_value = "15s", value_name = "DURATION")]
    pub wait: Duration,
    #[command(flatten)]
    pub consent: ConsentFlags,
}

/// `zone join`.
#[derive(Debug, Args)]
#[command(
    after_help = "The command needs administrator access to the zone (--address, --context) and the global. The zone first tests the address, CA and
token. If that fails, nothing is changed. Meshes that the global lacks move there with their CAs and signing keys. The command lists what it
would replace or delete, and asks for confirmation. No restart is needed. An address (multizone.zone.globalAddress), CA or token in the zone's
configuration overrides the one that the join stores. The command is safe to repeat. The zone renews the token of an Ikada global by itself.

Examples:
  ikadactl zone join --context west --global prod --dry-run
  ikadactl zone join --context west --global prod --move-policies
  ikadactl zone join --global https://global.example.org:5682 --global-ca-cert-file global-ca.pem --global-token-file admin.token"
)]
#[command(mut_arg("dry_run", |flag| flag.help(
    "Test the connection, show what would happen, and change nothing"
)))]
pub struct Join {
    #[command(flatten)]
    pub api: GlobalApi,
    /// Where the zone reaches the nodes of the global [default: the host of --global, with the
    /// global's KDS port]
    #[arg(long, value_name = "grpcs://HOST:PORT[,…]", value_delimiter = ',')]
    pub sync_address: Vec<String>,
    /// File with a zone token of the scope cp [default: the global issues one]
    #[arg(long, value_name = "FILE")]
    pub zone_token_file: Option<PathBuf>,
    /// Validity of the token that the global issues
    #[arg(long, value_parser = ikada_cli::duration, default_value = "8760h", value_name = "DURATION", conflicts_with = "zone_token_file")]
    pub valid_for: Duration,
    /// How long to wait for the first sync
    #[arg(long, value_parser = ikada_cli::duration, default_value = "30s", value_name = "DURATION")]
    pub wait: Duration,
    /// Move the zone's own policies to the global, where they apply to all zones; otherwise they
    /// outrank the global's in this zone
    #[arg(long)]
    pub move_policies: bool,
    #[command(flatten)]
    pub consent: ConsentFlags,
}
