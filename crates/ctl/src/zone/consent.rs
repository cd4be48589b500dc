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
        ensure!(stdin().is_terminal(), "nothing was changed: this needs your consent, give it with --yes");
        eprint!("{question} [y/N] ");
        let mut answer = String::new();
        stdin().read_line(&mut answer)?;
        ensure!(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"), "nothing was changed");
        Ok(())
    }
}
