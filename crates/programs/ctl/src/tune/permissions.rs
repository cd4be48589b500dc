//! `tune permissions`. The control plane proposes the write of each step, and this prints it, saves
//! it or sends it.

use super::{MAX_ROWS, Tune, bounded_table, span};
use crate::base::{
    args::Format,
    batch::{self, WriteFlags},
    client::{Client, encode},
    consent::{ConsentFlags, report_dry_run},
    exit, names,
    output::{self, warn},
    table::or_dash,
    typed,
};
use anyhow::{Context, Result, bail, ensure};
use clap::{ArgGroup, Args};
use ikada_api_types::{
    batch::{BatchRequest, ResourceId},
    observed_permissions::{
        CallStatus, ObservedCall, ObservedProxy, PermissionPlan, PermissionStage,
    },
};
use ikada_model::yaml::{Document, documents};
use reqwest::Method;
use std::{
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

/// The control plane reads the proxies for at most this long.
const MAX_TIME_LIMIT: Duration = Duration::from_secs(600);
/// The calls that the report lists.
const MAX_CALLS: usize = 200;

#[derive(Debug, Args)]
#[command(
    group(ArgGroup::new("step")),
    after_help = "Each step is one atomic write. Without a step it only reports.
The report exits with 2 if a call would be denied, and with 3 if it has other risks, such as a \
                  proxy that was not observed.
An Envoy knows only the calls since it started. Denials and permissions for single clients stay.

Examples:
  ikadactl tune permissions
  ikadactl tune permissions --shadow
  ikadactl tune permissions --enforce --min-observed 168h --wait --require-all
  ikadactl tune permissions --enforce --output-dir policies
  ikadactl tune permissions --rollback"
)]
pub struct Permissions {
    /// Store the proposal as shadow policies, which no proxy gets. Repeat it to add the calls that
    /// were seen since
    #[arg(long, group = "step")]
    shadow: bool,
    /// Put the stored permissions in force, and remove what allows every client
    #[arg(long, group = "step")]
    enforce: bool,
    /// Undo the enforcement
    #[arg(long, group = "step")]
    rollback: bool,
    /// With --enforce, write even if the report has risks
    #[arg(long, conflicts_with_all = ["shadow", "rollback"], requires = "enforce")]
    accept_risks: bool,
    /// Let this permission go on allowing every client (repeatable)
    #[arg(long, value_name = "NAME")]
    keep: Vec<String>,
    /// Write the step's permissions to this folder, one file each, instead of to the control plane
    #[arg(long, value_name = "DIR", requires = "step", conflicts_with_all = ["wait", "require_all", "message", "preview_id"])]
    output_dir: Option<PathBuf>,
    #[command(flatten)]
    consent: ConsentFlags,
    #[command(flatten)]
    write: WriteFlags,
}

fn call_row(call: &ObservedCall) -> Vec<String> {
    let status = match (call.status, call.proposed) {
        (CallStatus::WouldBeDenied, true) => "would be denied; --shadow adds it",
        (CallStatus::WouldBeDenied, false) => "would be denied; write a permission for it",
        (CallStatus::Unknown, _) => "unknown",
        (CallStatus::Denied, _) => "denied now",
        (CallStatus::Allowed, _) => "allowed",
    };
    vec![
        call.client.clone(),
        call.service.clone(),
        call.count.to_string(),
        status.to_owned(),
        or_dash(&Vec::from_iter(call.ports.iter().map(u32::to_string)).join(",")),
    ]
}

fn proxy_row(proxy: &ObservedProxy) -> Vec<String> {
    let observed = proxy.observed_seconds.map_or_else(
        || format!("no: {}", proxy.error.as_deref().unwrap_or_default()),
        |seconds| match proxy.dropped_counters {
            true => format!("{} (earlier counters may be lost)", span(seconds)),
            false => span(seconds),
        },
    );
    vec![
        proxy.name.clone(),
        proxy.service.clone(),
        proxy.zone.clone(),
        observed,
    ]
}

fn list(title: &str, items: impl Iterator<Item = String>) -> String {
    let lines: String = items
        .map(|item| format!("* {}\n", output::shown(&item)))
        .collect();
    if lines.is_empty() {
        lines
    } else {
        format!("\n{title}\n{lines}")
    }
}

