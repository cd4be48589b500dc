//! The paths of the data plane server for enrolled proxies: the CA, the node's state, the list of
//! nodes, token renewal, new CAs of the servers, the stage of a join, whom a join or a leave would
//! lock out, and the notice of a stop.

use crate::{
    cluster::Agreement,
    join_stages::StageReports,
    listen::{Peer, Reply, reply, text_reply},
    lock_outs,
    tls::Identity,
};
use http::{Method, Request, StatusCode, header};
use hyper::body::Incoming;
use ikada_enroll::check_in;
use ikada_model::ProxyId;
use ikada_pki::{tls::ServerCas, token::unverified_claims};
use ikada_proxies::{EnrollmentError, Proxies};
use ikada_request_budget::read_body;
use ikada_world::Replicator;
use std::time::Duration;

/// The largest request has a Dataplane and its callers.
const MAX_BODY: usize = 128 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// Answers a sidecar that chooses a node with `GET`, or polls its own with `HEAD`.
pub fn probe(
    identity: &Identity,
    proxies: &Proxies,
    store: &dyn Replicator,
    agreement: &Agreement,
    request: &Request<Incoming>,
) -> Reply {
    let is_poll = request.method() == Method::HEAD;
    let mut response = if is_poll {
        text_reply(StatusCode::OK, "")
    } else {
        ca(identity)
    };

    // A short loss of the leader is a reason to prefer another node, but none to leave this one.
    let state = check_in::NodeState {
        is_fit: store.fitness().is_fit() && (is_poll || store.contact().is_recent()),
        revision: store.world().revision(),
    };
    if let Ok(mut value) = state.header().parse::<http::HeaderValue>() {
        // HPACK would keep dozens of past revisions for each connection.
        value.set_sensitive(true);
        response.headers_mut().insert(check_in::STATE_HEADER, value);
    }

    if request.headers().contains_key(check_in::RETURN_HEADER)
        && let Some(peer) = request.extensions().get::<Peer>()
        && let Some(pause) = proxies.postpone_arrival(peer.address)
    {
        response
            .headers_mut()
            .insert(check_in::RETURN_HEADER, pause.as_secs().into());
    }

    if !is_poll && agreement.all_know_join_stages() {
        let value = http::HeaderValue::from_static("true");
        response
            .headers_mut()
            .insert(check_in::STAGES_HEADER, value);
    }

    let cas = identity.current().and_then(|it| it.changed_cas_id.clone());
    let signing_keys = proxies.signing_keys_version();
    if (cas.is_some() || signing_keys > 0)
        && let Ok(value) = format!("{}/{signing_keys}", cas.unwrap_or_default()).parse()
    {
        response.headers_mut().insert(check_in::KEYS_HEADER, value);
    }
    response
}

/// The CAs of this node's certificate, once a rotation has changed them.
fn changed_cas(identity: &Identity) -> Option<ServerCas> {
    let certificate = identity.current()?;
    certificate.changed_cas_id.as_ref()?;
    certificate.cas.clone()
}

async fn note_keys(
    proxies: &Proxies,
    held: Option<&check_in::HeldKeys>,
    token: Option<&str>,
    peer: Option<std::net::SocketAddr>,
) -> bool {
    /// The id of some CAs is much shorter. It is written into the proxy's insight.
    const MAX_ID: usize = 64;

    let id = held.and_then(|held| proxy_id(&held.proxy).ok());
    let cas = held.and_then(|held| held.server_cas.clone());
    let cas = cas.filter(|id| id.len() <= MAX_ID);
    proxies.note_keys(id.as_ref(), token, cas, peer).await
}

fn ca(identity: &Identity) -> Reply {
    match identity.current() {
        Some(certificate) => reply(
            StatusCode::OK,
            "application/x-pem-file",
            certificate.pinned_pem.clone(),
        ),
        None => text_reply(
            StatusCode::SERVICE_UNAVAILABLE,
            "the server has no certificate\n",
        ),
    }
}

pub fn proxy_id(proxy: &check_in::ProxyName) -> Result<ProxyId, tonic::Status> {
    let kind = proxy
        .proxy_type
        .parse()
        .map_err(|_| tonic::Status::invalid_argument("there is no such type of proxy"))?;
    Ok(ProxyId {
        kind,
        mesh: proxy.mesh.as_str().into(),
        name: proxy.name.as_str().into(),
    })
}

fn rejection(status: &tonic::Status) -> Reply {
    let code = match status.code() {
        tonic::Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::FORBIDDEN,
    };
    text_reply(code, format!("{}\n", status.message()))
}

async fn announce_stop(
    proxies: &Proxies,
    proxy: &check_in::ProxyName,
    token: Option<&str>,
    peer: Option<std::net::SocketAddr>,
    leaves: bool,
) -> Result<Reply, tonic::Status> {
    proxies
        .announce_stop(&proxy_id(proxy)?, token, peer, leaves)
        .await?;
    Ok(reply(StatusCode::OK, "application/json", "{}"))
}

async fn report_addresses(
    proxies: &Proxies,
    report: &check_in::AddressReport,
    token: Option<&str>,
    peer: Option<std::net::SocketAddr>,
) -> Result<Reply, tonic::Status> {
    let id = proxy_id(&report.proxy)?;
    let unproven = proxies
        .report_addresses(&id, token, peer, &report.addresses)
        .await?;

    let response = check_in::Response {
        unproven_addresses: unproven.into_iter().collect(),
        ..Default::default()
    };
    let body = serde_json::json!(response).to_string();
    Ok(reply(StatusCode::OK, "application/json", body))
}

