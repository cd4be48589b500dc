//! Responses on the wire: the same bytes as prost's, with the resources' part taken as it is from
//! [`Encoded`].

use crate::{
    machine::{Outgoing, Variant},
    resource::{Encoded, put_field, version_text},
};
use bytes::{BufMut, Bytes, BytesMut};
use std::sync::Arc;

/// A response that goes over the wire in pieces, so that a slow client costs one piece, and the
/// resources that it shares with others.
#[derive(Debug)]
pub(crate) struct Response {
    variant: Variant,
    /// Prefix of gRPC and fields before the resources.
    head: Bytes,
    resources: Box<[Arc<Encoded>]>,
    /// Fields after the resources.
    tail: Bytes,
    /// Bytes that were not taken yet.
    left: usize,
    /// Bytes of the current part that were taken.
    taken: usize,
    /// 0 = head, then the resources, [`PARTS`] each, then the tail.
    part: usize,
}

/// Parts of a resource.
const PARTS: usize = 3;

/// Most bytes in one piece: a TLS record, less the header of a frame of HTTP/2. With one byte more
/// a piece takes two records.
const PIECE: usize = 16 * 1024 - 9;
/// Uncompressed message, length of four bytes.
const GRPC_PREFIX: usize = 5;

fn field(variant: Variant, e: &Encoded) -> [&[u8]; PARTS] {
    match variant {
        Variant::Delta => e.delta_field(),
        Variant::StateOfTheWorld => e.full_field(),
    }
}

fn field_len(variant: Variant, e: &Encoded) -> usize {
    field(variant, e).iter().map(|part| part.len()).sum()
}

impl Response {
    /// `None` when the message has more than 4 GiB, which gRPC cannot say.
    pub fn new(variant: Variant, mut out: Outgoing, identifier: &str) -> Option<Self> {
        out.resources = out
            .resources
            .into_iter()
            .map(Encoded::uncompressed)
            .collect();

        let mut tail = Vec::new();
        put_field(&mut tail, 4, out.type_url.as_bytes());
        put_field(&mut tail, 5, out.nonce.to_string().as_bytes());
        let mut control_plane = Vec::new();
        put_field(&mut control_plane, 1, identifier.as_bytes());
        let control_plane_field = match variant {
            Variant::Delta => {
                for name in &out.removed {
                    // An empty name is an element all the same.
                    prost::encoding::encode_key(
                        6,
                        prost::encoding::WireType::LengthDelimited,
                        &mut tail,
                    );
                    prost::encoding::encode_varint(name.len() as u64, &mut tail);
                    tail.extend_from_slice(name.as_bytes());
                }
                7
            }
            Variant::StateOfTheWorld => 6,
        };
        prost::encoding::encode_key(
            control_plane_field,
            prost::encoding::WireType::LengthDelimited,
            &mut tail,
        );
        prost::encoding::encode_varint(control_plane.len() as u64, &mut tail);
        tail.extend_from_slice(&control_plane);
        let mut fields = Vec::new();
        put_field(&mut fields, 1, version_text(out.version).as_bytes());
        let resources: usize = out.resources.iter().map(|e| field_len(variant, e)).sum();
        let len = u32::try_from(fields.len() + resources + tail.len()).ok()?;
        let mut head = Vec::with_capacity(GRPC_PREFIX + fields.len());
        head.push(0);
        head.extend_from_slice(&len.to_be_bytes());
        head.extend_from_slice(&fields);
        let left = head.len() + resources + tail.len();
        Some(Response {
            variant,
            head: head.into(),
            resources: out.resources.into(),
            tail: tail.into(),
            left,
            taken: 0,
            part: 0,
        })
    }

    fn current(&self) -> Option<&[u8]> {
        match self.part.checked_sub(1) {
            None => Some(&self.head),
            Some(i) => match self.resources.get(i / PARTS) {
                Some(e) => field(self.variant, e).get(i % PARTS).copied(),
                None => (i == self.resources.len() * PARTS).then_some(&*self.tail),
            },
        }
    }

    /// The next piece; `None` after the last one.
    pub fn piece(&mut self) -> Option<Bytes> {
        self.current()?;
        let mut left = PIECE.min(self.left);
        self.left -= left;
        let mut out = BytesMut::with_capacity(left);
        while left > 0 {
            let Some(rest) = self.current().and_then(|c| c.get(self.taken..)) else {
                break;
            };
            let n = rest.len().min(left);
            out.put_slice(rest.get(..n).unwrap_or_default());
            left -= n;
            if n == rest.len() {
                self.part += 1;
                self.taken = 0;
            } else {
                self.taken += n;
            }
        }
        Some(out.freeze())
    }