fn report(plan: &PermissionPlan) -> String {
    let next = match (plan.stage, &plan.refusal) {
        (PermissionStage::NotStarted, Some(refusal)) => refusal.clone(),
        (PermissionStage::NotStarted, None) => "Nothing is stored yet. --shadow stores the \
                                                proposal without any effect on traffic."
            .to_owned(),
        (PermissionStage::Shadow, _) if plan.in_force => {
            "The proposal is in force, but a permission still allows every client. --enforce \
             removes that."
                .to_owned()
        }
        (PermissionStage::Shadow, _) => {
            format!(
                "The proposal has been in shadow for {}. --enforce puts it in force.",
                span(plan.shadow_seconds.unwrap_or_default())
            )
        }
        (PermissionStage::Enforced, _) => {
            "The proposal is enforced. --rollback undoes that.".to_owned()
        }
    };
    let more_kept = (plan.kept.len() > MAX_ROWS).then(|| {
        format!(
            "and {} more, which -o json lists",
            plan.kept.len() - MAX_ROWS
        )
    });
    [
        bounded_table(
            &["CLIENT", "SERVICE", "CALLS", "WHEN ENFORCED", "PORTS"],
            plan.calls.iter().map(call_row).collect(),
            MAX_CALLS,
        ),
        "\n".to_owned(),
        bounded_table(
            &["PROXY", "SERVICE", "ZONE", "OBSERVED"],
            plan.proxies.iter().map(proxy_row).collect(),
            MAX_ROWS,
        ),
        list(
            "Enforcing removes what allows every client from:",
            plan.replaced.iter().map(ToString::to_string),
        ),
        list(
            "These permissions stay:",
            plan.kept
                .iter()
                .take(MAX_ROWS)
                .map(ToString::to_string)
                .chain(more_kept),
        ),
        list("Risks:", plan.risks.iter().cloned()),
        list("Notes:", plan.notes.iter().cloned()),
        format!("\n{}\n", output::shown(&next)),
    ]
    .concat()
}

/// Whether a text has this resource and no other.
fn has_only(text: &str, id: &ResourceId) -> bool {
    let is_it = |document: &Document| {
        let parsed = document.parse().unwrap_or_default();
        typed::decode::<ResourceId>(&parsed).is_ok_and(|found| found == *id)
    };
    documents(text).iter().all(is_it)
}

/// The file that may be replaced or removed for a resource. The control plane chooses the names, so
/// they must not lead out of the folder.
fn file_of(folder: &Path, id: &ResourceId) -> Result<PathBuf> {
    let file = format!("{}_{}_{}.yaml", id.kind.to_lowercase(), id.mesh, id.name);
    ensure!(
        file.chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)),
        "{file:?} is not a safe name for a file"
    );

    let path = folder.join(file);
    ensure!(
        !path.exists() || ikada_fs::read_text(&path).is_ok_and(|text| has_only(&text, id)),
        "nothing was written, because {} has something other than {id}: move that to another file",
        path.display()
    );
    Ok(path)
}

/// Names the files that [`save`] would write and remove.
fn planned_effects(folder: &Path, request: &BatchRequest) -> Result<String> {
    let mut effects = Vec::new();
    for resource in &request.resources {
        let file = file_of(folder, &typed::decode::<ResourceId>(resource)?)?;
        effects.push(format!("Would write {}.", file.display()));
    }
    for id in &request.delete {
        let file = file_of(folder, id)?;
        if file.exists() {
            effects.push(format!("Would remove {}.", file.display()));
        }
    }

    Ok(effects.join("\n"))
}

/// Writes one file for each permission. Only the files of deleted permissions that this command
/// would have written are removed.
fn save(folder: &Path, request: &BatchRequest) -> Result<()> {
    planned_effects(folder, request)?;

    std::fs::create_dir_all(folder)
        .with_context(|| format!("cannot create {}", folder.display()))?;
    for resource in &request.resources {
        let mut resource = resource.clone();
        // The control plane computes its other labels at each write.
        if let Some(labels) = resource["labels"].as_object_mut() {
            labels.retain(|label, _| {
                !label.starts_with("kuma.io/")
                    || ["kuma.io/effect", "kuma.io/origin"].contains(&label.as_str())
            });
        }
        let file = file_of(folder, &typed::decode::<ResourceId>(&resource)?)?;
        std::fs::write(&file, output::resource_yaml(&resource)?)
            .with_context(|| format!("cannot write {}", file.display()))?;
        output::line(&format!("Wrote {}.", file.display()))?;
    }
    for id in &request.delete {
        let file = file_of(folder, id)?;
        if file.exists() {
            std::fs::remove_file(&file)
                .with_context(|| format!("cannot remove {}", file.display()))?;
            output::line(&format!("Removed {}.", file.display()))?;
        }
        output::line(&output::shown(&format!(
            "Delete {id} in the same write: remove it from your repository, and apply with \
             --prune."
        )))?;
    }
    Ok(())
}

