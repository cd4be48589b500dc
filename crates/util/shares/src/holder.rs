//! On whose behalf a task works.

use std::{
    any::Any,
    marker::PhantomData,
    net::{IpAddr, Ipv6Addr},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};
use tokio::task::{JoinError, JoinHandle};

tokio::task_local! {
    static CURRENT: Holder;
}

/// Who holds a part of a pool.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Holder {
    /// The node itself, its peers and its proxies. They may fill a pool, and have a reserve.
    Node,
    /// An administrator may fill a pool. All administrators together have another reserve.
    Administrator(Arc<str>),
    /// A caller of an API that is open to everybody. It may fill a pool, and has no reserve.
    Unconfined(Arc<str>),
    /// Anybody else gets only a share.
    Tenant(Arc<str>),
}

impl Holder {
    /// The holder that this task works for. Outside of a [`Holder::scope`] it is the node.
    pub fn current() -> Holder {
        CURRENT.try_with(Holder::clone).unwrap_or(Holder::Node)
    }

    /// Makes this the current holder of `work`. A task that the work spawns needs its own scope.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }

    /// The name of a caller that has only an address. One machine can have a whole /64 of IPv6.
    pub fn name_of(address: IpAddr) -> Arc<str> {
        match address.to_canonical() {
            IpAddr::V4(address) => address.to_string().into(),
            IpAddr::V6(address) => {
                let network = Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64));
                network.to_string().into()
            }
        }
    }
}

/// Runs `work` on tokio's blocking pool, for the current holder.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> BlockingTask<T> {
    BlockingTask {
        task: spawn_boxed(Box::new(move || Box::new(work()))),
        output: PhantomData,
    }
}

type AnyOutput = Box<dyn Any + Send>;

/// Not generic, because tokio's code for a task is compiled again for each type of work.
fn spawn_boxed(work: Box<dyn FnOnce() -> AnyOutput + Send>) -> JoinHandle<AnyOutput> {
    let holder = Holder::current();
    tokio::task::spawn_blocking(move || CURRENT.sync_scope(holder, work))
}

/// Waits for the result of [`spawn_blocking`]. The work continues if this is dropped.
pub struct BlockingTask<T> {
    task: JoinHandle<AnyOutput>,
    output: PhantomData<fn() -> T>,
}

impl<T: 'static> Future for BlockingTask<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let output = ready!(Pin::new(&mut self.task).poll(context))?;
        Poll::Ready(Ok(*output.downcast().expect("the work returns a T")))
    }
}
