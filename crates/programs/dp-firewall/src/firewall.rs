//! The programs that change a machine's firewall.

use crate::{iptables, nftables, rules::Ruleset};
use anyhow::{Context, bail};
use clap::ValueEnum;
use ikada_dp_common::host::Family;
use std::{
    io::Write,
    path::PathBuf,
    process::{Command, Stdio},
};

/// The supported firewalls, in order of preference.
#[derive(Debug, Clone, Copy, PartialEq, ValueEnum)]
pub enum Firewall {
    Nftables,
    Iptables,
    IptablesLegacy,
}

/// A program, its arguments and its input.
#[derive(Debug)]
pub struct Step {
    pub command: String,
    pub input: String,
}

/// The `PATH` of users and of cron lacks the directories of these programs.
pub fn find(command: &str) -> Option<PathBuf> {
    let program = command.split(' ').next()?;
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path)
        .filter(|dir| dir.is_absolute())
        .chain(["/usr/sbin", "/sbin"].map(PathBuf::from));
    directories
        .map(|dir| dir.join(program))
        .find(|file| file.is_file())
}

impl Step {
    /// Creates a step without input.
    pub fn new(command: impl Into<String>) -> Step {
        Step {
            command: command.into(),
            input: String::new(),
        }
    }

    /// Returns the command's output. An error quotes its standard error.
    pub fn run(&self) -> anyhow::Result<String> {
        let failed = || format!("cannot run `{}`", self.command);
        let mut command = Command::new(
            find(&self.command)
                .context("the program is not installed")
                .with_context(failed)?,
        );
        command
            .args(self.command.split(' ').skip(1))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.spawn().with_context(failed)?;
        let stdin = child.stdin.take();
        let output = std::thread::scope(|scope| {
            // A program that stops reading says why itself.
            scope.spawn(|| stdin.map(|mut stdin| stdin.write_all(self.input.as_bytes())));
            child.wait_with_output().with_context(failed)
        })?;
        if !output.status.success() {
            let advice = if nix::unistd::geteuid().is_root() {
                ""
            } else {
                " (run this as root)"
            };
            bail!(
                "`{}` failed{advice}: {}",
                self.command,
                String::from_utf8_lossy(&output.stderr).trim()
            );
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Formats the step as a shell command.
    pub fn text(&self) -> String {
        if self.input.is_empty() {
            format!("{}\n", self.command)
        } else {
            format!("{} <<'RULES'\n{}RULES\n", self.command, self.input)
        }
    }
}

impl Firewall {
    /// Returns the firewalls whose programs this machine has.
    pub fn installed() -> Vec<Firewall> {
        Firewall::value_variants()
            .iter()
            .copied()
            .filter(|firewall| find(&firewall.commands(Family::V4).0).is_some())
            .collect()
    }

    pub fn name(self) -> &'static str {
        match self {
            Firewall::Nftables => "nftables",
            Firewall::Iptables => "iptables",
            Firewall::IptablesLegacy => "iptables-legacy",
        }
    }

    /// Returns the command that lists the rules, and the command that changes them.
    fn commands(self, family: Family) -> (String, String) {
        if self == Firewall::Nftables {
            // `nft list tables` would read every element of every set.
            return ("nft list chains".to_owned(), "nft -f -".to_owned());
        }
        let program = if family == Family::V6 {
            self.name().replace("ip", "ip6")
        } else {
            self.name().to_owned()
        };
        (
            format!("{program}-save"),
            format!("{program}-restore --noflush --wait=10"),
        )
    }

    /// Whether both names lead to the same rules: `iptables` may be the legacy one.
    pub fn is_same_as(self, other: Firewall) -> bool {
        let program =
            |firewall: Firewall| find(&firewall.commands(Family::V4).0)?.canonicalize().ok();
        self == other || program(self) == program(other)
    }

    /// Lists the current rules, or the tables and chains of nftables.
    pub fn present(self, family: Family) -> anyhow::Result<String> {
        Step::new(self.commands(family).0).run()
    }

    /// Whether nobody has removed these rules. `present` is what it has now.
    pub fn has(self, present: &str, rules: &Ruleset) -> bool {
        if self == Firewall::Nftables {
            nftables::has_table(present, Family::V4)
        } else {
            iptables::has(present, &rules.chains)
        }
    }

    /// Returns the step that replaces our rules with these, or `None` if there is nothing to do.
    pub fn replacement(self, family: Family, present: &str, rules: &Ruleset) -> Option<Step> {
        let input = if self == Firewall::Nftables {
            nftables::script(family, present, rules)
        } else {
            iptables::script(present, &rules.chains)
        };
        (!input.is_empty()).then(|| Step {
            command: self.commands(family).1,
            input,
        })
    }
}
