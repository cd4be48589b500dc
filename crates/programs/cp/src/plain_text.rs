//! The path of the data plane server at which a sidecar reports its callers in plain text.

use crate::{
    check_in::proxy_id,
    listen::{Peer, Reply, reply, text_reply},
};
use http::{Method, Request, StatusCode, header};
use hyper::body::Incoming;
use ikada_enroll::check_in::PlainTextUpload;
use ikada_proxies::Proxies;
use ikada_request_budget::read_body;
use std::time::Duration;
use tonic::{Code, Status};

/// The most callers and ports of a report take about half of it.
const MAX_BODY: usize = 256 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn answer(proxies: &Proxies, request: Request<Incoming>) -> Reply {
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
    let upload = match read_body(&load, &parts.headers, body, MAX_BODY, BODY_TIMEOUT).await {
        Ok(received) => serde_json::from_slice::<PlainTextUpload>(&received.bytes),
        Err(e) => return text_reply(e.status(), format!("{e}\n")),
    };

    let recorded = async {
        let unreadable = |e| Status::invalid_argument(format!("the body cannot be read: {e}"));
        let PlainTextUpload { proxy, now, report } = upload.map_err(unreadable)?;
        let id = proxy_id(&proxy)?;
        proxies
            .record_plain_text(&id, token, peer, report, now)
            .await
    };
    match recorded.await {
        Ok(()) => reply(StatusCode::OK, "application/json", "{}"),
        Err(status) => rejection(&status, StatusCode::FORBIDDEN),
    }
}

fn rejection(status: &Status, otherwise: StatusCode) -> Reply {
    let code = match status.code() {
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::InvalidArgument => StatusCode::BAD_REQUEST,
        _ => otherwise,
    };
    text_reply(code, format!("{}\n", status.message()))
}
