//! Turns a `RateLimitRequest` and the caller's identity into the keys of counters.

use crate::window::Limit;
use bytes::Bytes;
use ikada_model::{
    kinds::mesh_global_rate_limit::{CLIENT_ENTRY, LIMIT_ENTRY, SHADOW_ENTRY},
    labels::TAG_SERVICE,
};
use prost::Message;

/// A policy has at most 257 limits, and a descriptor at most 7 entries.
const MAX_DESCRIPTORS: usize = 257;
const MAX_ENTRIES: usize = 8;
/// The entries that tell clients apart. The first that is present counts.
const CLIENT_ENTRIES: [&str; 2] = [CLIENT_ENTRY, "masked_remote_address"];

/// `RateLimitRequest`. Its texts are read as bytes, because a header need not be UTF-8. The
/// descriptors are counted before they are decoded.
#[derive(Clone, PartialEq, Message)]
struct Request {
    #[prost(bytes = "bytes", repeated, tag = "2")]
    descriptors: Vec<Bytes>,
}

#[derive(Clone, PartialEq, Message)]
struct Descriptor {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<Entry>,
}

#[derive(Clone, PartialEq, Message)]
struct Entry {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

/// The first half of a SHA-256 hash. Neither memory nor Redis holds the value of a header, which
/// may be a secret.
pub type Key = u128;

/// One limit that applies to a request.
#[derive(Clone, Copy, Debug)]
pub struct Counter {
    pub limit: Limit,
    /// The key that all clients have in common.
    pub common: Key,
    /// The client's own key, if the limit is for each client, and otherwise the common one.
    pub key: Key,
    /// The table has a place for `key`.
    pub has_room: bool,
}

/// The limits that apply to one request.
#[derive(Debug)]
pub struct Question {
    /// The identity that owns the counters.
    pub owner: Key,
    pub counters: Vec<Counter>,
    pub is_shadow: bool,
}

fn hash<'p>(first: Key, parts: impl Iterator<Item = &'p [u8]>) -> Key {
    let mut text = Vec::with_capacity(256);
    text.extend(first.to_be_bytes());
    for part in parts {
        text.extend((part.len() as u64).to_be_bytes());
        text.extend_from_slice(part);
    }
    ikada_pki::sha256(&text)
        .first_chunk()
        .map_or(0, |half| Key::from_be_bytes(*half))
}

/// The SPIFFE IDs in an `x-forwarded-client-cert` header.
pub fn identities(header: &str) -> impl Iterator<Item = &str> {
    header
        .split(';')
        .filter_map(|pair| pair.strip_prefix("URI="))
        .map(|uri| uri.trim_matches('"'))
        .filter(|uri| uri.starts_with("spiffe://"))
}

/// A proxy with several services has an ID for each. It counts under that of the limited service,
/// as that service's other proxies do.
fn owner<'h>(header: &'h str, service: &[u8]) -> Option<&'h str> {
    let is_of_service = |id: &&str| {
        id.splitn(4, '/')
            .nth(3)
            .is_some_and(|path| path.as_bytes() == service)
    };
    identities(header)
        .find(is_of_service)
        .or_else(|| identities(header).next())
}

fn value<'d>(descriptor: &'d Descriptor, key: &str) -> Option<&'d [u8]> {
    descriptor
        .entries
        .iter()
        .find(|entry| entry.key == key)
        .map(|entry| &*entry.value)
}

