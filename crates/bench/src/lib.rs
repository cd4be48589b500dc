//! What the benchmarks share: the table that they print and write, and the control plane that they measure.

pub mod control_plane;
pub mod http;
pub mod report;
pub mod rows;
