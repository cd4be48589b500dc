//! Decides what a mesh does differently from Kuma, from the labels of its Mesh.
//!
//! A mesh has one of two modes, and two further choices. They are labels because, unlike a field, a
//! label survives `kumactl`, a global that runs Kuma, and a return to an older release.
//!
//! Admission gives every new Mesh a mode. So a stored one without the label is from Kuma or from an
//! older release, and has Kuma's mode.

use crate::{
    Labels,
    labels::{ALLOWED, DEFAULTS, DISABLED, ENABLED, FORBIDDEN, HTTP10, PLAIN_TEXT},
};
use serde::{Deserialize, Serialize};

/// The labels that [`MeshBehaviour`] is read from.
pub const BEHAVIOUR_LABELS: [&str; 3] = [DEFAULTS, HTTP10, PLAIN_TEXT];

/// Ikada's mode in the store and between nodes, zones and sidecars. Stored data has this value, and
/// 0.6.0 takes any word for Kuma's mode. Users see [`MeshMode::name`] instead.
const STORED_IKADA: &str = "0.5.0";

/// The value of the label [`DEFAULTS`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MeshMode {
    /// Proxies get Kuma's configuration, and the mesh starts with Kuma's policies.
    #[default]
    Kuma,
    /// What works without a mesh works in it, and no request is delivered twice unless that is
    /// safe. docs/mesh/defaults.md lists the differences.
    Ikada,
}

impl MeshMode {
    /// Reads the name of a mode, or a release as stored data and users' files have it.
    pub fn parse(value: &str) -> Option<MeshMode> {
        match value {
            "kuma" => Some(MeshMode::Kuma),
            "ikada" => Some(MeshMode::Ikada),
            _ if Some(parse_release(value)?) < parse_release(STORED_IKADA) => Some(MeshMode::Kuma),
            _ => Some(MeshMode::Ikada),
        }
    }

    /// The mode that these labels of a Mesh name, if they name one.
    pub fn named_by(labels: &Labels) -> Option<MeshMode> {
        MeshMode::parse(labels.get(DEFAULTS)?)
    }

    /// The value that users write and read.
    pub fn name(self) -> &'static str {
        match self {
            MeshMode::Kuma => "kuma",
            MeshMode::Ikada => "ikada",
        }
    }

    /// The value that the store has.
    pub fn stored_value(self) -> &'static str {
        match self {
            MeshMode::Kuma => self.name(),
            MeshMode::Ikada => STORED_IKADA,
        }
    }
}

/// The behaviour of one mesh. The default value is that of Kuma.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MeshBehaviour {
    /// Its mode.
    pub mode: MeshMode,
    /// Sidecars accept HTTP/1.0.
    pub accepts_http10: bool,
    /// Calls fail if they would reach a Service's Pods without a sidecar in plain text.
    pub forbids_plain_text: bool,
}

impl MeshBehaviour {
    /// Reads the labels of a stored Mesh. A malformed value counts as none.
    pub fn of(labels: &Labels) -> MeshBehaviour {
        let mode = MeshMode::named_by(labels).unwrap_or_default();
        let accepts_http10 = match labels.get(HTTP10).map(String::as_str) {
            Some(ENABLED) => true,
            Some(DISABLED) => false,
            _ => mode == MeshMode::Ikada,
        };

        MeshBehaviour {
            mode,
            accepts_http10,
            forbids_plain_text: labels.get(PLAIN_TEXT).is_some_and(|it| it == FORBIDDEN),
        }
    }

    /// Whether the mesh has [`MeshMode::Ikada`].
    pub fn is_ikada(self) -> bool {
        self.mode == MeshMode::Ikada
    }
}

/// The labels that a new Mesh without any gets, as users see them.
pub fn labels_of_new_mesh() -> Labels {
    Labels::from([
        (DEFAULTS.to_owned(), MeshMode::Ikada.name().to_owned()),
        (PLAIN_TEXT.to_owned(), FORBIDDEN.to_owned()),
    ])
}

/// Adds the labels with which a stored Mesh behaves the same when it is written somewhere else.
pub fn make_behaviour_explicit(labels: &mut Labels) {
    for (name, absent) in [(DEFAULTS, MeshMode::Kuma.name()), (PLAIN_TEXT, ALLOWED)] {
        labels
            .entry(name.to_owned())
            .or_insert_with(|| absent.to_owned());
    }
}

