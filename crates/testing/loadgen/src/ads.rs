//! What a proxy asks for and has, as Envoy does it: clusters and listeners all, endpoints, routes
//! and secrets by the names that those refer to. No socket, no clock: responses go in, requests
//! come out.

use crate::{
    names::{self, TYPES, Type},
    scenario::Variant,
    wire::{self, Malformed, Message, Value},
};
use ikada_first_use::Report;
use parking_lot::Mutex;
use prost::Message as _;
use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, LazyLock},
};

/// A name. Proxies share the text.
pub type Name = Arc<str>;

/// Names are few and used by many.
pub(crate) fn intern(text: &str) -> Name {
    const SHARDS: usize = 64;
    static NAMES: LazyLock<[Mutex<HashSet<Name>>; SHARDS]> =
        LazyLock::new(|| std::array::from_fn(|_| Mutex::default()));
    let shard = text.bytes().fold(0_usize, |h, b| {
        h.wrapping_mul(31).wrapping_add(usize::from(b))
    }) % SHARDS;
    let mut names = NAMES[shard].lock();
    if let Some(known) = names.get(text) {
        return known.clone();
    }
    let name = Name::from(text);
    names.insert(name.clone());
    name
}

/// Version of a resource: short for 16 hexadecimal digits.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Version {
    Number(u64),
    Text(Box<str>),
}

impl Version {
    fn of(text: &str) -> Version {
        let plain = text.len() == 16
            && text
                .bytes()
                .all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
        match u64::from_str_radix(text, 16) {
            Ok(n) if plain => Version::Number(n),
            _ => Version::Text(text.into()),
        }
    }
    fn text(&self) -> String {
        match self {
            Version::Number(n) => format!("{n:016x}"),
            Version::Text(t) => t.to_string(),
        }
    }
}

/// A resource that the proxy has.
#[derive(Clone, Debug)]
struct Known {
    version: Version,
    /// Of a cluster: where its endpoints are.
    endpoints: Option<Name>,
    /// Of an assignment: its endpoints.
    count: u32,
}

/// A type.
#[derive(Clone, Debug, Default)]
struct Kind {
    known: HashMap<Name, Known>,
    /// Names that are asked for; not used for wildcards.
    wanted: HashSet<Name>,
    /// Asked for on this stream.
    asked: bool,
    /// Acknowledged something, on this stream or on one before that it resumes.
    answered: bool,
    /// State of the world: what the next request repeats.
    version_info: String,
    nonce: String,
}

/// What a proxy must have to count as configured, from the model.
#[derive(Clone, Copy, Debug)]
pub struct Expected {
    /// Services.
    pub reach: usize,
    /// Endpoints of each.
    pub instances: usize,
    /// Secrets.
    pub mtls: bool,
}

/// What became of a response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Requests to send.
    pub requests: Vec<Vec<u8>>,
    /// Types whose response was acknowledged by them.
    pub acknowledged: Vec<Type>,
}

/// State of a proxy.
#[derive(Clone, Debug)]
pub struct Client {
    variant: Variant,
    warming: bool,
    kinds: [Kind; TYPES.len()],
    /// Acknowledgements of clusters that wait until these assignments have come, oldest first:
    /// nonce and version.
    held: Vec<(String, String)>,
    cold: HashSet<Name>,
}

/// A response, looked into.
pub struct Response<'a> {
    /// Its type.
    pub kind: Type,
    body: &'a [u8],
    nonce: &'a str,
    version_info: &'a str,
    delta: bool,
}

