//! `--dry-run` and `--yes`, which every command that writes takes.
//!
//! `--dry-run` wins over `--yes`. A command that asks nothing accepts `--yes` too, so a script can
//! always pass it. Only batches and rollbacks have a dry run in the API. Every other dry run reads
//! the present state, and never sends its write.

use super::{args::Format, input, output, typed};
use anyhow::{Result, ensure};
use clap::Args;
use serde::Serialize;
use std::io::BufRead;

/// The last line of a dry run.
pub const NOTHING_CHANGED: &str = "Nothing was changed (--dry-run).";

/// The flags of every command that writes.
#[derive(Debug, Clone, Copy, Args)]
pub struct ConsentFlags {
    /// Show what would happen, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
}

impl ConsentFlags {
    /// Errors unless the flag or the person at the terminal agrees.
    pub fn ask(self, question: &str) -> Result<()> {
        if self.yes {
            return Ok(());
        }
        ensure!(
            input::is_terminal(),
            "nothing was changed: this needs your confirmation; add --yes"
        );
        ensure!(is_agreed(question)?, "nothing was changed");
        Ok(())
    }

    /// Whether there is a person to ask, who has not agreed in advance.
    pub fn can_ask(self) -> bool {
        !self.yes && input::is_terminal()
    }

    /// Asks a question that may be declined. The answer is no with `--yes`, and without a terminal.
    pub fn offer(self, question: &str) -> Result<bool> {
        Ok(self.can_ask() && is_agreed(question)?)
    }
}

fn is_agreed(question: &str) -> Result<bool> {
    output::note(format_args!("{question} [y/N] "));
    let mut answer = String::new();
    input::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}

/// The JSON and YAML form of a dry run.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DryRunReport<'a> {
    dry_run: bool,
    effect: &'a str,
}

/// Prints what a command would do, which `effect` says in whole sentences.
pub fn report_dry_run(effect: &str) -> Result<()> {
    report_dry_run_as(Format::Table, effect)
}

/// Like [`report_dry_run`], for a command that has `--output`.
pub fn report_dry_run_as(format: Format, effect: &str) -> Result<()> {
    let report = DryRunReport {
        dry_run: true,
        effect,
    };
    typed::print_as_value(format, &report, |_| {
        format!("{effect}\n{NOTHING_CHANGED}\n")
    })
}
