//! Joining a machine to the mesh, and redirecting its traffic.

mod firewall;
mod join;
mod transparent;
