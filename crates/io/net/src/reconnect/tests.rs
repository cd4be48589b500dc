//! The policy on a paused clock.

use super::*;
use parking_lot::Mutex;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Node {
    Refusing,
    Silent,
    /// It answers after this many seconds.
    Fit(u32),
    /// It has this revision.
    Unfit(u64),
    /// It asks the sidecar to return after this many seconds.
    Full(u32),
}

/// With one address, a load balancer takes the nodes in turn.
struct Network {
    nodes: Mutex<Vec<Node>>,
    addresses: usize,
    dials: Mutex<Vec<Instant>>,
    report: Mutex<String>,
}

impl Network {
    fn new(nodes: &[Node], addresses: usize) -> Network {
        Network {
            nodes: Mutex::new(nodes.to_vec()),
            addresses,
            dials: Mutex::default(),
            report: Mutex::default(),
        }
    }

    async fn search_for(&self, seconds: u32) -> Option<Node> {
        timeout(seconds * SECOND, Reconnect::default().search(self))
            .await
            .ok()
    }

    fn dials_of_last_minute(&self) -> usize {
        self.dials
            .lock()
            .iter()
            .filter(|at| at.elapsed() <= 60 * SECOND)
            .count()
    }
}

impl Dialer for Network {
    type Address = usize;
    type Connection = Node;

    async fn resolve(&self, _: usize) -> anyhow::Result<Vec<usize>> {
        Ok((0..self.addresses).collect())
    }

    async fn dial(&self, address: usize) -> anyhow::Result<Offer<Node>> {
        self.dials.lock().push(Instant::now());
        let node = self.nodes.lock()[address];
        if self.addresses == 1 {
            self.nodes.lock().rotate_left(1);
        }

        match node {
            Node::Refusing => anyhow::bail!("refused"),
            Node::Silent => std::future::pending().await,
            Node::Full(seconds) => Ok(Offer::Later(seconds * SECOND)),
            Node::Unfit(revision) => Ok(Offer::Unfit {
                connection: node,
                revision,
            }),
            Node::Fit(seconds) => {
                sleep(seconds * SECOND).await;
                Ok(Offer::Fit(node))
            }
        }
    }

    fn report(&self, reasons: String) {
        *self.report.lock() = reasons;
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_attempt_reaches_a_slow_node() {
    for (seconds, dials) in [(6, 1), (45, 3)] {
        let network = Network::new(&[Node::Fit(seconds)], 1);

        assert!(network.search_for(seconds + 1).await.is_some());
        assert_eq!(network.dials.lock().len(), dials);
    }
}

#[tokio::test(start_paused = true)]
async fn each_of_three_slow_nodes_gets_one_connection() {
    let network = Network::new(&[Node::Fit(50); 3], 3);

    assert!(network.search_for(51).await.is_some());
    assert_eq!(network.dials.lock().len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_node_without_room_is_left_alone_for_as_long_as_it_asks_within_a_limit() {
    for addresses in [1, 3] {
        let one_free = Network::new(&[Node::Full(30), Node::Full(30), Node::Fit(0)], addresses);
        assert!(one_free.search_for(3).await.is_some());
    }

    for (asked, dials) in [(30, 9), (u32::MAX, 6)] {
        let network = Network::new(&[Node::Full(asked); 3], 3);

        assert_eq!(network.search_for(85).await, None);
        assert_eq!(network.dials.lock().len(), dials);
        assert!(network.report.lock().contains("has no room"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_node_does_not_hide_a_good_one() {
    let nodes = [Node::Silent, Node::Refusing, Node::Fit(0)];

    assert!(Network::new(&nodes, 3).search_for(2).await.is_some());
    assert!(Network::new(&nodes, 1).search_for(12).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn a_fit_node_is_preferred_and_then_the_highest_revision() {
    for addresses in [1, 3] {
        let one_fit = Network::new(&[Node::Unfit(9), Node::Unfit(9), Node::Fit(1)], addresses);
        let none_fit = Network::new(&[Node::Unfit(7), Node::Unfit(9), Node::Unfit(8)], addresses);

        assert_eq!(one_fit.search_for(2).await, Some(Node::Fit(1)));
        assert_eq!(none_fit.search_for(4).await, Some(Node::Unfit(9)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_outage_has_at_most_twelve_dials_a_minute() {
    for (node, reason) in [
        (Node::Refusing, "0: refused"),
        (Node::Silent, "0: no answer"),
    ] {
        for count in [1, 3, 5] {
            let network = Network::new(&vec![node; count], count);

            assert_eq!(network.search_for(80).await, None);
            assert!((2..=12).contains(&network.dials_of_last_minute()));
            assert!(network.report.lock().starts_with(reason));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn connections_that_never_serve_share_the_backoff_until_a_reset() {
    let network = Network::new(&[Node::Fit(0); 3], 3);
    let mut reconnect = Reconnect::default();
    for _ in 0..50 {
        reconnect.search(&network).await;
    }
    assert!(network.dials_of_last_minute() <= 12);

    reconnect.reset();
    assert!(timeout(SECOND, reconnect.search(&network)).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_sidecar_returns_soon_after_an_outage() {
    for (outage, back_after) in [(1, 3), (600, 607)] {
        let network = Network::new(&[Node::Refusing], 1);
        let repair = async {
            sleep(outage * SECOND).await;
            network.nodes.lock()[0] = Node::Fit(0);
        };

        assert!(
            tokio::join!(network.search_for(back_after), repair)
                .0
                .is_some()
        );
    }
}
