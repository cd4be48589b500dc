//! The library that `ikada-dp` preloads into Envoy, so that Envoy accepts a connection only when it
//! has the listener of that connection's service.
//!
//! The library wraps `accept4` on the outbound passthrough listeners. If the original destination
//! is a service that is not loaded, it passes the socket to `ikada-dp` and tells Envoy that nobody
//! has connected. `ikada-dp` loads the service, and puts the socket into a queue. The library also
//! wraps `epoll_ctl`, so that a listener counts as readable while that queue is, and the next
//! `accept4` returns the socket. Envoy cannot tell it from one that has waited in the backlog.
//!
//! Envoy ACKs a listener when it has posted it to its workers, and each worker adds it in the next
//! turn of its event loop. So a worker relies on a list of loaded services only if it has seen that
//! list in an earlier turn.
//!
//! It also lets `ikada-dp` end single connections, which `closing` describes. And it keeps incoming
//! connections from the listeners of calls by address, because Envoy's handoff knows no direction.
//!
//! It wraps `send`, so that the end of a TLS stream is not lost in a full send buffer.
//!
//! The library has no thread, lock or heap, and never waits for `ikada-dp`.
//!
//! A listener filter in a dynamic module cannot do this. Envoy drops a client that half-closes
//! while such a filter waits, the filter shares one timeout with the inspectors, and Envoy 1.38
//! does not deliver the events that would wake it.
#![cfg_attr(not(test), no_std)]

mod closing;
#[allow(unsafe_code)]
pub mod hooks;
mod listeners;
pub mod protocol;
mod snapshot;
#[allow(unsafe_code)]
mod sys;
#[cfg(test)]
#[allow(unsafe_code)]
mod tests;

/// This crate as a shared library. It is empty on an architecture that the crate does not support.
#[cfg(not(preload))]
pub static LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/libikada_hold.so"));

#[cfg(preload)]
#[panic_handler]
fn on_panic(_: &core::panic::PanicInfo<'_>) -> ! {
    sys::exit(1)
}
