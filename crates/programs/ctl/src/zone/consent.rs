//! Asking before something is lost.

use super::args::Consent;
use anyhow::{Result, ensure};
use std::io::{IsTerminal, stdin};

impl Consent {
    /// Errors unless the flag or the person at the terminal agrees.
    pub fn ask(self, question: &str) -> Result<()> {
        if self.yes {
            return Ok(());
        }
        ensure!(
            stdin().is_terminal(),
            "nothing was changed: this needs your confirmation; add --yes"
        );
        ensure!(is_agreed(question)?, "nothing was changed");
        Ok(())
    }

    /// Asks a question that may be declined. The answer is no with `--yes`, and without a terminal.
    pub fn offer(self, question: &str) -> Result<bool> {
        Ok(!self.yes && stdin().is_terminal() && is_agreed(question)?)
    }
}

fn is_agreed(question: &str) -> Result<bool> {
    crate::base::output::note(format_args!("{question} [y/N] "));
    let mut answer = String::new();
    stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}
