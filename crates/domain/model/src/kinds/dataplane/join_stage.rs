//! How far the machine of a sidecar has joined the mesh.
//!
//! A machine's firewall and its clients cannot change at the same moment. So its inbounds accept
//! both plain text and mTLS while the clients change from one to the other.

use crate::labels::{JOIN_STAGE, Labels};
use serde::{Deserialize, Serialize};

/// A sidecar with the scope `mesh` reports its stage, and a node stores it as the label
/// [`JOIN_STAGE`]. `join` passes through the stages in this order, and `leave` in the reverse one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum JoinStage {
    /// Nobody calls it with mTLS, by name or by address. Its inbounds accept plain text too.
    Unlisted,
    /// It is called with mTLS, and its inbounds still accept plain text too.
    Listed,
    /// Policies alone decide what its inbounds accept.
    #[default]
    Joined,
}

impl JoinStage {
    /// The stage of a Dataplane with these labels. One that has reported none has joined.
    pub fn of(labels: &Labels) -> JoinStage {
        JoinStage::reported(labels).unwrap_or_default()
    }

    /// It is `None` unless the proxy is a sidecar with the scope `mesh`, or is leaving.
    pub fn reported(labels: &Labels) -> Option<JoinStage> {
        JoinStage::parse(labels.get(JOIN_STAGE)?)
    }

    /// Reads the value of the label.
    pub fn parse(text: &str) -> Option<JoinStage> {
        [JoinStage::Unlisted, JoinStage::Listed, JoinStage::Joined]
            .into_iter()
            .find(|stage| stage.as_str() == text)
    }

    /// The value of the label.
    pub fn as_str(self) -> &'static str {
        match self {
            JoinStage::Unlisted => "unlisted",
            JoinStage::Listed => "listed",
            JoinStage::Joined => "joined",
        }
    }

    /// Whether its inbounds may be endpoints, and may be called by address with mTLS.
    pub fn is_listed(self) -> bool {
        self != JoinStage::Unlisted
    }

    /// Whether its inbounds accept plain text, whatever the policies say.
    pub fn accepts_plain_text(self) -> bool {
        self != JoinStage::Joined
    }
}