/// The labels of a stored Mesh as users see them.
pub fn shown_labels(stored: &Labels) -> Labels {
    let mut labels = stored.clone();
    if let Some(mode) = MeshMode::named_by(stored) {
        labels.insert(DEFAULTS.to_owned(), mode.name().to_owned());
    }
    labels
}

/// The labels of a Mesh that a sidecar needs to generate its own outbounds. Other releases read
/// this as JSON, so a field is never renamed.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OutboundLabels {
    accepts_http10: bool,
    defaults: String,
}

impl OutboundLabels {
    /// Selects them from the labels of a Mesh.
    pub fn of(labels: &Labels) -> OutboundLabels {
        let behaviour = MeshBehaviour::of(labels);
        OutboundLabels {
            accepts_http10: behaviour.accepts_http10,
            defaults: behaviour.mode.stored_value().to_owned(),
        }
    }

    /// The labels of a Mesh whose outbounds have the same [`MeshBehaviour`].
    pub fn to_labels(&self) -> Labels {
        let http10 = if self.accepts_http10 {
            ENABLED
        } else {
            DISABLED
        };
        Labels::from([
            (DEFAULTS.to_owned(), self.defaults.clone()),
            (HTTP10.to_owned(), http10.to_owned()),
        ])
    }
}

/// Accepts only three numbers in their shortest form, such as `0.5.0`.
fn parse_release(value: &str) -> Option<[u16; 3]> {
    let mut numbers = value.split('.').map(|number| {
        let is_shortest = number == "0" || !number.starts_with(['0', '+']);
        number.parse().ok().filter(|_| is_shortest)
    });
    let release = [numbers.next()??, numbers.next()??, numbers.next()??];
    numbers.next().is_none().then_some(release)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        pairs.iter().map(owned).collect()
    }

    #[test]
    fn a_stored_mesh_without_labels_behaves_as_in_kuma() {
        assert_eq!(MeshBehaviour::of(&Labels::new()), MeshBehaviour::default());
    }

    #[test]
    fn a_release_stands_for_a_mode_and_is_shown_by_its_name() {
        for (value, name) in [
            ("0.4.0", "kuma"),
            ("0.4.9", "kuma"),
            ("kuma", "kuma"),
            ("0.5.0", "ikada"),
            ("0.10.0", "ikada"),
            ("ikada", "ikada"),
        ] {
            let shown = shown_labels(&labels(&[(DEFAULTS, value)]));

            assert_eq!(shown[DEFAULTS], name, "{value}");
        }
    }

    #[test]
    fn explicit_labels_override_those_of_a_new_mesh() {
        for stored in [Labels::new(), labels(&[(DEFAULTS, "ikada")])] {
            let mut explicit = stored.clone();
            make_behaviour_explicit(&mut explicit);
            let written: Labels = labels_of_new_mesh().into_iter().chain(explicit).collect();

            assert_eq!(MeshBehaviour::of(&written), MeshBehaviour::of(&stored));
        }
    }

    #[test]
    fn a_malformed_value_names_no_mode() {
        for value in [
            "",
            "Ikada",
            "0.5",
            "v0.5.0",
            "0.5.0.1",
            "0.5.0.",
            "0.05.0",
            "0.+5.0",
            "0.99999.0",
        ] {
            assert_eq!(MeshMode::parse(value), None, "{value}");
        }
    }

    #[test]
    fn the_mode_decides_on_http10_unless_a_label_does_and_sidecars_agree() {
        for (given, is_accepted) in [
            (&[][..], false),
            (&[(HTTP10, ENABLED)], true),
            (&[(DEFAULTS, "ikada")], true),
            (&[(DEFAULTS, "ikada"), (HTTP10, DISABLED)], false),
        ] {
            let given = labels(given);
            let sent = serde_json::to_string(&OutboundLabels::of(&given)).unwrap();
            let received: OutboundLabels = serde_json::from_str(&sent).unwrap();

            let behaviour = MeshBehaviour::of(&given);
            assert_eq!(behaviour.accepts_http10, is_accepted, "{given:?}");
            assert_eq!(MeshBehaviour::of(&received.to_labels()), behaviour);
        }
    }

    #[test]
    fn a_sidecar_gets_the_json_that_the_last_release_reads() {
        let sent = serde_json::to_string(&OutboundLabels::of(&labels_of_new_mesh())).unwrap();

        assert_eq!(sent, r#"{"accepts_http10":true,"defaults":"0.5.0"}"#);
    }
}
