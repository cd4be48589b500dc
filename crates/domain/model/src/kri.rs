//! Kuma resource identifiers, hashed names and SNIs.

use crate::{
    kind::Kind,
    labels::{self, Labels},
    resource::Resource,
};
use std::{cmp::Ordering, fmt, str::FromStr};

/// Why a string is not a Kuma resource identifier.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KriError {
    #[error("invalid identifier string: {text:?}")]
    TooFewParts { text: String },
    #[error("identifier must start with 'kri': {text:?}")]
    WrongPrefix { text: String },
    #[error("unknown short name of resource type: {short_name:?}")]
    UnknownKind { short_name: String },
}

/// `kri_<short>_<mesh>_<zone>_<namespace>_<name>_<section>`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Kri {
    /// Kind.
    pub kind: Kind,
    /// Mesh; empty for global kinds.
    pub mesh: String,
    /// Zone slot.
    pub zone: String,
    /// Namespace slot.
    pub namespace: String,
    /// Display name.
    pub name: String,
    /// Section (port name, listener, …), empty for the whole resource.
    pub section: String,
}

impl Kri {
    /// Of a resource, without section.
    pub fn of(r: &Resource) -> Kri {
        Kri {
            kind: r.kind(),
            mesh: r.mesh().to_owned(),
            zone: r.zone().to_owned(),
            namespace: r.namespace().to_owned(),
            name: r.display_name().to_owned(),
            section: String::new(),
        }
    }
    /// The same with a section.
    pub fn with_section(mut self, section: impl Into<String>) -> Kri {
        self.section = section.into();
        self
    }
    /// The same without a section.
    pub fn without_section(&self) -> Kri {
        Kri {
            section: String::new(),
            ..self.clone()
        }
    }
}

/// In the order of the fields. Most have empty ones, which point nowhere: glibc's `memcmp` for
/// AVX-512 takes hundreds of cycles to read none of those.
impl Ord for Kri {
    fn cmp(&self, other: &Self) -> Ordering {
        let texts = |a: &str, b: &str| {
            if a.is_empty() || b.is_empty() {
                a.len().cmp(&b.len())
            } else {
                a.cmp(b)
            }
        };
        self.kind
            .cmp(&other.kind)
            .then_with(|| texts(&self.mesh, &other.mesh))
            .then_with(|| texts(&self.zone, &other.zone))
            .then_with(|| texts(&self.namespace, &other.namespace))
            .then_with(|| texts(&self.name, &other.name))
            .then_with(|| texts(&self.section, &other.section))
    }
}

impl PartialOrd for Kri {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for Kri {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "kri_{}_{}_{}_{}_{}_{}",
            self.kind.descriptor().short,
            self.mesh,
            self.zone,
            self.namespace,
            self.name,
            self.section
        )
    }
}

impl Kri {
    /// Parses an identifier whose mesh or zone may contain `_`, which also separates the parts.
    /// Returns the first reading that `exists` accepts, or else the plain one.
    pub fn parse_existing(text: &str, exists: impl Fn(&Kri) -> bool) -> Result<Kri, KriError> {
        const MAX_UNDERSCORES: usize = 32;
        let extra = text
            .matches('_')
            .count()
            .saturating_sub(6)
            .min(MAX_UNDERSCORES);
        let splits = (0..=extra)
            .flat_map(|total| (0..=total).map(move |in_mesh| (in_mesh, total - in_mesh)));
        splits
            .filter_map(|(in_mesh, in_zone)| Kri::read(text, in_mesh, in_zone).ok())
            .find(exists)
            .map_or_else(|| text.parse(), Ok)
    }

    /// Parses an identifier with this many underscores in its mesh and in its zone.
    fn read(s: &str, in_mesh: usize, in_zone: usize) -> Result<Kri, KriError> {
        let mut parts = s.split('_');
        let mut take = |count: usize| {
            (0..count)
                .map(|_| parts.next())
                .collect::<Option<Vec<_>>>()
                .map(|pieces| pieces.join("_"))
        };
        // Kuma ignores what follows the seventh part.
        let [
            Some(prefix),
            Some(short),
            Some(mesh),
            Some(zone),
            Some(namespace),
            Some(name),
            Some(section),
        ] = [1, 1, 1 + in_mesh, 1 + in_zone, 1, 1, 1].map(&mut take)
        else {
            return Err(KriError::TooFewParts { text: s.to_owned() });
        };
        if prefix != "kri" {
            return Err(KriError::WrongPrefix { text: s.to_owned() });
        }
        let kind = Kind::by_short(&short).ok_or(KriError::UnknownKind { short_name: short })?;
        Ok(Kri {
            kind,
            mesh,
            zone,
            namespace,
            name,
            section,
        })
    }
}

