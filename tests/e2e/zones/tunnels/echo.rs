//! A TCP application and its clients. Each of their connections takes a tunnel of its own, whereas
//! HTTP requests share the connections of a sidecar.

use anyhow::{Context, Result, ensure};
use ikada_harness::{WAIT_LIMIT, Wait};
use std::{io::ErrorKind, time::Duration};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

/// After this line the application half-closes, and goes on reading.
const HALF_CLOSE: &str = "half-close\n";
/// After this line the application resets the connection.
const RESET: &str = "reset\n";
/// The application sends this after a client's half-close.
const FAREWELL: &str = "farewell\n";
const CALL_PAUSE: Duration = Duration::from_millis(50);

/// How a connection has ended for the application.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Ending {
    last_line: String,
    error: Option<ErrorKind>,
}

/// Sends each line back.
pub struct EchoApp {
    pub port: u16,
    endings: watch::Sender<Vec<Ending>>,
    _task: AbortOnDropHandle<()>,
}

impl EchoApp {
    pub async fn start() -> Result<EchoApp> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let port = listener.local_addr()?.port();
        let endings = watch::Sender::new(Vec::new());
        let task = tokio::spawn(accept(listener, endings.clone()));
        Ok(EchoApp {
            port,
            endings,
            _task: AbortOnDropHandle::new(task),
        })
    }

    async fn wait_for_ending(&self, last_line: &str) -> Result<Option<ErrorKind>> {
        let find = |all: &[Ending]| all.iter().find(|it| it.last_line == last_line).cloned();
        let mut endings = self.endings.subscribe();
        let all = timeout(WAIT_LIMIT, endings.wait_for(|all| find(all).is_some()))
            .await
            .with_context(|| format!("no connection has ended after {last_line:?}"))??;
        Ok(find(&all).and_then(|ending| ending.error))
    }

    /// Half-closes and resets connections to the outbound `port`, from each of their ends.
    pub async fn check_endings(&self, port: u16) -> Result<()> {
        let mut call = Call::wait_and_open(port).await?;
        call.stream.shutdown().await?;
        assert_eq!(call.read_rest().await?, Ok(FAREWELL.to_owned()));

        let mut call = Call::wait_and_open(port).await?;
        let line = format!("after the half-close of {port}\n");
        call.send(HALF_CLOSE).await?;
        assert_eq!(call.read_rest().await?, Ok(String::new()));
        call.send(&line).await?;
        call.stream.shutdown().await?;
        assert_eq!(self.wait_for_ending(&line).await?, None);

        let mut call = Call::wait_and_open(port).await?;
        call.send(RESET).await?;
        assert_eq!(call.read_rest().await?, Err(ErrorKind::ConnectionReset));

        let mut call = Call::wait_and_open(port).await?;
        let line = format!("before the reset of {port}\n");
        call.exchange(&line).await?;
        call.stream.get_ref().set_zero_linger()?;
        drop(call);
        let error = self.wait_for_ending(&line).await?;
        assert_eq!(error, Some(ErrorKind::ConnectionReset));
        Ok(())
    }
}

async fn accept(listener: TcpListener, endings: watch::Sender<Vec<Ending>>) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let endings = endings.clone();
        connections.spawn(async move {
            let mut last_line = String::new();
            let error = echo(stream, &mut last_line).await.err().map(|it| it.kind());
            endings.send_modify(|all| all.push(Ending { last_line, error }));
        });
    }
}

async fn echo(stream: TcpStream, last_line: &mut String) -> std::io::Result<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let mut line = String::new();
        if stream.read_line(&mut line).await? == 0 {
            return stream.write_all(FAREWELL.as_bytes()).await;
        }
        *last_line = line;
        match last_line.as_str() {
            RESET => return stream.get_ref().set_zero_linger(),
            HALF_CLOSE => {
                stream.shutdown().await?;
                last_line.clear();
                return stream.read_to_string(last_line).await.map(drop);
            }
            line => stream.write_all(line.as_bytes()).await?,
        }
    }
}

/// A connection that has reached the application.
pub struct Call {
    stream: BufReader<TcpStream>,
}

impl Call {
    /// Makes one attempt through the outbound `port`.
    pub async fn open(port: u16) -> Result<Call> {
        let stream = BufReader::new(TcpStream::connect(("127.0.0.1", port)).await?);
        let mut call = Call { stream };
        call.check().await?;
        Ok(call)
    }

    /// Tries until an attempt succeeds.
    pub async fn wait_and_open(port: u16) -> Result<Call> {
        let wait = Wait::new(&format!("a call to port {port} passes"), WAIT_LIMIT);
        loop {
            match Call::open(port).await {
                Ok(call) => return Ok(call),
                Err(error) => wait.retry(&format!("{error:#}")).await?,
            }
        }
    }

    /// Fails unless the application answers.
    pub async fn check(&mut self) -> Result<()> {
        self.exchange("hello\n").await
    }

    pub async fn wait_until_closed(mut self) -> Result<()> {
        self.read_rest().await.map(drop)
    }

    async fn send(&mut self, line: &str) -> Result<()> {
        Ok(self.stream.write_all(line.as_bytes()).await?)
    }

    async fn exchange(&mut self, line: &str) -> Result<()> {
        self.send(line).await?;
        let mut answer = String::new();
        timeout(WAIT_LIMIT, self.stream.read_line(&mut answer)).await??;
        ensure!(answer == line, "the answer to {line:?} is {answer:?}");
        Ok(())
    }

    /// The outer result fails if the connection stays open.
    async fn read_rest(&mut self) -> Result<Result<String, ErrorKind>> {
        let mut rest = String::new();
        let read = timeout(WAIT_LIMIT, self.stream.read_to_string(&mut rest))
            .await
            .context("the connection stays open")?;
        Ok(read.map(|_| rest).map_err(|error| error.kind()))
    }
}

/// Makes so many calls, one after another. Each must pass at its first attempt.
pub async fn all_pass(port: u16, calls: usize) -> Result<()> {
    for number in 1..=calls {
        Call::open(port)
            .await
            .with_context(|| format!("call {number} of {calls}"))?;
    }
    Ok(())
}

/// New calls, one after another, while something else happens.
pub struct NewCalls {
    stop: CancellationToken,
    task: AbortOnDropHandle<Result<()>>,
}

impl NewCalls {
    pub fn to(port: u16) -> NewCalls {
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            while !stopped.is_cancelled() {
                Call::open(port).await.context("a new call has failed")?;
                sleep(CALL_PAUSE).await;
            }
            Ok(())
        });
        NewCalls {
            stop,
            task: AbortOnDropHandle::new(task),
        }
    }

    /// Stops, and fails if a call has failed.
    pub async fn end(self) -> Result<()> {
        self.stop.cancel();
        self.task.await?
    }
}
