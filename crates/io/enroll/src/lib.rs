//! Sets up a machine with one command. `ikadactl enroll` prints an [`Invitation`] as a token, and
//! `ikada-cp init`, `ikada-cp join` and `ikada-dp join` turn it into files and a running service on
//! a [`Machine`]. A proxy then stays in touch through [`check_in`].

pub mod check_in;
mod environment;
mod http_proxy;
mod invitation;
pub mod lock_out;
pub mod login;
mod machine;
mod service;

pub use environment::Environment;
pub use invitation::{
    ClusterSettings, Invitation, InvitationError, NodeInvitation, ProxyInvitation, ProxyRole,
    SidecarPort, SidecarPorts, Workload, ZoneInvitation, fingerprint,
};
pub use machine::{API_SOCKET, Machine, MachineArgs, SetupError, to_yaml};
pub use service::Wait;
