//! Reads, lists, searches and watches resources, their versions and their insights.

pub mod events;
pub mod global_insight;
pub mod insights;
pub mod kind_bodies;
pub mod kubernetes;
pub mod proxy_filter;
pub mod read;
pub mod search;
pub mod versions;
pub mod watch;
pub mod watch_summary;
