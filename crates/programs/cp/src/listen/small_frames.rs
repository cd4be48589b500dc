//! Splits a client's large DATA frames before h2 reads them.
//!
//! h2's read buffer has 8 KiB. It grows when a larger frame arrives and never shrinks, and every
//! Envoy sends such frames in its first request. HTTP/2 has no setting for frames below 16 KiB. The
//! boundaries of DATA frames have no meaning, and flow control counts only their payload, so h2
//! sees the same request. Every other frame passes unchanged, and h2 still does all the validation.
//!
//! h2's queue of received frames never shrinks either, so the connection lets the streams read
//! after every few frames.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The length of the client's connection preface.
const PREFACE: usize = 24;
/// The length of a frame header: three bytes of length, the type, the flags, and four bytes of
/// stream id.
const HEADER: usize = 9;
const DATA: u8 = 0;
const END_STREAM: u8 = 0x1;
const PADDED: u8 = 0x8;
/// The largest payload that fits into h2's buffer with its header.
const MAX_PART: usize = (8 << 10) - HEADER;
/// The largest payload that the server allows. A larger frame must reach h2 as it is, to be
/// rejected.
const MAX_FRAME: usize = 16 << 10;
/// How many DATA frames h2 gets in a row before other tasks run.
const FRAMES_PER_TURN: u8 = 6;

/// The server's side of an HTTP/2 connection.
pub struct SmallFrames<I> {
    io: I,
    /// The header of the client's current frame.
    header: [u8; HEADER],
    /// The bytes of that frame's payload that belong to later parts.
    later: usize,
    /// The DATA frames that were passed on since the connection last waited.
    in_this_turn: u8,
    state: State,
}

enum State {
    /// So many bytes of the client's header have arrived.
    ReadHeader(usize),
    /// The header of a part is being passed on.
    WriteHeader {
        header: [u8; HEADER],
        written: usize,
        payload: usize,
    },
    /// So many bytes pass unchanged.
    Copy(usize),
}

impl<I> SmallFrames<I> {
    /// `io` must be at the start of the connection.
    pub fn new(io: I) -> Self {
        SmallFrames {
            io,
            header: [0; HEADER],
            later: 0,
            in_this_turn: 0,
            state: State::Copy(PREFACE),
        }
    }

    /// Takes the next part off the current frame. The parts have about the same size, and only the
    /// last one ends the stream.
    fn next_part(&mut self) -> State {
        let [.., kind, flags, _, _, _, _] = self.header;
        let can_split = kind == DATA && flags & PADDED == 0 && self.later <= MAX_FRAME;
        let payload = if can_split {
            self.later.div_ceil(self.later.div_ceil(MAX_PART).max(1))
        } else {
            self.later
        };
        self.later -= payload;
        self.in_this_turn += u8::from(kind == DATA);
        let [.., high, middle, low] = payload.to_be_bytes();
        let mut header = self.header;
        header[..5].copy_from_slice(&[
            high,
            middle,
            low,
            kind,
            if self.later > 0 {
                flags & !END_STREAM
            } else {
                flags
            },
        ]);
        State::WriteHeader {
            header,
            written: 0,
            payload,
        }
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for SmallFrames<I> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let read = this.read_some(cx, buf);
        if read.is_pending() {
            this.in_this_turn = 0;
        }
        read
    }
}

impl<I: AsyncRead + Unpin> SmallFrames<I> {
    fn read_some(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            match &mut self.state {
                State::ReadHeader(HEADER) => {
                    let [high, middle, low, ..] = self.header;
                    self.later =
                        usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
                    self.state = self.next_part();
                }
                State::ReadHeader(read) => {
                    let mut rest = ReadBuf::new(&mut self.header[*read..]);
                    ready!(Pin::new(&mut self.io).poll_read(cx, &mut rest))?;
                    if rest.filled().is_empty() {
                        return Poll::Ready(if *read == 0 {
                            Ok(())
                        } else {
                            Err(io::ErrorKind::UnexpectedEof.into())
                        });
                    }
                    *read += rest.filled().len();
                }
                State::WriteHeader {
                    written: HEADER,
                    payload,
                    ..
                } => self.state = State::Copy(*payload),
                State::WriteHeader {
                    header, written, ..
                } => {
                    let count = buf.remaining().min(HEADER - *written);
                    buf.put_slice(&header[*written..][..count]);
                    *written += count;
                    return Poll::Ready(Ok(()));
                }
                State::Copy(0) if self.in_this_turn >= FRAMES_PER_TURN => {
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                State::Copy(0) => {
                    self.state = if self.later > 0 {
                        self.next_part()
                    } else {
                        State::ReadHeader(0)
                    }
                }
                State::Copy(left) => {
                    let most = buf.remaining().min(*left);
                    let mut part = ReadBuf::new(buf.initialize_unfilled_to(most));
                    ready!(Pin::new(&mut self.io).poll_read(cx, &mut part))?;
                    let count = part.filled().len();
                    buf.advance(count);
                    *left -= count;
                    return Poll::Ready(Ok(()));
                }
            }
        }
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for SmallFrames<I> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }
    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[derive(Clone, Debug, PartialEq)]
    struct Frame {
        kind: u8,
        flags: u8,
        payload: Vec<u8>,
    }

