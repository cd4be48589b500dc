//! Several nodes in one Raft cluster, and the proxies that move between them.

mod moving;
mod raft;
mod rebalance;
mod settings;
mod stored_data;
mod succession;
