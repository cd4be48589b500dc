//! Sends a write with the `previewId` of what its user has seen, so that it does nothing else.

use crate::base::{
    batch,
    client::{Answer, Client, encode},
    consent::ConsentFlags,
    output::warn,
};
use anyhow::{Context, Result, bail};
use ikada_api_types::{batch::BatchResult, common::ErrorBody};
use reqwest::StatusCode;
use serde::Serialize;

/// How many previews in a row may be outdated before the command gives up.
const ATTEMPTS: u32 = 5;

/// The path of a write that is held to this preview.
///
/// # Errors
/// The preview is from a control plane that would ignore the parameter.
pub fn held_path(path: &str, preview: &BatchResult) -> Result<String> {
    let id = preview.preview_id.as_deref().context(
        "nothing was changed: the control plane is an earlier version, which cannot hold a write \
         to its preview. To write whatever it finds, use --yes without --preview-id",
    )?;
    let separator = if path.contains('?') { '&' } else { '?' };
    Ok(format!("{path}{separator}previewId={}", encode(id)))
}

/// Shows what the write would do now.
///
/// # Errors
/// Always.
pub fn refuse_outdated<T>(preview: &BatchResult) -> Result<T> {
    batch::print_preview(preview)?;
    bail!(
        "nothing was changed: somebody has written since the preview, and the changes would now \
         be those above"
    )
}

fn new_preview(answer: &Answer) -> Option<BatchResult> {
    let error = (answer.status == StatusCode::CONFLICT).then(|| answer.decode::<ErrorBody>());
    error?.ok()?.preview
}

/// Posts a write once `agree` has accepted its preview. If that is outdated by then, a person at a
/// terminal is asked about the new one.
///
/// # Errors
/// `agree` fails, the preview is outdated, or the control plane cannot be reached. Every other
/// status is an answer.
pub async fn send(
    client: &Client,
    path: &str,
    body: &impl Serialize,
    mut preview: BatchResult,
    consent: ConsentFlags,
    agree: impl Fn(&BatchResult) -> Result<()>,
) -> Result<Answer> {
    for _ in 0..ATTEMPTS {
        let path = held_path(path, &preview)?;
        agree(&preview)?;
        let answer = client.post(&path, body).await?;
        let Some(new) = new_preview(&answer) else {
            return Ok(answer);
        };

        preview = new;
        if !consent.can_ask() {
            break;
        }
        warn("somebody has written since the preview, so nothing was changed yet");
    }
    refuse_outdated(&preview)
}
