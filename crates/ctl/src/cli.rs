//! Arguments.

use crate::{ca::Ca, cluster::Cluster, inspect::Inspect, zone::Zone};
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};
use ikada_cli::{Items, Pairs};
use ikada_model::Kind;
use std::{path::PathBuf, time::Duration};

/// Manage an Ikada (or Kuma) control plane.
#[derive(Debug, Parser)]
#[command(name = "ikadactl", version, disable_version_flag = true, disable_help_subcommand = true, after_help = ROOT_EXAMPLES)]
pub struct Cli {
    #[command(flatten)]
    pub root: Root,
    #[command(subcommand)]
    pub command: Command,
}

/// The arguments of this process; ends it with clap's text where they are wrong.
pub fn parse() -> Cli {
    let mut command = ikada_cli::environment(Cli::command(), false);
    let matches = command.get_matches_mut();
    Cli::from_arg_matches(&matches).unwrap_or_else(|e| e.format(&mut command).exit())
}

const ROOT_EXAMPLES: &str = "Examples:
  ikadactl get meshes
  ikadactl apply -f policies/ --address http://cp.example.org:5681
  ikadactl generate dataplane-token --name web-1 --valid-for 24h > /tmp/web-1.token
  ikadactl config control-planes add --name prod --address https://cp.example.org:5682 --ca-cert-file ca.pem --token-file admin.token";

/// Flags of every command.
#[derive(Debug, Args)]
pub struct Root {
    /// Address of the control plane's API; overrides the configuration file [default: http://localhost:5681]
    #[arg(long, global = true, env = "IKADA_API_URL", value_name = "URL", help_heading = "Control plane")]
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
    #[arg(long, global = true, value_name = "FILE", help_heading = "Control plane")]
    pub token_file: Option<PathBuf>,
    /// File with the CA (PEM) that the control plane's certificate is checked with [default: the system's CAs]
    #[arg(long, global = true, env = "IKADA_API_CA_CERT_FILE", value_name = "FILE", help_heading = "Control plane")]
    pub ca_cert_file: Option<PathBuf>,
    /// Do not check the control plane's certificate
    #[arg(long, global = true, help_heading = "Control plane")]
    pub skip_verify: bool,
    /// Timeout of each API call, e.g. 30s or 1m
    #[arg(long, global = true, value_parser = ikada_cli::duration, default_value = "1m", value_name = "DURATION", help_heading = "Control plane")]
    pub api_timeout: Duration,
    /// Read consistency: linearizable (confirmed by a quorum), local (the node is in contact with the leader) or stale (any state)
    #[arg(long, global = true, value_parser = ["linearizable", "local", "stale"], value_name = "LEVEL", help_heading = "Control plane")]
    pub read: Option<String>,
    /// Configuration file [default: ~/.ikadactl/config, or ~/.kumactl/config if only that exists]
    #[arg(long, global = true, env = "IKADACTL_CONFIG", value_name = "FILE", help_heading = "Control plane")]
    pub config_file: Option<PathBuf>,
    /// Name of the configured control plane to use [default: the current one]
    #[arg(long, global = true, value_name = "NAME", help_heading = "Control plane")]
    pub context: Option<String>,
    /// Do not read the configuration file
    #[arg(long, global = true, help_heading = "Control plane")]
    pub no_config: bool,
}

/// Commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create or update resources from files, a directory, a URL or standard input
    Apply(Apply),
    /// Show one resource, or list all of a type
    Get(Get),
    /// Change a resource in an editor
    Edit(crate::edit::Edit),
    /// Describe a type or one of its fields
    Explain(crate::explain::Explain),
    /// Print the resources that people wrote, as YAML for apply
    Export(crate::export::Export),
    /// Check resources in files without a control plane
    Validate(crate::validate::Validate),
    /// Delete a resource
    Delete(Delete),
    /// Show what applying files, or a rollback, would do to resources, proxies and permissions
    Diff(crate::diff::Diff),
    /// Rewrite the legacy policies of a mesh as targetRef policies
    Convert(crate::convert::Convert),
    /// Explain whether a client can call a service, and which policies and endpoints apply
    Why(crate::why::Why),
    /// Show who changed which policies, and their earlier versions
    History(crate::history::History),
    /// Return a policy, or a whole mesh, to an earlier revision
    Rollback(crate::history::Rollback),
    /// Print a token with which a proxy, a node or a zone joins in one command
    Enroll(crate::enroll::Enroll),
    /// Generate tokens and keys
    Generate(Generate),
    /// Show the CA of a mesh, or rotate it without downtime
    Ca(Ca),
    /// Show state that the control plane has observed
    Inspect(Inspect),
    /// Check the cluster, its zones, proxies and policies, and say how to fix each problem
    Check(crate::check::Check),
    /// Measure proxies and replication, and propose changes that save memory and time
    Tune(crate::tune::Tune),
    /// Write an archive for a bug report, without secrets
    SupportBundle(crate::support_bundle::SupportBundle),
    /// Copy a running Kuma into this control plane, with its keys
    Migrate(crate::migrate::Migrate),
    /// Administer a cluster of control planes
    Cluster(Cluster),
    /// Manage a zone's connection to its global
    Zone(Zone),
    /// Log in with the control plane's OIDC provider or with a token, and save the login
    Login(crate::auth::login::Login),
    /// End the saved login
    Logout(crate::auth::login::Logout),
    /// Show who you are and what you may do
    Auth(crate::auth::Auth),
    /// Manage the configured control planes
    Config(Config),
    /// Show the version of this program and of the control plane
    Version(Version),
    /// Print a completion script
    #[command(after_help = "Examples:\n  ikadactl completion bash > /etc/bash_completion.d/ikadactl\n  ikadactl completion zsh > ~/.zfunc/_ikadactl")]
    Completion {
        /// Shell
        shell: Shell,
    },
}

/// Shells with completion.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Shell {
    Bash,
    Zsh,
    Fish,
}

