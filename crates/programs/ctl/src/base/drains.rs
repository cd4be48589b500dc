//! Says which proxies close connections because of a change. `diff` and the writes share it.
//! A write learns from the same answer which callers in plain text it locks out.

use crate::base::{
    client::Client,
    output::{and_more, first_names, warn},
    preview::{PREVIEW_PATH, plain_text_line},
};
use ikada_api_types::{
    batch::{BatchRequest, BatchResult, RollbackRequest},
    explain::{AffectedProxy, Drain, Impact, PlainTextEffect, Preview, PreviewRequest},
};
use ikada_model::Kind;
use reqwest::StatusCode;
use std::{collections::BTreeMap, time::Duration};

/// A write waits at most this long for its warning.
const TIMEOUT: Duration = Duration::from_secs(3);
/// A warning names this many proxies or callers.
const NAMED: usize = 10;

/// One line for each reason, with up to `limit` proxies.
pub fn lines(impact: &Impact, limit: usize) -> Vec<String> {
    let has_zones = impact.proxies.windows(2).any(|it| it[0].zone != it[1].zone);
    let mut by_reason: BTreeMap<&str, Vec<(&AffectedProxy, &Drain)>> = BTreeMap::new();
    for proxy in impact.changed_proxies().at_least() {
        for drain in &proxy.drains {
            let drained = by_reason.entry(&drain.reason).or_default();
            drained.push((proxy, drain));
        }
    }

    let line = |(reason, drained): (&str, Vec<(&AffectedProxy, &Drain)>)| {
        let names = drained
            .iter()
            .map(|(proxy, drain)| name(proxy, drain, has_zones));
        format!("{}: {reason}", first_names(names, limit))
    };
    by_reason.into_iter().map(line).collect()
}

fn name(proxy: &AffectedProxy, drain: &Drain, has_zones: bool) -> String {
    let mut name = proxy.id.name.clone();
    if has_zones {
        name = format!("{}/{name}", proxy.zone);
    }
    // Otherwise the listener has the address of the equal proxy.
    if proxy.same_as.is_none() {
        name += &format!(" ({}{})", drain.listener, and_more(drain.others));
    }
    name
}

/// Whether the edit or the deletion of such a resource can close connections as a side effect.
pub fn needs_forecast(kind: Kind) -> bool {
    kind.descriptor().policy.is_some() || matches!(kind, Kind::Mesh | Kind::MeshIdentity)
}

/// The impact of a write that has no forecast of its own. It is `None` if the control plane has not
/// said.
pub struct Forecast(Option<Impact>);

impl Forecast {
    pub async fn ask(client: &Client, batch: BatchRequest) -> Forecast {
        let request = PreviewRequest {
            batch: Some(batch),
            ..PreviewRequest::default()
        };
        Forecast::of(client, request).await
    }

    pub async fn ask_about_rollback(client: &Client, rollback: RollbackRequest) -> Forecast {
        let request = PreviewRequest {
            rollback: Some(rollback),
            ..PreviewRequest::default()
        };
        Forecast::of(client, request).await
    }

    async fn of(client: &Client, mut request: PreviewRequest) -> Forecast {
        request.drains_only = true;
        let ask = async {
            let answer = client.post(PREVIEW_PATH, &request).await.ok()?;
            // Kuma does not know the question.
            if [StatusCode::NOT_FOUND, StatusCode::METHOD_NOT_ALLOWED].contains(&answer.status) {
                return Some(Impact::default());
            }
            Some(serde_json::from_str::<Preview>(&answer.body).ok()?.impact)
        };
        Forecast(tokio::time::timeout(TIMEOUT, ask).await.ok().flatten())
    }

    /// Call this before the write.
    pub fn warn(&self) {
        self.0.iter().for_each(warn_of_impact);
    }
}

/// Names the proxies that a change drains, and the callers in plain text that it locks out.
fn warn_of_impact(impact: &Impact) {
    for line in lines(impact, NAMED) {
        warn(&format!(
            "this change drains and then closes connections of {line}"
        ));
    }

    let callers = impact.plain_text.iter();
    let mut callers = callers.filter(|it| it.effect == PlainTextEffect::LockedOut);
    for caller in callers.by_ref().take(NAMED) {
        warn(&format!(
            "this change locks out a caller in plain text: {}",
            plain_text_line(caller)
        ));
    }
    if callers.next().is_some() {
        warn("it locks out further callers, which `ikadactl adopt status` lists");
    }
}

/// Prints the forecast of a batch that has asked for one.
pub fn warn_of_forecast(result: &BatchResult) {
    let forecast = result.forecast.as_deref();
    if let Some(impact) = forecast {
        warn_of_impact(impact);
    }

    let is_complete = forecast.is_some_and(|impact| impact.changed_proxies().is_complete());
    if result.has_changes() && !is_complete {
        warn(
            "for some proxies it is unknown whether this change closes connections; run `ikadactl \
             diff` before such a change to find out",
        );
    }
}
