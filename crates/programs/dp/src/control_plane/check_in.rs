//! Asks the control plane for its nodes, for a renewed token when one is due, and for what a
//! rotation of its keys has changed. Tells it the stage of a join, and when the proxy stops.

use super::{
    StreamForwarder, forwarder,
    token::{Lifetime, Token},
};
use anyhow::{bail, ensure};
use http::{Request, StatusCode};
use ikada_dp_common::{
    grpc::Body,
    logging::ThrottledWarning,
    net::{collect, within},
};
use ikada_enroll::check_in::{
    self, AwaitedProxies, HeldKeys, ProxyName, Response, StageOutcome, StageReport,
};
use ikada_model::dataplane::JoinStage;
use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, SystemTime},
};

const INTERVAL: Duration = Duration::from_secs(60);
const SHORTEST_INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(30);
/// The longest time by which its notice delays a stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a leave. If that notice is lost, a rotation of keys waits for the proxy.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);
pub const MAX_RESPONSE: usize = 256 << 10;
/// `leave` creates this file in the work directory before it stops the proxy.
pub const LEAVING_FILE: &str = "leaving";

/// Checks in once a minute, after each new connection and when there are new keys, until dropped.
pub async fn run(forwarder: Arc<StreamForwarder>, proxy: ProxyName) {
    let warning = ThrottledWarning::default();
    loop {
        let lifetime = || {
            forwarder
                .token()
                .and_then(|token| Lifetime::of_renewable(&token.current()))
        };
        let pause = lifetime().map_or(INTERVAL, |lifetime| {
            (lifetime.length() / 10).clamp(SHORTEST_INTERVAL, INTERVAL)
        });
        let _ = tokio::time::timeout(pause, forwarder.upstream.needs_check_in.notified()).await;
        let renew_as = lifetime()
            .is_some_and(|lifetime| lifetime.is_due(SystemTime::now()))
            .then(|| proxy.name.clone());
        let task = if renew_as.is_some() {
            "renew the token"
        } else {
            "update the list of nodes"
        };
        // The stage is repeated, because an operator's write of the Dataplane can change it.
        let content = check_in::Request {
            renew_as,
            stage: stage_report(&forwarder, &proxy, None),
            ..Default::default()
        };
        let has_content = content.renew_as.is_some() || content.stage.is_some();
        if (has_content || forwarder.upstream.nodes.follows())
            && let Err(e) = within(TIMEOUT, call(&forwarder, &content)).await
        {
            warning.log(format_args!("cannot {task}, trying again: {e:#}"));
        }
        save(&forwarder, &warning);
        if let Err(e) = within(TIMEOUT, follow_keys(&forwarder, &proxy, &warning)).await {
            warning.log(format_args!(
                "cannot follow the new keys, trying again: {e:#}"
            ));
        }
        tokio::time::sleep(SHORTEST_INTERVAL).await;
    }
}

/// Saves what the responses have brought, and what could not be saved earlier.
fn save(forwarder: &StreamForwarder, warning: &ThrottledWarning) {
    if let Some(Err(e)) = forwarder.token().map(Token::save) {
        warning.log(format_args!(
            "cannot save the renewed token, trying again: {e:#}"
        ));
    }
    if let Err(e) = forwarder.upstream.nodes.save() {
        warning.log(format_args!(
            "cannot save the list of nodes, trying again: {e:#}"
        ));
    }
}

pub(super) fn request(content: &check_in::Request) -> anyhow::Result<Request<Body>> {
    Ok(Request::post(check_in::PATH).body(forwarder::body(serde_json::to_vec(content)?))?)
}

/// Tells the proxy's node that the end of its xDS stream is final. Each node is told once. A proxy
/// that `leaves` does not return, so no rotation waits for it.
pub async fn announce_stop(forwarder: &StreamForwarder, proxy: ProxyName, leaves: bool) {
    let Some(connection) = forwarder.upstream.current() else {
        return;
    };
    if connection.knows_of_stop.swap(true, Ordering::Relaxed) {
        return;
    }

    let send = async {
        let request = request(&check_in::Request {
            stopping: Some(proxy),
            leaves,
            ..Default::default()
        })?;
        Ok(connection.send(request, forwarder.token()).await?.status())
    };
    let timeout = if leaves { LEAVE_TIMEOUT } else { STOP_TIMEOUT };
    match within(timeout, send).await {
        Ok(status) => tracing::debug!(%status, "told the control plane that the proxy stops"),
        Err(e) => tracing::info!("cannot tell the control plane that the proxy stops: {e:#}"),
    }
}

