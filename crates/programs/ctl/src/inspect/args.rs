//! Arguments of `inspect`.

use crate::base::args::{Format, Output};
use clap::{ArgMatches, Args, Command, FromArgMatches, Subcommand, ValueEnum};
use ikada_cli::Pairs;
use ikada_model::Kind;

/// `inspect`.
#[derive(Debug, Args)]
pub struct Inspect {
    #[command(subcommand)]
    pub what: Inspected,
}

/// What to inspect.
#[derive(Debug, Subcommand)]
pub enum Inspected {
    /// List data plane proxies with their connections and certificates
    #[command(
        after_help = "NOTES says which of the listed proxies share a machine. `inspect machines` \
                      has all of them.\n\nExamples:\n  ikadactl inspect dataplanes -m demo\n  \
                      ikadactl inspect dataplanes --tag kuma.io/service=web -o json"
    )]
    Dataplanes {
        /// Mesh
        #[arg(short, long, default_value = "default")]
        mesh: String,
        /// Only proxies with this tag; VALUE matches any part of the tag's value (repeatable)
        #[arg(long, value_name = "TAG=VALUE[,TAG=VALUE]", value_parser = ikada_cli::pairs)]
        tag: Vec<Pairs>,
        /// Only gateways
        #[arg(long)]
        gateway: bool,
        /// Output format
        #[arg(short, long, value_enum, default_value_t = Format::Table)]
        output: Format,
    },
    /// Show the policies or the configuration of one data plane proxy
    #[command(after_help = DATAPLANE_EXAMPLES)]
    Dataplane {
        /// Name of the resource, or ZONE/NAME or ZONE/NAMESPACE/NAME for one that was synced from a
        /// zone
        name: String,
        /// Mesh
        #[arg(short, long, default_value = "default")]
        mesh: String,
        /// What to show
        #[arg(long = "type", value_enum, default_value_t = Aspect::Policies, value_name = "WHAT")]
        part: Aspect,
        #[command(flatten)]
        eds: Eds,
        /// Show the configuration as if policies labelled kuma.io/effect=shadow were in force
        /// (config)
        #[arg(long)]
        shadow: bool,
        /// Also show the difference from the active configuration (config)
        #[arg(long, value_name = "WHAT", value_parser = ["diff"], value_delimiter = ',')]
        include: Vec<String>,
    },
    /// List policies without effect, and protections that have a gap
    #[command(
        after_help = "Examples:\n  ikadactl inspect idle-policies\n  ikadactl inspect \
                      idle-policies -m demo -o json"
    )]
    IdlePolicies {
        /// Mesh
        #[arg(short, long, default_value = "default")]
        mesh: String,
        #[command(flatten)]
        output: Output,
    },
    /// List a mesh's workloads by machine, with their ports and their units, users or containers
    #[command(
        after_help = "A machine is a zone and a proven address. Only a transparent sidecar \
                      reports its processes.\n\nExamples:\n  ikadactl inspect machines\n  \
                      ikadactl inspect machines -m demo -o json"
    )]
    Machines {
        /// Mesh
        #[arg(short, long, default_value = "default")]
        mesh: String,
        #[command(flatten)]
        output: Output,
    },
    /// List meshes with their numbers of proxies and policies
    Meshes(Output),
    /// List the services of the tag kuma.io/service with their numbers of proxies
    Services {
        /// Mesh
        #[arg(short, long, default_value = "default")]
        mesh: String,
        #[command(flatten)]
        output: Output,
    },
    /// List zones with the status, lag and rejected resources of their KDS connections
    Zones {
        /// Exit with code 3 unless every enabled zone is connected and nothing waits for an
        /// operator
        #[arg(long)]
        check: bool,
        #[command(flatten)]
        output: Output,
    },
    /// List zone ingresses with their connections
    #[command(alias = "zone-ingresses")]
    Zoneingresses(Output),
    /// List zone egresses with their connections
    Zoneegresses(Output),
    /// Show the Envoy state of one zone ingress
    #[command(alias = "zone-ingress")]
    Zoneingress(ZoneProxy),
    /// Show the Envoy state of one zone egress
    Zoneegress(ZoneProxy),
    /// Show the latest changes: the affected proxies, the time of each stage, and the proxies that
    /// have not ACKed
    #[command(after_help = PROPAGATION_HELP)]
    Propagation {
        /// How many changes, latest first (1 to 128)
        #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=128))]
        last: u32,
        /// Only the change with this revision, with its slowest and pending proxies
        #[arg(long, value_name = "REVISION")]
        revision: Option<u64>,
        /// Output format
        #[arg(short, long, value_enum, default_value_t = Format::Table)]
        output: Format,
    },
    #[command(flatten)]
    Holders(Holders),
}

