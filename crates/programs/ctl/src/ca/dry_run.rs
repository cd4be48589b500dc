//! Says what a step of a CA rotation would do, from the status of the mesh's CAs.

use super::{
    MeshCa,
    args::{Command, NewCa, Wait},
    start_request, warn_of_deleted,
};
use anyhow::{Context, Result, bail, ensure};
use ikada_api_types::ca::{CaStatus, RotationProgress};

/// Returns the effect of the command if it has `--dry-run`.
pub async fn describe(ca: &MeshCa, command: &Command) -> Result<Option<String>> {
    let effect = match command {
        Command::Start { new, consent } if consent.dry_run => describe_start(ca, new).await?,
        Command::Rotate { new, consent, .. } if consent.dry_run => format!(
            "{}\nWould then issue certificates from the new CA, and delete the old one.",
            describe_start(ca, new).await?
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
            format!("{}Would delete {old}.", describe_wait(&rotation, wait))
        }
        Command::Abort { consent, .. } if consent.dry_run => {
            let RotationProgress { old, new, .. } = read_rotation(ca).await?;
            format!("Would issue certificates from {old}, and delete {new}.")
        }
        _ => return Ok(None),
    };
    Ok(Some(effect))
}

async fn read_status(ca: &MeshCa) -> Result<CaStatus> {
    ca.client.get(&ca.path).await?.ok()?.decode()
}

async fn read_rotation(ca: &MeshCa) -> Result<RotationProgress> {
    let status = read_status(ca).await?;
    status.rotation.context("no rotation is under way")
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
    for (state, group, is_skipped) in groups {
        if group.count > 0 {
            let action = if is_skipped { "not wait" } else { "wait" };
            let names = group.names.join(", ");
            lines += &format!("Would {action} for {} {state}: {names}.\n", group.count);
        }
    }
    lines
}