impl Shell {
    /// clap's generator.
    pub fn generator(self) -> clap_complete::Shell {
        match self {
            Shell::Bash => clap_complete::Shell::Bash,
            Shell::Zsh => clap_complete::Shell::Zsh,
            Shell::Fish => clap_complete::Shell::Fish,
        }
    }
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

/// `apply`.
#[derive(Debug, Args)]
#[command(after_help = "For a directory, its .yaml, .yml and .json files are applied in name order. Subdirectories are not read.
A file may hold several documents, or a list as `ikadactl get TYPE -o yaml` prints it.
With -v every document is rendered as a Mustache template first: {{ name }} is HTML-escaped, {{{ name }}} is not, dotted names nest.

Examples:
  ikadactl apply -f mesh.yaml
  ikadactl apply -f policies/ --atomic --wait
  ikadactl apply -f policies/ --prune repo=platform --dry-run
  ikadactl apply -f dataplane.yaml -v name=web-1,address=10.0.0.7
  cat mesh.yaml | ikadactl apply -f -")]
pub struct Apply {
    /// File, directory, http(s) URL, or - for standard input (repeatable)
    #[arg(short, long, value_name = "FILE|DIR|URL|-", required = true)]
    pub file: Vec<String>,
    /// Template variables (repeatable)
    #[arg(short = 'v', long = "var", value_name = "KEY=VALUE[,KEY=VALUE]", value_parser = ikada_cli::pairs)]
    pub vars: Vec<Pairs>,
    /// Print the resources instead of sending them. With --atomic, the control plane checks them and says what would change
    #[arg(long)]
    pub dry_run: bool,
    /// Validate all resources together, and write all of them or none. --prune, --wait and --message imply it
    #[arg(long)]
    pub atomic: bool,
    /// Set this label on the resources, and delete those in any mesh that have it and are not among them
    #[arg(long, value_name = "KEY=VALUE[,KEY=VALUE]", value_parser = ikada_cli::pairs)]
    pub prune: Option<Pairs>,
    #[command(flatten)]
    pub write: crate::batch::WriteFlags,
    /// Mesh for resources that do not specify one
    #[arg(short, long, default_value = "default")]
    pub mesh: String,
}

/// `get`.
#[derive(Debug, Args)]
#[command(after_help = format!("{GET_HELP}\n\n{}", types()))]
pub struct Get {
    /// Type, singular or plural: mesh, dataplanes, meshtimeouts, ...
    #[arg(value_name = "TYPE")]
    pub kind: String,
    /// Name of the resource, or ZONE/NAME or ZONE/NAMESPACE/NAME for one that was synced from a zone; without it all resources of the type are listed
    pub name: Option<String>,
    /// Mesh of the resources
    #[arg(short, long, default_value = "default")]
    pub mesh: String,
    /// Output format: table, yaml, json, name, or jsonpath=TEMPLATE
    #[arg(short, long, default_value = "table", value_name = "FORMAT")]
    pub output: crate::get::GetFormat,
    /// List only resources with these labels: a=b, a!=b, "a in (b,c)", "a notin (b,c)", a or !a, joined by commas
    #[arg(short = 'l', long, value_name = "SELECTOR", conflicts_with_all = ["name", "size", "offset"])]
    pub selector: Option<crate::get::Selector>,
    /// Keep running, and print each change
    #[arg(short, long, conflicts_with_all = ["size", "offset"])]
    pub watch: bool,
    /// Show one page of this many resources (1 to 1000)
    #[arg(long, value_name = "N")]
    pub size: Option<u32>,
    /// Show one page that starts at this resource
    #[arg(long, value_name = "N")]
    pub offset: Option<String>,
}

const GET_HELP: &str = "Without --size and --offset the command fetches all pages.

Examples:
  ikadactl get meshes
  ikadactl get dataplanes -m demo
  ikadactl get meshservice west/web
  ikadactl get meshtimeout mesh-timeout-all-default -o yaml
  ikadactl get meshtimeouts -l 'team=shop,!draft' -o name
  ikadactl get dataplanes -o 'jsonpath={.items[*].networking.address}'
  ikadactl get dataplanes --watch
  ikadactl get dataplanes --size 50 --offset 100 -o json";

/// Every type that an argument may name, some on a line.
fn types() -> String {
    let mut out = "Types:".to_owned();
    let mut width = usize::MAX;
    for name in Kind::all().map(|k| k.descriptor().plural).filter(|name| !name.is_empty()) {
        if width > 100 {
            out.push_str("\n ");
            width = 0;
        }
        out.extend([" ", name]);
        width += name.len() + 1;
    }
    out
}

/// `delete`.
#[derive(Debug, Args)]
#[command(after_help = format!("Examples:\n  ikadactl delete mesh demo\n  ikadactl delete meshtimeout slow -m demo\n\n{}", types()))]
pub struct Delete {
    /// Type, singular or plural: mesh, dataplanes, meshtimeouts, ...
    #[arg(value_name = "TYPE")]
    pub kind: String,
    /// Name of the resource, or ZONE/NAME or ZONE/NAMESPACE/NAME for one that was synced from a zone
    pub name: String,
    /// Mesh of the resource
    #[arg(short, long, default_value = "default")]
    pub mesh: String,
}

/// `generate`.
#[derive(Debug, Args)]
pub struct Generate {
    #[command(subcommand)]
    pub what: What,
}

/// What to generate.
#[derive(Debug, Subcommand)]
pub enum What {
    /// Generate a token for a data plane proxy
    #[command(after_help = "Examples:
  ikadactl generate dataplane-token --name web-1 --mesh default --valid-for 24h > web-1.token
  ikadactl generate dataplane-token --tag kuma.io/service=web,web-admin --valid-for 720h
  ikadactl generate dataplane-token --name egress-1 --proxy-type egress --valid-for 720h
  ikadactl generate dataplane-token --name web-1 --valid-for 24h --signing-key-path key.pem --kid 1   # without the control plane")]
    DataplaneToken {
        /// Name of the Dataplane; without it the token is valid for any name
        #[arg(long, default_value = "", hide_default_value = true)]
        name: String,
        /// Mesh of the Dataplane
        #[arg(short, long, default_value = "default")]
        mesh: String,
        /// Role of the proxy: dataplane, ingress (allows ZoneIngress listeners) or egress (allows ZoneEgress and ZoneIngress listeners)
        #[arg(long, default_value = "", hide_default_value = true)]
        proxy_type: String,
        /// Allowed values of tags (repeatable): a=x,y allows two values of one tag, a=x,b=y one value of each of two
        #[arg(long, value_name = "TAG=VALUE[,…]", value_parser = ikada_cli::pairs)]
        tag: Vec<Pairs>,
        /// Value of the label kuma.io/workload that the token is bound to
        #[arg(long, default_value = "", hide_default_value = true)]
        workload: String,
        #[command(flatten)]
        life: Life,
    },
    /// Generate a token for a zone's control plane, ingresses or egresses. Run this on the global if there is one
    #[command(after_help = "Examples:
  ikadactl generate zone-token --zone east --scope cp --valid-for 8760h > east.token
  ikadactl generate zone-token --zone east --scope egress --valid-for 720h > zone.token")]
    ZoneToken {
        /// Name of the zone
        #[arg(long)]
        zone: String,
        /// What the token is for: cp, ingress, egress
        #[arg(long, value_name = "SCOPE[,SCOPE]", default_value = "ingress,egress", value_parser = ikada_cli::items)]
        scope: Vec<Items>,
        #[command(flatten)]
        life: Life,
    },
    /// Generate a token for a user of the API
    #[command(after_help = "Example:\n  ikadactl generate user-token --name jane@example.org --group team-a --valid-for 24h")]
    UserToken {
        /// Name of the user
        #[arg(long)]
        name: String,
        /// Groups of the user (repeatable)
        #[arg(long, value_name = "GROUP[,GROUP]", value_parser = ikada_cli::items)]
        group: Vec<Items>,
        #[command(flatten)]
        life: Life,
    },
    /// Generate a token signing key, to store as a Secret
    #[command(
        after_help = "Example:\n  echo \"type: GlobalSecret\nname: user-token-signing-key-2\ndata: $(ikadactl generate signing-key)\" | ikadactl apply -f -"
    )]
    SigningKey {
        /// Output format
        #[arg(long, value_enum, default_value_t = KeyFormat::PemBase64)]
        format: KeyFormat,
    },
    /// Generate a key for encryption at rest, as a line for the file in store.encryption.keyFile
    #[command(after_help = "The first key in the file encrypts new data, and the others only decrypt. To rotate: put a new line first, restart\n\
        the node, and remove the old line afterwards, unless `ikadactl cluster status` has an alarm that names it.\n\n\
        Examples:\n  (umask 077; ikadactl generate encryption-key > /etc/ikada/encryption-keys)\n  \
        ikadactl generate encryption-key --id 2027-01 | cat - /etc/ikada/encryption-keys > new && mv new /etc/ikada/encryption-keys")]
    EncryptionKey {
        /// Id of the key: letters, digits, '-', '_', '.' [default: a random one]
        #[arg(long)]
        id: Option<String>,
    },
}