/// `ikadactl tune permissions`.
pub async fn run(client: &Client, tune: &Tune, args: &Permissions) -> Result<ExitCode> {
    let has_step = args.shadow || args.enforce || args.rollback;
    ensure!(
        has_step || !(args.write.wait || args.write.message.is_some()),
        "--wait and --message need --shadow, --enforce or --rollback"
    );
    ensure!(
        !has_step || tune.output == Format::Table,
        "--output applies only to the report: leave the step out"
    );
    let step = [("enforce", args.enforce), ("rollback", args.rollback)]
        .into_iter()
        .find(|(_, is)| *is)
        .map_or("shadow", |(step, _)| step);
    let mesh = tune.mesh.as_deref().unwrap_or("default");
    let time_limit = tune.time_limit.min(MAX_TIME_LIMIT);
    names::require_mesh(client, mesh).await?;
    let path = format!(
        "/meshes/{}/_permissions?step={step}&minObserved={}&timeLimit={}&acceptRisks={}{}",
        encode(mesh),
        tune.min_observed.as_secs(),
        time_limit.as_secs(),
        args.accept_risks,
        args.keep
            .iter()
            .map(|name| format!("&keep={}", encode(name)))
            .collect::<String>()
    );
    let answer = client
        .answer(
            client
                .slow_call(Method::GET, &path, None, 2 * time_limit)
                .await?,
        )
        .await?
        .json()?;
    let plan: PermissionPlan = typed::decode(&answer)?;
    if !has_step {
        typed::print(tune.output, &answer, report)?;
        let would_deny = plan
            .calls
            .iter()
            .any(|call| call.status == CallStatus::WouldBeDenied);
        return Ok(match (would_deny, plan.risks.is_empty()) {
            (true, _) => ExitCode::from(exit::NO),
            (false, false) => ExitCode::from(exit::UNKNOWN),
            (false, true) => ExitCode::SUCCESS,
        });
    }
    plan.notes
        .iter()
        .filter(|_| !args.shadow)
        .for_each(|text| output::note_line(text));
    plan.risks
        .iter()
        .filter(|_| args.enforce)
        .for_each(|text| warn(text));
    let Some(mut request) = plan.batch else {
        let can_accept = args.enforce
            && !args.accept_risks
            && !plan.risks.is_empty()
            && plan.stage == PermissionStage::Shadow;
        let hint = if can_accept {
            " --accept-risks accepts them."
        } else {
            ""
        };
        bail!(
            "nothing was written. {}{hint}",
            output::shown(&plan.refusal.unwrap_or_default())
        );
    };
    match &args.output_dir {
        Some(folder) if args.consent.dry_run => {
            report_dry_run(&planned_effects(folder, &request)?)?
        }
        Some(folder) => save(folder, &request)?,
        None => {
            request.message = args.write.message.clone().unwrap_or(request.message);
            batch::write(client, "/_batch", &request, args.consent, &args.write).await?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_file_with_other_resources_is_neither_replaced_nor_removed() {
        let folder = tempfile::tempdir().unwrap();
        let permission = json!({"type": "MeshTrafficPermission", "mesh": "m", "name": "all"});
        let id: ResourceId = typed::example(permission.clone());
        let file = file_of(folder.path(), &id).unwrap();
        let write = BatchRequest {
            resources: vec![permission],
            ..BatchRequest::default()
        };
        let delete = BatchRequest {
            delete: vec![id],
            ..BatchRequest::default()
        };
        save(folder.path(), &write).unwrap();
        let own = std::fs::read_to_string(&file).unwrap();

        let extended = format!("{own}---\ntype: MeshTimeout\nmesh: m\nname: mine\n");
        std::fs::write(&file, &extended).unwrap();
        assert!(save(folder.path(), &write).is_err());
        assert!(save(folder.path(), &delete).is_err());
        assert_eq!(std::fs::read_to_string(&file).unwrap(), extended);

        std::fs::write(&file, own).unwrap();
        save(folder.path(), &delete).unwrap();
        assert!(!file.exists());
    }
}
