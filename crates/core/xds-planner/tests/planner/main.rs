//! Whom a change wakes: exactly, for single changes, and never too few, for thousands of random
//! ones.

mod answers;
mod authorities;
mod cases;
mod catalogue;
mod equivalence;
mod gateways;
mod legacy;
mod node;
mod permitted;
mod random;
mod tunnels;
mod zones;
