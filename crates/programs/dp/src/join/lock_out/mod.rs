//! Refuses a join or a leave that would make calls fail, before anything is changed.
//!
//! The machine says which calls it has seen, and a node says what the policies would do with them.
//! Without a node's verdict there is only a warning, so neither command depends on one.

mod joining;
mod leaving;

pub use joining::check_join;
pub use leaving::check_leave;

use crate::control_plane::call;
use anyhow::{Context, bail, ensure};
use futures::future::select_ok;
use ikada_cli::ServerTrust;
use ikada_enroll::{
    Machine,
    check_in::{ProxyName, Request, Response},
};
use ikada_model::ProxyKind;
use ikada_text::escape::escape;

/// This many nodes are asked at once.
const MAX_NODES: usize = 5;
/// A message lists this many calls, and counts the others.
const MAX_LISTED: usize = 20;

/// What it takes to ask the nodes as one sidecar.
struct NodeAccess {
    urls: Vec<String>,
    ca_pem: String,
    token: String,
}

impl NodeAccess {
    /// Returns the first verdict that a node gives.
    async fn ask<T>(
        &self,
        request: &Request,
        verdict_of: fn(Response) -> Option<T>,
    ) -> anyhow::Result<T> {
        ensure!(!self.urls.is_empty(), "no node is known");
        let trust = &ServerTrust {
            ca_pem: Some(self.ca_pem.clone()),
            skip_verify: false,
        };

        let attempts = self.urls.iter().take(MAX_NODES).map(|url| {
            Box::pin(async move {
                let headers = http::HeaderMap::new();
                let response = call::check_in(url, trust, &self.token, headers, request).await;
                let response = response.with_context(|| url.clone())?;
                verdict_of(response).context("the control plane is older than this program")
            })
        });
        Ok(select_ok(attempts).await?.0)
    }
}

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
