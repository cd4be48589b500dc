//! The messages on a tunnel. Each has one byte for its kind, two for the length of its body, and
//! the body.
//!
//! ```text
//! closed side        open side        closed side        open side
//!   Offer     ─────►                    Relay     ─────►
//!             ◄─────  Welcome                     ◄─────  Accept
//!   Ping      ─────►                    the call  ◄────►
//!             ◄─────  Pong
//!             ◄─────  Claim
//!   Accept    ─────►
//!   the call  ◄────►
//! ```
//!
//! `Reject` can answer `Offer`, `Relay` and `Claim`, and ends the tunnel. A `Ping` that crosses a
//! `Claim` gets no answer. Either side may close an idle tunnel at any time.
//!
//! The call consists of `Data`, `Ping` without an answer, and one `End` in each direction.

const HEADER_BYTES: usize = 3;
/// Two names of zones fit.
const MAX_BODY_BYTES: usize = 512;
pub(crate) const MAX_MESSAGE_BYTES: usize = HEADER_BYTES + MAX_BODY_BYTES;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Message {
    /// An ingress of this zone offers the tunnel for a call to it.
    Offer {
        zone: String,
    },
    /// An ingress of `zone` has a call for the closed zone `target`.
    Relay {
        zone: String,
        target: String,
    },
    /// A crowded ingress has closed an older tunnel for this one, and asks for a small pool.
    Welcome {
        is_crowded: bool,
    },
    Ping,
    Pong,
    /// `waiting` counts the calls that have found no idle tunnel, this one included.
    Claim {
        waiting: u16,
    },
    Accept,
    Reject(Rejection),
    /// This many bytes of the call follow the message.
    Data {
        length: u32,
    },
    /// The call is half-closed.
    End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// The plan does not list the dialler's key for its zone.
    UnknownKey = 1,
    /// The zone has all the calls that it may have.
    Full = 2,
    /// No tunnel of the target has accepted the call.
    NoTunnel = 3,
    /// The closed ingress's Envoy takes no connection.
    NotServing = 4,
    /// The process has a successor, which the next connection will reach.
    Retired = 5,
}

impl Rejection {
    pub const ALL: [Rejection; 5] = [
        Rejection::UnknownKey,
        Rejection::Full,
        Rejection::NoTunnel,
        Rejection::NotServing,
        Rejection::Retired,
    ];
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the peer has sent a message that is malformed or out of place")]
pub(crate) struct BadMessage;

impl From<BadMessage> for std::io::Error {
    fn from(error: BadMessage) -> std::io::Error {
        std::io::Error::new(std::io::ErrorKind::InvalidData, error)
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Decoded {
    Complete(Message),
    /// This many more bytes belong to the message for certain.
    Missing(usize),
}

impl Message {
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Message::Offer { zone } => frame(1, zone.as_bytes()),
            Message::Relay { zone, target } => frame(2, format!("{zone}/{target}").as_bytes()),
            Message::Welcome { is_crowded } => frame(3, &[u8::from(*is_crowded)]),
            Message::Ping => frame(4, &[]),
            Message::Pong => frame(5, &[]),
            Message::Claim { waiting } => frame(6, &waiting.to_be_bytes()),
            Message::Accept => frame(7, &[]),
            Message::Reject(rejection) => frame(8, &[*rejection as u8]),
            Message::Data { length } => frame(9, &length.to_be_bytes()),
            Message::End => frame(10, &[]),
        }
    }

    /// Decodes one message, or the start of one.
    pub fn decode(bytes: &[u8]) -> Result<Decoded, BadMessage> {
        let [kind, high, low, body @ ..] = bytes else {
            return Ok(Decoded::Missing(HEADER_BYTES - bytes.len()));
        };
        let length = usize::from(u16::from_be_bytes([*high, *low]));
        if length > MAX_BODY_BYTES || body.len() > length {
            return Err(BadMessage);
        }
        if body.len() < length {
            return Ok(Decoded::Missing(length - body.len()));
        }

        let message = match (kind, body) {
            (1, _) => Message::Offer {
                zone: text(body)?.to_owned(),
            },
            (2, _) => {
                let (zone, target) = text(body)?.split_once('/').ok_or(BadMessage)?;
                Message::Relay {
                    zone: zone.to_owned(),
                    target: target.to_owned(),
                }
            }
            (3, [flag @ (0 | 1)]) => Message::Welcome {
                is_crowded: *flag == 1,
            },
            (4, []) => Message::Ping,
            (5, []) => Message::Pong,
            (6, [high, low]) => Message::Claim {
                waiting: u16::from_be_bytes([*high, *low]),
            },
            (7, []) => Message::Accept,
            (8, [code]) => {
                let rejection = Rejection::ALL.into_iter().find(|it| *it as u8 == *code);
                Message::Reject(rejection.ok_or(BadMessage)?)
            }
            (9, [a, b, c, d]) => Message::Data {
                length: u32::from_be_bytes([*a, *b, *c, *d]),
            },
            (10, []) => Message::End,
            _ => return Err(BadMessage),
        };
        Ok(Decoded::Complete(message))
    }
}

fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = u16::try_from(body.len()).unwrap_or(u16::MAX);
    [&[kind][..], &length.to_be_bytes(), body].concat()
}

/// A stranger's text gets into the log, so it may have no control character.
fn text(body: &[u8]) -> Result<&str, BadMessage> {
    str::from_utf8(body)
        .ok()
        .filter(|text| !text.contains(char::is_control))
        .ok_or(BadMessage)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

    const ZONE: &str = "[a-z0-9.-]{1,253}";

    fn messages() -> impl Strategy<Value = Message> {
        prop_oneof![
            ZONE.prop_map(|zone| Message::Offer { zone }),
            (ZONE, ZONE).prop_map(|(zone, target)| Message::Relay { zone, target }),
            any::<bool>().prop_map(|is_crowded| Message::Welcome { is_crowded }),
            any::<u16>().prop_map(|waiting| Message::Claim { waiting }),
            select(&Rejection::ALL[..]).prop_map(Message::Reject),
            select(vec![
                Message::Ping,
                Message::Pong,
                Message::Accept,
                Message::End
            ]),
            any::<u32>().prop_map(|length| Message::Data { length }),
        ]
    }

    /// Reads as a tunnel does. Returns the message and the number of bytes that it has taken.
    fn read(stream: &[u8]) -> Option<(Message, usize)> {
        let mut taken = 0;
        loop {
            match Message::decode(stream.get(..taken)?).ok()? {
                Decoded::Complete(message) => return Some((message, taken)),
                Decoded::Missing(missing) => taken += missing,
            }
            assert!(taken <= MAX_MESSAGE_BYTES);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(ikada_testkit::seed()),
            failure_persistence: None,
            ..Default::default()
        })]

        #[test]
        fn a_message_is_read_without_a_byte_of_the_call_behind_it(
            message in messages(),
            call in vec(any::<u8>(), 0..20),
        ) {
            let bytes = message.encode();
            let length = bytes.len();
            prop_assert_eq!(read(&[bytes, call].concat()), Some((message, length)));
        }

        #[test]
        fn only_the_encoding_of_a_message_is_accepted(
            kind in 0..12_u8,
            length in prop_oneof![0..5_u16, 0..600_u16, any::<u16>()],
            body in vec(prop_oneof![0..7_u8, 45..50_u8, any::<u8>()], 0..600),
        ) {
            let stream = [&[kind][..], &length.to_be_bytes(), &body].concat();
            if let Some((message, taken)) = read(&stream) {
                prop_assert_eq!(message.encode(), &stream[..taken]);
            }
        }
    }
}
