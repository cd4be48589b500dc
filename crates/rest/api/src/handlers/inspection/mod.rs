//! Shows the policies and the configuration of proxies, previews changes, and draws the service
//! map.

pub mod adoption;
pub mod attachments;
pub mod destinations;
pub mod effect;
pub mod effective;
pub mod envoy_admin;
pub mod explain;
pub mod gaps;
pub mod gateway_policies;
pub mod health;
pub mod inspect;
pub mod loaded;
pub mod outages;
pub mod permissions;
pub mod proxy_config;
pub mod rules;
pub mod send;
mod send_causes;
pub mod service_map;
pub mod top;
pub(crate) mod trial_config;
