//! `ca --cluster`: the keys of the cluster itself. The control plane knows which step is due, so a
//! rotation can be resumed at any point.

use super::{
    PAUSE,
    args::{Command, NewCa, Wait},
    group_lines, warn_of_deleted,
};
use crate::base::{
    args::Format,
    client::Client,
    consent::{ConsentFlags, report_dry_run},
    output::{self, shown},
    typed,
};
use anyhow::{Context, Result, bail, ensure};
use ikada_api_types::{
    ca::{ClusterKeyStatus, KeyRotationProgress, KeySet, RotationRequest, RotationStep},
    common::ErrorBody,
};
use reqwest::StatusCode;
use std::time::Instant;

const PATH: &str = "/cluster/keys";
const USERS_REPLACED: &str = "Replaced the key of user tokens, the admin token and the Envoy admin \
                              CA. All earlier user tokens are invalid.";

/// What a step is due for. It is `None` while no rotation is under way.
type Stage = Option<(KeySet, RotationStep)>;

fn stage_of(status: &ClusterKeyStatus) -> Stage {
    let rotation = status.rotation.as_ref()?;
    Some((rotation.keys, rotation.next_step))
}

fn due_step(stage: Stage) -> RotationStep {
    stage.map_or(RotationStep::Start, |(_, step)| step)
}

/// What has happened when a rotation has left this stage.
fn effect(stage: Stage, at_once: bool) -> String {
    let Some((keys, step)) = stage else {
        return USERS_REPLACED.to_owned();
    };
    let is_ca = matches!(keys, KeySet::PeerCa | KeySet::ServerCa);
    match step {
        RotationStep::Start if is_ca => format!("Replacing {keys}: a new one is trusted too."),
        RotationStep::Start if at_once => format!("Replacing {keys}: the old ones are deleted."),
        RotationStep::Start => format!("Replacing {keys}: new ones sign, and both are accepted."),
        RotationStep::Switch => format!("Replacing {keys}: the new one issues the certificates."),
        _ => format!("Replaced {keys}."),
    }
}

fn list(title: &str, items: &[String]) -> Option<String> {
    let lines = items.iter().map(|item| format!("\n* {}", shown(item)));
    (!items.is_empty()).then(|| format!("{title}{}", lines.collect::<String>()))
}

fn obstacles(status: &ClusterKeyStatus) -> Option<String> {
    let title = "These cannot follow by themselves. Upgrade them, or see \
                 docs/security/compromise.md:";
    list(title, &status.obstacles)
}

fn absent(status: &ClusterKeyStatus) -> Option<String> {
    list(
        "These are not registered, but may hold a credential:",
        &status.absent,
    )
}

fn remaining(status: &ClusterKeyStatus) -> Option<String> {
    list("This command does not replace:", &status.remaining)
}

fn progress(rotation: &KeyRotationProgress) -> Vec<String> {
    let mut lines = vec![format!(
        "Replacing {}. Next: ikadactl ca {} --cluster",
        rotation.keys,
        rotation.next_step.command()
    )];
    lines.extend(group_lines(&rotation.behind, &rotation.offline));
    lines
}

fn described(status: &ClusterKeyStatus) -> String {
    let mut lines = match &status.rotation {
        Some(rotation) => progress(rotation),
        None => vec!["No rotation is under way.".to_owned()],
    };
    lines.extend(obstacles(status));
    lines.extend(absent(status));
    lines.join("\n") + "\n"
}

/// The keys of the cluster of a control plane.
pub struct ClusterKeys(pub Client);

impl ClusterKeys {
    pub async fn run(&self, command: &Command) -> Result<()> {
        let answer = self.0.get(PATH).await?;
        ensure!(
            answer.status != StatusCode::NOT_FOUND,
            "this control plane cannot replace its keys: it is Kuma, or an earlier version of Ikada"
        );
        let answer = answer.ok()?;
        let status: ClusterKeyStatus = answer.decode()?;

        let usual = Wait::default();
        let (step, wait, consent) = match command {
            Command::Status(form) => {
                let format: Format = form.output;
                return typed::print(format, &answer.json()?, described);
            }
            Command::Rotate { new, wait, consent } => {
                check_is_empty(new)?;
                (None, wait, *consent)
            }
            Command::Start { new, consent } => {
                check_is_empty(new)?;
                (Some(RotationStep::Start), &usual, *consent)
            }
            Command::Switch { wait, consent } => (Some(RotationStep::Switch), wait, *consent),
            Command::Finish { wait, consent } => (Some(RotationStep::Finish), wait, *consent),
            Command::Abort { wait, consent } => (Some(RotationStep::Abort), wait, *consent),
        };

        if step == Some(RotationStep::Abort) {
            return self.abort(&status, consent).await;
        }
        self.advance(status, step, wait, consent).await
    }

    async fn abort(&self, status: &ClusterKeyStatus, consent: ConsentFlags) -> Result<()> {
        let (keys, _) = stage_of(status).context("no rotation is under way")?;
        if consent.dry_run {
            return report_dry_run(&format!("Would stop, and keep {keys} and all later keys."));
        }

        let request = RotationRequest {
            position: status.position.clone(),
            ..RotationRequest::of(RotationStep::Abort, None)
        };
        self.0.post(PATH, &request).await?.ok()?;
        output::line(&format!(
            "The rotation has ended without replacing {keys} and all later keys."
        ))
    }

