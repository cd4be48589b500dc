//! Chaos tests of real clusters. A runner injects network, process and disk faults under load, and
//! records a history in Jepsen's format. Checkers then validate that history.

pub mod bed;
pub mod check;
pub mod cluster;
pub mod edn;
pub mod facts;
pub mod failover_table;
pub mod faults;
pub mod harm;
pub mod history;
pub mod http;
pub mod judge;
pub mod maintenance;
pub mod mesh;
pub mod nemesis;
pub mod options;
pub mod record;
pub mod remote;
pub mod rng;
pub mod run;
pub mod timeline;
pub mod tools;
pub mod topology;
pub mod workload;
