//! Writes resources, alone or in batches, and follows their rollout.

pub mod batch;
pub mod exports;
mod external_ca;
pub mod import;
pub mod protection;
mod restriction;
pub mod rollback;
pub mod rollout;
mod selected_proxies;
mod unconfirmed;
pub mod watched;
pub mod write;
