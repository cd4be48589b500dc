//! One node: its start and stop, admission, and limits on clients.

mod admission;
mod hostile;
pub mod intake;
mod large_requests;
mod lifecycle;
mod memory;
mod products;
mod reload;
mod settings_trial;
