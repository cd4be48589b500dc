//! One encoded resource, and the table in which equal ones of many proxies are one.

use crate::body::{BodyStorage, StoredBody};
use crate::{snapshot::Typed, type_url};
use bytes::Bytes;
use prost::{
    Message,
    encoding::{encode_varint, encoded_len_varint},
};
use std::{
    collections::HashMap,
    ops::Range,
    sync::{Arc, Mutex, PoisonError, Weak},
};

/// A resource as it was generated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resource {
    /// Name.
    pub name: Arc<str>,
    /// Type URL.
    pub type_url: &'static str,
    /// Hash of the content, the same on every node (see [`content_hash`]).
    pub version: u64,
    /// The encoded message (`Any.value`).
    pub body: Bytes,
}

/// One resource as it goes over the wire. Equal ones of many proxies are one `Arc` (see
/// [`Interner`]).
#[derive(Debug)]
pub struct Encoded {
    name: Arc<str>,
    type_url: &'static str,
    version: u64,
    print: u64,
    endpoints: Option<Arc<str>>,
    presence: Presence,
    body: StoredBody,
    /// What is around the body in field 2 of a `DeltaDiscoveryResponse`: tag, length,
    /// `Resource { version, Any { type_url, body }, name }`.
    frame: Box<[u8]>,
    /// Where the body belongs.
    split: u32,
    /// Where the `Any` begins; it ends with the body. `DiscoveryResponse` and `Resource` have it as
    /// their field 2 both.
    any: u32,
    text: Range<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presence {
    Here,
    Held,
    Undecided,
}

/// The one field of a Cluster that this crate reads.
#[derive(Clone, PartialEq, Message)]
struct ClusterEds {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, optional, tag = "3")]
    eds_cluster_config: Option<EdsClusterConfig>,
}

#[derive(Clone, PartialEq, Message)]
struct EdsClusterConfig {
    #[prost(string, tag = "2")]
    service_name: String,
}

/// Length of a length-delimited field with a tag of one byte.
fn field_len(len: usize) -> usize {
    1 + encoded_len_varint(len as u64) + len
}

fn open_field(out: &mut Vec<u8>, number: u8, len: usize) {
    out.push(number << 3 | 2);
    encode_varint(len as u64, out);
}

/// Appends a string or bytes field; nothing when it is empty, as prost does.
pub(crate) fn put_field(out: &mut Vec<u8>, number: u8, value: &[u8]) {
    if !value.is_empty() {
        open_field(out, number, value.len());
        out.extend_from_slice(value);
    }
}

/// A version on the wire: 16 hexadecimal digits.
pub(crate) fn version_text(version: u64) -> String {
    format!("{version:016x}")
}

/// A version of the wire as a number: that of 16 hexadecimal digits, the hash of any other text.
pub(crate) fn text_version(text: &str) -> u64 {
    let digits = text.len() == 16 && text.bytes().all(|b| b.is_ascii_hexdigit());
    u64::from_str_radix(text, 16)
        .ok()
        .filter(|_| digits)
        .unwrap_or_else(|| content_hash([text.as_bytes()]))
}