/// Life of a token, and how it is signed.
#[derive(Debug, Args)]
pub struct Life {
    /// How long the token is valid, e.g. 24h
    #[arg(long, value_parser = ikada_cli::duration, value_name = "DURATION")]
    pub valid_for: Duration,
    /// Sign locally with this key instead of asking the control plane
    #[arg(long, value_name = "FILE", requires = "kid")]
    pub signing_key_path: Option<PathBuf>,
    /// Id (serial number) of the signing key
    #[arg(long, value_name = "ID", requires = "signing_key_path")]
    pub kid: Option<String>,
}

/// Formats of a signing key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum KeyFormat {
    /// Base64 of the PEM, as a Secret's data
    PemBase64,
    /// PEM
    Pem,
}

/// `config`.
#[derive(Debug, Args)]
pub struct Config {
    #[command(subcommand)]
    pub what: ConfigWhat,
}

/// `config …`.
#[derive(Debug, Subcommand)]
pub enum ConfigWhat {
    /// Print the configuration file
    View,
    /// List, add, switch or remove control planes
    ControlPlanes {
        #[command(subcommand)]
        what: ControlPlanes,
    },
}

/// `config control-planes …`.
#[derive(Debug, Subcommand)]
pub enum ControlPlanes {
    /// List the configured control planes
    List,
    /// Add a control plane and switch to it. The entry stores --address, --ca-cert-file or --skip-verify, and --token or --token-file
    #[command(after_help = "Example:
  ikadactl config control-planes add --name prod --address https://cp.example.org:5682 --ca-cert-file ca.pem --token-file admin.token")]
    Add {
        /// Name
        #[arg(long)]
        name: String,
        /// Replace a control plane of the same name
        #[arg(long)]
        overwrite: bool,
        /// Do not check that the address is a control plane
        #[arg(long)]
        skip_check: bool,
        /// Headers sent with every call (repeatable)
        #[arg(long, value_name = "NAME=VALUE[,NAME=VALUE]", value_parser = ikada_cli::pairs)]
        headers: Vec<Pairs>,
        /// Kind of authentication, as in kumactl: tokens
        #[arg(long, value_name = "TYPE", value_parser = ["tokens"])]
        auth_type: Option<String>,
        /// Authentication settings, as in kumactl: token=<JWT>
        #[arg(long, value_name = "KEY=VALUE", value_parser = ikada_cli::pairs)]
        auth_conf: Vec<Pairs>,
    },
    /// Switch to another control plane
    Switch {
        /// Name
        #[arg(long)]
        name: String,
    },
    /// Remove a control plane from the configuration
    Remove {
        /// Name
        #[arg(long)]
        name: String,
    },
}

