//! `get --watch`: the current resources, and then every change.

use super::{
    args::{Get, GetFormat},
    columns::resources_table,
    summary::Summary,
};
use crate::base::{
    client::{Client, encode, take_lines},
    fields::meta,
    lenient, output,
    progress::Step,
};
use anyhow::{Context, Result};
use ikada_model::Kind;
use serde::Deserialize;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use time::OffsetDateTime;

/// The control plane sends a comment every 15 s, so a longer silence means that the connection is
/// dead.
const SILENCE: Duration = Duration::from_secs(45);
const RECONNECT: Duration = Duration::from_secs(1);
/// The longest line of the stream, in bytes.
const MAX_LINE: usize = 32 << 20;

#[derive(Deserialize)]
struct Data {
    #[serde(default)]
    mesh: String,
    name: String,
    resource: Option<Value>,
}

/// Turns the events of any number of connections into one sequence of changes. Every connection
/// starts with the whole state, and only its difference from what was printed is news.
#[derive(Default)]
struct Tracker {
    shown: BTreeMap<String, Value>,
    /// The names in the state that is being received.
    synced: BTreeSet<String>,
}

type Change = (&'static str, Value);

impl Tracker {
    /// `resource` is `None` if it was deleted, or is not selected.
    fn update(&mut self, name: String, resource: Option<Value>) -> Option<Change> {
        let Some(resource) = resource else {
            return Some(("DELETED", self.shown.remove(&name)?));
        };
        match self.shown.insert(name, resource.clone()) {
            None => Some(("ADDED", resource)),
            Some(before) => (before != resource).then_some(("MODIFIED", resource)),
        }
    }

    fn event(
        &mut self,
        event: &str,
        data: &str,
        is_wanted: &dyn Fn(&Value) -> bool,
    ) -> Result<Vec<Change>> {
        match event {
            "sync" | "put" | "delete" => {
                let Data {
                    mesh,
                    name,
                    resource,
                } = serde_json::from_str(data)
                    .context("the control plane sent an event that cannot be read")?;
                let name = format!("{mesh}/{name}");
                self.synced.extend((event == "sync").then(|| name.clone()));
                Ok(Vec::from_iter(self.update(
                    name,
                    resource.filter(|resource| event != "delete" && is_wanted(resource)),
                )))
            }
            "synced" => {
                let present = std::mem::take(&mut self.synced);
                let gone: Vec<String> = self
                    .shown
                    .keys()
                    .filter(|name| !present.contains(*name))
                    .cloned()
                    .collect();
                Ok(gone
                    .into_iter()
                    .filter_map(|name| self.update(name, None))
                    .collect())
            }
            "resync" => {
                self.synced.clear();
                Ok(Vec::new())
            }
            _ => Ok(Vec::new()),
        }
    }
}

/// `is_first`: a table gets its header.
fn print(kind: Kind, args: &Get, changes: &[Change], is_first: bool) -> Result<()> {
    let format = &args.output;
    let mut out = String::new();
    if format.is_table() {
        let resources: Vec<Summary> = changes
            .iter()
            .map(|(_, resource)| lenient::read(resource))
            .collect();
        let events = ["EVENT"]
            .into_iter()
            .chain(changes.iter().map(|(event, _)| *event));
        let table = resources_table(kind, &resources, args.layout(), OffsetDateTime::now_utc());
        out.extend(
            events
                .zip(table.lines())
                .skip(usize::from(!is_first || args.no_headers))
                .map(|(event, line)| format!("{event:<11}{line}\n")),
        );
    }
    for (event, resource) in changes {
        let document = json!({"event": event, "resource": resource});
        out.push_str(&match format {
            GetFormat::Table | GetFormat::Wide => String::new(),
            GetFormat::Name => format!("{event} {}\n", meta(resource).name),
            GetFormat::Json => format!(
                "{}\n",
                ikada_model::escape::escape_json(&document.to_string())
            ),
            GetFormat::Yaml => format!("---\n{}", output::yaml(&document)?),
            GetFormat::JsonPath(template) => template.render(&document),
        });
    }
    output::write(out.as_bytes())
}

/// Prints changes until it is interrupted. `name` is a stored name.
///
/// # Errors
/// The first connection fails, or a later one is denied.
pub async fn run(client: &Client, kind: Kind, name: Option<&str>, args: &Get) -> Result<()> {
    let mesh = if kind.is_mesh_scoped() && !args.all_meshes {
        format!("&mesh={}", encode(&args.mesh))
    } else {
        String::new()
    };
    let path = format!("/_watch?kinds={kind}{mesh}");
    let is_wanted = |resource: &Value| {
        name.is_none_or(|name| meta(resource).name == name)
            && args.selector.as_ref().is_none_or(|s| s.matches(resource))
    };
    let mut response = client
        .stream(&path)
        .await
        .context("cannot watch (Kuma has no watches)")?;
    let _step = Step::new("Watching for changes");
    let mut tracker = Tracker::default();
    let mut changes = Vec::new();
    let mut is_first = true;
    loop {
        let mut buffer = Vec::new();
        let mut event = String::new();
        let mut is_synced = false;
        tracker.synced.clear();
        while let Ok(Ok(Some(chunk))) = tokio::time::timeout(SILENCE, response.chunk()).await {
            for line in take_lines(&mut buffer, &chunk, MAX_LINE)?.lines() {
                if let Some(name) = line.strip_prefix("event:") {
                    name.trim().clone_into(&mut event);
                } else if let Some(data) = line.strip_prefix("data:") {
                    changes.extend(tracker.event(&event, data, &is_wanted)?);
                    is_synced |= event == "synced";
                }
            }
            // The first state is printed at once, so that its columns line up.
            if is_synced && (is_first || !changes.is_empty()) {
                print(
                    kind,
                    args,
                    &std::mem::take(&mut changes),
                    std::mem::take(&mut is_first),
                )?;
            }
        }
        response = reconnect(client, &path).await?;
    }
}

async fn reconnect(client: &Client, path: &str) -> Result<reqwest::Response> {
    let mut has_warned = false;
    loop {
        tokio::time::sleep(RECONNECT).await;
        let error = match client.stream(path).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        // Retrying cannot help if the token has expired.
        if client
            .get("/who-am-i")
            .await
            .is_ok_and(|answer| answer.status == reqwest::StatusCode::UNAUTHORIZED)
        {
            return Err(error);
        }
        if !std::mem::replace(&mut has_warned, true) {
            output::warn(&format!(
                "the watch is interrupted, and resumes by itself: {error:#}"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_connection_reports_only_what_changed_meanwhile() {
        let mut tracker = Tracker::default();
        let mut feed = |events: &[(&str, &str, i64)]| {
            let mut all = Vec::new();
            for (event, name, n) in events {
                let data = json!({"name": name, "resource": {"name": name, "n": n}}).to_string();
                let changes = tracker
                    .event(event, &data, &|resource| resource["n"] != -1)
                    .unwrap();
                all.extend(changes.into_iter().map(|(event, resource)| {
                    format!("{event} {}", resource["name"].as_str().unwrap())
                }));
            }
            all.join(", ")
        };
        assert_eq!(
            feed(&[
                ("sync", "a", 1),
                ("sync", "b", 1),
                ("sync", "other", -1),
                ("synced", "", 0),
                ("put", "c", 1)
            ]),
            "ADDED a, ADDED b, ADDED c"
        );
        assert_eq!(
            feed(&[
                ("resync", "", 0),
                ("sync", "a", 1),
                ("sync", "c", 2),
                ("synced", "", 0)
            ]),
            "MODIFIED c, DELETED b"
        );
        assert_eq!(
            feed(&[("put", "a", -1), ("delete", "a", 0), ("delete", "c", 0)]),
            "DELETED a, DELETED c"
        );
    }
}
