//! The addresses of the control plane: those that were configured, and those that its nodes have
//! reported.

use super::{ControlPlaneSettings, FollowedCas, incarnations::Incarnations};
use crate::host::workdir::write_secret;
use anyhow::{Context, ensure};
use futures::{StreamExt, stream::FuturesUnordered};
use ikada_dp_common::input::read_file;
use parking_lot::Mutex;
use reqwest::Url;
use serde::{Deserialize, Serialize};
use std::{
    fmt,
    hash::{BuildHasher, RandomState},
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, timeout_at};

const SAVED_FILE: &str = "nodes.json";
/// More reported nodes are ignored.
const MAX_NODES: usize = 64;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);
/// Once a name is resolved, the other lookups get this much more time.
const LOOKUP_GRACE: Duration = Duration::from_secs(1);

/// One address of a node's URL.
#[derive(Clone, PartialEq)]
pub struct NodeAddress {
    /// The host as a URL has it, so an IPv6 address is in brackets.
    host: String,
    pub socket: SocketAddr,
}

impl NodeAddress {
    pub fn server_name(&self) -> &str {
        self.host.trim_matches(['[', ']'])
    }

    pub fn url(&self) -> String {
        format!("https://{}:{}", self.host, self.socket.port())
    }
}

impl fmt::Display for NodeAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url())?;
        if self.server_name() != self.socket.ip().to_string() {
            write!(f, " ({})", self.socket.ip())?;
        }
        Ok(())
    }
}

async fn look_up(url: &str) -> anyhow::Result<Vec<NodeAddress>> {
    let url = Url::parse(url)?;
    let (host, port) = url
        .host_str()
        .zip(url.port_or_known_default())
        .context("the address has no host")?;
    let sockets = ikada_net::lookup::resolve(host, port).await?;
    Ok(sockets
        .into_iter()
        .map(|socket| NodeAddress {
            host: host.to_owned(),
            socket,
        })
        .collect())
}

