//! The label by which a Mesh names the release of Ikada whose defaults it has.
//!
//! An upgrade must not change what a working mesh does, so a better default applies only from the
//! release that the label names. Unlike a field, a label survives `kumactl`, a global that runs
//! Kuma, and a return to an older release.

use crate::{Labels, labels::DEFAULTS};
use std::fmt;

/// The release whose defaults a mesh has. Compare with `>=`, because a later release includes the
/// defaults of all earlier ones. The default value is that of a mesh without the label.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MeshDefaults([u16; 3]);

impl MeshDefaults {
    pub const V0_5: MeshDefaults = MeshDefaults([0, 5, 0]);
    /// The last release that has changed a default.
    pub const LATEST: MeshDefaults = MeshDefaults::V0_5;

    /// Reads the labels of a Mesh. A malformed value, which an older release may have stored,
    /// counts as none.
    pub fn of(labels: &Labels) -> MeshDefaults {
        let value = labels.get(DEFAULTS);
        value
            .and_then(|value| MeshDefaults::parse(value))
            .unwrap_or_default()
    }

    /// Accepts only three numbers in their shortest form, such as `0.5.0`.
    pub fn parse(value: &str) -> Option<MeshDefaults> {
        let mut numbers = value.split('.').map(|number| number.parse().ok());
        let release = MeshDefaults([numbers.next()??, numbers.next()??, numbers.next()??]);
        (release.to_string() == value).then_some(release)
    }
}

impl fmt::Display for MeshDefaults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.0;
        write!(f, "{major}.{minor}.{patch}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(value: &str) -> MeshDefaults {
        MeshDefaults::of(&[(DEFAULTS.to_owned(), value.to_owned())].into())
    }

    #[test]
    fn a_later_release_includes_the_defaults_of_an_earlier_one() {
        for value in ["0.5.0", "0.5.1", "0.10.0", "1.0.0"] {
            assert!(of(value) >= MeshDefaults::V0_5, "{value}");
        }
        assert!(of("0.4.9") < MeshDefaults::V0_5);
        assert!(MeshDefaults::of(&Labels::new()) < MeshDefaults::V0_5);
    }

    #[test]
    fn a_malformed_release_counts_as_none() {
        for value in ["", "0.5", "v0.5.0", "0.5.0.1", "0.05.0", "0.99999.0"] {
            assert_eq!(MeshDefaults::parse(value), None, "{value}");
            assert_eq!(of(value), MeshDefaults::default());
        }
    }
}
