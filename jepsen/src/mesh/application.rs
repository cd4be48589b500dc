//! The applications. They echo the lines of a TCP connection, or the body of an HTTP request. A
//! line or a path that is a number is the id of a call, which they record first.

use super::layout::{ServiceInstance, ServiceProtocol};
use crate::{
    facts::{CallArrival, MeshEvent},
    workload::Shared,
};
use anyhow::Result;
use http::{Request, Response};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use std::{convert::Infallible, future::ready, sync::Arc};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};

pub async fn serve(shared: Arc<Shared>, service: ServiceInstance, listener: TcpListener) {
    while let Ok((stream, _)) = listener.accept().await {
        match service.protocol {
            ServiceProtocol::Http => tokio::spawn(echo_bodies(shared.clone(), service, stream)),
            ServiceProtocol::Tcp => tokio::spawn(echo_lines(shared.clone(), service, stream)),
        };
    }
}

fn record(shared: &Shared, service: ServiceInstance, id: &str) {
    if let Ok(id) = id.parse() {
        let instance = service.name.to_owned();
        shared
            .recorder
            .note(MeshEvent::Arrival(CallArrival { id, instance }));
    }
}

async fn echo_lines(
    shared: Arc<Shared>,
    service: ServiceInstance,
    mut stream: TcpStream,
) -> Result<()> {
    let (reader, mut writer) = stream.split();
    let mut lines = BufReader::new(reader).lines();
    while let Some(line) = lines.next_line().await? {
        record(&shared, service, &line);
        writer.write_all(format!("{line}\n").as_bytes()).await?;
    }
    Ok(())
}

async fn echo_bodies(
    shared: Arc<Shared>,
    service: ServiceInstance,
    stream: TcpStream,
) -> Result<()> {
    let echo = service_fn(|request: Request<Incoming>| {
        record(
            &shared,
            service,
            request.uri().path().trim_start_matches('/'),
        );
        ready(Ok::<_, Infallible>(Response::new(request.into_body())))
    });
    Ok(http1::Builder::new()
        .serve_connection(TokioIo::new(stream), echo)
        .await?)
}
