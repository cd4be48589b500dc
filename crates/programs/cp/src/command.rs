//! The command line of `ikada-cp`.

use crate::{cluster, logging, node};
use clap::{
    CommandFactory, FromArgMatches, Parser, Subcommand,
    builder::{OsStringValueParser, TypedValueParser},
    parser::ValueSource,
};
use ikada_config as config;
use ikada_log::LogArgs;
use std::{io::Write, path::PathBuf, process::ExitCode, time::Duration};

/// Control plane of a service mesh, without a database.
#[derive(Parser)]
#[command(name = "ikada-cp", version, long_about = None)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    log: LogArgs,
}

#[derive(Subcommand)]
enum Command {
    /// Run a control plane.
    #[command(after_help = RUN_EXAMPLES)]
    Run(Box<RunArgs>),
    /// Set up the first node of a cluster on this machine, and print the command for the others.
    Init(ikada_installer::Init),
    /// Set up another node of a cluster on this machine.
    Join(ikada_installer::Join),
    /// Remove this machine's node from its cluster, and delete its data.
    Leave(ikada_installer::Leave),
    /// Print a completion script for a shell.
    #[command(
        after_help = "Example:\n  ikada-cp completion bash > /etc/bash_completion.d/ikada-cp"
    )]
    Completion {
        /// Shell.
        shell: clap_complete::Shell,
    },
    /// Print the OpenAPI document of the REST API.
    #[command(after_help = "Example:\n  ikada-cp openapi > openapi.json")]
    Openapi,
    /// Print the version.
    Version {
        /// Accepted for compatibility with kuma-cp.
        #[arg(short = 'a', long, hide = true)]
        detailed: bool,
    },
    /// Do nothing. Units for kuma-cp run this before a start, to migrate the Postgres schema.
    #[command(hide = true)]
    Migrate {
        #[arg(value_parser = ["up"])]
        direction: String,
        #[arg(short, long, value_name = "FILE")]
        config_file: Option<String>,
    },
}

const RUN_EXAMPLES: &str = "Examples:
  A standalone zone in ./ikada-data, no configuration needed:
    ikada-cp run
  Another data directory and configuration file:
    ikada-cp run --config-file /etc/ikada/cp.yaml --data-dir /var/lib/ikada
  Settings from the environment, with Kuma's names or IKADA_ in place of KUMA_:
    KUMA_API_SERVER_HTTP_PORT=6681 KUMA_DP_SERVER_PORT=6678 ikada-cp run
  A second and a third node: create a join token on a member, and start each new node with it and \
                            a member's peer address:
    ikadactl cluster join-token create --uses 2
    ikada-cp run --join cp-1.example.org:5690 --join-token ikada-join-...
    ikada-cp run --join cp-1.example.org:5690,cp-2.example.org:5690 --join-token-file \
                            /etc/ikada/join-token
  A learner, which replicates the log and does not vote:
    IKADA_RAFT_LEARNER=true ikada-cp run --join cp-1.example.org:5690 --join-token ikada-join-...
  A node that serves the resources of a file, without background controllers:
    ikada-cp run --data-dir \"$(mktemp -d)\" --load mesh.yaml --api-only";

/// Exit code of a node that was removed from its cluster: a supervisor need not start it again.
const REMOVED: u8 = 3;
/// Most time for files that are still being written when everything else has ended.
const LAST_WRITES: Duration = Duration::from_secs(10);

