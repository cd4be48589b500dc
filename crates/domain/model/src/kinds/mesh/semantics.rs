//! The label by which a Mesh asks for the meanings of Kuma 3.0.
//!
//! It is not a field, because kumactl and Kuma's global drop the fields that they do not know. A
//! mesh that lost this setting would lose its identities, and answer plain text.

use crate::{
    Kind, Labels,
    labels::{DISPLAY_NAME, SEMANTICS},
};
use serde_json::{Value, json};

/// The default value of the label `ikada.io/semantics`.
pub const V2: &str = "v2";
/// The value of that label for the meanings of Kuma 3.0.
pub const V3: &str = "v3";
/// How a message names the setting.
pub const V3_SETTING: &str = "the label ikada.io/semantics: v3";

/// The kinds that references select by labels. A v3 mesh gives each a display name.
pub const SELECTED_BY_LABELS: [Kind; 6] = [
    Kind::Dataplane,
    Kind::MeshService,
    Kind::MeshExternalService,
    Kind::MeshMultiZoneService,
    Kind::MeshHTTPRoute,
    Kind::MeshOpenTelemetryBackend,
];

/// Whether these labels of a Mesh ask for the meanings of Kuma 3.0.
pub fn asks_for_v3(labels: &Labels) -> bool {
    labels.get(SEMANTICS).is_some_and(|value| value == V3)
}

/// Writes the mode of a v3 mesh into its spec, for the readers that do not know the label.
pub fn make_exclusive(spec: &mut Value) {
    if let Some(fields) = spec.as_object_mut() {
        fields.insert("meshServices".to_owned(), json!({"mode": "Exclusive"}));
    }
}

/// Whether a v3 mesh would add a display name to these labels. An empty one counts as none, so that
/// it hides no resource from a policy.
pub fn lacks_display_name(kind: Kind, labels: &Labels) -> bool {
    SELECTED_BY_LABELS.contains(&kind) && labels.get(DISPLAY_NAME).is_none_or(String::is_empty)
}