fn place(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

impl Encoded {
    /// A resource of one proxy whose version is a text of the owner's: who sees it again knows by
    /// it what the proxy has.
    pub fn marked(resource: &Resource, mark: &str) -> Arc<Self> {
        Arc::new(Encoded::new(resource, text_version(mark), mark))
    }
    /// A resource of which only the version is known: the client has it already, as it says itself.
    /// It cannot be sent; a client that turns out not to have it is told to the session
    /// ([`crate::Session::on_missing`]).
    pub fn held(name: &Arc<str>, type_url: &'static str, mark: &str) -> Arc<Self> {
        let new = Encoded::without_body(name, type_url, text_version(mark), mark);
        // Not the digest of the one that can be sent under this version: a stream has to see that
        // it is there.
        Arc::new(Encoded {
            presence: Presence::Held,
            print: !new.print,
            ..new
        })
    }
    /// A resource whose version will be known soon: nothing of it is sent, and what the client has
    /// of it is left as it is.
    pub fn undecided(name: &Arc<str>, type_url: &'static str) -> Arc<Self> {
        Arc::new(Encoded {
            presence: Presence::Undecided,
            ..Encoded::without_body(name, type_url, 0, "")
        })
    }

    fn without_body(name: &Arc<str>, type_url: &'static str, version: u64, text: &str) -> Self {
        let nothing = Resource {
            name: name.clone(),
            type_url,
            version: 0,
            body: Bytes::new(),
        };
        Encoded::new(&nothing, version, text)
    }

    /// A resource under a version of the wire. Reads from a cluster's body which assignment it
    /// needs; a body that does not decode needs none.
    fn new(resource: &Resource, version: u64, text: &str) -> Self {
        Encoded::stored_as(resource, version, text, BodyStorage::Plain)
    }

    fn stored_as(resource: &Resource, version: u64, text: &str, storage: BodyStorage) -> Self {
        let Resource {
            name,
            type_url,
            body,
            ..
        } = resource;
        let present = |len: usize| if len == 0 { 0 } else { field_len(len) };
        let any = present(type_url.len()) + present(body.len());
        let message = field_len(text.len()) + field_len(any) + present(name.len());
        let mut frame = Vec::with_capacity(field_len(message) - body.len());
        open_field(&mut frame, 2, message);
        put_field(&mut frame, 1, text.as_bytes());
        let text = place(frame.len() - text.len())..place(frame.len());
        let any_at = frame.len();
        open_field(&mut frame, 2, any);
        put_field(&mut frame, 1, type_url.as_bytes());
        if !body.is_empty() {
            open_field(&mut frame, 2, body.len());
        }
        let split = frame.len();
        put_field(&mut frame, 3, name.as_bytes());
        let endpoints = if *type_url == type_url::CLUSTER {
            assignment_of(name, body)
        } else {
            None
        };
        Encoded {
            name: name.clone(),
            type_url,
            version,
            print: print(type_url, name, version),
            endpoints,
            presence: Presence::Here,
            body: StoredBody::new(body, storage),
            frame: frame.into(),
            split: place(split),
            any: place(any_at),
            text,
        }
    }

    /// The same name and version with another body.
    pub(crate) fn with_body(&self, body: Bytes) -> Arc<Self> {
        let resource = Resource {
            name: self.name.clone(),
            type_url: self.type_url,
            version: self.version,
            body,
        };
        Arc::new(Encoded::new(&resource, self.version, self.version_text()))
    }

    /// Name of the resource.
    pub fn name(&self) -> &Arc<str> {
        &self.name
    }
    /// Type URL.
    pub fn type_url(&self) -> &'static str {
        self.type_url
    }
    /// Version on the wire: the hash of the content, but for assignments mixed with the version of
    /// their cluster. So endpoints are sent again whenever their cluster changed (Envoy keeps a
    /// changed cluster warming until it hears from EDS), also over reconnects and moves to another
    /// node.
    pub fn version(&self) -> u64 {
        self.version
    }
    /// Hash of type, name and version.
    pub(crate) fn print(&self) -> u64 {
        self.print
    }
    /// Whether it is this resource under this version of the wire. The content counts too: nobody
    /// may get a resource of somebody else by finding a collision of its hash.
    pub(crate) fn is(&self, r: &Resource, version: u64) -> bool {
        let same = |a: &[u8], b: &[u8]| std::ptr::eq(a, b) || a == b;
        self.version == version
            && self.presence == Presence::Here
            && same(self.name.as_bytes(), r.name.as_bytes())
            && same(self.type_url.as_bytes(), r.type_url.as_bytes())
            && self.body.is(&r.body)
    }
    /// The version as the client sees it.
    pub fn version_text(&self) -> &str {
        std::str::from_utf8(self.around(self.text.start, self.text.end)).unwrap_or_default()
    }
    /// Whether the version is this mark.
    pub fn has_mark(&self, mark: &str) -> bool {
        self.version == text_version(mark)
    }
    /// There is nothing to send (see [`Encoded::held`]).
    pub fn is_held(&self) -> bool {
        self.presence == Presence::Held
    }
    /// See [`Encoded::undecided`].
    pub fn is_undecided(&self) -> bool {
        self.presence == Presence::Undecided
    }
    /// Name of the assignment of a cluster that takes its endpoints from EDS.
    pub fn endpoints(&self) -> Option<&Arc<str>> {
        self.endpoints.as_ref()
    }
    /// The encoded message (`Any.value`).
    pub fn body(&self) -> Bytes {
        self.body.message()
    }
    pub(crate) fn body_length(&self) -> usize {
        self.body.len()
    }
    /// The form whose fields can be sent.
    pub(crate) fn uncompressed(self: Arc<Self>) -> Arc<Self> {
        if self.body.is_compressed() {
            self.with_body(self.body())
        } else {
            self
        }
    }
    /// Field 2 of a `DeltaDiscoveryResponse`, in its parts. Call [`Encoded::uncompressed`] first.
    pub(crate) fn delta_field(&self) -> [&[u8]; 3] {
        [
            self.around(0, self.split),
            self.body.stored(),
            self.around(self.split, u32::MAX),
        ]
    }
    /// Field 2 of a `DiscoveryResponse`, in its parts. Call [`Encoded::uncompressed`] first.
    pub(crate) fn full_field(&self) -> [&[u8]; 3] {
        [self.around(self.any, self.split), self.body.stored(), &[]]
    }
    fn around(&self, from: u32, to: u32) -> &[u8] {
        self.frame
            .get(from as usize..self.frame.len().min(to as usize))
            .unwrap_or_default()
    }
}

