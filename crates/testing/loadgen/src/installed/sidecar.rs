//! What `ikada-dp` adds to Envoy's ADS stream, without socket or clock: the subscription to the
//! catalogue, and the reports of what is in use. Of a page it keeps only the version.

#[cfg(test)]
mod tests;

use crate::{
    ads::{Client, Expected, Name, delta_entry, intern},
    names::Type,
    topology::{INBOUND_PORT, Topology},
    wire::{self, Message},
};
use anyhow::{Context, Result, bail};
use http::HeaderMap;
use ikada_first_use::{
    REPORT_FIELD, REPORT_TYPE, Report,
    catalogue::{self, MANIFEST, Manifest, TYPE_URL, Table},
};
use prost::Message as _;

/// A stream has one report that asks for an answer.
const NONCE: &str = "1";

/// How far a stream is with the services that its proxy uses.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The proxy waits for its configuration.
    Starting,
    /// It has reported the services, and waits for the answer.
    Reported,
    Current,
}

/// One page of a response.
pub struct PageUpdate<'a> {
    pub name: &'a str,
    pub version: u64,
    pub body: &'a [u8],
}

pub struct Sidecar<'a> {
    topology: &'a Topology,
    /// The proxy's own service.
    service: usize,
    generator: &'a str,
    /// The versions of the pages and the manifest, sorted by name.
    versions: Vec<(Name, u64)>,
    /// The generator in the manifest.
    node_generator: Option<Name>,
    takes_reports: bool,
    /// The proxy has used its services, on this stream or an earlier one.
    has_loaded: bool,
    phase: Phase,
}

/// The version to which an encoded `Update` applies, unless it has the whole page. It is the first
/// field of the first change, so the start of the body is enough.
fn base_version(body: &[u8]) -> Option<u64> {
    const CHANGES: u8 = 2 << 3 | 2;
    const FROM: u8 = 1 << 3 | 1;
    let mut change = body.strip_prefix(&[CHANGES])?;
    prost::decode_length_delimiter(&mut change).ok()?;
    Some(u64::from_le_bytes(
        *change.strip_prefix(&[FROM])?.first_chunk()?,
    ))
}

fn request_with(report: &Report, nonce: &str) -> Vec<u8> {
    let mut request = Message::default();
    request.text(2, REPORT_TYPE);
    request.text(6, nonce);
    request.bytes(REPORT_FIELD, &report.encode_to_vec());
    request.0
}

impl<'a> Sidecar<'a> {
    pub fn new(topology: &'a Topology, service: usize, generator: &'a str) -> Self {
        Sidecar {
            topology,
            service,
            generator,
            versions: Vec::new(),
            node_generator: None,
            takes_reports: false,
            has_loaded: false,
            phase: Phase::Starting,
        }
    }

    /// Adds the report that asks for the catalogue to the first request of a stream.
    pub fn start(&mut self, client: &Client, first: &mut Vec<u8>) {
        self.phase = Phase::Starting;
        prost::encoding::message::encode(REPORT_FIELD, &self.report(client), first);
    }

    /// Returns the requests that follow from the node's response headers.
    pub fn on_headers(&mut self, client: &Client, headers: &HeaderMap) -> Vec<Vec<u8>> {
        let mut requests = Vec::new();
        if headers.contains_key(catalogue::HEADER) {
            let mut subscription = Message::default();
            subscription.text(2, TYPE_URL);
            subscription.element(3, "*");
            for (name, version) in &self.versions {
                subscription.entry(5, name, &format!("{version:016x}"));
            }
            requests.push(subscription.0);
        } else {
            self.versions.clear();
        }
        self.takes_reports = headers.contains_key(ikada_first_use::HEADER);
        if self.takes_reports && !self.has_loaded {
            requests.push(request_with(&self.report(client), ""));
        }
        requests
    }

    fn position(&self, name: &str) -> Result<usize, usize> {
        self.versions
            .binary_search_by(|(held, _)| (**held).cmp(name))
    }

    pub fn has_catalogue(&self) -> bool {
        self.position(MANIFEST).is_ok()
    }

    pub fn node_generator(&self) -> Option<&str> {
        self.node_generator.as_deref()
    }

    /// Whether the node has another generator, so that it generates the services in use itself.
    pub fn is_pinned(&self) -> bool {
        self.node_generator()
            .is_some_and(|theirs| theirs != self.generator)
    }

    /// Whether the node has sent all that the services in use need.
    pub fn is_current(&self) -> bool {
        self.phase == Phase::Current
    }

