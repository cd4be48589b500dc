//! `ca`: the CA of a mesh, and its rotation. The control plane judges every step; this asks until
//! it is taken.

mod args;
mod cluster;
mod dry_run;

pub use args::Ca;

use crate::base::{
    args::{Format, Root},
    client::{Client, encode},
    consent::report_dry_run,
    output::{self, shown},
    progress::Step,
    table,
};
use anyhow::{Context, bail};
use args::{Command, NewCa, Wait};
use ikada_api_types::{
    ca::{
        Awaited, CaStatus, CaSummary, ExternalBackend, ProvidedCa, RotationProgress,
        RotationRequest, RotationStep,
    },
    common::ErrorBody,
};
use reqwest::StatusCode;
use std::{
    path::Path,
    time::{Duration, Instant},
};

/// Between two attempts at a step.
const PAUSE: Duration = Duration::from_millis(500);

/// The CA of one mesh at a control plane.
struct MeshCa {
    client: Client,
    mesh: String,
    path: String,
}

/// Runs the command.
pub async fn run(root: &Root, args: &Ca) -> anyhow::Result<()> {
    if args.cluster {
        return cluster::ClusterKeys(Client::new(root)?)
            .run(&args.command)
            .await;
    }

    let ca = MeshCa {
        client: Client::new(root)?,
        mesh: args.mesh.clone(),
        path: format!("/meshes/{}/_ca", encode(&args.mesh)),
    };

    if let Some(effect) = dry_run::describe(&ca, &args.command).await? {
        return report_dry_run(&effect);
    }

    match &args.command {
        Command::Status(form) => ca.show(form.output).await,
        Command::Start { new, .. } => ca.start(new).await,
        Command::Switch { wait, .. } => ca.switch(RotationStep::Switch, wait).await,
        Command::Finish { wait, .. } => ca.end(RotationStep::Finish, wait).await,
        Command::Rotate { new, wait, .. } => {
            ca.start(new).await?;
            ca.switch(RotationStep::Switch, wait).await?;
            ca.end(RotationStep::Finish, wait).await
        }
        Command::Abort { wait, .. } => {
            ca.switch(RotationStep::SwitchBack, wait).await?;
            ca.end(RotationStep::Abort, wait).await
        }
    }
}

fn warn_of_deleted(deleted: &Awaited) {
    if !deleted.is_empty() {
        output::warn(&format!(
            "these proxies have no Dataplane any more, but have not said that they stop. No step \
             waits for them, so any that still runs is cut off: {}",
            shown(&deleted.to_string())
        ));
    }
}

fn read(file: &Path) -> anyhow::Result<String> {
    ikada_fs::read_text(file).with_context(|| format!("cannot read {}", file.display()))
}

/// Reads an entry of `mtls.backends`, and returns its name and the rest. No error quotes a value,
/// which may be a credential.
fn read_backend(file: &Path) -> anyhow::Result<(Option<String>, ExternalBackend)> {
    let entry = ikada_model::yaml::parse(&read(file)?)
        .with_context(|| format!("cannot read {}", file.display()))?;
    let has_other = entry.as_object().is_none_or(|fields| {
        fields
            .keys()
            .any(|field| !["name", "type", "conf"].contains(&field.as_str()))
    });
    let Some(kind) = entry["type"].as_str().filter(|_| !has_other) else {
        bail!(
            "{} must have `type` and `conf`, and may have `name`. The other fields of the backend \
             stay as they are in the Mesh",
            file.display()
        );
    };
    Ok((
        entry["name"].as_str().map(str::to_owned),
        ExternalBackend {
            kind: kind.to_owned(),
            conf: entry["conf"].clone(),
        },
    ))
}

/// Reads the files of a new CA into the first request of a rotation.
fn start_request(new: &NewCa) -> anyhow::Result<RotationRequest> {
    let provided = match (&new.cert_file, &new.key_file) {
        (Some(cert), Some(key)) => Some(ProvidedCa {
            cert: read(cert)?,
            key: read(key)?,
        }),
        _ => None,
    };
    let (name, external) = new
        .backend
        .as_deref()
        .map(read_backend)
        .transpose()?
        .unzip();

    Ok(RotationRequest {
        name: new.name.clone().or(name.flatten()),
        provided,
        external,
        ..RotationRequest::of(RotationStep::Start, None)
    })
}