fn assignment_of(name: &Arc<str>, body: &Bytes) -> Option<Arc<str>> {
    let eds = ClusterEds::decode(body.clone()).ok()?.eds_cluster_config?;
    Some(if eds.service_name.is_empty() {
        name.clone()
    } else {
        eds.service_name.into()
    })
}

/// 64-bit FNV-1a: the hash of versions. Equal on all nodes and builds, never 0 (0 means "unknown
/// version").
pub fn content_hash<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> u64 {
    let mut h: u64 = 0xcbf2_9ce4_8422_2325;
    for part in parts {
        for b in (part.len() as u64).to_le_bytes().iter().chain(part) {
            h = (h ^ u64::from(*b)).wrapping_mul(0x100_0000_01b3);
        }
    }
    h.max(1)
}

fn print(type_url: &str, name: &str, version: u64) -> u64 {
    content_hash([
        type_url.as_bytes(),
        name.as_bytes(),
        version.to_le_bytes().as_slice(),
    ])
}

/// One step of a digest over a sequence of prints: both halves of the product, so that every bit of
/// what came before counts.
pub(crate) fn mix(digest: u64, print: u64) -> u64 {
    let product = u128::from(digest ^ 0x9e37_79b9_7f4a_7c15) * u128::from(print | 1);
    (product as u64 ^ (product >> 64) as u64).rotate_left(23) ^ print
}

/// Parts of the table, each with its lock: generation runs on all cores.
const SHARDS: usize = 16;
/// Resources in one part; what does not fit is not shared, and works all the same.
const SHARD_LIMIT: usize = 1 << 18;
/// A part is searched for resources that are gone when it has grown to twice what was alive then,
/// but not below this.
const SWEEP_FROM: usize = 256;

/// Resources by version and name. Those of no snapshot go by themselves: the table holds them
/// weakly.
#[derive(Debug)]
pub struct Interner {
    shards: [Mutex<Shard<Encoded>>; SHARDS],
    /// Whole lists of resources, by their digest.
    lists: Mutex<Shard<Typed>>,
}

impl Default for Interner {
    fn default() -> Self {
        Interner {
            shards: std::array::from_fn(|_| Shard::empty()),
            lists: Shard::empty(),
        }
    }
}

#[derive(Debug)]
struct Shard<T> {
    all: HashMap<u64, Weak<T>>,
    /// Size at which it is swept.
    sweep_at: usize,
}

impl<T> Shard<T> {
    fn empty() -> Mutex<Self> {
        Mutex::new(Shard {
            all: HashMap::new(),
            sweep_at: 0,
        })
    }
    fn get(&self, key: u64, is_wanted: impl FnOnce(&T) -> bool) -> Option<Arc<T>> {
        self.all
            .get(&key)?
            .upgrade()
            .filter(|found| is_wanted(found))
    }
    fn put(&mut self, key: u64, value: &Arc<T>) {
        if self.all.len() >= self.sweep_at.max(SWEEP_FROM) {
            self.all.retain(|_, e| e.strong_count() > 0);
            self.sweep_at = 2 * self.all.len();
            self.all.shrink_to(self.sweep_at);
        }
        if self.all.len() < SHARD_LIMIT {
            self.all.insert(key, Arc::downgrade(value));
        }
    }
}

