//! `ca`: the CA of a mesh, and its rotation. The control plane judges every step; this asks until it is taken.

mod args;

pub use args::Ca;

use crate::{
    cli::{Format, Root},
    client::{Client, encode},
    output, table,
};
use anyhow::{Context, bail};
use args::{Command, NewCa, Wait};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use std::{
    path::Path,
    time::{Duration, Instant},
};

/// Between two attempts at a step.
const PAUSE: Duration = Duration::from_millis(500);

/// The CA of one mesh at a control plane.
struct MeshCa {
    client: Client,
    path: String,
}

/// Runs the command.
pub async fn run(root: &Root, args: &Ca) -> anyhow::Result<()> {
    let ca = MeshCa { client: Client::new(root)?, path: format!("/meshes/{}/_ca", encode(&args.mesh)) };
    match &args.command {
        Command::Status(form) => ca.show(form.output).await,
        Command::Start(new) => ca.start(new).await,
        Command::Switch(wait) => ca.switch("switch", wait).await,
        Command::Finish(wait) => ca.end("finish", wait).await,
        Command::Rotate { new, wait } => {
            ca.start(new).await?;
            ca.switch("switch", wait).await?;
            ca.end("finish", wait).await
        }
        Command::Abort(wait) => {
            ca.switch("switchBack", wait).await?;
            ca.end("abort", wait).await
        }
    }
}

fn text(value: &Value) -> String {
    output::shown(value.as_str().unwrap_or_default())
}

fn read(file: &Path) -> anyhow::Result<String> {
    ikada_model::text::read(file).with_context(|| format!("cannot read {}", file.display()))
}

impl MeshCa {
    async fn show(&self, format: Format) -> anyhow::Result<()> {
        let answer = self.client.get(&self.path).await?.ok()?;
        match format {
            Format::Json => output::line(output::pretty_json(&answer.body).trim_end()),
            Format::Yaml => output::line(output::yaml(&answer.json()?)?.trim_end()),
            Format::Table => output::line(&described(&answer.json()?)),
        }
    }

    async fn start(&self, new: &NewCa) -> anyhow::Result<()> {
        let mut request = json!({"step": "start", "name": new.name});
        if let (Some(cert), Some(key)) = (&new.cert_file, &new.key_file) {
            request["provided"] = json!({"cert": read(cert)?, "key": read(key)?});
        }
        let status = self.client.call(Method::POST, &self.path, Some(&request)).await?.ok()?.json()?;
        output::line(&format!("Proxies are told to accept {} beside {}.", text(&status["rotation"]["new"]), text(&status["rotation"]["old"])))
    }

    async fn switch(&self, step: &str, wait: &Wait) -> anyhow::Result<()> {
        let issuer = self.take(step, wait).await?;
        output::line(&format!(
            "{issuer} issues the certificates. If you keep the Mesh in a file, copy `mtls` there from `ikadactl get meshes -o yaml`."
        ))
    }

    async fn end(&self, step: &str, wait: &Wait) -> anyhow::Result<()> {
        let issuer = self.take(step, wait).await?;
        output::line(&format!("The rotation has ended: {issuer} is the only CA."))
    }

    /// Takes a step when it can be taken. Gives the name of the CA that issues then.
    async fn take(&self, step: &str, wait: &Wait) -> anyhow::Result<String> {
        let skip = if wait.force { Some("all") } else { wait.skip_offline.then_some("offline") };
        let request = json!({"step": step, "skip": skip});
        let (began, mut said) = (Instant::now(), String::new());
        loop {
            let answer = self.client.call(Method::POST, &self.path, Some(&request)).await?;
            if answer.status != StatusCode::CONFLICT {
                return Ok(text(&answer.ok()?.json()?["authorities"][0]["name"]));
            }
            let why = text(&answer.json()?["detail"]);
            if began.elapsed() >= wait.timeout {
                bail!("{why}. Both CAs stay trusted. Continue with `ikadactl ca {step}`; its --skip-offline and --force do not wait for these");
            }
            if why != said {
                output::line(&format!("Waiting: {why}"))?;
                said = why;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

fn described(status: &Value) -> String {
    let row = |ca: &Value| {
        let role = if ca["issues"] == true { "issues" } else { "accepted" };
        vec![text(&ca["name"]), text(&ca["type"]), role.to_owned(), text(&ca["expires"]), text(ca.get("error").unwrap_or(&ca["subject"]))]
    };
    let rows: Vec<_> = status["authorities"].as_array().into_iter().flatten().map(row).collect();
    let mut lines = vec![table::render(&["NAME", "TYPE", "ROLE", "EXPIRES", "SUBJECT"], &rows)];
    lines.extend(status.get("rotation").map_or_else(|| vec!["No rotation is under way.".to_owned()], progress));
    lines.join("\n")
}

fn progress(rotation: &Value) -> Vec<String> {
    let (done, next) = if rotation["switched"] == true { ("switched", "finish") } else { ("started", "switch") };
    let mut lines = vec![
        format!("Rotation from {} to {}: {done}. Next: ikadactl ca {next}", text(&rotation["old"]), text(&rotation["new"])),
        format!("  acknowledged: {}", rotation["acknowledged"]),
    ];
    for group in ["behind", "offline"].into_iter().filter(|group| rotation[group]["count"] != 0) {
        let names: Vec<String> = rotation[group]["names"].as_array().into_iter().flatten().map(text).collect();
        lines.push(format!("  {group}: {} ({})", rotation[group]["count"], names.join(", ")));
    }
    lines
}
