//! Arguments of `cluster …`.

use crate::base::{args::Output, consent::ConsentFlags};
use clap::{Args, Subcommand};
use std::{path::PathBuf, time::Duration};

/// `cluster`.
#[derive(Debug, Args)]
#[command(
    after_help = "Any member accepts these commands and forwards them to the leader. Exit codes: \
                  0 success, 1 failure, 2 wrong arguments,
3 `status --check` found the cluster not healthy.

Examples:
  ikadactl cluster status
  ikadactl cluster join-token create > token
  ikadactl cluster snapshot save backup.ikada"
)]
pub struct Cluster {
    #[command(subcommand)]
    pub what: What,
}

/// `cluster …`.
#[derive(Debug, Subcommand)]
pub enum What {
    /// Show leader, health, members and what needs attention
    #[command(after_help = "Examples:
  ikadactl cluster status
  ikadactl cluster status -o json | jq .health.tolerates
  until ikadactl cluster status --check > /dev/null; do sleep 1; done     # between two restarts \
                            of a rolling upgrade")]
    Status {
        /// Exit with code 3 unless there is a leader and every member is reachable, up to date and
        /// free of alarms
        #[arg(long)]
        check: bool,
        #[command(flatten)]
        output: Output,
    },
    /// List the members
    #[command(
        after_help = "Examples:\n  ikadactl cluster members\n  ikadactl cluster members -o yaml"
    )]
    Members(Output),
    /// Create, list and revoke join tokens
    JoinToken {
        #[command(subcommand)]
        what: JoinToken,
    },
    /// Remove a member permanently
    #[command(
        after_help = "A leader transfers leadership first. The removed node stops serving. To add \
                      it again, empty its data directory and join it; it gets a new id.
To replace a failed member, let the new one join first: it becomes a voter when the failed one is \
                      removed. Without a
replacement the number of voters becomes even, which --force allows. A removal that would lose the \
                      quorum is always rejected.

Examples:
  ikadactl cluster remove 3
  ikadactl cluster remove cp-3 --force"
    )]
    Remove(MemberChange),
    /// Promote a learner to voter
    #[command(
        after_help = "Learners are promoted automatically when they have caught up and the number \
                      of voters stays odd. Use this command in other cases,
such as running with two voters for a while, which needs --force.

Examples:
  ikadactl cluster promote 4
  ikadactl cluster promote cp-2 --force"
    )]
    Promote(MemberChange),
    /// Transfer leadership to another voter
    #[command(
        after_help = "Use this before maintenance of the leader's machine. A leader that shuts \
                      down cleanly transfers leadership by itself.

Examples:
  ikadactl cluster transfer-leader
  ikadactl cluster transfer-leader 2"
    )]
    TransferLeader {
        /// Id or name of the new leader [default: the most up-to-date voter]
        #[arg(value_name = "NODE")]
        to: Option<String>,
        #[command(flatten)]
        consent: ConsentFlags,
        #[command(flatten)]
        output: Output,
    },
    /// Save or restore a backup
    Snapshot {
        #[command(subcommand)]
        what: Snapshot,
    },
    /// Create a new cluster from one node's data after the quorum is permanently lost (offline)
    #[command(
        after_help = "The last resort: use it when more than half of the voters will never come \
                      back. The node's snapshot and whole log become a new cluster
of this node alone. Acknowledged writes that this node never received are lost; the old data is \
                      kept.
Old nodes that return stop by themselves when they find the new cluster at the address of one of \
                      their members.

  1. Stop ikada-cp on every node that is left.
  2. On each of them: ikadactl cluster recover --data-dir DIR. It changes nothing and shows the \
                      last entry of the node's log. Choose the node whose
     last entry has the highest term, and among those the one with the highest index: it has every \
                      acknowledged write that any of them has.
     Do not choose by the applied or committed index, which can be behind an acknowledged write.
  3. On that one: ikadactl cluster recover --data-dir DIR --yes, then start ikada-cp as before.
  4. On every other node: move its data directory away and run `ikada-cp join` with a token from \
                      `ikadactl enroll --node`.

On Kubernetes, the Job of deploy/kubernetes/recover.yaml runs this command. \
                      docs/kubernetes/recovery.md has the steps.

Examples:
  ikadactl cluster recover --data-dir /var/lib/ikada-cp                 # shows what the node has
  ikadactl cluster recover --data-dir /var/lib/ikada-cp --yes"
    )]
    #[command(mut_arg("yes", |flag| flag.help(
        "Perform the recovery; without this flag the command only shows the node's last log entry"
    )))]
    Recover {
        /// Data directory of the control plane, which must be stopped
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        #[command(flatten)]
        node: Node,
        #[command(flatten)]
        consent: ConsentFlags,
        #[command(flatten)]
        output: Output,
    },
    /// Measure round trips and disks, and propose or apply replication settings
    #[command(
        after_help = "The measurement takes a few seconds. Applied settings take effect when a \
                      node starts, so restart the nodes one at a time, the leader last.
If the timeouts get shorter, transfer leadership to the first node that you restarted.

Examples:
  ikadactl cluster tune              # measures and proposes
  ikadactl cluster tune --apply      # applies the proposal at each node's next restart
  ikadactl cluster tune --reset      # returns to the values in each node's configuration
  ikadactl cluster tune -o yaml"
    )]
    #[command(mut_arg("yes", |flag| flag.help(
        "Without --reset, the same as --apply"
    )))]
    Tune {
        /// Apply the proposal to all nodes, overriding their profile
        #[arg(long, conflicts_with = "reset")]
        apply: bool,
        /// Reset the applied settings without measuring
        #[arg(long)]
        reset: bool,
        #[command(flatten)]
        consent: ConsentFlags,
        #[command(flatten)]
        output: Output,
    },
    /// Make every node serve proxies with a certificate from the cluster's shared CA, and print
    /// that CA
    #[command(
        after_help = "Nodes that were created by a version without the shared CA serve their own \
                      certificates until you run this command.
