//! The list of commands. Each command defines its own arguments.

mod help;
#[cfg(test)]
mod tree_tests;

use crate::base::{args::Root, exit};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};

/// Manage an Ikada (or Kuma) control plane.
#[derive(Debug, Parser)]
#[command(name = "ikadactl", version, disable_version_flag = true, disable_help_subcommand = true, after_help = ROOT_EXAMPLES)]
pub struct Cli {
    #[command(flatten)]
    pub root: Root,
    #[command(subcommand)]
    pub command: Command,
}

/// The arguments of this process. If they are wrong, it exits with clap's text.
pub fn parse() -> Cli {
    let mut command = ikada_cli::environment(help::group_commands(Cli::command()), false);
    let matches = command.try_get_matches_from_mut(std::env::args_os());
    matches
        .and_then(|matches| Cli::from_arg_matches(&matches).map_err(|e| e.format(&mut command)))
        .unwrap_or_else(|error| {
            // The code is the same if the text cannot be written.
            let _ = error.print();
            // Clap's code is 2. It stays for the commands that do not use it for a result, because
            // scripts may expect it.
            let named = std::env::args_os()
                .skip(1)
                .find_map(|word| command.find_subcommand(word));
            let is_ambiguous = named
                .is_none_or(|named| ["why", "diff", "check", "auth"].contains(&named.get_name()));
            std::process::exit(if error.use_stderr() && is_ambiguous {
                exit::USAGE.into()
            } else {
                error.exit_code()
            })
        })
}

const ROOT_EXAMPLES: &str = "Every command that changes something takes --dry-run and --yes.

Examples:
  ikadactl get meshes
  ikadactl apply -f policies/ --address \
                             https://cp.example.org:5682
  ikadactl generate dataplane-token --name web-1 \
                             --valid-for 24h > /tmp/web-1.token
  ikadactl config control-planes add \
                             --name prod --address https://cp.example.org:5682 --ca-cert-file \
                             ca.pem --token-file admin.token";

/// Commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create or update resources from files, a directory, a URL or standard input
    Apply(crate::apply::Apply),
    /// Show one resource, or list all of a type
    Get(crate::get::Get),
    /// Show a resource with the proxies that it affects, and its latest changes
    Describe(crate::describe::Describe),
    /// Change a resource in an editor
    Edit(crate::edit::Edit),
    /// Describe a type or one of its fields
    Explain(crate::explain::Explain),
    /// Print the resources that people wrote, as YAML for apply
    Export(crate::export::Export),
    /// Check resources in files without a control plane
    Validate(crate::validate::Validate),
    /// Delete a resource, or those of files
    Delete(crate::delete::Delete),
    /// Show what applying files, or a rollback, would do to resources, proxies and permissions
    Diff(crate::diff::Diff),
    /// Update a mesh in place: rewrite its legacy policies, or its mtls and tags
    Convert(crate::convert::Convert),
    /// Explain whether a client can call a service, and which policies and endpoints apply
    Why(crate::why::Why),
    /// Show who changed which policies, and their earlier versions
    History(crate::history::History),
    /// Show what happened: rejected proxies, zones and ingresses that left, elections and revisions
    Events(crate::events::Events),
    /// Return a policy, or a whole mesh, to an earlier revision
    Rollback(crate::history::Rollback),
    /// Print a token with which a proxy, a node or a zone joins in one command
    Enroll(crate::enroll::Enroll),
    /// Move running services from plain text to strict mTLS, one at a time
    Adopt(crate::adopt::Adopt),
    /// Print the manifests that install Ikada on Kubernetes
    Install(crate::install::Install),
    /// Generate tokens and keys
    Generate(crate::generate::Generate),
    /// List and revoke tokens
    Token(crate::token::Token),
    /// Show the CA of a mesh, or rotate it or the cluster's own keys without downtime
    Ca(crate::ca::Ca),
    /// Show state that the control plane has observed
    Inspect(crate::inspect::Inspect),
    /// Check the cluster, its zones, proxies and policies, and say how to fix each problem
    Check(crate::check::Check),
    /// Show live rates, failures and latency by service, client, instance and zone
    Top(crate::top::Top),
    /// Measure proxies and replication, and propose changes that save memory and time
    Tune(crate::tune::Tune),
    /// Write an archive for a bug report, without secrets
    SupportBundle(crate::support_bundle::SupportBundle),
    /// Move from a Universal Kuma (VMs): copy its resources and keys here
    Migrate(crate::migrate::Migrate),
    /// Move from a Kuma zone on Kubernetes: replace it under its running Pods
    Takeover(crate::migrate::kubernetes::Takeover),
    /// Administer a cluster of control planes
    Cluster(crate::cluster::Cluster),
    /// Manage a zone's connection to its global
    Zone(crate::zone::Zone),
    /// Log in with the control plane's OIDC provider or with a token, and save the login
    Login(crate::auth::login::Login),
    /// End the saved login
    Logout(crate::auth::login::Logout),
    /// Show who you are and what you may do
    Auth(crate::auth::Auth),
    /// Manage the configured control planes
    Config(crate::config_command::Config),
    /// Show the version of this program and of the control plane
    Version(crate::version::Version),
    /// Print a completion script
    #[command(after_help = "Examples:\n  ikadactl completion bash > \
                            /etc/bash_completion.d/ikadactl\n  ikadactl completion zsh > \
                            ~/.zfunc/_ikadactl")]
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
        assert!(
            Cli::try_parse_from([
                "ikadactl",
                "generate",
                "zone-token",
                "--zone",
                "a",
                "--valid-for",
                "-1h"
            ])
            .is_err()
        );
    }
}
