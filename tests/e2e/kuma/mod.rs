//! Migration from Kuma, and comparison with its recorded answers.

mod forms;
pub mod migration;
mod recordings;
mod releases;
mod semantics;