impl<'a> Response<'a> {
    /// Reads the frame of a response; `None` when it has a type that no sidecar asks for.
    ///
    /// # Errors
    /// It is not a message.
    pub fn read(variant: Variant, body: &'a [u8]) -> Result<Option<Response<'a>>, Malformed> {
        let mut url = "";
        let mut nonce = "";
        let mut version_info = "";
        for field in wire::fields(body) {
            match field? {
                (4, Value::Bytes(b)) => url = std::str::from_utf8(b).map_err(|_| Malformed)?,
                (5, Value::Bytes(b)) => nonce = std::str::from_utf8(b).map_err(|_| Malformed)?,
                (1, Value::Bytes(b)) => {
                    version_info = std::str::from_utf8(b).map_err(|_| Malformed)?
                }
                _ => {}
            }
        }
        Ok(Type::by_url(url).map(|kind| Response {
            kind,
            body,
            nonce,
            version_info,
            delta: variant == Variant::Delta,
        }))
    }

    /// Name, version and bytes of each resource; the version is empty in a state of the world.
    fn entries(&self) -> impl Iterator<Item = (&'a str, &'a str, &'a [u8])> {
        let delta = self.delta;
        wire::all(self.body, 2).filter_map(move |r| {
            if delta {
                delta_entry(r)
            } else {
                let resource = wire::one(r, 2)?;
                Some((names::name_of(resource)?, "", resource))
            }
        })
    }

    /// The bytes of each resource.
    pub fn resources(&self) -> impl Iterator<Item = &'a [u8]> {
        self.entries().map(|(_, _, r)| r)
    }
}

/// The name, version and body of a resource in a delta response.
pub(crate) fn delta_entry(resource: &[u8]) -> Option<(&str, &str, &[u8])> {
    let body = wire::one(resource, 2).and_then(|any| wire::one(any, 2));
    let version = wire::text(resource, 1).unwrap_or_default();
    Some((wire::text(resource, 3)?, version, body.unwrap_or_default()))
}

/// Not cryptographic: tells whether a resource changed.
fn digest(bytes: &[u8]) -> u64 {
    use std::hash::{DefaultHasher, Hasher};
    let mut h = DefaultHasher::new();
    h.write(bytes);
    h.finish()
}

impl Client {
    /// Has nothing.
    pub fn new(variant: Variant, warming: bool) -> Client {
        Client {
            variant,
            warming,
            kinds: Default::default(),
            held: Vec::new(),
            cold: HashSet::new(),
        }
    }

    /// The first requests of a new stream. With `resume` the proxy is one that lost its connection:
    /// it says what it has and asks for everything at once; else it is a new process and asks for
    /// clusters first.
    pub fn start(&mut self, node: &[u8], resume: bool) -> Vec<Vec<u8>> {
        if !resume {
            *self = Client::new(self.variant, self.warming);
        }
        self.held.clear();
        self.cold.clear();
        for kind in &mut self.kinds {
            // Nothing need be sent to a proxy that has everything.
            kind.asked = false;
            kind.answered = resume && kind.answered;
            kind.version_info.clear();
            kind.nonce.clear();
        }
        let mut out = vec![self.first(Type::Cluster, Some(node))];
        if resume {
            for t in [Type::Endpoints, Type::Listener, Type::Route, Type::Secret] {
                if t.wildcard() || !self.kinds[t as usize].wanted.is_empty() {
                    out.push(self.first(t, None));
                }
            }
        }
        out
    }

    /// The first request for a type on a stream.
    fn first(&mut self, t: Type, node: Option<&[u8]>) -> Vec<u8> {
        let kind = &mut self.kinds[t as usize];
        kind.asked = true;
        let mut m = Message::default();
        if self.variant == Variant::Delta {
            if let Some(node) = node {
                m.bytes(1, node);
            }
            m.text(2, t.url());
            for name in &kind.wanted {
                m.element(3, name);
            }
            for (name, known) in &kind.known {
                m.entry(5, name, &known.version.text());
            }
        } else {
            if let Some(node) = node {
                m.bytes(2, node);
            }
            for name in &kind.wanted {
                m.element(3, name);
            }
            m.text(4, t.url());
        }
        m.0
    }

    /// A change of what is asked for.
    pub(crate) fn subscribe(&mut self, t: Type, add: &[Name], remove: &[Name]) -> Option<Vec<u8>> {
        let kind = &mut self.kinds[t as usize];
        let add: Vec<_> = add
            .iter()
            .filter(|n| kind.wanted.insert((*n).clone()))
            .collect();
        let remove: Vec<_> = remove.iter().filter(|n| kind.wanted.remove(*n)).collect();
        for name in &remove {
            kind.known.remove(*name);
        }
        if add.is_empty() && remove.is_empty() {
            return None;
        }
        if !kind.asked {
            return Some(self.first(t, None));
        }
        if self.variant == Variant::Sotw {
            return Some(self.full(t, None));
        }
        let mut m = Message::default();
        m.text(2, t.url());
        for name in add {
            m.element(3, name);
        }
        for name in remove {
            m.element(4, name);
        }
        Some(m.0)
    }

