//! An application of the chain, on a real socket. Both sides run the same code.

use super::{
    client::ChainClient,
    side::{CallWord, LARGE_ANSWER_BYTES, RunningSide},
};
use crate::{
    facts::ServiceProtocol,
    harm::scenario::{LongCallKind, ProbeReply},
    mesh::{ApplicationState, grpc, layout::PORT},
};
use anyhow::{Context, Result, bail};
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::{
    body::{Frame, Incoming},
    server::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::{
    future::pending,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    sync::watch,
    time::{Instant, sleep},
};

const SMALL_ANSWER_BYTES: usize = 2;

type AnswerBody = UnsyncBoxBody<Bytes, !>;

enum ChainAnswer {
    Success { bytes: usize },
    Status(StatusCode),
}

const SMALL_ANSWER: ChainAnswer = ChainAnswer::Success {
    bytes: SMALL_ANSWER_BYTES,
};

pub struct ChainApplication {
    instance: usize,
    protocol: ServiceProtocol,
    pub client: ChainClient,
    pub state: watch::Sender<ApplicationState>,
    /// It is `None` before the first step.
    pub side: watch::Sender<Option<Arc<RunningSide>>>,
}

impl ChainApplication {
    pub fn new(instance: usize, protocol: ServiceProtocol, client: ChainClient) -> Arc<Self> {
        Arc::new(ChainApplication {
            instance,
            protocol,
            client,
            state: watch::Sender::new(ApplicationState::Healthy),
            side: watch::Sender::new(None),
        })
    }

    /// Returns only if it cannot listen.
    pub async fn serve(self: Arc<Self>) -> Result<()> {
        let mut states = self.state.subscribe();
        let mut port = None;
        loop {
            let state = *states.borrow_and_update();
            if matches!(state, ApplicationState::Stopping | ApplicationState::Exited) {
                port = None;
            } else if port.is_none() {
                port = Some(self.client.network.listen(PORT)?);
            }

            match &port {
                Some(listener) if state != ApplicationState::Frozen => tokio::select! {
                    accepted = listener.accept() => {
                        tokio::spawn(self.clone().serve_connection(accepted?.0));
                    }
                    changed = states.changed() => changed?,
                },
                _ => states.changed().await?,
            }
        }
    }

    async fn serve_connection(self: Arc<Self>, stream: TcpStream) -> Result<()> {
        stream.set_nodelay(true)?;
        let service = service_fn(|request| self.clone().answer_request(request));
        match self.protocol {
            ServiceProtocol::Http => {
                let server = http1::Builder::new();
                let connection = server.serve_connection(TokioIo::new(stream), service);
                self.drive(connection, |it| it.graceful_shutdown()).await
            }
            ServiceProtocol::Grpc => {
                let server = http2::Builder::new(TokioExecutor::new());
                let connection = server.serve_connection(TokioIo::new(stream), service);
                self.drive(connection, |it| it.graceful_shutdown()).await
            }
            ServiceProtocol::Tcp => self.drive(self.answer_line(stream), |_| {}).await,
        }
    }

    /// Runs a connection while the application is not frozen, until either ends.
    async fn drive<C: Future>(&self, connection: C, shut_down: fn(Pin<&mut C>)) -> Result<()> {
        let mut connection = pin!(connection);
        let mut states = self.state.subscribe();
        loop {
            let state = *states.borrow_and_update();
            match state {
                ApplicationState::Exited => return Ok(()),
                ApplicationState::Stopping => shut_down(connection.as_mut()),
                _ => {}
            }

            tokio::select! {
                _ = connection.as_mut(), if state != ApplicationState::Frozen => return Ok(()),
                changed = states.changed() => changed?,
            }
        }
    }

    /// A TCP application reports an error by closing the connection.
    async fn answer_line(&self, mut stream: TcpStream) -> Result<()> {
        let mut line = String::new();
        BufReader::new(&mut stream).read_line(&mut line).await?;
        let word = CallWord::parse(line.trim_end()).context("no call")?;

        if let ChainAnswer::Success { bytes } = self.answer(Some(word)).await? {
            let mut answer = vec![b'x'; bytes];
            answer.push(b'\n');
            stream.write_all(&answer).await?;
        }
        Ok(())
    }

    async fn answer_request(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<Response<AnswerBody>> {
        let word = request.uri().path().rsplit('/').next();
        let word = word.and_then(CallWord::parse);
        request.into_body().collect().await?;

        let answer = self.answer(word).await?;
        if self.protocol == ServiceProtocol::Grpc {
            return grpc_response(answer);
        }
        Ok(match answer {
            ChainAnswer::Success { bytes } => {
                Response::new(Full::from(vec![b'x'; bytes]).boxed_unsync())
            }
            ChainAnswer::Status(status) => Response::builder()
                .status(status)
                .body(AnswerBody::default())?,
        })
    }

    /// A probe has no word. An error closes the connection, or resets the stream of gRPC.
    async fn answer(&self, word: Option<CallWord>) -> Result<ChainAnswer> {
        let Some(side) = self.side.borrow().clone() else {
            return Ok(SMALL_ANSWER);
        };
        self.count_arrival(&side, word).context("an earlier step")?;

        let mut states = self.state.subscribe();
        let state = *states
            .wait_for(|it| !matches!(it, ApplicationState::Deadlocked | ApplicationState::Frozen))
            .await?;
        match state {
            ApplicationState::Healthy | ApplicationState::Stopping => {}
            ApplicationState::Failing(status) => return Ok(ChainAnswer::Status(status)),
            _ => bail!("closed by a fault"),
        }

        match word {
            Some(CallWord::Hello) => Ok(SMALL_ANSWER),
            Some(CallWord::Chain(number)) => self.work(&side, number).await,
            Some(CallWord::Long(index)) => match side.step.long_calls[index].kind {
                LongCallKind::Large => Ok(ChainAnswer::Success {
                    bytes: LARGE_ANSWER_BYTES,
                }),
                kind => {
                    sleep(Duration::from_secs(kind.delay_seconds() as u64)).await;
                    Ok(SMALL_ANSWER)
                }
            },
            None => match side.step.traits[self.instance].probe_reply {
                ProbeReply::NotFound => Ok(ChainAnswer::Status(StatusCode::NOT_FOUND)),
                ProbeReply::Error => Ok(ChainAnswer::Status(StatusCode::INTERNAL_SERVER_ERROR)),
                ProbeReply::Closes => bail!("an unknown request"),
                ProbeReply::Never => pending().await,
            },
        }
    }

    /// Returns `None` if the step has no such call.
    fn count_arrival(&self, side: &RunningSide, word: Option<CallWord>) -> Option<()> {
        let observations = &mut side.record().observations;
        match word {
            Some(CallWord::Chain(number)) => {
                let tally = observations.seconds.get_mut(side.second_of(number))?;
                tally.arrivals[self.instance] += 1;
            }
            Some(CallWord::Long(index)) => observations.long_calls.get_mut(index)?.arrivals += 1,
            Some(CallWord::Hello) | None => {}
        }
        Some(())
    }

    async fn work(&self, side: &RunningSide, number: usize) -> Result<ChainAnswer> {
        if Instant::now() >= side.deadline_of(number) {
            bail!("the client has given up");
        }

        let traits = &side.step.traits[self.instance];
        let now_millis = usize::try_from(side.start.elapsed().as_millis())?;
        let Some(wait) = side.record().queues[self.instance].admit(traits, now_millis) else {
            return Ok(ChainAnswer::Status(StatusCode::SERVICE_UNAVAILABLE));
        };
        sleep(Duration::from_millis(wait as u64)).await;

        if let Some(service) = side.step.layout.dependency(self.instance)
            && !side.call_service(&self.client, service, number).await
        {
            return Ok(ChainAnswer::Status(traits.error_status));
        }
        Ok(SMALL_ANSWER)
    }
}

fn grpc_response(answer: ChainAnswer) -> Result<Response<AnswerBody>> {
    let response = Response::builder().header("content-type", grpc::CONTENT_TYPE);
    match answer {
        ChainAnswer::Success { bytes } => {
            let frames = [
                Frame::data(grpc::message(&vec![b'x'; bytes])?),
                Frame::trailers(grpc::ok_trailers()),
            ];
            Ok(response.body(StreamBody::new(stream::iter(frames).map(Ok)).boxed_unsync())?)
        }
        ChainAnswer::Status(status) => {
            Ok(grpc::with_error(response, status).body(AnswerBody::default())?)
        }
    }
}
