//! Limits the connections of a server, in total and for each client address.
//!
//! Without the second limit, one client could take every connection, even without sending anything.
//! A connection whose task is [registered](Permit::set_task) is closed when it has no request and
//! its address needs the permit for a new one.

use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, Ipv6Addr, SocketAddr},
    sync::Arc,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::AbortHandle,
};

/// The connection limits that one or more listeners share.
pub struct ConnectionLimiter {
    total: Arc<Semaphore>,
    per_address: usize,
    connections: Mutex<Connections>,
}

#[derive(Default)]
struct Connections {
    by_origin: HashMap<IpAddr, Origin>,
    /// The task of each connection, by the client's address.
    tasks: HashMap<SocketAddr, AbortHandle>,
    last_idle_key: u64,
}

#[derive(Default)]
struct Origin {
    open: usize,
    /// The connections without a request. The first has been idle for the longest time.
    idle: BTreeMap<u64, AbortHandle>,
}

/// The clients that share a limit: an IPv4 address, or an IPv6 /64 network, because one client can
/// use all of its addresses.
pub fn origin(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64).into(),
        v4 => v4,
    }
}

/// An address has all the connections that it may have, and none of them is idle.
#[derive(Debug, PartialEq, Eq)]
pub struct AddressLimitReached {
    /// The IPv4 address, or the IPv6 network.
    pub address: IpAddr,
    /// The limit for each address.
    pub limit: usize,
}

/// Room for one connection within the total limit.
pub struct Reservation {
    _permit: OwnedSemaphorePermit,
}

/// What a connection is doing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The client has to send the head of a request.
    Head,
    /// A request is being answered.
    Request,
    /// The connection is between two requests.
    Idle,
}

struct State {
    stage: Stage,
    /// The connection's key in [`Origin::idle`].
    idle_key: u64,
    /// The connection's task, while it is not in [`Origin::idle`].
    task: Option<AbortHandle>,
}

/// Counts one connection until it is dropped.
pub struct Permit {
    limiter: Arc<ConnectionLimiter>,
    client: SocketAddr,
    origin: IpAddr,
    state: Mutex<State>,
    _reservation: Reservation,
}

impl ConnectionLimiter {
    /// `per_address` is kept below `total`, so that another client can always connect. It defaults
    /// to nine tenths of `total`, which leaves room for many proxies behind one NAT.
    pub fn new(total: usize, per_address: Option<usize>) -> Arc<ConnectionLimiter> {
        let per_address = per_address
            .unwrap_or(total - total / 10)
            .min(total.saturating_sub(1))
            .max(1);
        Arc::new(ConnectionLimiter {
            total: Arc::new(Semaphore::new(total)),
            per_address,
            connections: Mutex::default(),
        })
    }

    /// Waits until the total limit allows another connection. A listener calls this before it
    /// accepts, so clients wait in the kernel's queue.
    pub async fn reserve(&self) -> Reservation {
        Reservation {
            _permit: self
                .total
                .clone()
                .acquire_owned()
                .await
                .expect("the semaphore is never closed"),
        }
    }

    /// Admits a connection. If its address is at the limit, this closes the connection of that
    /// address that has been idle for the longest time.
    ///
    /// # Errors
    /// The address is at the limit and has no idle connection.
    pub fn admit(
        self: &Arc<Self>,
        client: SocketAddr,
        reservation: Reservation,
    ) -> Result<Permit, AddressLimitReached> {
        let origin = origin(client.ip());
        let mut connections = self.connections.lock();
        let of_origin = connections.by_origin.entry(origin).or_default();
        if of_origin.open >= self.per_address {
            let (_, task) = of_origin.idle.pop_first().ok_or(AddressLimitReached {
                address: origin,
                limit: self.per_address,
            })?;
            task.abort();
        }
        of_origin.open += 1;
        let state = Mutex::new(State {
            stage: Stage::Head,
            idle_key: 0,
            task: None,
        });
        Ok(Permit {
            limiter: self.clone(),
            client,
            origin,
            state,
            _reservation: reservation,
        })
    }

    /// Admits a connection without waiting. It returns `None` if either limit is reached.
    pub fn try_admit(self: &Arc<Self>, client: SocketAddr) -> Option<Permit> {
        self.admit(
            client,
            Reservation {
                _permit: self.total.clone().try_acquire_owned().ok()?,
            },
        )
        .ok()
    }

    /// Closes the connection of a client at once, with all its streams.
    pub fn close(&self, client: SocketAddr) {
        let task = self.connections.lock().tasks.remove(&client);
        task.iter().for_each(AbortHandle::abort);
    }
}

