//! Code that the benchmark programs share: the table of results, and the control plane under test.

pub mod cluster;
pub mod control_plane;
pub mod http;
pub mod report;
pub mod rows;
