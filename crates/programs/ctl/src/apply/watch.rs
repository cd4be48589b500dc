//! `apply --watch`. The control plane does the watching, and this prints its events.

use super::Apply;
use crate::base::{
    batch,
    client::{Client, take_lines},
    drains, exit,
    output::{self, warn},
    rollout::{RolloutWait, pending_list},
    table,
};
use anyhow::{Context, Result, bail, ensure};
use ikada_api_types::{
    batch::{BatchRequest, BatchResult, ResourceText},
    watched_write::{CallCounts, CallVerdict, WatchRequest, WatchState, WatchedCall, WatchedWrite},
};
use std::{process::ExitCode, time::Duration};

/// The control plane previews the write before it answers.
const PREVIEW_TIME: Duration = Duration::from_secs(60);
/// It sends an event after each round of readings, which is far more often than this.
const SILENCE: Duration = Duration::from_secs(180);
const MAX_EVENT: usize = 64 << 20;
/// The calls that the table lists.
const MAX_ROWS: usize = 20;

fn row(call: &WatchedCall) -> Vec<String> {
    let counts =
        |CallCounts {
             calls,
             errors,
             denials,
         }: CallCounts| format!("{} of {calls}", errors.saturating_add(denials));
    let verdict = match call.verdict {
        CallVerdict::Worse if call.vanished => "vanished",
        CallVerdict::Worse => "worse",
        CallVerdict::TooLittleTraffic => "too little traffic",
        CallVerdict::DeniedAsPredicted => "denied as predicted",
        CallVerdict::NotWorse => "not worse",
    };
    vec![
        call.mesh.clone(),
        call.client.clone(),
        call.service.clone(),
        counts(call.before),
        counts(call.after),
        verdict.to_owned(),
    ]
}

/// Prints what is new in an event.
fn progress(last: &WatchedWrite, now: &WatchedWrite) -> Result<()> {
    if let (None, Some(result)) = (&last.result, &now.result) {
        batch::print(result, false)?;
        if !now.state.is_final() {
            output::note(format_args!(
                "The control plane finishes the watch even if you interrupt this command.\n"
            ));
        }
    }
    if now.summary != last.summary && !now.state.is_final() {
        output::note_line(&now.summary);
    }
    Ok(())
}

fn conclude(end: &WatchedWrite) -> Result<ExitCode> {
    ensure!(
        end.state != WatchState::WriteFailed,
        "{}",
        output::shown(&end.summary)
    );
    if !end.calls.is_empty() {
        let rows: Vec<_> = end.calls.iter().take(MAX_ROWS).map(row).collect();
        output::write(
            table::render(
                &[
                    "MESH",
                    "CLIENT",
                    "SERVICE",
                    "FAILED BEFORE",
                    "FAILED AFTER",
                    "VERDICT",
                ],
                &rows,
            )
            .as_bytes(),
        )?;
    }
    if let Some(rollout) = end
        .rollout
        .as_ref()
        .filter(|rollout| !rollout.is_complete())
    {
        output::line(&output::shown(&format!(
            "The change has not reached every proxy:{}",
            pending_list(rollout)
        )))?;
    }
    end.notes.iter().for_each(|note| warn(note));
    output::line(&output::shown(&end.summary))?;
    Ok(match end.state {
        WatchState::Passed => ExitCode::SUCCESS,
        WatchState::Failed | WatchState::RolledBack => ExitCode::from(exit::NO),
        _ => ExitCode::from(exit::UNKNOWN),
    })
}

/// The watch sees only calls, and not the proxies that lack the write.
async fn confirm(client: &Client, result: Option<&BatchResult>, args: &Apply) -> Result<()> {
    let Some(result) = result else {
        return Ok(());
    };
    let wait = RolloutWait {
        client,
        result,
        since: None,
        timeout: args.write.timeout,
        requires_all: false,
    };
    wait.run().await
}

/// Writes a batch that has this dry run, and follows the watch to its end.
pub async fn run(
    client: &Client,
    batch: BatchRequest<ResourceText>,
    preview: &BatchResult,
    duration: Duration,
    args: &Apply,
) -> Result<ExitCode> {
    drains::warn_of_forecast(preview);
    let path = batch::agreed_path("/_batch/watch", &batch, preview, args.consent, &args.write)?;
    let timeout_seconds = Some(args.write.timeout.as_secs().max(1));
    let request = WatchRequest {
        batch,
        seconds: duration.as_secs(),
        timeout_seconds,
        rollback_on_error: args.rollback_on_error,
    };
    let mut response = client
        .slow_post(&path, &request, PREVIEW_TIME)
        .await
        .context("cannot start the watch")?;
    let mut buffer = Vec::new();
    let mut last = WatchedWrite::default();
    while let Ok(Ok(Some(chunk))) = tokio::time::timeout(SILENCE, response.chunk()).await {
        let lines = take_lines(&mut buffer, &chunk, MAX_EVENT)?;
        for data in lines.lines().filter_map(|line| line.strip_prefix("data:")) {
            let now: WatchedWrite =
                serde_json::from_str(data).context("the control plane's event cannot be read")?;
            progress(&last, &now)?;
            if now.state.is_final() {
                let code = conclude(&now)?;
                if args.write.wait && now.state == WatchState::Passed {
                    confirm(client, now.result.as_ref(), args).await?;
                }
                return Ok(code);
            }
            last = now;
        }
    }
    let stored = last
        .result
        .map_or("The change may have been written".to_owned(), |result| {
            format!("Revision {} is stored", result.revision)
        });
    bail!(
        "the connection to the control plane broke. {stored}, and the watch goes on unless its \
         node has stopped: `ikadactl history` shows a rollback"
    )
}
