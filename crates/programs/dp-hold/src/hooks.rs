//! The functions that Envoy calls in place of the C library's. They have those names only in the
//! shared library.

use crate::{
    closing, listeners,
    protocol::{self, Family, List},
    snapshot::Snapshot,
    sys::{self, EPOLL_CTL_ADD, EPOLL_CTL_DEL, EPOLLET, EpollEvent, Errno, Fd},
};
use core::{
    ffi::{c_int, c_void},
    net::SocketAddr,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

/// An encrypted TLS alert has at most this size with the AEAD ciphers.
const MAX_ALERT_BYTES: usize = 31;

/// Sends a message of the size of a TLS alert even if the send buffer is full.
///
/// Envoy tries only once to send `close_notify`. If the last data has just filled the buffer, the
/// receiver would wait for the end of the stream until its idle timeout.
///
/// # Safety
/// `data` has `length` bytes.
#[cfg_attr(preload, unsafe(no_mangle))]
pub unsafe extern "C" fn send(
    fd: c_int,
    data: *const c_void,
    length: usize,
    flags: c_int,
) -> isize {
    // SAFETY: the caller vouches for the buffer.
    let attempt = || unsafe { sys::send(fd, data, length, flags) };

    let mut sent = attempt();
    if sent == Err(Errno::EAGAIN) && length <= MAX_ALERT_BYTES {
        sent = sys::with_larger_send_buffer(fd, attempt).unwrap_or(sent);
    }
    sent.unwrap_or_else(|error| error.report() as isize)
}

/// Watches the queue of released connections for as long as Envoy watches a passthrough listener.
/// An Envoy that drains, or that has not started its workers, therefore gets none of them.
#[cfg_attr(preload, unsafe(no_mangle))]
pub extern "C" fn epoll_ctl(
    epoll: c_int,
    operation: c_int,
    fd: c_int,
    event: Option<&EpollEvent>,
) -> c_int {
    // Envoy calls this before it asks for listeners, and a script that starts Envoy never does.
    closing::install();
    closing::note_descriptor(fd);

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

/// Registers the queue with the event of a passthrough listener. Returns `None` if that fails.
fn watch_queue(epoll: c_int, fd: c_int, address: SocketAddr, event: &EpollEvent) -> Option<()> {
    if !Snapshot::of(List::Passthrough).contains(address)? {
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
    // SAFETY: the caller vouches for the buffer.
    let accept = || unsafe { sys::accept4(listener, peer, length, flags) };
    // A connection has no peer if its client has reset it meanwhile. It is then dropped.
    let has_peer = |released: &Fd| {
        // SAFETY: the caller vouches for the buffer.
        peer.is_null() || unsafe { sys::getpeername(released.0, peer, length) } == 0
    };
    let connection = match listeners::queue_of(listener) {
        Some(queue) => next_connection(listener, || Fd::receive(queue).filter(has_peer), accept),
        None => accept().and_then(|connection| check_incoming(listener, connection)),
    };
    connection.map_or_else(Errno::report, Fd::into_raw)
}

/// Closes an incoming connection that Envoy would hand to the listener of a call by address.
///
/// Such a listener lasts a moment longer than a floating address takes to move to this machine.
/// Envoy would lend the client its identity, and would connect to itself until it crashes.
fn check_incoming(listener: c_int, connection: Fd) -> Result<Fd, Errno> {
    let is_in = |list, address: Option<SocketAddr>| {
        address.is_some_and(|address| Snapshot::of(list).contains(address) == Some(true))
    };

    // An outbound listener gets here if it could not watch its queue.
    if is_in(List::Called, connection.original_destination())
        && !is_in(List::Passthrough, sys::local_address(listener))
    {
        return Err(Errno::EAGAIN);
    }
    Ok(connection)
}

/// `EAGAIN` ends the worker's turn. A listener is level-triggered, so the worker comes back for the
/// rest of the backlog.
fn next_connection(
    listener: c_int,
    take_released: impl FnOnce() -> Option<Fd>,
    accept: impl FnOnce() -> Result<Fd, Errno>,
) -> Result<Fd, Errno> {
    let loaded = Snapshot::of(List::Loaded);
    let stamp = loaded.stamp();
    if stamp.is_some_and(|stamp| listeners::note_stamp(listener, stamp)) {
        return Err(Errno::EAGAIN);
    }
    let is_outdated = || {
        let newest = Snapshot::of(List::Loaded).stamp();
        newest.is_some() && newest != stamp
    };
    let connection = match take_released() {
        // Its service may have been loaded during this very call.
        Some(released) if is_outdated() => released,
        Some(released) => return Ok(released),
        None => accept()?,
    };
    // If a list cannot be read, `ikada-dp` decides.
    if let Some(destination) = destination_of(&connection)
        && loaded.contains(destination) != Some(true)
        && Snapshot::of(List::Known).contains(destination) != Some(false)
    {
        hold(connection, destination);
        return Err(Errno::EAGAIN);
    }
    Ok(connection)
}

fn destination_of(connection: &Fd) -> Option<SocketAddr> {
    connection.original_destination().or_else(|| {
        sys::variable(protocol::TRIAL)?;
        sys::local_address(connection.0)
    })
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
