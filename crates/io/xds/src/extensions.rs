//! The extensions that Envoy lists in the node of its first request.
//!
//! The list has hundreds of entries and is read once, so it is never decoded into messages.

use bytes::Bytes;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

const DELTA_REQUEST_NODE: u32 = 1;
const FULL_REQUEST_NODE: u32 = 2;
const NODE_EXTENSIONS: u32 = 9;
const EXTENSION_TYPE_URLS: u32 = 6;
const TCP_PROXY_CONFIG: &[u8] = b"envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy";

/// The extensions of an Envoy. It keeps the whole request in memory, so do not store it.
#[derive(Debug, Default)]
pub struct Extensions {
    request: Bytes,
    node_field: u32,
}

impl Extensions {
    pub(crate) fn of_request(request: Bytes, is_delta: bool) -> Extensions {
        let node_field = if is_delta {
            DELTA_REQUEST_NODE
        } else {
            FULL_REQUEST_NODE
        };
        Extensions {
            request,
            node_field,
        }
    }

    /// Whether the client is an Envoy, and not another program that speaks xDS.
    pub fn is_envoy(&self) -> bool {
        self.config_types().any(|config| config == TCP_PROXY_CONFIG)
    }

    /// The full names of their configuration messages. Envoy lists none for a disabled extension.
    pub fn config_types(&self) -> impl Iterator<Item = &[u8]> {
        contents(&self.request, self.node_field)
            .flat_map(|node| contents(node, NODE_EXTENSIONS))
            .flat_map(|extension| contents(extension, EXTENSION_TYPE_URLS))
    }
}

/// The values of a field with a length, as far as the message can be read.
fn contents(mut message: &[u8], wanted: u32) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        while !message.is_empty() {
            let (number, wire_type) = decode_key(&mut message).ok()?;
            if number == wanted && wire_type == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                return message.split_off(..length);
            }
            skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()?;
        }
        None
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use envoy_types::pb::envoy::{
        config::core::v3::{Extension, Node},
        service::discovery::v3::{DeltaDiscoveryRequest, DiscoveryRequest},
    };
    use ikada_message::message;
    use prost::Message;

    #[test]
    fn both_variants_list_their_types_and_a_cut_request_lists_none() {
        let extension = |types: &[&str]| {
            message!(Extension {
                name: "name".into(),
                type_urls: types.iter().copied().map(str::to_owned).collect(),
            })
        };
        let node = Some(message!(Node {
            id: "id".into(),
            extensions: vec![extension(&["a", "b"]), extension(&[]), extension(&["c"])],
        }));
        let delta = message!(DeltaDiscoveryRequest { node: node.clone() });
        let full = message!(DiscoveryRequest {
            node,
            version_info: "1".into(),
        });
        for (request, is_delta) in [(delta.encode_to_vec(), true), (full.encode_to_vec(), false)] {
            let request = Bytes::from(request);
            let whole = Extensions::of_request(request.clone(), is_delta);
            assert_eq!(Vec::from_iter(whole.config_types()), [b"a", b"b", b"c"]);
            for length in 0..request.len() {
                let cut = Extensions::of_request(request.slice(..length), is_delta);
                assert_eq!(cut.config_types().count(), 0);
            }
        }
    }
}