/// Arguments of `run`.
#[derive(Clone, Parser)]
pub struct RunArgs {
    /// Configuration file (YAML, Kuma's structure; `raft:` in place of `store.postgres:`). For
    /// NAME.yaml, the files NAME.d/*.yaml override it in the order of their names, and so do KUMA_…
    /// and IKADA_… variables. SIGHUP reloads the log level and the server certificates.
    #[arg(short, long, value_name = "FILE", value_parser = OsStringValueParser::new().map(PathBuf::from))]
    pub(crate) config_file: Option<PathBuf>,
    /// Data directory; overrides raft.dataDir and IKADA_DATA_DIR [default: ./ikada-data].
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Members of the cluster to join, HOST:PORT of their peer ports; one that answers is enough. A
    /// node that has joined needs no token, and uses these addresses to find members that have
    /// moved.
    #[arg(
        long,
        value_name = "ADDR[,ADDR]",
        value_delimiter = ',',
        help_heading = "Cluster"
    )]
    join: Vec<String>,
    /// Token from `ikadactl cluster join-token create`. Other local users can see it in the process
    /// list, so prefer --join-token-file.
    #[arg(
        long,
        value_name = "TOKEN",
        conflicts_with = "join_token_file",
        help_heading = "Cluster"
    )]
    join_token: Option<String>,
    /// File that contains the join token.
    #[arg(long, value_name = "FILE", help_heading = "Cluster")]
    join_token_file: Option<PathBuf>,
    /// Load a YAML stream of resources verbatim into the store, which must be empty.
    #[arg(long, value_name = "FILE")]
    pub(crate) load: Option<PathBuf>,
    /// Create no default resources, run no background controller, and store dataplanes as written
    /// (no zone tag, probed inbounds stay ready).
    #[arg(long)]
    pub(crate) api_only: bool,
    /// Only try the settings, and exit with 0 or 1. This opens neither the store nor the node's
    /// ports, so a node can run meanwhile.
    #[arg(long)]
    check: bool,
}

impl RunArgs {
    pub(crate) fn flags(&self) -> config::Flags {
        config::Flags {
            data_dir: self.data_dir.clone(),
            join: self.join.clone(),
            join_token: self.join_token.clone(),
            join_token_file: self.join_token_file.clone(),
        }
    }
}

/// Parses the arguments of the process and runs the command.
pub fn main() -> ExitCode {
    let matches = ikada_cli::parse_arguments(Cli::command(), std::env::args_os());
    let matches = matches.unwrap_or_else(|error| error.exit());
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let has_log_level = matches.value_source("log_level") == Some(ValueSource::CommandLine);

    let result = execute(cli, has_log_level);
    if let Err(error) = &result {
        ikada_log::print_error("ikada-cp", error);
    }
    ikada_log::drain();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if node::is_removed(&error) => ExitCode::from(REMOVED),
        Err(_) => ExitCode::FAILURE,
    }
}

fn execute(cli: Cli, has_log_level: bool) -> anyhow::Result<()> {
    ikada_pki::install_provider()?;
    let output = match cli.command {
        Command::Run(args) if args.check => check(&args, &cli.log)?.into(),
        Command::Run(args) => {
            logging::init(&cli.log, has_log_level)?;
            return run(&args);
        }
        Command::Init(args) => return set_up(ikada_installer::init(&args, cluster::former::read)),
        Command::Join(args) => return set_up(ikada_installer::join(&args)),
        Command::Leave(args) => return set_up(ikada_installer::leave(&args)),
        Command::Completion { shell } => {
            // The generator panics when a write fails.
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "ikada-cp", &mut script);
            script
        }
        Command::Openapi => format!("{:#}\n", ikada_api::openapi::document()).into(),
        Command::Version { .. } => {
            (Cli::command().render_version() + &ikada_pki::fips_line()).into()
        }
        Command::Migrate { .. } => "There is nothing to migrate: Ikada has no database, and a \
                                    node upgrades its data directory when it starts.\n"
            .into(),
    };
    Ok(std::io::stdout().write_all(&output)?)
}

fn set_up(command: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(command)
}

/// Runs `run --check`, and returns its output. The log file is left to the node that runs.
fn check(args: &RunArgs, log: &LogArgs) -> anyhow::Result<&'static str> {
    ikada_profiler::allow_core_dumps(false);
    logging::filter(log.log_level.name(), log.log_filter.as_deref())?;

    for warning in node::try_settings(args)? {
        writeln!(std::io::stderr(), "Warning: {warning}")?;
    }
    Ok("The settings are valid.\n\
        Not tried: the store, the ports, the log and audit files, and other machines.\n")
}

fn run(args: &RunArgs) -> anyhow::Result<()> {
    // Before keys are read; the configuration may allow them again.
    ikada_profiler::allow_core_dumps(false);
    #[cfg(feature = "jemalloc")]
    crate::allocator::return_free_pages_in_background();
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    #[cfg(feature = "jemalloc")]
    builder.on_thread_start(crate::arenas::assign_to_threads());
    let runtime = builder.enable_all().build()?;
    let result = runtime.block_on(node::run(args));
    // Files that are still being written are waited for, but not for ever.
    runtime.shutdown_timeout(LAST_WRITES);
    result
}