impl FromStr for Kri {
    type Err = KriError;
    fn from_str(s: &str) -> Result<Self, KriError> {
        Kri::read(s, 0, 0)
    }
}

/// FNV-1a, 64 bits.
pub fn fnv1a64(parts: &[&str]) -> u64 {
    let mut h: u64 = 0xcbf2_9ce4_8422_2325;
    for b in parts.iter().flat_map(|p| p.bytes()) {
        h ^= u64::from(b);
        h = h.wrapping_mul(0x0000_0100_0000_01b3);
    }
    h
}

/// The name under which a resource is stored on the other side of KDS:
/// `<name cut to 236>-<16 chars>`.
pub fn synced_name(
    mesh: &str,
    display_name: &str,
    zone: Option<&str>,
    namespace: Option<&str>,
) -> String {
    const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    let hex = format!(
        "{:016x}",
        fnv1a64(&[
            mesh,
            display_name,
            zone.unwrap_or(""),
            namespace.unwrap_or("")
        ])
    );
    let suffix: String = hex
        .bytes()
        .map(|c| char::from(ALPHABET[usize::from(c) % ALPHABET.len()]))
        .collect();
    let mut cut = display_name.len().min(236);
    while !display_name.is_char_boundary(cut) {
        cut -= 1;
    }
    format!("{}-{suffix}", &display_name[..cut])
}

/// SNI of a destination port: `sni.<short>.<mesh>[.<zone>[.<ns>]].<name>.<section>`.
pub fn sni(kind: Kind, mesh: &str, name: &str, labels: &Labels, section: &str) -> String {
    let mut s = format!("sni.{}.{mesh}", kind.descriptor().short);
    if let Some(zone) = labels.get(labels::ZONE).filter(|z| !z.is_empty()) {
        s.push('.');
        s.push_str(zone);
        if let Some(ns) = labels.get(labels::NAMESPACE).filter(|n| !n.is_empty()) {
            s.push('.');
            s.push_str(ns);
        }
    }
    format!("{s}.{name}.{section}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn synced_names_of_the_reference() {
        assert_eq!(
            synced_name("default", "redis-zone-1", Some("zone-1"), None),
            "redis-zone-1-2v6wfvvcvbc9f55d"
        );
        assert_eq!(
            synced_name("default", "redis-zone-2", Some("zone-2"), None),
            "redis-zone-2-ff29vc4685c6f594"
        );
    }

    #[test]
    fn kri_round_trip() {
        let s = "kri_dp_default_default__dp-1_";
        assert_eq!(s.parse::<Kri>().unwrap().to_string(), s);
        assert_eq!(
            "x".parse::<Kri>().unwrap_err().to_string(),
            "invalid identifier string: \"x\""
        );
        assert_eq!(
            "a_b_c_d_e_f_g".parse::<Kri>().unwrap_err().to_string(),
            "identifier must start with 'kri': \"a_b_c_d_e_f_g\""
        );
        assert_eq!(
            "kri___default_default__mtp-3_"
                .parse::<Kri>()
                .unwrap_err()
                .to_string(),
            "unknown short name of resource type: \"\""
        );
        assert_eq!(
            "kri_b_c_d_e_f_g".parse::<Kri>().unwrap_err().to_string(),
            "unknown short name of resource type: \"b\""
        );
    }

    #[test]
    fn underscores_in_mesh_and_zone_are_resolved_by_what_exists() {
        let plain: Kri = "kri_mhttpr_default_east__orders_".parse().unwrap();
        for (mesh, zone) in [
            ("default", "east"),
            ("default", "on_prem"),
            ("old_mesh", "a_b_c"),
            ("old_mesh", ""),
        ] {
            let route = Kri {
                mesh: mesh.to_owned(),
                zone: zone.to_owned(),
                ..plain.clone()
            };
            let found = Kri::parse_existing(&format!("{route}rule_0"), |kri| {
                kri.without_section() == route
            })
            .unwrap();
            assert_eq!(found.without_section(), route);
        }
        assert_eq!(
            Kri::parse_existing(&plain.to_string(), |_| false),
            Ok(plain)
        );
    }
}
