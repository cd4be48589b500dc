//! Resolves host names with the system's resolver, for callers that have a time limit.
//!
//! The resolver waits 5 s for a silent name server before it asks the next, which is longer than
//! many callers wait. So a lookup outlives its caller, and the next attempt gets its answer. All
//! callers of a name share one lookup, and therefore one thread.

use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr, ToSocketAddrs},
    sync::Arc,
    thread,
    time::Duration,
};
use tokio::{
    sync::{oneshot, watch},
    time::{Instant, timeout},
};

/// After this time, a caller takes the previous answer instead of the one that it waits for.
const SLOW_LOOKUP: Duration = Duration::from_millis(250);
/// How long an answer can stand in for a later one.
const ANSWER_LIFE: Duration = Duration::from_secs(60);

type Answer = Result<Vec<SocketAddr>, Arc<io::Error>>;

static LOOKUPS: SharedLookups = SharedLookups::new(ask_system);

/// Returns the addresses of a name or of an IP address, which may be in brackets.
///
/// # Errors
/// The name cannot be resolved.
pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let host = host.trim_matches(['[', ']']);
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }

    let mut addresses = LOOKUPS.resolve(host).await?;
    for address in &mut addresses {
        address.set_port(port);
    }
    Ok(addresses)
}

/// Makes a lookup of its own, for a caller that waits for its end and limits their number.
///
/// # Errors
/// The name cannot be resolved.
pub async fn resolve_unshared(host: String) -> io::Result<Vec<SocketAddr>> {
    let (sender, answer) = oneshot::channel();
    spawn(move || drop(sender.send(ask_system(&host))))?;
    answer.await.map_err(io::Error::other)?
}

fn ask_system(host: &str) -> io::Result<Vec<SocketAddr>> {
    Ok((host, 0).to_socket_addrs()?.collect())
}

/// A lookup cannot be cancelled. In Tokio's pool it would delay the program's exit.
fn spawn(lookup: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let builder = thread::Builder::new().name("ikada-lookup".to_owned());
    builder.spawn(lookup).map(drop)
}

#[derive(Clone)]
struct PreviousAnswer {
    addresses: Vec<SocketAddr>,
    at: Instant,
}

#[derive(Default)]
struct NameState {
    running: Option<watch::Receiver<Option<Answer>>>,
    previous: Option<PreviousAnswer>,
}

struct SharedLookups {
    ask: fn(&str) -> io::Result<Vec<SocketAddr>>,
    names: Mutex<BTreeMap<String, NameState>>,
}

impl SharedLookups {
    const fn new(ask: fn(&str) -> io::Result<Vec<SocketAddr>>) -> SharedLookups {
        SharedLookups {
            ask,
            names: Mutex::new(BTreeMap::new()),
        }
    }

    async fn resolve(&'static self, host: &str) -> io::Result<Vec<SocketAddr>> {
        let (mut running, previous) = self.join_or_start(host)?;
        if let Some(previous) = previous
            && timeout(SLOW_LOOKUP, running.wait_for(Option::is_some))
                .await
                .is_err()
        {
            return Ok(previous.addresses);
        }

        let ended = running.wait_for(Option::is_some).await;
        match ended.ok().and_then(|answer| answer.clone()) {
            Some(answer) => answer.map_err(|error| io::Error::new(error.kind(), error)),
            None => Err(io::Error::other("the lookup has ended without an answer")),
        }
    }

    fn join_or_start(
        &'static self,
        host: &str,
    ) -> io::Result<(watch::Receiver<Option<Answer>>, Option<PreviousAnswer>)> {
        let mut names = self.names.lock();
        names.retain(|_, name| {
            name.previous.take_if(|it| it.at.elapsed() > ANSWER_LIFE);
            name.running.is_some() || name.previous.is_some()
        });

        let name = names.entry(host.to_owned()).or_default();
        let running = match name.running.clone() {
            Some(running) => running,
            None => {
                let (sender, running) = watch::channel(None);
                let host = host.to_owned();
                spawn(move || drop(sender.send_replace(Some(self.look_up(host)))))?;
                name.running.insert(running).clone()
            }
        };
        Ok((running, name.previous.clone()))
    }

    /// Blocks. A failure makes it forget the previous answer.
    fn look_up(&self, host: String) -> Answer {
        let answer = (self.ask)(&host);
        let previous = answer.as_ref().ok().map(|addresses| PreviousAnswer {
            addresses: addresses.clone(),
            at: Instant::now(),
        });

        let name = NameState {
            running: None,
            previous,
        };
        self.names.lock().insert(host, name);
        answer.map_err(Arc::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::sync::{LazyLock, mpsc};

    /// The test gives each answer of the resolver.
    struct Script {
        sender: mpsc::Sender<Option<SocketAddr>>,
        receiver: Mutex<mpsc::Receiver<Option<SocketAddr>>>,
    }

    static SCRIPT: LazyLock<Script> = LazyLock::new(|| {
        let (sender, receiver) = mpsc::channel();
        Script {
            sender,
            receiver: Mutex::new(receiver),
        }
    });
    static SCRIPTED: SharedLookups = SharedLookups::new(|_| {
        let address = SCRIPT.receiver.lock().recv().unwrap();
        Ok(vec![address.ok_or(io::ErrorKind::NotFound)?])
    });

    /// Ends the running lookup.
    async fn answer(address: Option<SocketAddr>) {
        let mut running = SCRIPTED.names.lock()["cp"].running.clone().unwrap();
        SCRIPT.sender.send(address).unwrap();
        running.wait_for(Option::is_some).await.unwrap();
    }

    #[tokio::test]
    async fn a_caller_that_gives_up_gets_the_answer_of_a_slow_resolver_at_its_next_attempt() {
        let [first, second] = [1, 2].map(|host| SocketAddr::from(([192, 0, 2, host], 0)));
        for _ in 0..1000 {
            assert!(SCRIPTED.resolve("cp").now_or_never().is_none());
        }

        answer(Some(first)).await;
        assert_eq!(SCRIPTED.resolve("cp").await.unwrap(), [first]);

        answer(Some(second)).await;
        assert_eq!(SCRIPTED.resolve("cp").await.unwrap(), [second]);

        answer(None).await;
        let (outcome, ()) = futures::join!(SCRIPTED.resolve("cp"), answer(None));
        assert_eq!(outcome.unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[tokio::test]
    async fn names_and_addresses_get_their_port() {
        for host in ["localhost", "127.0.0.1", "[::1]"] {
            let first = resolve(host, 80).await.unwrap()[0];

            assert!(first.ip().is_loopback(), "{first}");
            assert_eq!(first.port(), 80);
        }
    }
}
