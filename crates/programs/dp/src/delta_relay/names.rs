//! The DNS names of a catalogue, which the control plane leaves out of its `/dns` document.

use ikada_envoy::catalogue::Directory;
use parking_lot::Mutex;
use std::{net::IpAddr, time::Duration};
use tokio::time::Instant;

/// The names of a catalogue are answered for this long after it has been dropped. Envoy has a
/// document with all names by then, but that is fetched only once a second.
const GRACE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Names {
    pub directory: Directory,
    pub maps_to_ipv6: bool,
}

impl Names {
    pub fn resolve(&self, name: &str) -> Vec<IpAddr> {
        let addresses = self.directory.resolve(name);
        let mapped = addresses.iter().filter_map(|ip| match ip {
            IpAddr::V4(ip) if self.maps_to_ipv6 => Some(ip.to_ipv6_mapped().into()),
            _ => None,
        });
        addresses.iter().copied().chain(mapped).collect()
    }
}

/// The names of the last catalogue that was dropped, with the time of that.
#[derive(Default)]
pub struct FormerNames(Mutex<Option<(Names, Instant)>>);

impl FormerNames {
    /// Takes the names that have just been `dropped`, and frees those that have expired.
    pub fn update(&self, dropped: Option<Names>) {
        let mut former = self.0.lock();
        former.take_if(|(_, since)| since.elapsed() > GRACE);
        if let Some(names) = dropped {
            *former = Some((names, Instant::now()));
        }
    }

    pub fn resolve(&self, name: &str) -> Vec<IpAddr> {
        self.update(None);
        let former = self.0.lock();
        former
            .iter()
            .flat_map(|(names, _)| names.resolve(name))
            .collect()
    }
}
