//! Closes the connections that `ikada-dp` names. Envoy itself can only drain a whole filter chain.
//!
//! `ikada-dp` writes a list of [`Connection`]s, and sends [`protocol::CLOSE_SIGNAL`] to the process
//! that has locked the file [`protocol::CLOSER_LOCK`]. Envoy then sees each of them reset.
//!
//! Envoy delivers what it has buffered even after a reset of the other side, and its TCP proxy does
//! not notice the reset of a socket that it is not reading. So the lists name both sides.

use crate::{
    protocol::{self, Connection},
    sys::{self, Errno, Fd},
};
use core::{
    ffi::c_int,
    sync::atomic::{AtomicBool, AtomicI32, Ordering::Relaxed},
};

/// No connection has had a higher descriptor.
static HIGHEST_FD: AtomicI32 = AtomicI32::new(-1);

pub fn note_descriptor(fd: c_int) {
    HIGHEST_FD.fetch_max(fd, Relaxed);
}

/// Only the first call does anything. The lock lasts as long as the process.
pub fn install() {
    static IS_INSTALLED: AtomicBool = AtomicBool::new(false);
    if !IS_INSTALLED.swap(true, Relaxed)
        && let Some(path) = sys::variable(protocol::CLOSER_LOCK)
        && sys::handle_signal(protocol::CLOSE_SIGNAL, on_signal)
        && let Ok(lock) = Fd::lock(path)
    {
        lock.into_raw();
    }
}

/// It makes only system calls, so it may interrupt any thread.
extern "C" fn on_signal(_: c_int) {
    let errno = Errno::last();
    // This comes first, because a worker may close one side as soon as the other is reset.
    if let Some(Ok(list)) = sys::variable(protocol::DISCARD_LIST).map(Fd::open) {
        for_each_listed(&list, Fd::discard_on_close);
    }
    if let Some(Ok(list)) = sys::variable(protocol::CLOSE_LIST).map(Fd::open) {
        for_each_listed(&list, Fd::reset);
    }
    errno.report();
}

pub fn for_each_listed(list: &Fd, action: fn(&Fd)) {
    let count = list.record_count().unwrap_or(0) / 2;
    let read = |at: usize| Ok([list.read_after(2 * at)?, list.read_after(2 * at + 1)?]);
    let is_listed = |fd: c_int| {
        let connection: Option<Connection> = sys::peer_address(fd)
            .and_then(|peer| Some([peer, sys::local_address(fd)?].map(protocol::encode)));
        connection.is_some_and(|it| protocol::contains::<_, Errno>(count, read, &it) == Ok(true))
    };

    for fd in (0..=HIGHEST_FD.load(Relaxed)).filter(|fd| is_listed(*fd)) {
        // A worker may close the descriptor and use its number again, but not that of a duplicate.
        if let Ok(socket) = Fd::duplicate(fd)
            && is_listed(socket.0)
        {
            action(&socket);
        }
    }
}
