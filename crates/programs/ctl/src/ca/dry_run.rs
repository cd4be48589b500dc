//! Says what a step of a CA rotation would do, from the status of the mesh's CAs.

use super::{
    MeshCa,
    args::{Command, NewCa, Wait},
    start_request, warn_of_deleted,
};
use crate::base::output::shown;
use anyhow::{Context, Result, bail, ensure};
use ikada_api_types::ca::{CaStatus, RotationProgress, is_skipped};

/// Returns the effect of the command if it has `--dry-run`.
pub async fn describe(ca: &MeshCa, command: &Command) -> Result<Option<String>> {
    let effect = match command {
        Command::Start { new, consent } if consent.dry_run => describe_start(ca, new).await?,
        Command::Rotate { new, consent, .. } if consent.dry_run => format!(
            "{}\nWould then issue certificates from the new CA, and delete the old one.{}",
            describe_start(ca, new).await?,
            describe_deletions(ca, None).await?
        ),
        Command::Switch { wait, consent } if consent.dry_run => {
            let rotation = read_rotation(ca).await?;
            let new = &rotation.new;
            if rotation.switched {
                format!("{new} issues the certificates already.")
            } else {
                format!(
                    "{}Would issue certificates from {new}.",
                    describe_wait(&rotation, wait)
                )
            }
        }
        Command::Finish { wait, consent } if consent.dry_run => {
            let rotation = read_rotation(ca).await?;
            let old = &rotation.old;
            ensure!(
                rotation.switched,
                "{old} still issues the certificates: switch first"
            );
            let deletions = describe_deletions(ca, Some(old)).await?;
            format!(
                "{}Would delete {old}.{deletions}",
                describe_wait(&rotation, wait)
            )
        }
        Command::Abort { consent, .. } if consent.dry_run => {
            let RotationProgress { old, new, .. } = read_rotation(ca).await?;
            let deletions = describe_deletions(ca, Some(&new)).await?;
            format!("Would issue certificates from {old}, and delete {new}.{deletions}")
        }
        _ => return Ok(None),
    };
    Ok(Some(effect))
}

async fn read_status(ca: &MeshCa) -> Result<CaStatus> {
    ca.client.read(&ca.path).await
}

async fn read_rotation(ca: &MeshCa) -> Result<RotationProgress> {
    let status = read_status(ca).await?;
    status.rotation.context("no rotation is under way")
}

/// Returns a line for each Secret that goes with the CA of this name, or else with the issuer.
async fn describe_deletions(ca: &MeshCa, name: Option<&str>) -> Result<String> {
    let status = read_status(ca).await?;
    let mut authorities = status.authorities.iter();
    let dropped = authorities.find(|it| name.is_none_or(|name| it.name == name));

    let secrets = dropped.into_iter().flat_map(|it| &it.own_secrets);
    Ok(secrets
        .map(|secret| format!("\nWould delete the Secret {}.", shown(secret)))
        .collect())
}

async fn describe_start(ca: &MeshCa, new: &NewCa) -> Result<String> {
    let request = start_request(new)?;
    if let Some(given) = &request.provided
        && let Some(flaw) = ikada_pki::validate_provided(&given.cert, &given.key).first()
    {
        bail!("provided.{}: {}", flaw.field, flaw.message);
    }

    let status = read_status(ca).await?;
    if let Some(RotationProgress { old, new, .. }) = &status.rotation {
        bail!("a rotation from {old} to {new} is under way: finish or abort it first");
    }
    warn_of_deleted(&status.deleted);
    let issuer = status.authorities.first().context("the mesh has no CA")?;

    let kind = match (&request.external, &request.provided) {
        (Some(external), _) => external.kind.as_str(),
        (None, Some(_)) => "provided",
        (None, None) => "builtin",
    };
    Ok(format!(
        "Would tell the proxies of the mesh {:?} to accept a new {kind} CA beside {}.",
        ca.mesh, issuer.name
    ))
}

/// Returns a line for each group of proxies and zones that has not acknowledged the last step.
fn describe_wait(rotation: &RotationProgress, wait: &Wait) -> String {
    let groups = [
        ("behind", &rotation.behind, wait.force),
        (
            "offline",
            &rotation.offline,
            wait.force || wait.skip_offline,
        ),
    ];

    let mut lines = String::new();
    for (state, group, is_all_skipped) in groups {
        let (skipped, awaited): (Vec<&str>, Vec<&str>) = (group.names.iter())
            .map(String::as_str)
            .partition(|name| is_all_skipped || is_skipped(&wait.skip, name));
        for (action, names) in [("wait", awaited), ("not wait", skipped)] {
            if !names.is_empty() {
                let count = group.count;
                let names = names.join(", ");
                lines += &format!("Of {count} {state}, would {action} for {names}.\n");
            }
        }
    }
    lines
}
