//! The DNS names of a catalogue, which the control plane leaves out of its `/dns` document.

use ikada_envoy::catalogue::Directory;
use std::{net::IpAddr, time::Duration};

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

/// The names of the last catalogue that was dropped, with the time at which they expire.
#[derive(Default)]
pub struct FormerNames(Option<(Names, Duration)>);

impl FormerNames {
    /// Takes the names that have just been `dropped`, and frees those that have expired.
    pub fn update(&mut self, dropped: Option<Names>, now: Duration) {
        self.0.take_if(|(_, expiry)| now >= *expiry);
        if let Some(names) = dropped {
            self.0 = Some((names, now + GRACE));
        }
    }

    pub fn expiry(&self) -> Option<Duration> {
        self.0.as_ref().map(|(_, expiry)| *expiry)
    }

    pub fn resolve(&self, name: &str) -> Vec<IpAddr> {
        let former = self.0.iter();
        former.flat_map(|(names, _)| names.resolve(name)).collect()
    }
}
