//! Clients that take their time, over real sockets.

use super::*;
use crate::listen::reply;
use http::StatusCode;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const HEAD: Duration = Duration::from_millis(300);

/// A listener with this connection limit, on which a head may take so long.
async fn listener(connections: usize, head: Duration) -> (SocketAddr, CancellationToken) {
    let listener = bind("127.0.0.1:0".parse().unwrap(), "test", "nothing").unwrap();
    let address = listener.local_addr().unwrap();
    let stop = CancellationToken::new();
    let options = Options {
        name: "test",
        tls: None,
        rejections: None,
        is_grpc: false,
        head,
        timeouts: None,
        limiter: ConnectionLimiter::new(connections, None),
        limit_setting: "nothing",
        grace: Duration::ZERO,
        proxies: None,
    };
    let handler = |_: Request<Incoming>| async { reply(StatusCode::OK, "text/plain", "here") };
    tokio::spawn(serve(listener, options, handler, stop.clone()));
    (address, stop)
}

async fn asks(stream: &mut TcpStream) -> bool {
    if stream
        .write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
        .await
        .is_err()
    {
        return false;
    }
    let mut answer = Vec::new();
    while !answer.ends_with(b"here") {
        if !matches!(stream.read_buf(&mut answer).await, Ok(1..)) {
            return false;
        }
    }
    true
}

/// Sends a byte of a head now and then until the other side ends the connection.
async fn dribbles(stream: &mut TcpStream) {
    let mut answer = [0; 64];
    for byte in b"GET / HTTP/1.1\r\nx: "
        .iter()
        .chain(std::iter::repeat(&b'x'))
    {
        if stream.write_all(&[*byte]).await.is_err()
            || matches!(
                timeout(HEAD / 5, stream.read(&mut answer)).await,
                Ok(Ok(0) | Err(_))
            )
        {
            return;
        }
    }
}

#[tokio::test]
async fn every_head_has_to_come_whole_in_time_and_between_requests_a_client_may_rest() {
    let (address, stop) = listener(10, HEAD).await;
    timeout(
        HANDSHAKE,
        dribbles(&mut TcpStream::connect(address).await.unwrap()),
    )
    .await
    .expect("the first head may take for ever");
    let mut stream = TcpStream::connect(address).await.unwrap();
    assert!(asks(&mut stream).await);
    tokio::time::sleep(HEAD * 2).await;
    assert!(asks(&mut stream).await, "closed while it rested");
    timeout(HANDSHAKE, dribbles(&mut stream))
        .await
        .expect("a later head may take for ever");
    stop.cancel();
}

#[tokio::test]
async fn who_holds_many_connections_and_says_nothing_locks_nobody_out() {
    let (address, stop) = listener(5, Duration::from_secs(600)).await;
    let mut silent = Vec::new();
    for _ in 0..20 {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(b"G").await.unwrap();
        silent.push(stream);
    }
    let mut stream = TcpStream::connect(address).await.unwrap();
    assert!(
        timeout(HANDSHAKE, asks(&mut stream))
            .await
            .expect("no answer")
    );
    stop.cancel();
}