    const STREAM: [u8; 4] = [0, 1, 2, 3];

    fn frame(kind: u8, flags: u8, length: usize) -> Frame {
        Frame {
            kind,
            flags,
            payload: (0..=250).cycle().take(length).collect(),
        }
    }

    fn encode(frames: &[Frame]) -> Vec<u8> {
        let encoded = frames.iter().map(|f| {
            [
                &(f.payload.len() as u32).to_be_bytes()[1..],
                &[f.kind, f.flags][..],
                &STREAM[..],
                &f.payload[..],
            ]
            .concat()
        });
        [vec![b'P'; PREFACE]]
            .into_iter()
            .chain(encoded)
            .flatten()
            .collect()
    }

    fn decode(bytes: &[u8]) -> Vec<Frame> {
        let mut rest = bytes.strip_prefix(&[b'P'; PREFACE]).unwrap();
        let mut frames = Vec::new();
        while let Some(header) = rest.split_off(..HEADER) {
            assert_eq!(header[5..], STREAM);
            let length = u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize;
            frames.push(Frame {
                kind: header[3],
                flags: header[4],
                payload: rest.split_off(..length).unwrap().to_vec(),
            });
        }
        assert!(rest.is_empty());
        frames
    }

    /// What h2 gets if the bytes arrive in pieces of one size and it reads in pieces of another.
    async fn pass(bytes: &[u8], arriving: usize, reading: usize) -> io::Result<Vec<u8>> {
        let (mut client, server) = tokio::io::duplex(arriving);
        let write = async move { client.write_all(bytes).await };
        let read = async move {
            let mut server = SmallFrames::new(server);
            let mut all = Vec::new();
            let mut piece = vec![0; reading];
            loop {
                match server.read(&mut piece).await? {
                    0 => return Ok::<_, io::Error>(all),
                    count => all.extend_from_slice(&piece[..count]),
                }
            }
        };
        tokio::try_join!(write, read).map(|((), all)| all)
    }

    #[tokio::test]
    async fn large_data_frames_are_split_and_only_the_last_part_ends_the_stream() {
        for (length, count) in [
            (0, 1),
            (1, 1),
            (MAX_PART, 1),
            (MAX_PART + 1, 2),
            (2 * MAX_PART, 2),
            (2 * MAX_PART + 1, 3),
            (MAX_FRAME, 3),
        ] {
            for (flags, arriving, reading) in [
                (0, 7, 8192),
                (END_STREAM, 4096, 5),
                (END_STREAM, 1 << 20, 1 << 16),
            ] {
                let data = frame(DATA, flags, length);
                let ping = frame(6, 0, 8);
                let mut parts = decode(
                    &pass(&encode(&[data.clone(), ping.clone()]), arriving, reading)
                        .await
                        .unwrap(),
                );
                assert_eq!(parts.pop(), Some(ping));
                assert_eq!(
                    parts.iter().map(|part| part.flags).collect::<Vec<_>>(),
                    [vec![0; count - 1], vec![flags]].concat(),
                    "{length}"
                );
                assert!(
                    parts
                        .iter()
                        .all(|part| part.kind == DATA && part.payload.len() <= MAX_PART)
                );
                assert_eq!(
                    parts
                        .into_iter()
                        .flat_map(|part| part.payload)
                        .collect::<Vec<_>>(),
                    data.payload
                );
            }
        }
    }

    #[test]
    fn a_burst_of_frames_is_passed_on_in_turns() {
        let frames = vec![frame(DATA, 0, 100); 2 * usize::from(FRAMES_PER_TURN) + 1];
        let bytes = encode(&frames);
        let mut server = SmallFrames::new(&bytes[..]);
        let mut cx = Context::from_waker(std::task::Waker::noop());
        let mut room = vec![0; 2 * bytes.len()];
        let mut read = ReadBuf::new(&mut room);
        for turn in 1..=2 {
            while Pin::new(&mut server)
                .poll_read(&mut cx, &mut read)
                .is_ready()
            {
                assert!(read.filled().len() < bytes.len());
            }
            assert_eq!(
                decode(read.filled()),
                frames[..turn * usize::from(FRAMES_PER_TURN)]
            );
        }
    }

    #[tokio::test]
    async fn headers_padded_data_and_oversized_frames_pass_unchanged() {
        let frames = [
            frame(1, END_STREAM, MAX_FRAME),
            frame(DATA, PADDED, MAX_FRAME),
            frame(DATA, END_STREAM, MAX_FRAME + 1),
            frame(0xff, 0, 70_000),
        ];
        assert_eq!(
            decode(&pass(&encode(&frames), 1000, 777).await.unwrap()),
            frames
        );
    }

    #[tokio::test]
    async fn a_connection_that_ends_within_a_frame_never_looks_complete() {
        let bytes = encode(&[frame(DATA, END_STREAM, MAX_FRAME)]);
        assert_eq!(
            pass(&bytes[..PREFACE + 4], 64, 64)
                .await
                .unwrap_err()
                .kind(),
            io::ErrorKind::UnexpectedEof
        );
        let whole = pass(&bytes, 64, 64).await.unwrap();
        let cut = pass(&bytes[..bytes.len() - 1], 64, 64).await.unwrap();
        assert_eq!(cut, whole[..whole.len() - 1]);
    }
}
