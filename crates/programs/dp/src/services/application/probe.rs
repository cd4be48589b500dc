//! The sidecar's own requests to an application whose calls do not succeed.

use super::{counters::GRPC_ERRORS, listener, port::PortProtocol};
use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{Empty, Full};
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use ikada_dp_common::net::HttpConnection;
use ikada_instance_health::{LISTENER_INTERVAL, ProbeOutcome};
use std::{net::SocketAddr, time::Duration};
use tokio::{
    net::TcpStream,
    task::JoinSet,
    time::{sleep, timeout},
};

const USER_AGENT: &str = "ikada-dp-watch";
const UNKNOWN_PATH: &str = "/ikada-dp-watch/unknown";
const GRPC_HEALTH_PATH: &str = "/grpc.health.v1.Health/Check";
const EMPTY_GRPC_MESSAGE: &[u8] = &[0; 5];

/// Waits for the accept queue to empty, and then sends two requests, of which either may be
/// answered. `/` may be a long poll, and an unknown path may be rejected.
///
/// A TCP application gets no connection, because databases block a client that does not log in.
pub async fn send(address: SocketAddr, protocol: PortProtocol, limit: Duration) -> ProbeOutcome {
    let accepts = async {
        while listener::accept_queue(address).is_some_and(|waiting| waiting > 0) {
            sleep(LISTENER_INTERVAL).await;
        }
    };
    if timeout(limit, accepts).await.is_err() {
        return ProbeOutcome::NotAccepted;
    }

    let path = match protocol {
        PortProtocol::Tcp => return ProbeOutcome::Answered,
        PortProtocol::Http | PortProtocol::Http2 => "/",
        PortProtocol::Grpc => GRPC_HEALTH_PATH,
    };
    let ask = |path: &'static str| async move {
        match timeout(limit, is_answered(address, protocol, path)).await {
            Ok(Ok(true)) => ProbeOutcome::Answered,
            Ok(_) => ProbeOutcome::Failed,
            Err(_) => ProbeOutcome::TimedOut,
        }
    };
    match tokio::join!(ask(path), ask(UNKNOWN_PATH)) {
        (_, ProbeOutcome::Answered) => ProbeOutcome::Answered,
        (outcome, _) => outcome,
    }
}

async fn is_answered(
    address: SocketAddr,
    protocol: PortProtocol,
    path: &str,
) -> anyhow::Result<bool> {
    let stream = listener::connect(address).await?;
    let request = Request::builder().header("user-agent", USER_AGENT);
    let url = format!("http://localhost{path}");

    let response = match protocol {
        PortProtocol::Tcp => anyhow::bail!("a TCP port takes no request"),
        PortProtocol::Http => {
            let request = request.uri(path).header("host", "localhost");
            let request = request.body(Empty::new())?;
            let mut connection = HttpConnection::open(Box::new(stream)).await?;
            connection.sender.send_request(request).await?
        }
        PortProtocol::Http2 => {
            let request = request.uri(url).body(Full::default())?;
            send_http2(stream, request).await?
        }
        PortProtocol::Grpc => {
            let request = request
                .method("POST")
                .uri(url)
                .header("content-type", "application/grpc")
                .header("te", "trailers")
                .body(Full::new(Bytes::from_static(EMPTY_GRPC_MESSAGE)))?;
            send_http2(stream, request).await?
        }
    };
    Ok(!is_server_error(&response))
}

fn is_server_error(response: &Response<Incoming>) -> bool {
    let status = response.status();
    match response.headers().get("grpc-status") {
        Some(code) => GRPC_ERRORS.contains(&code.to_str().unwrap_or_default()),
        // A working server without any GET handler answers 501.
        None => status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED,
    }
}

async fn send_http2(
    stream: TcpStream,
    request: Request<Full<Bytes>>,
) -> hyper::Result<Response<Incoming>> {
    let (mut sender, connection) =
        http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    let mut driver = JoinSet::new();
    driver.spawn(connection);
    sender.send_request(request).await
}

#[cfg(test)]
mod tests {
    use super::{ProbeOutcome::*, *};
    use hyper::service::service_fn;
    use hyper_util::server::conn::auto;
    use tokio::net::TcpListener;

    const LIMIT: Duration = Duration::from_secs(60);

    /// Starts a server with this HTTP and gRPC status. Without one, it closes each connection.
    async fn serve(answer: Option<(u16, Option<&'static str>)>) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let Some((status, grpc_status)) = answer else {
                    continue;
                };
                let service = service_fn(move |_: Request<Incoming>| {
                    let mut response = Response::builder().status(status);
                    if let Some(code) = grpc_status {
                        response = response.header("grpc-status", code);
                    }
                    std::future::ready(response.body(Empty::<Bytes>::new()))
                });
                tokio::spawn(async move {
                    let server = auto::Builder::new(TokioExecutor::new());
                    let stream = TokioIo::new(stream);
                    server.serve_connection(stream, service).await.ok();
                });
            }
        });
        address
    }

    #[tokio::test]
    async fn only_server_errors_and_closed_connections_fail_a_probe() {
        for (protocol, answer, outcome) in [
            (PortProtocol::Http, Some((404, None)), Answered),
            (PortProtocol::Http, Some((501, None)), Answered),
            (PortProtocol::Http, Some((500, None)), Failed),
            (PortProtocol::Http, None, Failed),
            (PortProtocol::Http2, Some((401, None)), Answered),
            (PortProtocol::Http2, Some((503, None)), Failed),
            (PortProtocol::Grpc, Some((200, Some("12"))), Answered),
            (PortProtocol::Grpc, Some((200, Some("14"))), Failed),
        ] {
            let result = send(serve(answer).await, protocol, LIMIT).await;
            assert_eq!(result, outcome, "{protocol:?} {answer:?}");
        }
    }

    #[tokio::test]
    async fn an_application_that_accepts_nothing_gets_no_further_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let limit = Duration::from_millis(300);

        assert_eq!(send(address, PortProtocol::Tcp, limit).await, Answered);
        assert_eq!(listener::accept_queue(address), Some(0));

        assert_eq!(send(address, PortProtocol::Http, limit).await, TimedOut);
        for protocol in [PortProtocol::Http, PortProtocol::Tcp] {
            assert_eq!(send(address, protocol, limit).await, NotAccepted);
        }
        assert_eq!(listener::accept_queue(address), Some(2));
    }
}
