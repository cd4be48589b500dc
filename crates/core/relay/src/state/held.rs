//! One resource, and what the relay has to know about it.

use crate::wire::{Any, CLUSTER, Cluster, LISTENER, Listener, Resource};
use bytes::Bytes;
use ikada_envoy::Generated;
use ikada_first_use::{Needs, mark, unmark};
use prost::{
    Message,
    encoding::{DecodeContext, decode_key, skip_field},
};
use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

/// The field `health_checks` of a `Cluster`.
const HEALTH_CHECKS: u32 = 8;

/// `TrafficDirection::INBOUND`.
const INBOUND: i32 = 1;

/// The fields of a `Listener` that say whether it hands outgoing connections to other listeners.
#[derive(Clone, PartialEq, Message)]
struct ListenerHandoff {
    #[prost(message, optional, tag = "4")]
    use_original_dst: Option<bool>,
    #[prost(int32, tag = "16")]
    traffic_direction: i32,
}

fn hands_off_outbound(listener: &[u8]) -> bool {
    ListenerHandoff::decode(listener)
        .is_ok_and(|it| it.use_original_dst == Some(true) && it.traffic_direction != INBOUND)
}

pub type Name = Arc<str>;

/// Resources of one type that this program has generated.
pub type Local = BTreeMap<Name, Arc<Held>>;

/// A version as a node writes it.
pub fn version_text(version: u64) -> String {
    format!("{version:016x}")
}

/// A resource of the control plane, or one that was generated from the catalogue.
#[derive(Clone)]
pub struct Held {
    pub version: Box<str>,
    /// It lacks the mark.
    pub body: Box<[u8]>,
    pub needs: Option<Box<Needs>>,
    /// A listener that loses its mark keeps these, because connections are held until Envoy has it.
    pub addresses: Box<[SocketAddr]>,
    /// The address in a listener's body.
    pub socket: Option<SocketAddr>,
    /// It is an outbound passthrough listener.
    pub hands_off_outbound: bool,
    /// The name of a cluster's assignment.
    pub endpoints: Option<Name>,
    pub is_health_checked: bool,
}

impl Held {
    pub fn new(
        type_url: &str,
        name: &Name,
        version: String,
        marked: &[u8],
        previous: Option<&Held>,
    ) -> Held {
        let unmarked = if matches!(type_url, CLUSTER | LISTENER) {
            unmark(marked)
        } else {
            None
        };
        let (body, needs) = unmarked.map_or((marked, None), |(body, needs)| (body, Some(needs)));
        let parse = |text: &String| {
            text.parse().ok().map(|address: SocketAddr| {
                SocketAddr::new(address.ip().to_canonical(), address.port())
            })
        };
        let addresses: Option<Box<[SocketAddr]>> = needs
            .as_ref()
            .and_then(|needs| needs.addresses.iter().map(parse).collect());
        // Nothing could ever load a listener whose addresses are not known.
        let needs = needs.filter(|_| {
            type_url == CLUSTER
                || addresses
                    .as_ref()
                    .is_some_and(|addresses| !addresses.is_empty())
        });
        let cluster = if type_url == CLUSTER {
            Cluster::decode(body).unwrap_or_default()
        } else {
            Cluster::default()
        };
        let listener = (type_url == LISTENER).then(|| Listener::decode(body));
        Held {
            socket: listener.and_then(|listener| listener.ok()?.socket()),
            hands_off_outbound: type_url == LISTENER && hands_off_outbound(body),
            version: version.into(),
            body: body.into(),
            // A clone has no spare capacity.
            needs: needs.as_ref().map(|needs| Box::new(needs.clone())),
            addresses: addresses
                .or_else(|| previous.map(|previous| previous.addresses.clone()))
                .unwrap_or_default(),
            endpoints: cluster.eds.map(|eds| {
                if eds.service_name.is_empty() {
                    name.clone()
                } else {
                    eds.service_name.into()
                }
            }),
            is_health_checked: !cluster.health_checks.is_empty(),
        }
    }

    pub fn of(generated: &Generated) -> Arc<Held> {
        let version = version_text(generated.version);
        Arc::new(Held::new(
            generated.type_url,
            &generated.name,
            version,
            &generated.bytes,
            None,
        ))
    }

    /// The resource as Envoy gets it.
    pub fn unmarked(&self, type_url: &str, name: &str) -> Resource {
        self.with_body(type_url, name, Bytes::copy_from_slice(&self.body))
    }

    /// The resource from which [`Held::new`] restores it.
    pub fn marked(&self, type_url: &str, name: &str) -> Resource {
        match &self.needs {
            Some(needs) => self.with_body(type_url, name, mark(&self.body, needs).into()),
            None => self.unmarked(type_url, name),
        }
    }

    /// A cluster without its health checks, under a version of its own.
    pub fn stand_in(&self, name: &str) -> Resource {
        let mut body = Vec::new();
        let mut rest = &*self.body;
        loop {
            let from = rest;
            let Ok((field, wire_type)) = decode_key(&mut rest) else {
                break;
            };
            let is_valid =
                skip_field(wire_type, field, &mut rest, DecodeContext::default()).is_ok();
            if !is_valid || field != HEALTH_CHECKS {
                body.extend_from_slice(&from[..from.len() - rest.len()]);
            }
        }
        Resource {
            version: format!("{}-unchecked", self.version),
            ..self.with_body(CLUSTER, name, body.into())
        }
    }

    fn with_body(&self, type_url: &str, name: &str, value: Bytes) -> Resource {
        Resource {
            name: name.to_owned(),
            version: self.version.to_string(),
            resource: Some(Any {
                type_url: type_url.to_owned(),
                value,
            }),
        }
    }

    /// All that may be a string in its body, at any depth: printable bytes after their length.
    pub fn strings(&self) -> impl Iterator<Item = &str> {
        (0..self.body.len()).filter_map(|at| {
            let (length, rest) = match self.body.get(at..)? {
                [short @ 1..0x80, rest @ ..] => (usize::from(*short), rest),
                [low @ 0x80..=0xff, high @ 1..0x80, rest @ ..] => {
                    (usize::from(low & 0x7f) | usize::from(*high) << 7, rest)
                }
                _ => return None,
            };
            let text = rest
                .get(..length)
                .filter(|text| text.iter().all(u8::is_ascii_graphic))?;
            std::str::from_utf8(text).ok()
        })
    }

    pub fn clusters(&self) -> &[String] {
        self.needs.as_ref().map_or(&[][..], |needs| &needs.clusters)
    }

    pub fn secrets(&self) -> &[String] {
        self.needs.as_ref().map_or(&[][..], |needs| &needs.secrets)
    }
}
