//! Moves a machine's traffic into the mesh when its sidecar is ready, and back before it stops.
//!
//! `join` and `leave` only give an [`Order`] and follow the [`Progress`]. The sidecar saves each
//! [`Step`] before it acts on it, so it goes on after their end, and after a reboot. A sidecar
//! without that file has joined. Only a sidecar with the scope `mesh` has steps.
//!
//! It may use one file in the state directory and one socket in the work directory, report to a
//! node, begin and end the interception, and use Envoy's admin API.

mod driver;
mod orders;
mod state;
mod step;

pub use driver::StageDriver;
pub use orders::ask;
pub use state::{FILE, LEFT, Progress, StageState, WAITING};
pub use step::{Order, Step};