/// Splits a list of URLs at its commas.
pub fn addresses(list: &str) -> Vec<String> {
    list.split(',')
        .map(|url| url.trim().trim_end_matches('/'))
        .filter(|url| !url.is_empty())
        .map(str::to_owned)
        .collect()
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct NodeAddresses {
    /// A saved list applies only while this is unchanged. Otherwise it may be that of another
    /// cluster.
    configured: Vec<String>,
    reported: Vec<String>,
    #[serde(skip)]
    is_unsaved: bool,
}

pub struct Nodes {
    known: Mutex<NodeAddresses>,
    pub(super) incarnations: Arc<Incarnations>,
    pub(super) cas: FollowedCas,
    follows: bool,
    file: Option<PathBuf>,
    /// Each proxy has a random order of its own. That spreads the proxies over the cluster, and
    /// those of a failed node over all the others.
    order: RandomState,
}

impl Nodes {
    pub fn new(settings: &ControlPlaneSettings) -> Nodes {
        let file = settings
            .state_dir
            .as_ref()
            .filter(|_| settings.follow_nodes)
            .map(|dir| dir.join(SAVED_FILE));
        Nodes::with(addresses(&settings.addresses), settings.follow_nodes, file)
            .remembering(settings)
    }

    /// The addresses that the proxy with this state directory knows, for another process.
    pub fn saved(configured: Vec<String>, state_dir: &Path) -> Nodes {
        Nodes::with(configured, false, Some(state_dir.join(SAVED_FILE)))
    }

    /// Exactly these addresses.
    pub fn fixed(configured: Vec<String>) -> Nodes {
        Nodes::with(configured, false, None)
    }

    /// Saves which cluster the proxy has reached in its state directory, or else in its work
    /// directory. New CAs are never saved in the latter.
    pub fn remembering(self, settings: &ControlPlaneSettings) -> Nodes {
        Nodes {
            incarnations: settings.incarnations.clone(),
            cas: FollowedCas::load(settings),
            ..self
        }
    }

    fn with(configured: Vec<String>, follows: bool, file: Option<PathBuf>) -> Nodes {
        let saved = file.as_ref().and_then(|file| {
            serde_json::from_str::<NodeAddresses>(&read_file(file, "list of nodes").ok()?).ok()
        });
        let known = saved
            .filter(|saved| saved.configured == configured)
            .unwrap_or(NodeAddresses {
                configured,
                ..NodeAddresses::default()
            });
        Nodes {
            known: Mutex::new(known),
            incarnations: Arc::default(),
            cas: FollowedCas::default(),
            follows,
            file,
            order: RandomState::new(),
        }
    }

    pub fn follows(&self) -> bool {
        self.follows
    }

    /// All addresses in the order in which to try them. Each `turn` starts with the next node.
    /// Configured addresses that the cluster does not report come last, because they are probably
    /// gone.
    pub fn in_order(&self, turn: usize) -> Vec<String> {
        let NodeAddresses {
            configured,
            reported,
            ..
        } = self.known.lock().clone();
        let mut all = if reported.is_empty() {
            configured.clone()
        } else {
            reported
        };
        all.sort_by_cached_key(|url| self.order.hash_one(url));
        let by = turn.checked_rem(all.len()).unwrap_or(0);
        all.rotate_left(by);
        let others: Vec<String> = configured
            .into_iter()
            .filter(|url| !all.contains(url))
            .collect();
        [all, others].concat()
    }

    /// Resolves [`Nodes::in_order`]. The addresses of one name are ordered in the same way.
    pub async fn resolve(&self, turn: usize) -> anyhow::Result<Vec<NodeAddress>> {
        let urls = self.in_order(turn);
        let mut lookups = FuturesUnordered::new();
        for (index, url) in urls.iter().enumerate() {
            lookups.push(async move { (index, look_up(url).await) });
        }

        let mut found = vec![Vec::new(); urls.len()];
        let mut reason = format!("the lookup of {} timed out", urls.join(", "));
        let mut deadline = Instant::now() + LOOKUP_TIMEOUT;
        while let Ok(Some((index, outcome))) = timeout_at(deadline, lookups.next()).await {
            match outcome {
                Ok(mut addresses) => {
                    addresses.sort_by_cached_key(|address| self.order.hash_one(address.socket));
                    let by = turn.checked_rem(addresses.len()).unwrap_or(0);
                    addresses.rotate_left(by);
                    found[index] = addresses;
                    deadline = deadline.min(Instant::now() + LOOKUP_GRACE);
                }
                Err(e) => reason = format!("{}: {e:#}", urls[index]),
            }
        }

        let addresses = found.concat();
        ensure!(!addresses.is_empty(), reason);
        Ok(addresses)
    }

    /// Takes the list that a node has reported, which [`Nodes::save`] then saves.
    pub fn update(&self, mut reported: Vec<String>) {
        reported.retain(|url| Url::parse(url).is_ok_and(|url| url.scheme() == "https"));
        reported.truncate(MAX_NODES);
        let mut known = self.known.lock();
        if !self.follows || reported.is_empty() || reported == known.reported {
            return;
        }
        tracing::info!(
            nodes = reported.join(","),
            "updated the list of the control plane's nodes"
        );
        known.reported = reported;
        known.is_unsaved = true;
    }

    /// Saves a changed list for the next start.
    pub fn save(&self) -> anyhow::Result<()> {
        let mut known = self.known.lock();
        if let Some(file) = self.file.as_ref().filter(|_| known.is_unsaved) {
            write_secret(file, &serde_json::to_vec(&*known)?)?;
            known.is_unsaved = false;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_proxies_of_one_node_turn_to_different_ones() {
        let first_two = |nodes: Nodes| [0, 1].map(|turn| nodes.in_order(turn).remove(0));
        let moves =
            BTreeSet::from_iter((0..500).map(|_| first_two(Nodes::fixed(addresses("a,b,c")))));
        assert!(
            moves.len() == 6 && moves.iter().all(|[from, to]| from != to),
            "{moves:?}"
        );
    }

    #[test]
    fn reported_nodes_come_first_and_are_kept_for_the_same_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let open = |configured: &str| {
            Nodes::with(
                addresses(configured),
                true,
                Some(dir.path().join("nodes.json")),
            )
        };
        let earlier = open("https://a/, https://b");
        earlier.update(addresses("https://b,https://c,http://plain,nonsense"));
        earlier.save().unwrap();
        let nodes = open("https://a,https://b");
        nodes.update(Vec::new());
        let orders: BTreeSet<String> = (0..2).map(|turn| nodes.in_order(turn).join(" ")).collect();
        assert_eq!(
            Vec::from_iter(orders),
            [
                "https://b https://c https://a",
                "https://c https://b https://a"
            ]
        );
        assert_eq!(open("https://other").in_order(0), ["https://other"]);
        let fixed = Nodes::fixed(addresses("https://balancer"));
        fixed.update(addresses("https://b"));
        assert_eq!(fixed.in_order(0), ["https://balancer"]);
    }
}