    /// State of the world: a request with all names, for the last response.
    fn full(&self, t: Type, error: Option<&str>) -> Vec<u8> {
        let kind = &self.kinds[t as usize];
        let mut m = Message::default();
        m.text(1, &kind.version_info);
        for name in &kind.wanted {
            m.element(3, name);
        }
        m.text(4, t.url());
        m.text(5, &kind.nonce);
        if let Some(error) = error {
            m.message(6, |m| status(m, error));
        }
        m.0
    }

    fn answer(&mut self, t: Type, nonce: &str, version_info: &str, error: Option<&str>) -> Vec<u8> {
        let variant = self.variant;
        let kind = &mut self.kinds[t as usize];
        kind.answered |= error.is_none();
        if variant == Variant::Sotw {
            nonce.clone_into(&mut kind.nonce);
            if error.is_none() {
                version_info.clone_into(&mut kind.version_info);
            }
            return self.full(t, error);
        }
        let mut m = Message::default();
        m.text(2, t.url());
        m.text(6, nonce);
        if let Some(error) = error {
            m.message(7, |m| status(m, error));
        }
        m.0
    }

    /// Rejects the first resource of a response. As Envoy does, it applies the removals and the
    /// other resources, and names the rejected one.
    pub fn reject(&mut self, response: &Response<'_>, reason: &str) -> Outcome {
        let invalid = response.entries().next().map_or("", |(name, ..)| name);
        let mut out = self.apply(response, Some(invalid));
        let message = if invalid.is_empty() {
            reason.to_owned()
        } else {
            format!("{invalid}: {reason}")
        };
        out.requests.push(self.answer(
            response.kind,
            response.nonce,
            response.version_info,
            Some(&message),
        ));
        out
    }

    /// Takes a response.
    pub fn accept(&mut self, response: &Response<'_>) -> Outcome {
        let mut out = self.apply(response, None);
        if response.kind == Type::Cluster {
            self.held
                .push((response.nonce.to_owned(), response.version_info.to_owned()));
        } else {
            self.acknowledge(
                response.kind,
                response.nonce,
                response.version_info,
                &mut out,
            );
        }
        if self.cold.is_empty() {
            self.warm(&mut out);
        }
        out
    }

    /// Applies a response but for one resource, and subscribes to what it refers to.
    fn apply(&mut self, response: &Response<'_>, invalid: Option<&str>) -> Outcome {
        let t = response.kind;
        let mut out = Outcome::default();
        let mut endpoints = Vec::new();
        let mut secrets = Vec::new();
        let mut routes = Vec::new();
        let mut dropped = Vec::new();
        let sotw = self.variant == Variant::Sotw;
        let mut present = HashSet::new();
        for (name, version, body) in response.entries() {
            if invalid == Some(name) {
                present.insert(intern(name));
                continue;
            }
            let name = intern(name);
            let version = if sotw {
                Version::Number(digest(body))
            } else {
                Version::of(version)
            };
            let mut known = Known {
                version,
                endpoints: None,
                count: 0,
            };
            match t {
                Type::Cluster => {
                    known.endpoints = names::endpoints_of(body).map(intern);
                    names::secrets_of_cluster(body, &mut |n| secrets.push(intern(n)));
                }
                Type::Endpoints => {
                    known.count = u32::try_from(names::endpoint_count(body)).unwrap_or(u32::MAX);
                    self.cold.remove(&name);
                }
                Type::Listener => {
                    names::refs_of_listener(body, &mut |n| secrets.push(intern(n)), &mut |n| {
                        routes.push(intern(n))
                    })
                }
                Type::Route | Type::Secret => {}
            }
            if sotw && t.wildcard() {
                present.insert(name.clone());
            }
            let before = self.kinds[t as usize].known.get(&name);
            if before.is_none_or(|b| b.version != known.version)
                && let Some(e) = &known.endpoints
            {
                endpoints.push(e.clone());
                if self.warming {
                    self.cold.insert(e.clone());
                }
            }
            if let Some(old) = self.kinds[t as usize].known.insert(name, known) {
                dropped.extend(old.endpoints);
            }
        }
        let known = &mut self.kinds[t as usize].known;
        let gone: Vec<Known> = if sotw && t.wildcard() {
            known
                .extract_if(|n, _| !present.contains(n))
                .map(|(_, k)| k)
                .collect()
        } else if sotw {
            Vec::new()
        } else {
            wire::all(response.body, 6)
                .filter_map(|n| known.remove(std::str::from_utf8(n).ok()?))
                .collect()
        };
        dropped.extend(gone.into_iter().filter_map(|k| k.endpoints));
        if t == Type::Cluster {
            if !dropped.is_empty() {
                let used: HashSet<&Name> = self.kinds[Type::Cluster as usize]
                    .known
                    .values()
                    .filter_map(|k| k.endpoints.as_ref())
                    .collect();
                dropped.retain(|n| !used.contains(n));
                for name in &dropped {
                    self.cold.remove(name);
                }
            }
            out.requests
                .extend(self.subscribe(Type::Endpoints, &endpoints, &dropped));
        }
        out.requests
            .extend(self.subscribe(Type::Secret, &secrets, &[]));
        out.requests
            .extend(self.subscribe(Type::Route, &routes, &[]));
        out
    }