/// What of a data plane proxy is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Aspect {
    /// The policies that apply to the proxy
    Policies,
    /// Envoy's configuration dump
    ConfigDump,
    /// Envoy's statistics
    Stats,
    /// Envoy's clusters
    Clusters,
    /// The outbounds that Envoy has loaded
    Loaded,
    /// The configuration that the control plane generates for the proxy
    Config,
}

/// What of a zone proxy is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ZonePart {
    /// Envoy's configuration dump
    ConfigDump,
    /// Envoy's statistics
    Stats,
    /// Envoy's clusters
    Clusters,
}

/// Whether endpoints are shown.
#[derive(Debug, Clone, Copy, Args)]
pub struct Eds {
    /// Include the endpoints of clusters (config-dump)
    #[arg(long)]
    pub include_eds: bool,
}

/// A zone ingress or egress.
#[derive(Debug, Args)]
pub struct ZoneProxy {
    /// Name of the resource, or ZONE/NAME or ZONE/NAMESPACE/NAME for one that was synced from a
    /// zone
    pub name: String,
    /// What to show
    #[arg(long = "type", value_enum, default_value_t = ZonePart::ConfigDump, value_name = "WHAT")]
    pub part: ZonePart,
    #[command(flatten)]
    pub eds: Eds,
}

/// `inspect KIND NAME` for every kind whose resources hold for proxies: the commands come from the
/// registry of kinds.
#[derive(Debug)]
pub struct Holders {
    /// Kind.
    pub kind: Kind,
    /// Which resource of it, and how.
    pub holder: Holder,
}

/// One resource that holds for proxies.
#[derive(Debug, Args)]
pub struct Holder {
    /// Name
    pub name: String,
    /// Mesh
    #[arg(short, long, default_value = "default")]
    pub mesh: String,
    /// List only the proxies, without the inbounds and outbounds that the policy applies to
    #[arg(long)]
    pub new_api: bool,
    #[command(flatten)]
    pub output: Output,
}

fn holding() -> impl Iterator<Item = Kind> {
    Kind::all().filter(|k| k.descriptor().is_inspectable())
}

impl FromArgMatches for Holders {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let chosen = matches.subcommand().and_then(|(name, matches)| {
            Some((
                holding().find(|k| k.descriptor().singular == name)?,
                matches,
            ))
        });
        let (kind, matches) =
            chosen.ok_or_else(|| clap::Error::new(clap::error::ErrorKind::MissingSubcommand))?;
        Ok(Holders {
            kind,
            holder: Holder::from_arg_matches(matches)?,
        })
    }
    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Holders::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Subcommand for Holders {
    fn augment_subcommands(command: Command) -> Command {
        holding().fold(command, |command, kind| {
            let d = kind.descriptor();
            let mut aliases = vec![d.plural, d.path, d.name, d.short];
            aliases.retain(|a| !a.is_empty() && *a != d.singular);
            aliases.sort_unstable();
            aliases.dedup();
            let about = format!("List the data plane proxies that a {} applies to", d.name);
            command.subcommand(
                Holder::augment_args(Command::new(d.singular))
                    .about(about)
                    .aliases(aliases),
            )
        })
    }
    fn augment_subcommands_for_update(command: Command) -> Command {
        Holders::augment_subcommands(command)
    }
    fn has_subcommand(name: &str) -> bool {
        holding().any(|k| k.descriptor().singular == name)
    }
}

const DATAPLANE_EXAMPLES: &str = "Examples:
  ikadactl inspect dataplane web-1
  ikadactl inspect dataplane west/web-1 --type stats
  ikadactl inspect dataplane web-1 -m demo --type config --shadow --include diff";

const PROPAGATION_HELP: &str = "It covers only the proxies that are connected to the node that answers.

WOKEN counts the proxies that a change affects. Of these, HAVE counts those that ACKed it, UNCHANGED those whose configuration stayed the same, LEFT
those that disconnected first, and PENDING the rest. Times are p50/p99/max of the proxies that ACKed:
  PLAN      commit -> the affected proxies are known (once per change)
  GENERATE  -> the proxy's configuration is generated, including the time in the queue
  SEND      -> the first response that carries it is sent; waits while an earlier response is not answered
  ACK       -> everything of it is acknowledged
  TOTAL     commit -> everything of it is acknowledged

Examples:
  ikadactl inspect propagation
  ikadactl inspect propagation --revision 1234
  ikadactl inspect propagation --last 128 -o json
  ikadactl inspect propagation -o yaml --address https://cp-2.example.org:5682";