Proxies that trust those keep working. Give the printed CA to proxies as --ca-cert-file when they \
                      are set up or restarted: it verifies every node,
including those that join later or are restored. All nodes must run this version. The command is \
                      safe to repeat.

Example:
  ikadactl cluster adopt-ca > ca.pem"
    )]
    AdoptCa {
        #[command(flatten)]
        consent: ConsentFlags,
        #[command(flatten)]
        output: Output,
    },
}

/// A member and whether to insist.
#[derive(Debug, Args)]
pub struct MemberChange {
    /// Id or name of the member
    #[arg(value_name = "NODE")]
    pub node: String,
    /// Proceed even if the number of voters becomes even
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub consent: ConsentFlags,
    #[command(flatten)]
    pub output: Output,
}

/// `cluster join-token …`.
#[derive(Debug, Subcommand)]
pub enum JoinToken {
    /// Create a join token; it is printed only once
    #[command(after_help = "Examples:
  ikadactl cluster join-token create > /tmp/token                 # one node, within an hour
  ikadactl cluster join-token create --uses 2 --valid-for 24h
  ikadactl cluster join-token create --learner -o json")]
    Create {
        /// How long the token is valid, 1m to 720h
        #[arg(long, value_parser = ikada_cli::duration, default_value = "1h", value_name = "DURATION")]
        valid_for: Duration,
        /// How many nodes may join with it
        #[arg(long, default_value_t = 1, value_name = "N")]
        uses: u32,
        /// Nodes that join with this token stay learners
        #[arg(long)]
        learner: bool,
        #[command(flatten)]
        consent: ConsentFlags,
        #[command(flatten)]
        output: Output,
    },
    /// List tokens, without their secrets
    #[command(after_help = "Example:\n  ikadactl cluster join-token list")]
    List(Output),
    /// Revoke a join token
    #[command(after_help = "Example:\n  ikadactl cluster join-token revoke 0123456789abcdef")]
    Revoke {
        /// Id of the token, as `list` shows it
        id: String,
        #[command(flatten)]
        consent: ConsentFlags,
        #[command(flatten)]
        output: Output,
    },
}

/// Where the node of a new directory is reached.
#[derive(Debug, Args)]
pub struct Node {
    /// Address at which other members reach this node; ikada-cp replaces it with raft.advertise
    /// when it starts
    #[arg(
        long,
        value_name = "HOST:PORT",
        default_value = "",
        hide_default_value = true
    )]
    pub advertise: String,
    /// Display name of this node
    #[arg(long, default_value = "", hide_default_value = true)]
    pub name: String,
    /// Key file for encryption at rest, if the control plane uses one (store.encryption.keyFile)
    #[arg(long, value_name = "FILE", env = "IKADA_STORE_ENCRYPTION_KEY_FILE")]
    pub encryption_key_file: Option<PathBuf>,
    /// Make a copy for tests or staging; otherwise the new cluster replaces the one that the data
    /// is from
    #[arg(long)]
    pub copy: bool,
}

/// `cluster snapshot …`.
#[derive(Debug, Subcommand)]
pub enum Snapshot {
    /// Save a consistent backup of the running cluster, including its secrets
    #[command(
        after_help = "The backup is written to a temporary file, verified and renamed. Only its \
                      owner can read it. A restore needs no other file.
Without a quorum, pass --read stale: the backup then holds what that node has applied, and may \
                      lack the latest writes.

Examples:
  ikadactl cluster snapshot save /backup/ikada-$(date +%F).ikada
  ikadactl --read stale cluster snapshot save backup.ikada --overwrite"
    )]
    Save {
        /// File to write
        file: PathBuf,
        /// Replace the file when it exists
        #[arg(long)]
        overwrite: bool,
        #[command(flatten)]
        output: Output,
    },
    /// Check every byte of a backup, and show what it holds (offline)
    #[command(after_help = "Example:\n  ikadactl cluster snapshot verify backup.ikada")]
    Verify {
        /// Backup file
        file: PathBuf,
        /// Key file, if the backup is encrypted
        #[arg(long, value_name = "FILE", env = "IKADA_STORE_ENCRYPTION_KEY_FILE")]
        encryption_key_file: Option<PathBuf>,
        #[command(flatten)]
        output: Output,
    },
    /// Restore a backup into a new data directory (offline)
    #[command(
        after_help = "The directory must be empty or absent. It becomes a new cluster, with a new \
                      id, of one node; the other nodes then join it:

  1. Stop ikada-cp on every node and move the data directories away.
  2. On one: ikadactl cluster snapshot restore FILE --data-dir DIR, then start ikada-cp as before. \
                      Proxies reconnect by themselves.
  3. On every other node: run `ikada-cp join` with a token from `ikadactl enroll --node`.

The directory must belong to the user that ikada-cp runs as. Files that root creates in it go to \
                      that user.

Examples:
  ikadactl cluster snapshot restore backup.ikada --data-dir /var/lib/ikada-cp
  ikadactl cluster snapshot restore backup.ikada --data-dir /var/lib/staging --copy
  sudo -u ikada ikadactl cluster snapshot restore backup.ikada --data-dir /var/lib/ikada-cp \
                      --advertise cp-1.example.org:5690"
    )]
    Restore {
        /// Backup file, scheduled or written by `snapshot save`
        file: PathBuf,
        /// Data directory to create
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
        #[command(flatten)]
        node: Node,
        #[command(flatten)]
        consent: ConsentFlags,
        #[command(flatten)]
        output: Output,
    },
}
