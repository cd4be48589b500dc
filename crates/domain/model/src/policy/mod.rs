//! What targetRef policies have in common: references to proxies and destinations, matches of
//! inbound rules, lists of confs. The kinds themselves are in [`crate::kinds`].

pub mod common;
pub mod matches;
pub mod otel;
pub mod reach;
pub mod target_ref;
