//! The mesh that Ikada installs: transparent proxies without lists, which load services on first
//! use, under the policies of many teams.
//!
//! - [`mesh`] writes the resources, and lets instances come and go.
//! - [`sidecar`] has what `ikada-dp` adds to Envoy's ADS stream, and [`calls`] what it sends beside
//!   that stream.
//! - [`stock_envoy`] dials as Envoy does by itself.

pub mod calls;
pub mod mesh;
pub mod sidecar;
pub mod stock_envoy;
