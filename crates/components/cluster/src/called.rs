//! Whom a client means, before anybody has proved anything.

use crate::identity::NodeName;
use ikada_raft::ClusterId;
use std::{fmt, str::FromStr};

/// End of every name.
const DOMAIN: &str = "peer.ikada";

/// Whom a client calls, as the server name of its greeting says. Who answers is told by the
/// certificate, not by this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Called {
    /// A node of a cluster, by another one.
    Node(NodeName),
    /// Whichever node of a cluster is at this address.
    Member(ClusterId),
    /// A member that takes the caller in.
    Host,
    /// Programs that do not tell a node from a host.
    Somebody,
}

impl fmt::Display for Called {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Called::Node(NodeName { cluster, node }) => write!(f, "node-{node}.{cluster}.{DOMAIN}"),
            Called::Member(cluster) => write!(f, "{cluster}.{DOMAIN}"),
            Called::Host => write!(f, "join.{DOMAIN}"),
            Called::Somebody => f.write_str(DOMAIN),
        }
    }
}

impl FromStr for Called {
    type Err = ();

    fn from_str(name: &str) -> Result<Self, ()> {
        if name == DOMAIN {
            return Ok(Called::Somebody);
        }
        let rest = name
            .strip_suffix(DOMAIN)
            .and_then(|n| n.strip_suffix('.'))
            .ok_or(())?;
        if rest == "join" {
            return Ok(Called::Host);
        }
        match rest.strip_prefix("node-").and_then(|n| n.split_once('.')) {
            Some((node, cluster)) => Ok(Called::Node(NodeName {
                cluster: cluster.parse().map_err(|_| ())?,
                node: node.parse().map_err(|_| ())?,
            })),
            None => rest.parse().map(Called::Member).map_err(|_| ()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whom_a_greeting_names() {
        let cluster = ClusterId([0xab; 16]);
        for called in [
            Called::Node(NodeName { cluster, node: 57 }),
            Called::Member(cluster),
            Called::Host,
            Called::Somebody,
        ] {
            let name = called.to_string();
            assert!(
                tokio_rustls::rustls::pki_types::ServerName::try_from(name.clone()).is_ok(),
                "{name}"
            );
            assert_eq!(name.parse(), Ok(called));
        }
        for other in [
            "",
            "example.org",
            "x.peer.ikada",
            "node-x.peer.ikada",
            "node-1.x.peer.ikada",
            "xpeer.ikada",
        ] {
            assert_eq!(other.parse::<Called>(), Err(()), "{other}");
        }
    }
}
