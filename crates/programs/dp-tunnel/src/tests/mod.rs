//! Workers in this process, with real sockets between them.

mod calls;
mod failures;
mod fixture;
mod plans;
mod ports;
mod processes;
mod reloads;
mod strangers;
mod wire;