    /// Nothing is left.
    pub fn is_over(&self) -> bool {
        self.current().is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        resource::{Interner, Resource},
        type_url,
    };
    use envoy_types::pb::{
        envoy::{
            config::core::v3::ControlPlane,
            service::discovery::v3::{DeltaDiscoveryResponse, DiscoveryResponse, Resource as Wire},
        },
        google::protobuf::Any,
    };
    use ikada_message::message;
    use proptest::prelude::*;
    use prost::Message;

    fn bytes(mut r: Response) -> Vec<u8> {
        let mut all = Vec::new();
        while let Some(piece) = r.piece() {
            assert!(piece.len() <= PIECE && !piece.is_empty());
            all.extend_from_slice(&piece);
        }
        assert!(r.is_over());
        let len = u32::try_from(all.len() - GRPC_PREFIX).unwrap();
        assert_eq!(all[..GRPC_PREFIX], [&[0][..], &len.to_be_bytes()].concat());
        all.split_off(GRPC_PREFIX)
    }

    #[test]
    fn a_compressed_body_is_sent_as_it_was_generated() {
        let listener = || Resource {
            name: "inbound".into(),
            type_url: type_url::LISTENER,
            version: 1,
            body: b"spiffe://mesh/web".repeat(500).into(),
        };
        let table = Interner::default();
        let compressed = table.stored_as(&listener(), 1, crate::BodyStorage::Compressed);
        let plain = Interner::default().encoded(&listener(), 1);
        let sent = |variant, resource: &Arc<Encoded>| {
            let out = Outgoing {
                type_url: type_url::LISTENER.into(),
                nonce: 1,
                version: 1,
                resources: vec![resource.clone()],
                removed: Vec::new(),
            };
            bytes(Response::new(variant, out, "node").unwrap())
        };

        assert!(field_len(Variant::Delta, &compressed) * 10 < field_len(Variant::Delta, &plain));
        assert!(Arc::ptr_eq(&compressed, &table.encoded(&listener(), 1)));
        for variant in [Variant::Delta, Variant::StateOfTheWorld] {
            assert_eq!(sent(variant, &compressed), sent(variant, &plain));
        }
    }

    proptest! {
        #[test]
        fn the_same_bytes_as_prost(
            names in prop::collection::vec(("[a-z]{0,40}", any::<u64>(), prop::collection::vec(any::<u8>(), 0..9000)), 0..8),
            removed in prop::collection::vec(".{0,20}", 0..4),
            nonce in any::<u64>(),
            version in any::<u64>(),
            identifier in ".{0,20}",
        ) {
            let table = Interner::default();
            let resources: Vec<_> = names
                .iter()
                .map(|(name, v, body)| table.encoded(&Resource { name: name.as_str().into(), type_url: type_url::CLUSTER, version: *v, body: body.clone().into() }, *v))
                .collect();
            let out = Outgoing {
                type_url: type_url::CLUSTER.into(),
                nonce,
                version,
                resources: resources.clone(),
                removed: removed.iter().map(|n| n.as_str().into()).collect(),
            };
            let any = |e: &Encoded| message!(Any { type_url: e.type_url().into(), value: e.body().to_vec() });
            let control_plane = Some(message!(ControlPlane { identifier: identifier.clone() }));
            let delta = message!(DeltaDiscoveryResponse {
                system_version_info: version_text(version),
                resources: resources
                    .iter()
                    .map(|e| message!(Wire { name: e.name().to_string(), version: version_text(e.version()), resource: Some(any(e)), }))
                    .collect(),
                type_url: type_url::CLUSTER.into(),
                removed_resources: removed,
                nonce: nonce.to_string(),
                control_plane: control_plane.clone(),
                });
            prop_assert_eq!(bytes(Response::new(Variant::Delta, out.clone(), &identifier).unwrap()), delta.encode_to_vec());
            let full = message!(DiscoveryResponse {
                version_info: version_text(version),
                resources: resources.iter().map(|e| any(e)).collect(),
                type_url: type_url::CLUSTER.into(),
                nonce: nonce.to_string(),
                control_plane,
                });
            prop_assert_eq!(bytes(Response::new(Variant::StateOfTheWorld, out, &identifier).unwrap()), full.encode_to_vec());
        }
    }
}
