//! Gives a new Mesh its mode, and makes a stored one keep its mode and its choices.

use crate::{AdmissionError, Settings, pipeline::Draft};
use ikada_model::{
    Kind, Labels, Violations,
    labels::{ALLOWED, DEFAULTS, DISABLED, ENABLED, FORBIDDEN, HTTP10, PLAIN_TEXT},
    mesh::{BEHAVIOUR_LABELS, MeshBehaviour, MeshMode, labels_of_new_mesh},
};

/// The label of each choice, with its two values.
const CHOICES: [[&str; 3]; 2] = [
    [HTTP10, ENABLED, DISABLED],
    [PLAIN_TEXT, FORBIDDEN, ALLOWED],
];

impl Settings {
    /// Adds the labels that a Mesh gets unless it sets them. `stored` is `None` for a new Mesh.
    pub fn complete_mesh_labels(&self, labels: &mut Labels, stored: Option<&Labels>) {
        let is_of_behaviour = |name: &str| BEHAVIOUR_LABELS.contains(&name);
        let behaviour = stored.map_or_else(|| self.labels_of_creation(labels), Labels::clone);

        let kept = behaviour.iter().filter(|(name, _)| is_of_behaviour(name));
        let configured = self.mesh_labels.iter();
        for (name, value) in kept.chain(configured.filter(|(name, _)| !is_of_behaviour(name))) {
            labels.entry(name.clone()).or_insert_with(|| value.clone());
        }
    }

    fn labels_of_creation(&self, given: &Labels) -> Labels {
        let mut labels = self.mesh_labels.clone();
        let mode = MeshMode::named_by(given).or(MeshMode::named_by(&labels));

        if mode == Some(MeshMode::Kuma) {
            // It needs no label, and the Mesh then reads exactly as in Kuma.
            labels.remove(DEFAULTS);
            return labels;
        }
        labels_of_new_mesh().into_iter().chain(labels).collect()
    }
}

pub(crate) fn complete(draft: &mut Draft<'_>) -> Result<(), AdmissionError> {
    if draft.key.kind == Kind::Mesh {
        let settings = draft.cx.settings;
        let former = draft.request.former_labels(draft.cx.world);
        settings.complete_mesh_labels(draft.labels.to_mut(), former);
    }
    Ok(())
}

pub(crate) fn store_mode(draft: &mut Draft<'_>) -> Result<(), AdmissionError> {
    if draft.key.kind == Kind::Mesh {
        let stored = draft.current.map(|mesh| &*mesh.labels);
        set_stored_mode(draft.labels.to_mut(), stored);
    }
    Ok(())
}

/// Gives the label of the mode the value that the store has for it. Another spelling of the stored
/// mode is no change.
pub(crate) fn set_stored_mode(labels: &mut Labels, stored: Option<&Labels>) {
    let Some(mode) = MeshMode::named_by(labels) else {
        return;
    };

    let value = match stored {
        Some(stored) if MeshMode::named_by(stored) == Some(mode) => &stored[DEFAULTS],
        _ => mode.stored_value(),
    };
    labels.insert(DEFAULTS.to_owned(), value.to_owned());
}

/// Rejects a misspelled mode, because the mesh would silently have Kuma's.
pub(crate) fn check_mode(draft: &Draft<'_>, out: &mut Violations) {
    if draft.key.kind == Kind::Mesh
        && let Some(value) = draft.request.labels.get(DEFAULTS)
        && MeshMode::parse(value).is_none()
    {
        out.add(
            format!("labels[{DEFAULTS:?}]"),
            r#"must be "ikada" or "kuma""#,
        );
    }
}

fn change_of_mode(labels: &Labels, stored: &Labels) -> Option<String> {
    let mode = MeshBehaviour::of(labels).mode;
    if mode == MeshBehaviour::of(stored).mode {
        return None;
    }

    let effect = match mode {
        MeshMode::Ikada => {
            "the mesh gets Ikada's mode. A POST or gRPC call that may have been delivered is no \
             longer retried, multi-zone services inherit the policies of their members, and \
             Envoy's limits rise. Its initial policies stay as they are"
        }
        MeshMode::Kuma => "the mesh gets Kuma's mode, so retries can repeat a POST",
    };
    Some(format!("labels[{DEFAULTS:?}]: {effect}"))
}

/// `stored` has the labels of the mesh before the write, if it exists.
pub(crate) fn warnings(labels: &Labels, stored: Option<&Labels>) -> Vec<String> {
    let mut warnings = Vec::new();
    for [label, on, off] in CHOICES {
        if labels
            .get(label)
            .is_some_and(|value| value != on && value != off)
        {
            warnings.push(format!(
                "labels[{label:?}]: the value has no effect; use {on:?} or {off:?}"
            ));
        }
    }

    warnings.extend(stored.and_then(|stored| change_of_mode(labels, stored)));
    warnings
}

#[cfg(test)]
mod tests;
