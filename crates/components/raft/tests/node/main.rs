//! The store as a whole, with real files or scripted disks. One program: each would compile
//! openraft anew. Whole clusters in simulation: `sim`.

mod cluster;
mod crash;
mod encryption;
mod faults;
mod fitness;
mod formats;
mod history;
mod membership;
mod mesh;
mod slow_links;
mod store;