impl Interner {
    /// The resource under a version of the wire: the one that is there, else a new one.
    pub(crate) fn encoded(&self, resource: &Resource, version: u64) -> Arc<Encoded> {
        self.stored_as(resource, version, BodyStorage::Plain)
    }
    /// The same, with a choice of how a new one keeps its body.
    pub(crate) fn stored_as(
        &self,
        resource: &Resource,
        version: u64,
        storage: BodyStorage,
    ) -> Arc<Encoded> {
        // Not all of the name: versions come from the content, which mostly has it.
        let len = resource.name.len();
        let end = resource
            .name
            .as_bytes()
            .rchunks(8)
            .next()
            .unwrap_or_default();
        let key = end.iter().fold(mix(version, len as u64), |k, b| {
            k.rotate_left(8) ^ u64::from(*b)
        });
        let shard = &self.shards[(key % SHARDS as u64) as usize];
        let lock = || shard.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(found) = lock().get(key, |found| found.is(resource, version)) {
            return found;
        }
        let new = Arc::new(Encoded::stored_as(
            resource,
            version,
            &version_text(version),
            storage,
        ));
        let mut shard = lock();
        // Another thread may have been here meanwhile.
        if let Some(found) = shard.get(key, |found| found.is(resource, version)) {
            return found;
        }
        shard.put(key, &new);
        new
    }
    /// The list with the same resources that is there, else this one.
    pub(crate) fn list(&self, new: Typed) -> Arc<Typed> {
        let mut lists = self.lists.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(found) = lists.get(new.digest(), |found| found.is(new.as_slice())) {
            return found;
        }
        let new = Arc::new(new);
        lists.put(new.digest(), &new);
        new
    }
    /// How many resources are alive.
    pub fn len(&self) -> usize {
        let alive = |s: &Mutex<Shard<Encoded>>| {
            s.lock()
                .unwrap_or_else(PoisonError::into_inner)
                .all
                .values()
                .filter(|e| e.strong_count() > 0)
                .count()
        };
        self.shards.iter().map(alive).sum()
    }
    /// None is alive.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use envoy_types::pb::{
        envoy::service::discovery::v3::{
            DeltaDiscoveryResponse, DiscoveryResponse, Resource as Wire,
        },
        google::protobuf::Any,
    };
    use ikada_message::message;
    use proptest::prelude::*;

    fn resource(name: &str, version: u64, body: &[u8]) -> Resource {
        Resource {
            name: name.into(),
            type_url: type_url::LISTENER,
            version,
            body: body.to_vec().into(),
        }
    }

    proptest! {
        #[test]
        fn frames_are_what_prost_writes(name in ".{0,200}", version in any::<u64>(), body in prop::collection::vec(any::<u8>(), 0..20_000)) {
            let e = Encoded::new(&resource(&name, version, &body), version, &version_text(version));
            let any = message!(Any { type_url: type_url::LISTENER.into(), value: body.clone() });
            let wire = message!(Wire { name, version: version_text(version), resource: Some(any.clone()), });
            let delta = message!(DeltaDiscoveryResponse { resources: vec![wire], });
            prop_assert_eq!(e.delta_field().concat(), delta.encode_to_vec());
            let full = message!(DiscoveryResponse { resources: vec![any], });
            prop_assert_eq!(e.full_field().concat(), full.encode_to_vec());
            prop_assert_eq!(e.body(), body);
            prop_assert_eq!(e.version_text(), version_text(version));
        }
    }

    #[test]
    fn equal_ones_are_one_as_long_as_somebody_has_it() {
        let table = Interner::default();
        let a = table.encoded(&resource("a", 1, b"x"), 1);
        assert!(Arc::ptr_eq(&a, &table.encoded(&resource("a", 1, b"x"), 1)));
        assert!(!Arc::ptr_eq(&a, &table.encoded(&resource("a", 1, b"x"), 2)));
        // The same version with another content is somebody's collision, not the same resource.
        assert_eq!(table.encoded(&resource("a", 1, b"y"), 1).body(), "y");
        let a = table.encoded(&resource("a", 1, b"x"), 1);
        assert_eq!(table.len(), 1);
        drop(a);
        assert!(table.is_empty());
    }

    #[test]
    fn what_is_gone_takes_no_room() {
        let table = Interner::default();
        for i in 0..100_000u64 {
            table.encoded(&resource(&format!("r{i}"), i, b""), i);
        }
        let slots: usize = table
            .shards
            .iter()
            .map(|s| s.lock().unwrap().all.len())
            .sum();
        assert!(slots <= SHARDS * SWEEP_FROM, "{slots}");
    }
}