impl Permit {
    /// Registers the task that serves the connection. The limiter closes the connection by aborting
    /// it.
    pub fn set_task(&self, task: AbortHandle) {
        self.limiter
            .connections
            .lock()
            .tasks
            .insert(self.client, task.clone());
        let mut state = self.state.lock();
        state.task = Some(task);
        if state.stage != Stage::Request {
            self.add_to_idle(&mut state);
        }
    }

    fn add_to_idle(&self, state: &mut State) {
        let Some(task) = state.task.take() else {
            return;
        };
        let connections = &mut *self.limiter.connections.lock();
        connections.last_idle_key += 1;
        state.idle_key = connections.last_idle_key;
        if let Some(of_origin) = connections.by_origin.get_mut(&self.origin) {
            of_origin.idle.insert(state.idle_key, task);
        }
    }

    /// What the connection is doing.
    pub fn stage(&self) -> Stage {
        self.state.lock().stage
    }

    /// The client has begun to send the head of its next request.
    pub fn head_started(&self) {
        self.state.lock().stage = Stage::Head;
    }

    /// A request has arrived. The connection is not closed for another one until the request is
    /// answered.
    pub fn request_started(&self) {
        let mut state = self.state.lock();
        if state.stage != Stage::Request {
            state.stage = Stage::Request;
            let task = self
                .limiter
                .connections
                .lock()
                .by_origin
                .get_mut(&self.origin)
                .and_then(|origin| origin.idle.remove(&state.idle_key));
            state.task = task.or(state.task.take());
        }
    }

    /// The request is answered.
    pub fn request_ended(&self) {
        let mut state = self.state.lock();
        state.stage = Stage::Idle;
        self.add_to_idle(&mut state);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let idle_key = self.state.get_mut().idle_key;
        let connections = &mut *self.limiter.connections.lock();
        connections.tasks.remove(&self.client);
        if let Some(of_origin) = connections.by_origin.get_mut(&self.origin) {
            of_origin.idle.remove(&idle_key);
            of_origin.open -= 1;
            if of_origin.open == 0 {
                connections.by_origin.remove(&self.origin);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(ip: &str) -> SocketAddr {
        SocketAddr::new(ip.parse().unwrap(), 1)
    }

    async fn connect(
        limiter: &Arc<ConnectionLimiter>,
        ip: &str,
    ) -> Option<(Permit, tokio::task::JoinHandle<()>)> {
        let permit = limiter.admit(client(ip), limiter.reserve().await).ok()?;
        let task = tokio::spawn(std::future::pending());
        permit.set_task(task.abort_handle());
        Some((permit, task))
    }

    #[tokio::test]
    async fn one_address_cannot_take_all_connections() {
        let limiter = ConnectionLimiter::new(10, None);
        let mut mine = Vec::new();
        for _ in 0..9 {
            mine.push(connect(&limiter, "10.0.0.1").await.unwrap());
        }
        // Connections with a request stay open. Of the others, the one that has been idle for the
        // longest time is closed first.
        mine.iter().for_each(|(permit, _)| permit.request_started());
        assert!(connect(&limiter, "10.0.0.1").await.is_none());
        drop(connect(&limiter, "10.0.0.2").await.unwrap());
        mine[4].0.request_ended();
        mine[2].0.request_ended();
        let newest = connect(&limiter, "::ffff:10.0.0.1").await.unwrap();
        let (permit, task) = mine.remove(4);
        assert!(task.await.unwrap_err().is_cancelled());
        drop(permit);
        assert!(!mine[2].1.is_finished());
        mine[2].0.request_started();
        newest.0.request_started();
        assert!(connect(&limiter, "10.0.0.1").await.is_none());
        drop((mine, newest));
        assert!(limiter.connections.lock().by_origin.is_empty());
        assert!(limiter.connections.lock().tasks.is_empty());
        assert_eq!(limiter.total.available_permits(), 10);
    }

    #[test]
    fn without_waiting_both_limits_reject_and_an_ipv6_network_counts_as_one_address() {
        let limiter = ConnectionLimiter::new(3, Some(1));
        let clients = [
            "2001:db8::1",
            "2001:db8::ffff:1:2:3",
            "2001:db8:0:1::1",
            "10.0.0.1",
            "10.0.0.2",
        ];
        let permits = clients.map(|ip| limiter.try_admit(client(ip)));
        assert_eq!(
            permits.each_ref().map(Option::is_some),
            [true, false, true, true, false]
        );
        drop(permits);
        assert!(limiter.try_admit(client("10.0.0.2")).is_some());
    }
}