impl Question {
    /// `caller` is the `x-forwarded-client-cert` header. The error is for the caller.
    pub fn read(caller: &str, message: Bytes) -> Result<Question, &'static str> {
        let request = Request::decode(message).map_err(|_| "the request cannot be decoded")?;
        if !(1..=MAX_DESCRIPTORS).contains(&request.descriptors.len()) {
            return Err("the request has no descriptor, or too many");
        }
        let mut question = Question {
            owner: 0,
            counters: Vec::with_capacity(request.descriptors.len()),
            is_shadow: false,
        };
        for bytes in request.descriptors {
            let descriptor = Descriptor::decode(bytes)
                .ok()
                .filter(|it| it.entries.len() <= MAX_ENTRIES)
                .ok_or("a descriptor cannot be decoded")?;
            let limit = value(&descriptor, LIMIT_ENTRY)
                .and_then(|text| Limit::parse(str::from_utf8(text).ok()?));
            let limit = limit.ok_or(
                "a descriptor has no valid limit; the policy's url must be mesh://SERVICE",
            )?;
            if question.counters.is_empty() {
                let id = owner(caller, value(&descriptor, TAG_SERVICE).unwrap_or_default())
                    .ok_or("the caller has no SPIFFE ID")?;
                question.owner = hash(0, [id.as_bytes()].into_iter());
                question.is_shadow = value(&descriptor, SHADOW_ENTRY).is_some();
            }
            let shared = descriptor
                .entries
                .iter()
                .filter(|entry| CLIENT_ENTRIES.iter().all(|key| entry.key != *key));
            let common = hash(
                question.owner,
                shared.flat_map(|entry| [&*entry.key, &*entry.value]),
            );
            let client = CLIENT_ENTRIES
                .iter()
                .find_map(|key| value(&descriptor, key));
            question.counters.push(Counter {
                limit,
                common,
                key: client.map_or(common, |client| hash(common, [client].into_iter())),
                has_room: true,
            });
        }
        Ok(question)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    fn ask(caller: &str, entries: &[(&str, &[u8])]) -> Result<Question, &'static str> {
        let entries = entries
            .iter()
            .map(|(key, value)| Entry {
                key: key.as_bytes().to_vec().into(),
                value: value.to_vec().into(),
            })
            .collect();
        Question::read(
            caller,
            Request {
                descriptors: vec![Descriptor { entries }.encode_to_vec().into()],
            }
            .encode_to_vec()
            .into(),
        )
    }

    #[test]
    fn a_counter_belongs_to_the_identity_of_its_caller() {
        let key = |caller| {
            ask(
                caller,
                &[(TAG_SERVICE, b"web"), (LIMIT_ENTRY, b"5/1000/fixed")],
            )
            .map(|question| question.counters[0].key)
        };
        let web =
            key("By=spiffe://m/ratelimit;Hash=1;URI=spiffe://m/web;URI=kuma://version/v1").unwrap();
        assert_eq!(
            key("Hash=2;URI=spiffe://m/admin;URI=spiffe://m/web"),
            Ok(web)
        );
        for other in [
            "URI=spiffe://m/db",
            "URI=spiffe://other/web",
            "By=spiffe://m/web;URI=spiffe://m/db;URI=kuma://m/web",
        ] {
            assert_ne!(key(other).unwrap(), web, "{other}");
        }
        assert!(key("By=spiffe://m/web").is_err());
    }

    #[test]
    fn a_descriptor_without_a_valid_limit_is_an_error() {
        for limit in [
            "",
            "0/1000/fixed",
            "1/0/fixed",
            "1/1000/other",
            "1/99999999999999/fixed",
            "-1/1/fixed",
        ] {
            assert!(
                ask("URI=spiffe://m/web", &[(LIMIT_ENTRY, limit.as_bytes())]).is_err(),
                "{limit}"
            );
        }
        assert!(
            ask(
                "URI=spiffe://m/web",
                &[(LIMIT_ENTRY, b"1/1/sliding"), (CLIENT_ENTRY, b"\xff")]
            )
            .is_ok()
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default() })]
        #[test]
        fn no_input_panics(caller in "(URI=spiffe://)?.{0,12}", bytes in vec(any::<u8>(), 0..40), limit in "[0-9]{1,11}/[0-9]{1,12}/sliding", now: u32) {
            let _ = Question::read(&caller, bytes.into());
            if let Ok(question) = ask(&caller, &[(LIMIT_ENTRY, limit.as_bytes())]) {
                question.counters[0].limit.judge(crate::window::Counts { current: now / 2, previous: u32::MAX }, now.into());
            }
        }
    }
}
