//! How many connections there may be: at a time, and of one address. Without the second bound one client could take all of them, also with
//! connections on which it never says anything.

use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::AbortHandle,
};

/// Refusals of one address are logged at most this often.
const QUIET: Duration = Duration::from_secs(60);

/// Places for the connections of some listeners.
pub struct Places {
    all: Arc<Semaphore>,
    each: usize,
    /// Which setting changes `each`.
    setting: &'static str,
    taken: Mutex<Taken>,
}

#[derive(Default)]
struct Taken {
    of: HashMap<IpAddr, Address>,
    /// The task of each connection, by the client's address.
    tasks: HashMap<SocketAddr, AbortHandle>,
    next: u64,
    said: Option<Instant>,
}

#[derive(Default)]
struct Address {
    open: usize,
    /// Connections without a request, the one that has been so for longest first.
    idle: BTreeMap<u64, AbortHandle>,
}

/// Who shares a bound: an IPv4 address, or the network of 64 bits that one IPv6 client has to itself.
fn origin(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64).into(),
        v4 => v4,
    }
}

/// What a client is at.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// It has to send the head of a request.
    Head,
    /// A request is being answered.
    Request,
    /// Between two requests.
    Idle,
}

struct State {
    stage: Stage,
    /// Its key in [`Address::idle`].
    number: u64,
    /// While it is not there.
    task: Option<AbortHandle>,
}

/// The place of one connection, free when this is dropped.
pub struct Place {
    places: Arc<Places>,
    client: SocketAddr,
    origin: IpAddr,
    state: Mutex<State>,
    _of_all: OwnedSemaphorePermit,
}

impl Places {
    /// `all` at a time, `each` of one address, but never all: somebody else always gets in. Without a value nine tenths of them. That is far more than
    /// the proxies behind one address take, unless they are nearly all there are.
    pub fn new(all: usize, each: Option<usize>, setting: &'static str) -> Arc<Places> {
        let each = each.unwrap_or(all - all / 10).min(all.saturating_sub(1)).max(1);
        Arc::new(Places { all: Arc::new(Semaphore::new(all)), each, setting, taken: Mutex::default() })
    }

    /// Until there is room for one more. `None` never comes.
    pub async fn room(&self) -> Option<OwnedSemaphorePermit> {
        self.all.clone().acquire_owned().await.ok()
    }

    /// The place for a connection from there. Where its address has as many as it may, the one that has been without a request for longest ends
    /// for it; `None` when there is none such.
    pub fn admit(self: &Arc<Self>, client: SocketAddr, of_all: OwnedSemaphorePermit) -> Option<Arc<Place>> {
        let origin = origin(client.ip());
        let taken = &mut *self.taken.lock();
        let address = taken.of.entry(origin).or_default();
        if address.open >= self.each {
            let Some((_, task)) = address.idle.pop_first() else {
                if taken.said.is_none_or(|at| at.elapsed() > QUIET) {
                    taken.said = Some(Instant::now());
                    tracing::warn!(address = %origin, connections = self.each, "per-address connection limit reached; see {}", self.setting);
                }
                return None;
            };
            task.abort();
        }
        address.open += 1;
        let state = Mutex::new(State { stage: Stage::Head, number: 0, task: None });
        Some(Arc::new(Place { places: self.clone(), client, origin, state, _of_all: of_all }))
    }

    /// Closes the connection of a client at once, with all its streams.
    pub fn close(&self, client: SocketAddr) {
        let task = self.taken.lock().tasks.remove(&client);
        task.iter().for_each(AbortHandle::abort);
    }
}

impl Place {
    /// The task that serves the connection.
    pub fn served_by(&self, task: AbortHandle) {
        self.places.taken.lock().tasks.insert(self.client, task.clone());
        let mut state = self.state.lock();
        state.task = Some(task);
        if state.stage != Stage::Request {
            self.offer(&mut state);
        }
    }
    /// Lets others have the place.
    fn offer(&self, state: &mut State) {
        let Some(task) = state.task.take() else { return };
        let taken = &mut *self.places.taken.lock();
        taken.next += 1;
        state.number = taken.next;
        if let Some(address) = taken.of.get_mut(&self.origin) {
            address.idle.insert(state.number, task);
        }
    }
    /// What the client is at.
    pub fn stage(&self) -> Stage {
        self.state.lock().stage
    }
    /// A request is here: nobody else gets the place until it is answered.
    pub fn request(&self) {
        let mut state = self.state.lock();
        if state.stage != Stage::Request {
            state.stage = Stage::Request;
            let task = self.places.taken.lock().of.get_mut(&self.origin).and_then(|a| a.idle.remove(&state.number));
            state.task = task.or(state.task.take());
        }
    }
    /// The request was answered.
    pub fn answered(&self) {
        let mut state = self.state.lock();
        state.stage = Stage::Idle;
        self.offer(&mut state);
    }
    /// The client has begun with the next one.
    pub fn head(&self) {
        self.state.lock().stage = Stage::Head;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let number = self.state.lock().number;
        let taken = &mut *self.places.taken.lock();
        taken.tasks.remove(&self.client);
        if let Some(address) = taken.of.get_mut(&self.origin) {
            address.idle.remove(&number);
            address.open -= 1;
            if address.open == 0 {
                taken.of.remove(&self.origin);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn connect(places: &Arc<Places>, ip: &str) -> Option<(Arc<Place>, tokio::task::JoinHandle<()>)> {
        let place = places.admit(SocketAddr::new(ip.parse().unwrap(), 1), places.room().await.unwrap())?;
        let task = tokio::spawn(std::future::pending());
        place.served_by(task.abort_handle());
        Some((place, task))
    }

    #[tokio::test]
    async fn one_address_cannot_take_all_places() {
        let places = Places::new(10, None, "x");
        let mut mine = Vec::new();
        for _ in 0..9 {
            mine.push(connect(&places, "10.0.0.1").await.unwrap());
        }
        // Those that have a request stay; then the longest idle one goes first.
        mine.iter().for_each(|(place, _)| place.request());
        assert!(connect(&places, "10.0.0.1").await.is_none());
        let other = connect(&places, "10.0.0.2").await.unwrap();
        drop(other);
        mine[4].0.answered();
        mine[2].0.answered();
        let newest = connect(&places, "::ffff:10.0.0.1").await.unwrap();
        let (place, task) = mine.remove(4);
        assert!(task.await.unwrap_err().is_cancelled());
        drop(place);
        assert!(!mine[2].1.is_finished());
        // Who begins another request is not idle any more.
        mine[2].0.request();
        newest.0.request();
        assert!(connect(&places, "10.0.0.1").await.is_none());
        drop((mine, newest));
        assert!(places.taken.lock().of.is_empty());
        assert!(places.taken.lock().tasks.is_empty());
        assert_eq!(places.all.available_permits(), 10);
    }

    #[test]
    fn an_ipv6_network_counts_as_one() {
        let same = |a: &str, b: &str| origin(a.parse().unwrap()) == origin(b.parse().unwrap());
        assert!(same("2001:db8::1", "2001:db8::ffff:1:2:3") && !same("2001:db8::1", "2001:db8:0:1::1"));
        assert!(same("10.0.0.1", "::ffff:10.0.0.1") && !same("10.0.0.1", "10.0.0.2"));
    }
}
