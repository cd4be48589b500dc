//! The real state machines on real worlds, with queues for a network.

mod absent;
mod capabilities;
mod cases;
mod hostile;
mod identity;
mod recordings;
mod releases;
mod restores;
mod simulation;
mod site;
mod tunnels;
mod unsynced;
mod versions;
mod view;

use ikada_rego_evaluator as _;
