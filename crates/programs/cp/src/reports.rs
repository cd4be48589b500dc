//! The paths of the data plane server at which `ikada-dp` uploads a report for its insight.

use crate::{
    check_in::proxy_id,
    listen::{Peer, Reply, reply, text_reply},
};
use http::{Method, Request, StatusCode, header};
use hyper::body::Incoming;
use ikada_enroll::check_in::{PlainTextUpload, TunnelUpload};
use ikada_proxies::Proxies;
use ikada_request_budget::read_body;
use serde::de::DeserializeOwned;
use std::{net::SocketAddr, sync::Arc, time::Duration};
use tonic::{Code, Status};

const BODY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
pub enum ReportKind {
    /// A sidecar's callers in plain text.
    PlainText,
    /// An ingress's tunnels.
    Tunnels,
}

impl ReportKind {
    fn max_bytes(self) -> usize {
        match self {
            // The most callers and ports take about half of it.
            ReportKind::PlainText => 256 << 10,
            // A link takes about 200 bytes, and at most 300 more for its detail.
            ReportKind::Tunnels => 1 << 20,
        }
    }
}

pub async fn answer(proxies: &Arc<Proxies>, kind: ReportKind, request: Request<Incoming>) -> Reply {
    let (parts, body) = request.into_parts();
    if parts.method != Method::POST {
        return text_reply(StatusCode::METHOD_NOT_ALLOWED, "use POST\n");
    }

    let token = parts.headers.get(header::AUTHORIZATION);
    let token = token.and_then(|token| token.to_str().ok());
    let peer = parts.extensions.get::<Peer>().map(|peer| peer.address);
    if let Err(status) = proxies.check_credential(token).await {
        proxies.report_refusal(None, token, peer, &status);
        return rejection(&status, StatusCode::UNAUTHORIZED);
    }

    let load = proxies.load();
    let limit = kind.max_bytes();
    let received = match read_body(&load, &parts.headers, body, limit, BODY_TIMEOUT).await {
        Ok(received) => received,
        Err(e) => return text_reply(e.status(), format!("{e}\n")),
    };

    match record(proxies, kind, &received.bytes, token, peer).await {
        Ok(()) => reply(StatusCode::OK, "application/json", "{}"),
        Err(status) => rejection(&status, StatusCode::FORBIDDEN),
    }
}

async fn record(
    proxies: &Arc<Proxies>,
    kind: ReportKind,
    body: &[u8],
    token: Option<&str>,
    peer: Option<SocketAddr>,
) -> Result<(), Status> {
    match kind {
        ReportKind::PlainText => {
            let PlainTextUpload { proxy, now, report } = parse(body)?;
            let id = proxy_id(&proxy)?;
            proxies
                .record_plain_text(&id, token, peer, report, now)
                .await
        }
        ReportKind::Tunnels => {
            let TunnelUpload { proxy, now, report } = parse(body)?;
            let id = proxy_id(&proxy)?;
            proxies.record_tunnels(&id, token, peer, report, now).await
        }
    }
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Status> {
    serde_json::from_slice(body)
        .map_err(|e| Status::invalid_argument(format!("the body cannot be read: {e}")))
}

fn rejection(status: &Status, otherwise: StatusCode) -> Reply {
    let code = match status.code() {
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::InvalidArgument => StatusCode::BAD_REQUEST,
        _ => otherwise,
    };
    text_reply(code, format!("{}\n", status.message()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{
        now,
        tunnel::{LinkState, MAX_CLOSED_ZONES, MAX_DETAIL_BYTES, TunnelLink, TunnelReport},
    };

    #[test]
    fn a_report_fits_with_two_broken_links_for_each_closed_zone() {
        let zones = (0..MAX_CLOSED_ZONES).map(|n| format!("{n:063}"));
        let link = |zone| TunnelLink {
            zone,
            key: "b".repeat(64),
            state: LinkState::ProxyFailed,
            since: now(),
            detail: "\"".repeat(MAX_DETAIL_BYTES),
        };
        let report = TunnelReport {
            key: "a".repeat(64),
            ports: zones.clone().map(|zone| (zone, 23000)).collect(),
            links: zones.clone().chain(zones).map(link).collect(),
            problem: None,
        };

        let bytes = serde_json::to_vec(&report).unwrap().len();

        assert!(bytes < ReportKind::Tunnels.max_bytes(), "{bytes}");
    }
}
