//! Unary gRPC calls, one at a time on a connection of their own, with the least work: the client
//! shares its processor with what it measures, etcd and our nodes alike.
//!
//! Requests are HTTP/2 frames written by hand. Headers of answers are not decoded: a call that
//! failed answers without a message.

use anyhow::{Context, Result, bail};
use prost::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME: usize = 9;
/// Bytes of a connection that either side may send before the other says that it has read them.
const WINDOW: usize = 65_535;

// Types of frames (RFC 9113 §6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
// Flags.
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// A connection for calls of one method.
pub struct Unary {
    stream: TlsStream<TcpStream>,
    /// The headers of the first request, which the server remembers, and of those that follow.
    headers: (Vec<u8>, Vec<u8>),
    next: u32,
    out: Vec<u8>,
    read: Vec<u8>,
    /// Of the answer, as far as it is there.
    body: Vec<u8>,
    /// Bytes that may be sent.
    window: usize,
    /// Bytes that were received and not given back.
    received: usize,
}

fn frame(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    out.extend(&(payload.len() as u32).to_be_bytes()[1..]);
    out.extend([kind, flags]);
    out.extend(stream.to_be_bytes());
    out.extend(payload);
}

/// A header with a name from the static table that both sides remember (RFC 7541 §6.2.1).
fn remembered(out: &mut Vec<u8>, name: u8, value: &str) {
    out.extend([0x40 | name, value.len() as u8]);
    out.extend(value.as_bytes());
}

impl Unary {
    /// Connects to `address` for calls of `method` ("/package.Service/Method").
    pub async fn open(tls: &TlsConnector, address: &str, method: &str) -> Result<Unary> {
        let stream = TcpStream::connect(address)
            .await
            .with_context(|| format!("cannot connect to {address}"))?;
        stream.set_nodelay(true)?;
        let name = stream.peer_addr()?.ip().into();
        let mut stream = tls.connect(name, stream).await?;

        let mut hello = PREFACE.to_vec();
        frame(&mut hello, SETTINGS, 0, 0, &[]);
        stream.write_all(&hello).await?;
        // POST and https are in the static table.
        let post_https = [0x83, 0x87];
        let mut first = post_https.to_vec();
        remembered(&mut first, 4, method);
        remembered(&mut first, 1, address);
        remembered(&mut first, 31, "application/grpc");
        first.extend(b"\x40\x02te\x08trailers");
        // The newest remembered header is 62.
        let rest = post_https
            .into_iter()
            .chain([65, 64, 63, 62].map(|index| 0x80 | index))
            .collect();
        Ok(Unary {
            stream,
            headers: (first, rest),
            next: 1,
            out: Vec::new(),
            read: Vec::new(),
            body: Vec::new(),
            window: WINDOW,
            received: 0,
        })
    }

    /// Makes one call.
    pub async fn call<A: Message + Default>(&mut self, request: &impl Message) -> Result<A> {
        let message = request.encode_to_vec();
        let mut body = vec![0];
        body.extend((message.len() as u32).to_be_bytes());
        body.extend(message);
        while self.window < body.len() {
            self.fill().await?;
            self.take(0)?;
        }
        let stream = self.next;
        self.next += 2;
        let headers = if stream == 1 {
            &self.headers.0
        } else {
            &self.headers.1
        };
        frame(&mut self.out, HEADERS, END_HEADERS, stream, headers);
        frame(&mut self.out, DATA, END_STREAM, stream, &body);
        self.window -= body.len();
        if self.received > WINDOW / 2 {
            frame(
                &mut self.out,
                WINDOW_UPDATE,
                0,
                0,
                &(self.received as u32).to_be_bytes(),
            );
            self.received = 0;
        }
        loop {
            if !self.out.is_empty() {
                self.stream.write_all(&self.out).await?;
                self.stream.flush().await?;
                self.out.clear();
            }
            self.fill().await?;
            if self.take(stream)? {
                let answer = A::decode(
                    self.body
                        .get(5..)
                        .context("the call failed: the answer has no message")?,
                )?;
                self.body.clear();
                return Ok(answer);
            }
        }
    }

    async fn fill(&mut self) -> Result<()> {
        if self.stream.read_buf(&mut self.read).await? == 0 {
            bail!("the server closed the connection");
        }
        Ok(())
    }

    /// Takes the frames that are there. Says whether the answer on `stream` has ended.
    fn take(&mut self, stream: u32) -> Result<bool> {
        let mut at = 0;
        let mut ended = false;
        while let Some((head, rest)) = self
            .read
            .get(at..)
            .and_then(|r| r.split_first_chunk::<FRAME>())
        {
            let [a, b, c, kind, flags, id @ ..] = *head;
            let Some(payload) = rest.get(..u32::from_be_bytes([0, a, b, c]) as usize) else {
                break;
            };
            at += FRAME + payload.len();
            let of_call = stream != 0 && u32::from_be_bytes(id) == stream;
            match kind {
                DATA => {
                    self.received += payload.len();
                    self.body.extend(payload);
                }
                SETTINGS if flags & ACK == 0 => frame(&mut self.out, SETTINGS, ACK, 0, &[]),
                PING if flags & ACK == 0 => frame(&mut self.out, PING, ACK, 0, payload),
                WINDOW_UPDATE if id == [0; 4] => {
                    self.window += payload
                        .first_chunk()
                        .map_or(0, |n| u32::from_be_bytes(*n) as usize);
                }
                GOAWAY => bail!("the server ends the connection"),
                RESET if of_call => bail!("the server reset the call"),
                _ => {}
            }
            ended |= of_call && matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0;
        }
        self.read.drain(..at);
        Ok(ended)
    }
}
