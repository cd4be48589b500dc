//! The flags of `init`, `join` and `leave`.

use clap::Args;
use ikada_enroll::MachineArgs;
use std::path::PathBuf;

#[derive(Args)]
#[command(
    after_help = "It writes /etc/ikada/cp.yaml and cp.env, starts the unit ikada-cp, waits until \
                  the node is ready, and prints the command for the
other two nodes. Only administrators can write, and the mesh `default` has mTLS. Each \
                  node writes backups to
/var/backups/ikada, and an audit log to /var/log/ikada-cp. Settings that cp.yaml or \
                  /etc/ikada/cp.d already has are kept.

Examples:
  ikada-cp init --zone on-prem
  ikada-cp init --restore backup.ikada --advertise cp-1.example.org
  ikada-cp init --global --tls-name global.example.org
  ikada-cp init ikada1-...    # a zone, with the token of `ikadactl enroll --zone west` on the \
                  global"
)]
pub struct Init {
    /// Make this the first node of a zone of a global, with the token from
    /// `ikadactl enroll --zone`; - reads it from standard input
    #[arg(conflicts_with_all = ["global", "zone", "deny_by_default"])]
    pub token: Option<String>,
    /// Make this the first node of a global, which requires a token from each zone
    #[arg(long)]
    pub global: bool,
    /// Give a zone without a global this name [default: default]
    #[arg(long, value_name = "NAME", conflicts_with = "global")]
    pub zone: Option<String>,
    /// Tell nodes, proxies and zones this address of this node [default: the address of the default
    /// route]
    #[arg(long, value_name = "HOST[:PORT]")]
    pub advertise: Option<String>,
    /// Add this name to the certificate of every node, such as one DNS name for all of them
    /// (repeatable)
    #[arg(long, value_name = "NAME")]
    pub tls_name: Vec<String>,
    /// Use these Raft timings; wan is for nodes in several sites [default: lan]
    #[arg(long, value_parser = ["lan", "wan"])]
    pub profile: Option<String>,
    /// Do not create the MeshTrafficPermission allow-mesh, which lets all services of the mesh call
    /// each other
    #[arg(long)]
    pub deny_by_default: bool,
    /// Give the new mesh certificates of five days instead of one. Calls then outlast a weekend
    /// without nodes, but so does a stolen certificate
    #[arg(long)]
    pub production: bool,
    /// Start from this backup, with the mode, zone and shared settings of its cluster; no old node
    /// may still run
    #[arg(
        long,
        value_name = "FILE",
        help_heading = "Restore",
        conflicts_with_all = ["token", "global", "zone", "deny_by_default", "production"]
    )]
    pub restore: Option<PathBuf>,
    /// Decrypt the backup with these keys, and encrypt the node's data with them
    #[arg(
        long,
        value_name = "FILE",
        help_heading = "Restore",
        requires = "restore"
    )]
    pub encryption_key_file: Option<PathBuf>,
    /// Make a copy for a test, which does not replace the original cluster
    #[arg(long, help_heading = "Restore", requires = "restore")]
    pub copy: bool,
    /// Restore although this machine lacks keys or certificates that the old nodes had
    #[arg(long, help_heading = "Restore", requires = "restore")]
    pub allow_differences: bool,
    #[command(flatten)]
    pub machine: MachineArgs,
}

#[derive(Args)]
#[command(
    after_help = "It writes /etc/ikada/cp.yaml and cp.env, starts the unit ikada-cp, and waits \
                  until the node has caught up.
The token carries the settings that all nodes must share, but no keys: copy those files first. The \
                  command names what is missing or different.

Examples:
  ikada-cp join ikada1-...
  ikada-cp join - --advertise cp-2.example.org < token"
)]
pub struct Join {
    /// The token from `ikada-cp init` or `ikadactl enroll --node`; - reads it from standard input,
    /// where other users cannot see it
    pub token: String,
    /// Tell nodes, proxies and zones this address of this node [default: the one that reaches the
    /// cluster]
    #[arg(long, value_name = "HOST[:PORT]")]
    pub advertise: Option<String>,
    /// Join although settings that all nodes must share differ from the cluster's
    #[arg(long)]
    pub allow_differences: bool,
    #[command(flatten)]
    pub machine: MachineArgs,
}

#[derive(Args)]
#[command(
    after_help = "It removes this node from its cluster, disables the unit, and deletes its data, \
                  cp.yaml and cp.env.
If one of those has settings of your own, a copy stays as FILE.saved. Backups, the audit log and \
                  /etc/ikada/cp.d stay too.

Example:
  ikada-cp leave"
)]
pub struct Leave {
    /// Go on if an even number of voters remains, if this is the last node, or if it does not run
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub machine: MachineArgs,
}
