//! Assembles gRPC messages from the pieces in which they arrive.
//!
//! Every proxy is sent the same large pages of the catalogue, and needs only their versions. So a
//! page is dropped as soon as it has arrived, without a copy.

use crate::wire::{Malformed, Message};
use anyhow::{Result, ensure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::{collections::VecDeque, ops::Range};

/// The size of the largest response.
const MAX_MESSAGE: usize = 256 << 20;
/// A message begins with a flag for compression, and its length.
const PREFIX: usize = 5;
/// A skipped body keeps this many bytes, which say what version of its page it applies to.
const KEPT: usize = 16;
/// The field of a `DeltaDiscoveryResponse` with a resource, of that with an `Any`, and of that with
/// the body.
const CONTENT: u64 = 2;

/// A gRPC message in its frame.
pub fn framed(message: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(PREFIX + message.len());
    out.put_u8(0);
    out.put_u32(u32::try_from(message.len()).unwrap_or(u32::MAX));
    out.put_slice(message);
    out.freeze()
}

/// The bytes that have arrived and are not read yet.
#[derive(Default)]
struct Pieces {
    pieces: VecDeque<Bytes>,
    len: usize,
}

struct Field {
    number: u64,
    /// It is empty for a number.
    value: Range<usize>,
}

impl Pieces {
    fn slices(&self, range: Range<usize>) -> impl Iterator<Item = &[u8]> {
        let mut offset = 0;
        self.pieces.iter().filter_map(move |piece| {
            let start = range.start.saturating_sub(offset);
            let end = range.end.saturating_sub(offset).min(piece.len());
            offset += piece.len();
            piece.get(start..end)
        })
    }

    fn copy(&self, range: Range<usize>) -> Vec<u8> {
        self.slices(range).flatten().copied().collect()
    }

    fn advance(&mut self, mut count: usize) {
        self.len -= count;
        while let Some(piece) = self.pieces.front_mut() {
            if piece.len() > count {
                return piece.advance(count);
            }
            count -= piece.len();
            self.pieces.pop_front();
        }
    }

    /// Reads a varint from the start of `range`, and removes it from that.
    fn varint(&self, range: &mut Range<usize>) -> Option<u64> {
        let mut value = 0;
        for (index, byte) in self.slices(range.clone()).flatten().take(10).enumerate() {
            value |= u64::from(byte & 0x7f) << (7 * index);
            if byte & 0x80 == 0 {
                range.start += index + 1;
                return Some(value);
            }
        }
        None
    }

    /// The field at the start of `range`, if it is whole.
    fn field(&self, mut range: Range<usize>) -> Option<Field> {
        let key = self.varint(&mut range)?;
        let first = self.varint(&mut range)?;
        let length = match key & 7 {
            0 => 0,
            2 => usize::try_from(first).ok()?,
            _ => return None,
        };
        (length <= range.len()).then(|| Field {
            number: key >> 3,
            value: range.start..range.start + length,
        })
    }

    fn find(&self, message: &Range<usize>, number: u64) -> Option<Range<usize>> {
        let mut field = self.field(message.clone())?;
        while field.number != number {
            field = self.field(field.value.end..message.end)?;
        }
        Some(field.value)
    }

    /// The resource in `field` without most of its body, if `skips` accepts its name.
    fn shortened(&self, field: &Field, skips: Skips<'_>) -> Option<Message> {
        let resource = (field.number == CONTENT).then_some(&field.value)?;
        let name = String::from_utf8(self.copy(self.find(resource, 3)?)).ok();
        let name = name.filter(|name| skips(name))?;
        let body = self.find(&self.find(resource, CONTENT)?, CONTENT)?;
        let kept = self.copy(body.start..body.end.min(body.start + KEPT));
        let mut short = Message::default();
        short.bytes(1, &self.copy(self.find(resource, 1)?));
        short.message(2, |any| any.bytes(2, &kept));
        short.text(3, &name);
        Some(short)
    }
}

/// Says by a resource's name whether its body is not needed.
pub type Skips<'a> = &'a (dyn Fn(&str) -> bool + Sync);

/// A whole message.
pub struct Received {
    pub message: Bytes,
    /// Its size as it was sent.
    pub size: usize,
}

/// A message of which a part has arrived.
struct Begun {
    message: Message,
    size: usize,
    missing: usize,
}

/// The responses of one stream. A message that is whole in its piece is not copied.
#[derive(Default)]
pub struct Messages {
    unread: Pieces,
    begun: Option<Begun>,
}

impl Messages {
    pub fn push(&mut self, piece: Bytes) {
        self.unread.len += piece.len();
        self.unread.pieces.push_back(piece);
    }

    /// Returns the next message. With `skips`, it must be a `DeltaDiscoveryResponse`.
    pub fn next(&mut self, skips: Option<Skips<'_>>) -> Result<Option<Received>> {
        let unread = &mut self.unread;
        if self.begun.is_none() {
            let Ok(prefix) = <[u8; PREFIX]>::try_from(unread.copy(0..PREFIX)) else {
                return Ok(None);
            };
            let [compression, size @ ..] = prefix;
            let size = u32::from_be_bytes(size) as usize;
            ensure!(compression == 0, "a compressed response was not asked for");
            ensure!(
                size <= MAX_MESSAGE,
                "a response has more than {MAX_MESSAGE} bytes"
            );
            unread.advance(PREFIX);
            if let Some(piece) = unread.pieces.front().filter(|piece| piece.len() >= size) {
                let message = piece.slice(..size);
                unread.advance(size);
                return Ok(Some(Received { message, size }));
            }
            self.begun = Some(Begun {
                message: Message::default(),
                size,
                missing: size,
            });
        }
        if let Some(begun) = &mut self.begun {
            begun.read(unread, skips)?;
        }
        let whole = self.begun.take_if(|begun| begun.missing == 0);
        Ok(whole.map(|whole| Received {
            message: whole.message.0.into(),
            size: whole.size,
        }))
    }
}

impl Begun {
    fn read(&mut self, unread: &mut Pieces, skips: Option<Skips<'_>>) -> Result<(), Malformed> {
        while self.missing > 0 && unread.len > 0 {
            let mut count = self.missing.min(unread.len);
            let mut shortened = None;
            if let Some(skips) = skips {
                let field = match unread.field(0..count) {
                    Some(field) => field,
                    None if count == self.missing => return Err(Malformed),
                    None => break,
                };
                count = field.value.end;
                shortened = unread.shortened(&field, skips);
            }
            match shortened {
                Some(resource) => self.message.bytes(2, &resource.0),
                None => unread
                    .slices(0..count)
                    .for_each(|slice| self.message.0.extend_from_slice(slice)),
            }
            unread.advance(count);
            self.missing -= count;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receive(sent: &[&[u8]], piece: usize, skips: Option<Skips<'_>>) -> Result<Vec<Bytes>> {
        let all: Vec<u8> = sent.iter().flat_map(|message| framed(message)).collect();
        let mut messages = Messages::default();
        let mut out = Vec::new();
        for piece in all.chunks(piece) {
            messages.push(Bytes::copy_from_slice(piece));
            while let Some(received) = messages.next(skips)? {
                assert_eq!(received.size, sent[out.len()].len());
                out.push(received.message);
            }
        }
        Ok(out)
    }

    #[test]
    fn messages_come_out_whole_however_they_come_in() {
        let sent = [b"one".as_slice(), b"", &[7; 40_000], b"last"];
        for piece in [1, 2, 7, 4096, 1 << 20] {
            assert_eq!(
                receive(&sent, piece, None).unwrap(),
                sent,
                "pieces of {piece}"
            );
        }
        for prefix in [&[1, 0, 0, 0, 0], &[0, 255, 0, 0, 0]] {
            let mut messages = Messages::default();
            messages.push(Bytes::from_static(prefix));
            assert!(messages.next(None).is_err());
        }
    }

    #[test]
    fn only_the_skipped_bodies_are_shortened() {
        let response = |size_of_page| {
            let mut response = Message::default();
            for (name, size) in [("page", size_of_page), ("manifest", 200)] {
                response.message(2, |resource| {
                    resource.text(1, "version");
                    resource.message(2, |any| any.bytes(2, &vec![7; size]));
                    resource.text(3, name);
                });
            }
            response.text(5, "nonce");
            response.0
        };
        let skips: Skips<'_> = &|name| name == "page";
        let sent = response(500);
        for piece in [1, 7, 300] {
            let received = receive(&[&sent, &sent], piece, Some(skips)).unwrap();
            assert_eq!(received, [response(KEPT), response(KEPT)]);
        }
        assert!(receive(&[&sent[..100]], 7, Some(skips)).is_err());
    }
}
