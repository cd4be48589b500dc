//! Asks a proxy for what its statistics do not have: its clock, and the report of `ikada-dp`.

use super::local::AdminSender;
use http::{HeaderMap, Request, header::DATE};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::TokioIo;
use ikada_envoy::{REPORT_FEATURE, REPORT_PATH};
use ikada_model::{Kind, Resource};
use ikada_traffic::report::{MAX_BYTES, ReportRequest, SidecarReport};
use ikada_world::World;
use std::time::{Duration, SystemTime};
use tokio::{net::TcpStream, time::timeout};
use tokio_util::task::AbortOnDropHandle;

/// An `ikada-dp` that hangs must not cost the statistics of its Envoy.
const TIMEOUT: Duration = Duration::from_millis(800);
/// The header has whole seconds, and Envoy renews it twice a second.
const DATE_PRECISION: Duration = Duration::from_secs(2);

/// By how many seconds the date of a response lies outside the time of its request.
pub(super) fn clock_offset(headers: &HeaderMap, asked: SystemTime) -> Option<i64> {
    let date = httpdate::parse_http_date(headers.get(DATE)?.to_str().ok()?).ok()?;
    let seconds = |later: SystemTime, earlier| {
        i64::try_from(later.duration_since(earlier).unwrap_or_default().as_secs()).ok()
    };

    Some(seconds(date, SystemTime::now())? - seconds(asked, date + DATE_PRECISION)?)
}

/// An Envoy with a wrong clock rejects the node's certificate. It still dates its answer to a
/// request without TLS.
pub(super) async fn clock_without_tls(host: &str, port: u16) -> Option<i64> {
    let ask = async {
        let asked = SystemTime::now();
        let stream = TcpStream::connect((host, port)).await.ok()?;
        let (mut sender, connection): (AdminSender, _) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream))
                .await
                .ok()?;
        let _connection = AbortOnDropHandle::new(tokio::spawn(connection));

        let request = Request::get("/ready")
            .header("host", "envoy")
            .body(Full::default())
            .ok()?;
        let (head, _) = sender.send_request(request).await.ok()?.into_parts();
        head.headers
            .get("server")
            .filter(|server| *server == "envoy")?;
        clock_offset(&head.headers, asked)
    };

    timeout(TIMEOUT, ask).await.ok()?
}

/// The search of the text spares parsing the insight at each reading.
pub(super) fn has_sidecar_report(world: &World, proxy: &Resource) -> bool {
    let insight = world.find(Kind::DataplaneInsight, proxy.mesh(), proxy.name());
    insight.is_some_and(|insight| insight.spec.text().contains(REPORT_FEATURE))
}

/// The connection has served the request for the report, and no more. An Envoy that is out of
/// service closes it after each answer, and an `ikada-dp` that hangs blocks it.
#[derive(Debug, thiserror::Error)]
#[error("the connection ended after the request for the sidecar's report")]
pub(super) struct OnlyReport(pub(super) Option<SidecarReport>);

pub(super) async fn of_sidecar(
    sender: &mut AdminSender,
    asked: &ReportRequest,
) -> Option<SidecarReport> {
    let ask = async {
        let body = Full::from(serde_json::to_vec(asked).ok()?);
        let request = Request::post(REPORT_PATH)
            .header("host", "envoy")
            .body(body)
            .ok()?;
        sender.ready().await.ok()?;

        let response = sender
            .send_request(request)
            .await
            .ok()
            .filter(|it| it.status() == 200)?;
        let body = Limited::new(response.into_body(), MAX_BYTES)
            .collect()
            .await
            .ok()?;
        serde_json::from_slice(&body.to_bytes()).ok()
    };

    timeout(TIMEOUT, ask).await.ok()?
}
