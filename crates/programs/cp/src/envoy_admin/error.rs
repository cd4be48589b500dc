//! Why a zone gave no answer to an admin request. Between control planes, only the text of an error
//! is sent.

use std::time::Duration;

/// A failure of a request on the admin streams between a global and a zone.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// The text of an error from the zone, from its Envoy, or from another node.
    #[error("{0}")]
    Remote(String),
    #[error("resource not found: type={kind:?} name={name:?} mesh={mesh:?}")]
    NoProxy {
        kind: String,
        name: String,
        mesh: String,
    },
    #[error(
        "Envoy's answer has {size} bytes, more than multizone.zone.kds.maxMsgSize ({limit}): ask \
         the zone's control plane"
    )]
    TooLarge { size: usize, limit: usize },
    #[error("the zone cannot read the question: {0}")]
    UnreadableQuestion(serde_json::Error),
    #[error("too many requests wait for this zone, try again")]
    TooManyRequests,
    #[error(
        "the stream of zone {0} ended; its answer may be larger than \
         multizone.global.kds.maxMsgSize"
    )]
    StreamEnded(String),
    #[error("zone {zone} did not answer within {timeout:?}")]
    Timeout { zone: String, timeout: Duration },
    #[error("the answer of another node cannot be read: {0}")]
    UnreadableRelay(prost::DecodeError),
}
