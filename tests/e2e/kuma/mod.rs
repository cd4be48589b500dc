//! Migration from Kuma, and comparison with its recorded answers.

pub mod migration;
mod recordings;
