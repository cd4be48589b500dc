//! How far the machine of a sidecar has joined the mesh.
//!
//! A machine's firewall and its clients cannot change at the same moment. So its inbounds accept
//! both plain text and mTLS while the clients change from one to the other. A port that
//! a joined machine adds or removes passes through the same stages by itself.

use crate::labels::{JOIN_STAGE, Labels};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, fmt};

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
    /// The stage of the machine whose Dataplane has these labels. One that has reported none has
    /// joined.
    pub fn of(labels: &Labels) -> JoinStage {
        JoinStage::reported(labels).unwrap_or_default()
    }

    /// It is `None` unless the proxy is a sidecar with the scope `mesh`, or is leaving.
    pub fn reported(labels: &Labels) -> Option<JoinStage> {
        let JoinState { stage, ports } = JoinState::parse(labels.get(JOIN_STAGE)?)?;
        Some(if ports.is_empty() {
            stage
        } else {
            JoinStage::Joined
        })
    }

    /// The stage of one inbound's port.
    pub fn of_port(labels: &Labels, port: u32) -> JoinStage {
        let JoinState { stage, ports } = JoinState::of(labels);
        let is_meant = ports.is_empty() || ports.iter().any(|it| u32::from(*it) == port);
        if is_meant { stage } else { JoinStage::Joined }
    }

    fn parse(text: &str) -> Option<JoinStage> {
        [JoinStage::Unlisted, JoinStage::Listed, JoinStage::Joined]
            .into_iter()
            .find(|stage| stage.as_str() == text)
    }

    /// Its name in the label.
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

/// The value of the label [`JOIN_STAGE`], such as `listed` or `listed.8080.9090`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinState {
    /// The stage of the `ports`, or of the whole machine if there are none.
    pub stage: JoinStage,
    /// The ports that a joined machine adds or removes.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub ports: BTreeSet<u16>,
}

impl JoinState {
    /// With more ports, the value could exceed the 63 characters that Kubernetes allows a label.
    pub const MAX_PORTS: usize = 9;

    /// The state of a Dataplane with these labels. One that has reported none has joined.
    pub fn of(labels: &Labels) -> JoinState {
        let reported = labels.get(JOIN_STAGE).and_then(|it| JoinState::parse(it));
        reported.unwrap_or_default()
    }

    /// Reads the value of the label.
    pub fn parse(text: &str) -> Option<JoinState> {
        let mut words = text.split('.');
        let stage = JoinStage::parse(words.next()?)?;
        let ports: Option<BTreeSet<u16>> = words.map(|it| it.parse().ok()).collect();

        let ports = ports.filter(|it| it.len() <= JoinState::MAX_PORTS)?;
        Some(JoinState { stage, ports })
    }
}

impl From<JoinStage> for JoinState {
    fn from(stage: JoinStage) -> JoinState {
        let ports = BTreeSet::new();
        JoinState { stage, ports }
    }
}

impl fmt::Display for JoinState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.stage.as_str())?;
        self.ports.iter().try_for_each(|port| write!(f, ".{port}"))
    }
}