async fn tell_lock_outs(
    proxies: &Proxies,
    request: &check_in::Request,
    token: Option<&str>,
    peer: Option<std::net::SocketAddr>,
) -> Result<Reply, tonic::Status> {
    let peer = peer.map(|peer| peer.ip());

    let mut response = check_in::Response::default();
    if let Some(question) = &request.joining {
        response.joining = Some(lock_outs::answer_join(proxies, question, token, peer).await?);
    }
    if let Some(question) = &request.leaving {
        response.leaving = Some(lock_outs::answer_leave(proxies, question, token, peer).await?);
    }

    let body = serde_json::json!(response).to_string();
    Ok(reply(StatusCode::OK, "application/json", body))
}

async fn holder(
    proxies: &Proxies,
    agreement: &Agreement,
    proxy: &check_in::ProxyName,
    token: &str,
) -> Result<Option<String>, tonic::Status> {
    let id = proxy_id(proxy)?;
    // The subscriptions of a node's earlier process stay open for some minutes.
    proxies
        .holder(&id, token, |instance| {
            agreement.is_current_instance(instance)
        })
        .await
}

pub async fn answer(
    proxies: &Proxies,
    agreement: &Agreement,
    identity: &Identity,
    stages: &StageReports,
    request: Request<Incoming>,
) -> Reply {
    let (parts, body) = request.into_parts();
    if parts.method != Method::POST {
        return text_reply(StatusCode::METHOD_NOT_ALLOWED, "use POST\n");
    }
    let token = parts
        .headers
        .get(header::AUTHORIZATION)
        .and_then(|token| token.to_str().ok());
    let peer = parts.extensions.get::<Peer>().map(|peer| peer.address);
    if let Err(status) = proxies.check_credential(token).await {
        proxies.report_refusal(None, token, peer, &status);
        let code = if status.code() == tonic::Code::Unavailable {
            StatusCode::SERVICE_UNAVAILABLE
        } else {
            StatusCode::UNAUTHORIZED
        };
        return text_reply(code, format!("{}\n", status.message()));
    }
    let request = match read_body(
        &proxies.load(),
        &parts.headers,
        body,
        MAX_BODY,
        BODY_TIMEOUT,
    )
    .await
    {
        Ok(received) => serde_json::from_slice::<check_in::Request>(&received.bytes),
        Err(e) => return text_reply(e.status(), format!("{e}\n")),
    };

    if let Ok(request) = &request
        && let Some(proxy) = &request.stopping
    {
        let announced = announce_stop(proxies, proxy, token, peer, request.leaves).await;
        return announced.unwrap_or_else(|status| rejection(&status));
    }

    if let Ok(request) = &request
        && let Some(report) = &request.addresses
    {
        let recorded = report_addresses(proxies, report, token, peer).await;
        return recorded.unwrap_or_else(|status| rejection(&status));
    }

    if let Ok(request) = &request
        && (request.joining.is_some() || request.leaving.is_some())
    {
        let told = tell_lock_outs(proxies, request, token, peer).await;
        return told.unwrap_or_else(|status| rejection(&status));
    }

    let holder = match request
        .as_ref()
        .ok()
        .and_then(|request| request.holder_of.as_ref())
    {
        Some(proxy) => holder(proxies, agreement, proxy, token.unwrap_or_default()).await,
        None => Ok(None),
    };
    let holder = match holder {
        Ok(holder) => holder,
        Err(status) => return rejection(&status),
    };

    let stage = match request.as_ref().ok().and_then(|it| it.stage.as_ref()) {
        Some(report) => Some(stages.answer(report, token, peer).await),
        None => None,
    };

    let held = request.as_ref().ok().and_then(|it| it.keys.clone());
    let is_recorded = note_keys(proxies, held.as_ref(), token, peer).await;
    let has_old_key = held.is_some() && token.is_some_and(|token| proxies.has_old_key(token));

    let port = request.as_ref().ok().and_then(|it| it.protocol_of);
    let protocol = port.and_then(|port| proxies.protocol_for_token(token?, port));

    let renewed = match request {
        Ok(request) => {
            let token = token.unwrap_or_default();
            let limit = agreement.current().access_control.token_lifetimes.renew_for;
            request
                .renew_as
                .or_else(|| proxies.name_to_renew(token))
                .map(|name| proxies.renew(token, &name, limit, peer))
                .transpose()
        }
        Err(e) => {
            return text_reply(
                StatusCode::BAD_REQUEST,
                format!("the body cannot be read: {e}\n"),
            );
        }
    };
    let token = match renewed {
        Ok(token) => token,
        Err(e @ EnrollmentError::Rejected(_)) => {
            proxies.report_refusal(
                None,
                token,
                peer,
                &tonic::Status::unauthenticated(e.to_string()),
            );
            return text_reply(StatusCode::FORBIDDEN, format!("{e}\n"));
        }
        Err(e) => return text_reply(StatusCode::CONFLICT, format!("{e}\n")),
    };
    if let Some(claims) = token.as_deref().and_then(unverified_claims) {
        // A stolen token shows here as a second address for one name.
        let from = peer.map(|peer| peer.ip().to_canonical().to_string());
        tracing::info!(
            proxy = claims["Name"].as_str(),
            id = claims["jti"].as_str(),
            from,
            "renewed a proxy's token"
        );
    }
    let response = check_in::Response {
        nodes: agreement.client_urls(),
        server_cas: changed_cas(identity).filter(|_| held.is_some()),
        is_recorded: is_recorded && held.is_some(),
        has_old_key: has_old_key && token.is_none(),
        token,
        holder,
        stage,
        protocol,
        ..Default::default()
    };
    reply(
        StatusCode::OK,
        "application/json",
        serde_json::json!(response).to_string(),
    )
}
