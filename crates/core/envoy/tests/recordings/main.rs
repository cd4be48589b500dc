//! Generation judged by what a stock Kuma 2.14.3 was recorded to generate, and by its own test
//! data.

mod additions;
mod bootstrap;
mod cases;
mod common;
mod connections;
mod extensions;
mod first_use;
mod forwarding;
mod gateways;
mod golden;
mod live;
mod live_zones;
mod naming;
mod passthrough;
mod patches;
mod real_envoy;
mod releases;
mod remade;
mod robust;
mod routes;
mod shared;
mod shares;
mod zone_listeners;
mod zones;