fn stage_report(
    forwarder: &StreamForwarder,
    proxy: &ProxyName,
    awaits: Option<AwaitedProxies>,
) -> Option<StageReport> {
    forwarder.stage().map(|state| StageReport {
        proxy: proxy.clone(),
        state,
        awaits,
    })
}

/// Has the node store the current stage. Returns whether the awaited proxies have acknowledged it.
pub async fn report_stage(
    forwarder: &StreamForwarder,
    proxy: &ProxyName,
    awaited: AwaitedProxies,
) -> anyhow::Result<bool> {
    let content = check_in::Request {
        stage: stage_report(forwarder, proxy, Some(awaited)),
        ..Default::default()
    };
    match within(TIMEOUT, call(forwarder, &content)).await?.stage {
        Some(StageOutcome::Acknowledged) => Ok(true),
        Some(StageOutcome::Unacknowledged) => Ok(false),
        Some(StageOutcome::Failed(reason)) => bail!(reason),
        None => bail!("the node is too old to know the stages of a join"),
    }
}

/// Makes the clients of a sidecar with the scope `all` call its address in plain text. Its inbounds
/// accept that first.
pub async fn unlist(forwarder: &StreamForwarder, proxy: &ProxyName) {
    for (stage, awaited) in [
        (JoinStage::Listed, AwaitedProxies::Own),
        (JoinStage::Unlisted, AwaitedProxies::Peers),
    ] {
        forwarder.set_stage(stage);
        if let Err(e) = report_stage(forwarder, proxy, awaited).await {
            tracing::warn!("cannot report the leave, so calls by address may fail: {e:#}");
        }
    }
}

/// Answers the node's notice of new keys, if there is one. The node repeats it at each poll.
async fn follow_keys(
    forwarder: &StreamForwarder,
    proxy: &ProxyName,
    warning: &ThrottledWarning,
) -> anyhow::Result<()> {
    let upstream = &forwarder.upstream;
    let Some(connection) = upstream.current() else {
        return Ok(());
    };
    let Some(notice) = connection.unanswered_keys() else {
        return Ok(());
    };

    let held = HeldKeys {
        proxy: proxy.clone(),
        server_cas: upstream.nodes.cas.saved_id(),
    };
    let content = check_in::Request {
        keys: Some(held),
        ..Default::default()
    };
    let response = call(forwarder, &content).await?;
    save(forwarder, warning);
    let has_new_token =
        response.token.is_some() && !forwarder.token().is_some_and(Token::is_unsaved);
    if response.has_old_key {
        // Only a login or the user can provide another token, which a later check-in then shows.
        forwarder
            .token()
            .inspect(|token| token.login_request.notify_one());
    }
    let has_new_cas = match &response.server_cas {
        Some(told) => upstream.nodes.cas.update(told)?,
        None => false,
    };

    if has_new_cas || has_new_token {
        // The next check-in shows the node that the proxy has them.
        upstream.needs_check_in.notify_one();
    } else if response.is_recorded && response.token.is_none() && !response.has_old_key {
        connection.keys.lock().answered = Some(notice);
    }
    Ok(())
}

/// Checks in, and takes the list of nodes and the token of the response.
async fn call(
    forwarder: &StreamForwarder,
    content: &check_in::Request,
) -> anyhow::Result<Response> {
    let wants_token = content.renew_as.is_some();
    let (head, body) = forwarder.open(request(content)?).await?.into_parts();
    let body = collect(body, MAX_RESPONSE).await?.to_bytes();
    if head.status == StatusCode::NOT_FOUND && !wants_token {
        // Kuma reports no nodes.
        return Ok(Response::default());
    }
    if head.status == StatusCode::UNAUTHORIZED {
        // A rotation may have gone on without this proxy, so a renewal is better than no token.
        forwarder.token().inspect(|token| token.use_renewal());
    }
    ensure!(
        head.status.is_success(),
        "the control plane returned {}: {}",
        head.status,
        String::from_utf8_lossy(&body).trim()
    );

    let response: Response = serde_json::from_slice(&body)?;
    forwarder.upstream.nodes.update(response.nodes.clone());
    if let Some((token, renewed)) = forwarder.token().zip(response.token.clone()) {
        token.renew(renewed);
    }
    Ok(response)
}
