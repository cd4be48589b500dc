//! The two functions that Envoy calls in place of the C library's. They have those names only in
//! the shared library.

use crate::{
    listeners,
    protocol::{self, Family, List},
    sys::{self, EPOLL_CTL_ADD, EPOLL_CTL_DEL, EPOLLET, EpollEvent, Errno, Fd},
};
use core::{
    ffi::{c_int, c_void},
    net::SocketAddr,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

/// Watches the queue of released connections for as long as Envoy watches a passthrough listener.
/// An Envoy that drains, or that has not started its workers, therefore gets none of them.
#[cfg_attr(preload, unsafe(no_mangle))]
pub extern "C" fn epoll_ctl(
    epoll: c_int,
    operation: c_int,
    fd: c_int,
    event: Option<&EpollEvent>,
) -> c_int {
    exit_if_probed();
    if operation == EPOLL_CTL_DEL
        && let Some(queue) = listeners::remove(fd)
    {
        // This fails only if the epoll instance has gone, and the registration with it.
        let _ = sys::epoll_ctl(epoll, EPOLL_CTL_DEL, queue.0, None);
    }
    if let Err(error) = sys::epoll_ctl(epoll, operation, fd, event) {
        return error.report();
    }
    // Connections are edge-triggered, so they cost no further system call.
    if operation == EPOLL_CTL_ADD
        && let Some(event) = event.filter(|event| event.events & EPOLLET == 0)
        && let Some(address) = sys::local_address(fd)
        && sys::is_listening(fd)
        && watch_queue(epoll, fd, address, event).is_none()
    {
        drop(listeners::remove(fd));
        sys::log("ikada-dp: a listener cannot hold connections: check the limit of open files\n");
    }
    0
}

fn exit_if_probed() {
    static IS_CHECKED: AtomicBool = AtomicBool::new(false);
    if !IS_CHECKED.load(Relaxed) {
        if sys::variable(protocol::PROBE).is_some() {
            sys::exit(protocol::PROBE_STATUS);
        }
        IS_CHECKED.store(true, Relaxed);
    }
}

/// Registers the queue with the event of a passthrough listener. Returns `None` if that fails.
fn watch_queue(epoll: c_int, fd: c_int, address: SocketAddr, event: &EpollEvent) -> Option<()> {
    if !is_in(List::Passthrough, address).ok()? {
        return Some(());
    }
    let inherited = sys::variable(Family::of(address).queue_variable())?;
    let queue = Fd::duplicate(inherited.to_str().ok()?.parse().ok()?).ok()?;
    let queue = listeners::insert(fd, queue)?;
    sys::epoll_ctl(epoll, EPOLL_CTL_ADD, queue, Some(event)).ok()
}

/// Returns a released connection, or else a new one that need not be held.
///
/// # Safety
/// `peer` is null, or has room for `length` bytes.
#[cfg_attr(preload, unsafe(no_mangle))]
pub unsafe extern "C" fn accept4(
    listener: c_int,
    peer: *mut c_void,
    length: *mut u32,
    flags: c_int,
) -> c_int {
    let queue = listeners::queue_of(listener);
    // A connection has no peer if its client has reset it meanwhile. It is then dropped.
    if let Some(released) = queue.and_then(Fd::receive)
        // SAFETY: the caller vouches for the buffer.
        && (peer.is_null() || unsafe { sys::getpeername(released.0, peer, length) } == 0)
    {
        return released.into_raw();
    }
    // SAFETY: the caller vouches for the buffer.
    let connection = match unsafe { sys::accept4(listener, peer, length, flags) } {
        Ok(connection) => connection,
        Err(error) => return error.report(),
    };
    if queue.is_some()
        && let Some(destination) = connection.original_destination()
        && must_wait(destination)
    {
        hold(connection, destination);
        // A listener is level-triggered, so Envoy comes back for the rest of the backlog.
        return Errno::EAGAIN.report();
    }
    connection.into_raw()
}

/// If a list cannot be read, `ikada-dp` decides.
fn must_wait(destination: SocketAddr) -> bool {
    is_in(List::Loaded, destination) != Ok(true) && is_in(List::Known, destination) != Ok(false)
}

fn is_in(list: List, address: SocketAddr) -> Result<bool, Errno> {
    let file = match sys::variable(list.variable()).map(Fd::open) {
        None | Some(Err(Errno::ENOENT)) => return Ok(false),
        Some(opened) => opened?,
    };
    protocol::contains(file.record_count()?, |at| file.read_record(at), address)
}

/// Passes a connection to `ikada-dp`, or else closes it. A series of failures is logged once.
fn hold(connection: Fd, destination: SocketAddr) {
    static HAS_FAILED: AtomicBool = AtomicBool::new(false);
    let passed = sys::variable(protocol::SOCKET)
        .ok_or(Errno::ENOENT)
        .and_then(Fd::connect)
        .and_then(|stream| stream.send(&protocol::encode(destination), &connection));
    let had_failed = HAS_FAILED.swap(passed.is_err(), Relaxed);
    if passed.is_err() && !had_failed {
        sys::log("ikada-dp: closing connections to unloaded services: no more can be held\n");
    }
}