    /// Takes the step `only`, or else all that are left.
    async fn advance(
        &self,
        mut status: ClusterKeyStatus,
        only: Option<RotationStep>,
        wait: &Wait,
        consent: ConsentFlags,
    ) -> Result<()> {
        let first = stage_of(&status);
        if let Some(step) = only.filter(|step| *step != due_step(first)) {
            let state = described(&status);
            bail!("{} is not due. {}", step.command(), state.trim_end());
        }

        warn_of_deleted(&status.deleted);
        if consent.dry_run {
            let what = match (first, only) {
                (_, Some(step)) => format!("Would take the step {}.", step.command()),
                (Some(_), None) => "Would take the remaining steps.".to_owned(),
                (None, None) => {
                    "Would end all user tokens, and replace the peer CA, the server CA \
                                 and the keys of zone and dataplane tokens."
                        .to_owned()
                }
            };
            let text = format!("{}{what}", described(&status));
            let deletes = list("By its end, the rotation would delete:", &status.deletes);
            let parts = [Some(text), deletes, remaining(&status)];
            let parts: Vec<_> = parts.into_iter().flatten().collect();
            return report_dry_run(&parts.join("\n"));
        }
        if first.is_some() && only.is_none() {
            output::line("A rotation is under way. This command continues it.")?;
        }
        for text in [obstacles(&status), absent(&status)].into_iter().flatten() {
            output::line(&text)?;
        }
        if first.is_none() {
            self.ask_to_begin(wait, consent)?;
        } else if wait.force && only.is_none() {
            consent.ask("Proxies and zones with tokens may have to join again. Continue?")?;
        }

        loop {
            let stage = stage_of(&status);
            status = self.leave(&status, wait).await?;
            output::line(&effect(stage, wait.force))?;
            if let Some(text) = list("That step has not waited for these:", &status.left_behind) {
                output::line(&text)?;
            }
            if status.rotation.is_none() {
                // A node of 0.6.0 gives no position, and writes no backup.
                let advice = match status.position {
                    Some(_) => {
                        "Scheduled backups follow in about 10 s, unless `ikadactl check` reports a \
                         failure. Copy one then"
                    }
                    None => "Take a new backup",
                };
                output::line(&format!(
                    "The rotation has ended. {advice}: earlier ones have the old keys."
                ))?;
                return remaining(&status).map_or(Ok(()), |text| output::line(&text));
            }
            if only.is_some() {
                return Ok(());
            }
        }
    }

    fn ask_to_begin(&self, wait: &Wait, consent: ConsentFlags) -> Result<()> {
        ensure!(
            !self.0.has_user_token(),
            "nothing was changed: the first step would end your own token. Run this as root on a \
             node"
        );
        consent.ask(if wait.force {
            "This ends all tokens at once, so proxies and zones have to join again. Is the peer \
             port closed to all but the nodes?"
        } else {
            "This ends all user tokens at once. Is the peer port closed to all but the nodes?"
        })
    }

    /// Asks for the step that is due until the rotation has left its stage. The answer of a step
    /// can be lost, because a new peer CA closes the connections between nodes. Its position makes
    /// the step harmless to repeat.
    async fn leave(&self, seen: &ClusterKeyStatus, wait: &Wait) -> Result<ClusterKeyStatus> {
        let stage = stage_of(seen);
        let request = RotationRequest {
            position: seen.position.clone(),
            ..wait.request(due_step(stage))
        };
        let mut began = Instant::now();
        let mut said = String::new();
        loop {
            let why = match self.0.post(PATH, &request).await {
                Ok(answer) if answer.status.is_success() => {
                    let status: ClusterKeyStatus = answer.decode()?;
                    if stage.is_none() || stage_of(&status) != stage {
                        return Ok(status);
                    }
                    output::line("Made the keys of some more meshes.")?;
                    began = Instant::now();
                    continue;
                }
                Ok(answer) if answer.status == StatusCode::CONFLICT => {
                    shown(&answer.decode::<ErrorBody>()?.detail)
                }
                Ok(answer) if answer.status.is_client_error() => {
                    return answer.ok().map(|_| ClusterKeyStatus::default());
                }
                failed => {
                    if request.skip.is_some() || !request.skip_names.is_empty() {
                        output::warn(
                            "if the step was taken, only the node's log says what the skipped need",
                        );
                    }
                    let error = failed.and_then(|answer| answer.ok()).err();
                    error.map(|e| format!("{e:#}")).unwrap_or_default()
                }
            };

            if began.elapsed() >= wait.timeout {
                bail!(
                    "{why}. The old keys are still accepted. Continue with `ikadactl ca rotate \
                     --cluster`. With --skip NAME or --skip-offline it goes on without proxies and \
                     zones, and says what they need then"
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

fn check_is_empty(new: &NewCa) -> Result<()> {
    ensure!(
        new.name.is_none() && new.cert_file.is_none() && new.backend.is_none(),
        "--cluster takes no name and no files, because the cluster generates its own keys"
    );
    Ok(())
}
