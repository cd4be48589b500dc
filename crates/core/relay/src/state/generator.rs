//! The generator of `ikada-envoy` as the relay uses it. Its tests put a model in its place.

use ikada_envoy::{
    Generated,
    catalogue::{Directory, ExpandError, Expander, Expansion},
};
use ikada_first_use::catalogue::{Manifest, Replica};
use std::{
    net::{IpAddr, SocketAddr},
    panic::{AssertUnwindSafe, catch_unwind},
};

/// The methods of [`Expander`].
pub trait Generator: Send {
    fn hold_cluster_ips(
        &mut self,
        name: &str,
        listener: &[u8],
        directory: &Directory,
    ) -> Option<Generated>;
    fn holds(&self, address: SocketAddr) -> bool;
    fn expand(&self, replica: &Replica, directory: &Directory, ip: IpAddr) -> Expansion;
}

pub type NewGenerator = fn(&Manifest) -> Box<dyn Generator>;

pub fn linked(manifest: &Manifest) -> Box<dyn Generator> {
    Box::new(Expander::new(manifest))
}

impl Generator for Expander {
    fn hold_cluster_ips(
        &mut self,
        name: &str,
        listener: &[u8],
        directory: &Directory,
    ) -> Option<Generated> {
        Expander::hold_cluster_ips(self, name, listener, directory)
    }

    fn holds(&self, address: SocketAddr) -> bool {
        Expander::holds(self, address)
    }

    fn expand(&self, replica: &Replica, directory: &Directory, ip: IpAddr) -> Expansion {
        Expander::expand(self, replica, directory, ip)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum GeneratorError {
    #[error(transparent)]
    Failed(ExpandError),
    #[error("the generator has panicked; the log of ikada-dp has the reason")]
    Panicked,
}

/// Returns `None` after a panic. Every proxy of a mesh gets the same catalogue, so one bad row
/// would otherwise stop them all.
pub fn guarded<T>(generate: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(generate)).ok()
}