    fn acknowledge(&mut self, t: Type, nonce: &str, version_info: &str, out: &mut Outcome) {
        out.requests.push(self.answer(t, nonce, version_info, None));
        out.acknowledged.push(t);
        // Envoy asks for listeners when its first clusters are ready.
        if t == Type::Cluster && !self.kinds[Type::Listener as usize].asked {
            out.requests.push(self.first(Type::Listener, None));
        }
    }

    /// Gives up waiting for endpoints, as Envoy does after its initial fetch timeout.
    pub fn warm(&mut self, out: &mut Outcome) {
        self.cold.clear();
        for (nonce, version_info) in std::mem::take(&mut self.held) {
            self.acknowledge(Type::Cluster, &nonce, &version_info, out);
        }
    }

    /// Whether an acknowledgement waits for endpoints.
    pub fn is_warming(&self) -> bool {
        !self.held.is_empty()
    }

    /// Whether the proxy has all that it asked for, and all that the model says.
    pub fn is_configured(&self, expected: &Expected) -> bool {
        let kind = |t: Type| &self.kinds[t as usize];
        let complete = |t: Type| kind(t).wanted.iter().all(|n| kind(t).known.contains_key(n));
        self.held.is_empty()
            && kind(Type::Cluster).answered
            && kind(Type::Listener).answered
            && [Type::Endpoints, Type::Route, Type::Secret]
                .into_iter()
                .all(complete)
            && (!expected.mtls || !kind(Type::Secret).wanted.is_empty())
            && kind(Type::Endpoints)
                .known
                .values()
                .filter(|k| k.count as usize >= expected.instances)
                .count()
                >= expected.reach
    }

    /// The request with which `ikada-dp` says that it has loaded the clusters of these services,
    /// and no others.
    pub fn report_loaded(&self, services: &[String]) -> Vec<u8> {
        let mut m = Message::default();
        m.text(2, ikada_first_use::REPORT_TYPE);
        m.bytes(
            ikada_first_use::REPORT_FIELD,
            &self.loaded(services).encode_to_vec(),
        );
        m.0
    }

    /// The clusters and assignments of these services.
    pub(crate) fn loaded(&self, services: &[String]) -> Report {
        // A service's name is one part of its cluster's name, with every naming.
        let is_loaded = |cluster: &str| {
            cluster
                .split('_')
                .any(|part| services.iter().any(|service| service == part))
        };
        let mut report = Report::default();
        for (name, known) in &self.kinds[Type::Cluster as usize].known {
            if is_loaded(name) {
                report.clusters.push(name.to_string());
                report
                    .endpoints
                    .extend(known.endpoints.as_deref().map(str::to_owned));
            }
        }
        report
    }

    /// Resources that it has, of each type.
    pub fn counts(&self) -> [usize; TYPES.len()] {
        std::array::from_fn(|i| self.kinds[i].known.len())
    }
}

fn status(m: &mut Message, error: &str) {
    const INTERNAL: u64 = 13;
    m.number(1, INTERNAL);
    m.text(2, error);
}

#[cfg(test)]
mod tests;
