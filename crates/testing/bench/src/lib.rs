//! Code that the benchmarks share: the table of results, and the settings of the measured nodes.

pub mod http;
pub mod nodes;
pub mod report;
pub mod rows;