impl MeshCa {
    async fn show(&self, format: Format) -> anyhow::Result<()> {
        let answer = self.client.get(&self.path).await?.ok()?;
        match format {
            Format::Json => output::line(output::pretty_json(&answer.body).trim_end()),
            Format::Yaml => output::line(output::yaml(&answer.json()?)?.trim_end()),
            Format::Table => {
                let status: CaStatus = answer.decode()?;
                warn_of_deleted(&status.deleted);
                output::line(&described(&status, &self.mesh))
            }
        }
    }

    async fn start(&self, new: &NewCa) -> anyhow::Result<()> {
        let request = start_request(new)?;
        let status: CaStatus = self
            .client
            .post(&self.path, &request)
            .await?
            .ok()?
            .decode()?;
        warn_of_deleted(&status.deleted);

        let rotation = status.rotation.unwrap_or_default();
        output::line(&format!(
            "Proxies are told to accept {} beside {}.",
            shown(&rotation.new),
            shown(&rotation.old)
        ))
    }

    async fn switch(&self, step: RotationStep, wait: &Wait) -> anyhow::Result<()> {
        let issuer = self.take(step, wait).await?;
        output::line(&format!(
            "{issuer} issues the certificates. If you keep the Mesh in a file, copy `mtls` there \
             from `ikadactl get meshes -o yaml`."
        ))
    }

    async fn end(&self, step: RotationStep, wait: &Wait) -> anyhow::Result<()> {
        let issuer = self.take(step, wait).await?;
        output::line(&format!("The rotation has ended: {issuer} is the only CA."))?;

        if wait.force || wait.skip_offline || !wait.skip.is_empty() {
            output::line(
                "Skipped proxies and zones get it by themselves when they connect. If one still \
                 runs, its calls fail until then.",
            )?;
        }
        Ok(())
    }

    /// Takes a step when it can be taken. Gives the name of the CA that issues then.
    async fn take(&self, step: RotationStep, wait: &Wait) -> anyhow::Result<String> {
        let request = wait.request(step);
        let _step = Step::new("Waiting for the proxies");
        let began = Instant::now();
        let mut said = String::new();
        loop {
            let answer = self.client.post(&self.path, &request).await?;
            if answer.status != StatusCode::CONFLICT {
                return Ok(answer
                    .ok()?
                    .decode::<CaStatus>()?
                    .authorities
                    .first()
                    .map(|issuer| shown(&issuer.name))
                    .unwrap_or_default());
            }
            let why = shown(&answer.decode::<ErrorBody>()?.detail);
            if began.elapsed() >= wait.timeout {
                let step = step.command();
                let mesh = &self.mesh;
                bail!(
                    "{why}. Both CAs stay trusted. Continue with `ikadactl ca {step} --mesh \
                     {mesh}`; its --skip NAME, --skip-offline and --force do not wait for these"
                );
            }
            if why != said {
                output::line(&format!("Waiting: {why}"))?;
                said = why;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

fn described(status: &CaStatus, mesh: &str) -> String {
    let row = |ca: &CaSummary| {
        let role = if ca.issues { "issues" } else { "accepted" };
        let about = if ca.error.is_empty() {
            &ca.subject
        } else {
            &ca.error
        };
        vec![
            shown(&ca.name),
            shown(&ca.kind),
            role.to_owned(),
            shown(&ca.expires),
            shown(about),
        ]
    };
    let rows: Vec<_> = status.authorities.iter().map(row).collect();
    let mut lines = vec![table::render(
        &["NAME", "TYPE", "ROLE", "EXPIRES", "SUBJECT"],
        &rows,
    )];
    lines.extend(status.rotation.as_ref().map_or_else(
        || vec!["No rotation is under way.".to_owned()],
        |rotation| progress(rotation, mesh),
    ));
    lines.join("\n")
}

fn progress(rotation: &RotationProgress, mesh: &str) -> Vec<String> {
    let (done, next) = if rotation.switched {
        ("switched", "finish")
    } else {
        ("started", "switch")
    };
    let mut lines = vec![
        format!(
            "Rotation from {} to {}: {done}. Next: ikadactl ca {next} --mesh {mesh}",
            shown(&rotation.old),
            shown(&rotation.new)
        ),
        format!("  acknowledged: {}", rotation.acknowledged),
    ];
    lines.extend(group_lines(&rotation.behind, &rotation.offline));
    lines
}

fn group_lines(behind: &Awaited, offline: &Awaited) -> Vec<String> {
    let groups = [("behind", behind), ("offline", offline)].into_iter();
    groups
        .filter(|(_, group)| !group.is_empty())
        .map(|(title, group)| {
            let names = shown(&group.names.join(", "));
            format!("  {title}: {} ({names})", group.count)
        })
        .collect()
}