/// `version`.
#[derive(Debug, Args)]
pub struct Version {
    /// Show all version details of the control plane
    #[arg(short = 'a', long)]
    pub detailed: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn kumactls_spellings_parse() {
        for line in [
            "ikadactl get dataplanes -oyaml --mesh demo --size 1",
            "ikadactl --config-file /tmp/c config control-planes add --name c --address http://localhost:5681 --overwrite",
            "ikadactl generate dataplane-token --name=a --mesh=b --valid-for=24h --tag kuma.io/service=a,b --proxy-type dataplane",
            "ikadactl apply -f a.yaml -f - -v a=b -v c=d=e",
            "ikadactl delete mesh demo",
            "ikadactl inspect propagation --last 5 -o json",
            "ikadactl cluster status --check -o json",
            "ikadactl cluster join-token create --valid-for 24h --uses 2 --learner",
            "ikadactl cluster remove cp-3 --force",
            "ikadactl cluster transfer-leader",
            "ikadactl cluster snapshot restore a.ikada --data-dir /tmp/d --advertise a:1",
            "ikadactl inspect dataplanes --tag kuma.io/service=web",
            "ikadactl inspect dataplane web-1 --type config --shadow --include=diff",
            "ikadactl inspect meshtrafficpermission a --mesh demo --new-api",
            "ikadactl inspect healthcheck a -m demo",
            "ikadactl inspect zones -ojson",
            "ikadactl inspect zoneegress out --type config-dump --include-eds",
        ] {
            Cli::try_parse_from(line.split(' ')).unwrap_or_else(|e| panic!("{line}: {e}"));
        }
        assert!(Cli::try_parse_from(["ikadactl", "generate", "zone-token", "--zone", "a", "--valid-for", "-1h"]).is_err());
    }
}
