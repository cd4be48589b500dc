//! Refuses a join or a leave that would make calls fail, before anything is changed.
//!
//! The machine says which calls it has seen, and a node says what the policies would do with them.
//! A command that has something to lose fails without that verdict, unless the nodes are too old to
//! give one.

mod joining;
mod leaving;
mod verdict;

pub use joining::check_join;
pub use leaving::check_leave;

use anyhow::bail;
use ikada_enroll::{Machine, check_in::ProxyName};
use ikada_model::ProxyKind;
use ikada_text::escape::escape;

/// A message lists this many calls, and counts the others.
const MAX_LISTED: usize = 20;

fn dataplane_name(mesh: &str, name: &str) -> ProxyName {
    ProxyName {
        proxy_type: ProxyKind::Dataplane.as_str().to_owned(),
        mesh: mesh.to_owned(),
        name: name.to_owned(),
    }
}

/// The flag that a command of `ikadactl` needs for this mesh.
fn mesh_flag(mesh: &str) -> String {
    if mesh == "default" {
        String::new()
    } else {
        format!(" --mesh {mesh}")
    }
}

/// The calls that a command would make fail.
struct FailingCalls {
    heading: String,
    calls: Vec<String>,
    remedies: String,
}

impl FailingCalls {
    /// Fails if there are any. With `--force` it only warns.
    fn refuse(&self, machine: &Machine, is_forced: bool) -> anyhow::Result<()> {
        if self.calls.is_empty() {
            return Ok(());
        }
        let lines = list(&self.calls);
        if !is_forced {
            bail!("{}:\n{}\n{}", self.heading, lines.join("\n"), self.remedies);
        }

        machine.say(&format!("Warning: {}:", self.heading));
        for line in lines {
            machine.say(&line);
        }
        Ok(())
    }
}

/// Any user can choose the name of a process, so the lines are escaped.
fn list(items: &[String]) -> Vec<String> {
    let shown = items.iter().take(MAX_LISTED);
    let mut lines = Vec::from_iter(shown.map(|item| format!("* {}", escape(item))));
    if items.len() > MAX_LISTED {
        lines.push(format!("* and {} more", items.len() - MAX_LISTED));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_escaped_and_bounded() {
        let lines = list(&vec!["a\u{1b}".to_owned(); MAX_LISTED + 2]);

        assert_eq!(lines.len(), MAX_LISTED + 1);
        assert_eq!(lines[0], r"* a\u{1b}");
        assert_eq!(lines[MAX_LISTED], "* and 2 more");
    }
}