    /// Takes a response of a type that Envoy does not know, and returns the requests for it.
    ///
    /// # Errors
    /// The real sidecar could not apply it, and would open another stream.
    pub fn on_response(
        &mut self,
        client: &mut Client,
        response: &[u8],
        on_page: impl FnMut(&PageUpdate<'_>),
    ) -> Result<Vec<Vec<u8>>> {
        match wire::text(response, 4) {
            Some(TYPE_URL) => self.on_catalogue(client, response, on_page),
            Some(REPORT_TYPE) if self.phase == Phase::Reported => {
                self.phase = Phase::Current;
                let is_first_use = !std::mem::replace(&mut self.has_loaded, true);
                Ok(Vec::from_iter(
                    is_first_use.then(|| request_with(&self.report(client), "")),
                ))
            }
            _ => Ok(Vec::new()),
        }
    }

    fn on_catalogue(
        &mut self,
        client: &mut Client,
        response: &[u8],
        mut on_page: impl FnMut(&PageUpdate<'_>),
    ) -> Result<Vec<Vec<u8>>> {
        let mut requests = Vec::new();
        for (name, version, body) in wire::all(response, 2).filter_map(delta_entry) {
            let version = u64::from_str_radix(version, 16)
                .with_context(|| format!("the version of {name} is not hexadecimal"))?;
            let position = self.position(name);
            let held = position.ok().map(|at| self.versions[at].1);
            if name == MANIFEST {
                let manifest = Manifest::decode(body)?;
                self.node_generator = Some(intern(&manifest.generator));
                let secrets = Vec::from_iter(manifest.secrets.iter().map(|name| intern(name)));
                requests.extend(client.subscribe(Type::Secret, &secrets, &[]));
            } else if base_version(body).is_some_and(|base| Some(base) != held) {
                self.remove(name.as_bytes());
                bail!("a change of {name} is for another version of that page");
            } else {
                on_page(&PageUpdate {
                    name,
                    version,
                    body,
                });
            }
            match position {
                Ok(at) => self.versions[at].1 = version,
                Err(at) => self.versions.insert(at, (intern(name), version)),
            }
        }
        wire::all(response, 6).for_each(|name| self.remove(name));
        self.versions.shrink_to_fit();
        let mut ack = Message::default();
        ack.text(2, TYPE_URL);
        ack.text(6, wire::text(response, 5).unwrap_or_default());
        requests.push(ack.0);
        Ok(requests)
    }

    fn remove(&mut self, name: &[u8]) {
        self.versions.retain(|(held, _)| held.as_bytes() != name);
    }

    /// What the node must have sent as ordinary resources by now.
    pub fn expected(&self) -> Expected {
        let reach = if !self.has_catalogue() {
            self.topology.services()
        } else if self.is_pinned() && self.is_current() {
            self.topology.reach()
        } else {
            0
        };
        Expected {
            reach,
            instances: 1,
            mtls: true,
        }
    }

    /// Uses all the proxy's services at once, if their pages have arrived, and returns the report.
    /// A stream that resumes asks for an answer too, since nothing else says when it is current.
    pub fn load(&mut self, client: &Client) -> Option<Vec<u8>> {
        if !self.takes_reports {
            self.phase = Phase::Current;
        }
        let has_pages = |service: &String| {
            let tables = [Table::Addresses, Table::Destinations];
            tables
                .iter()
                .all(|table| self.position(&table.page_of(service)).is_ok())
        };
        if self.phase != Phase::Starting
            || self.has_catalogue() && !self.in_use().iter().all(has_pages)
        {
            return None;
        }
        self.phase = Phase::Reported;
        Some(request_with(&self.report(client), NONCE))
    }

    fn in_use(&self) -> Vec<String> {
        let services = self.topology.reached(self.service);
        services.into_iter().map(Topology::service_name).collect()
    }

    /// The names of listeners, and of what the sidecar generates, only have the form of real ones.
    fn report(&self, client: &Client) -> Report {
        let mut report = Report {
            generator: self.generator.to_owned(),
            ..Report::default()
        };
        if self.phase == Phase::Starting && !self.has_loaded {
            return report;
        }
        let services = self.in_use();
        report.endpoints = client.loaded(&services).endpoints;
        if self.has_catalogue() {
            if self.has_loaded && report.endpoints.is_empty() {
                let mesh = self.topology.mesh();
                let name = |service| format!("{mesh}_{service}__default_msvc_{INBOUND_PORT}");
                report.endpoints = services.iter().map(name).collect();
            }
            report.services = services;
        }
        if self.has_loaded {
            let name = |n| format!("outbound:241.0.0.{n}:{INBOUND_PORT}");
            report.listeners = (0..self.topology.reach()).map(name).collect();
            report.clusters.clone_from(&report.endpoints);
        }
        report
    }
}
