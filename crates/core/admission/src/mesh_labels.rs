//! The labels of a Mesh that are settings. Without them, a mesh behaves as in Kuma.

use crate::pipeline::Draft;
use ikada_envoy::{HTTP10_ENABLED, HTTP10_LABEL};
use ikada_model::{
    Kind, Labels, Violations,
    labels::{DEFAULTS, FORBIDDEN, PLAIN_TEXT},
    mesh::MeshDefaults,
};

/// This label chooses the default policies, so it counts only when the mesh is created.
const INITIAL_POLICIES: &str = "ikada.io/initial-policies";
const STREAMING: &str = "streaming";

/// Each label, with the value that turns it on and the one that is the default.
const SETTINGS: [[&str; 3]; 2] = [
    [HTTP10_LABEL, HTTP10_ENABLED, "disabled"],
    [INITIAL_POLICIES, STREAMING, "kuma"],
];

/// The labels of the mesh that `ikada-cp init` or an installation on Kubernetes creates.
pub fn installed_mesh_labels() -> Labels {
    let mut labels = Labels::from(SETTINGS.map(|[label, on, _]| (label.to_owned(), on.to_owned())));
    labels.insert(DEFAULTS.to_owned(), MeshDefaults::LATEST.to_string());
    labels
}

/// Rejects a misspelled release, because the mesh would silently have the oldest defaults.
pub(crate) fn check_defaults(draft: &Draft<'_>, out: &mut Violations) {
    if draft.key.kind == Kind::Mesh
        && let Some(value) = draft.labels.get(DEFAULTS)
        && MeshDefaults::parse(value).is_none()
    {
        out.add(
            format!("labels[{DEFAULTS:?}]"),
            format!("must be a release, such as {}", MeshDefaults::LATEST),
        );
    }
}

fn change_of_defaults(labels: &Labels, stored: &Labels) -> Option<String> {
    let release = MeshDefaults::V0_5;
    let had_them = MeshDefaults::of(stored) >= release;
    let has_them = MeshDefaults::of(labels) >= release;
    let effect = match (had_them, has_them) {
        (false, true) => format!(
            "the mesh adopts the defaults of {release}. A POST or PATCH that may have been \
             delivered is no longer retried, multi-zone services inherit the policies of their \
             members, and Envoy's limits rise"
        ),
        (true, false) => format!(
            "the mesh loses the defaults of {release}, so retries can repeat a POST. To keep them, \
             set the label to {release}"
        ),
        _ => return None,
    };
    Some(format!("labels[{DEFAULTS:?}]: {effect}"))
}

/// Whether the default policies let a request last for any time.
pub(crate) fn is_streaming(labels: &Labels) -> bool {
    labels
        .get(INITIAL_POLICIES)
        .is_some_and(|value| value == STREAMING)
}

/// `stored` has the labels of the mesh before the write, if it exists.
pub(crate) fn warnings(labels: &Labels, stored: Option<&Labels>) -> Vec<String> {
    let mut warnings = Vec::new();
    for [label, on, off] in SETTINGS
        .into_iter()
        .chain([[PLAIN_TEXT, FORBIDDEN, "allowed"]])
    {
        if labels
            .get(label)
            .is_some_and(|value| value != on && value != off)
        {
            warnings.push(format!(
                "labels[{label:?}]: the value has no effect; use {on:?} or {off:?}"
            ));
        }
    }
    let Some(stored) = stored else {
        return warnings;
    };
    if is_streaming(labels) && !is_streaming(stored) {
        warnings.push(format!(
            "labels[{INITIAL_POLICIES:?}]: has no effect on an existing mesh; set requestTimeout \
             in its MeshTimeout and perTryTimeout in its MeshRetry to 0s"
        ));
    }
    let was_enabled = stored
        .get(HTTP10_LABEL)
        .is_some_and(|value| value == HTTP10_ENABLED);
    if was_enabled && !labels.contains_key(HTTP10_LABEL) {
        warnings.push(format!(
            "labels[{HTTP10_LABEL:?}]: this write removes the label, so sidecars reject HTTP/1.0"
        ));
    }
    if stored.get(PLAIN_TEXT).is_some_and(|it| it == FORBIDDEN) && !labels.contains_key(PLAIN_TEXT)
    {
        warnings.push(format!(
            "labels[{PLAIN_TEXT:?}]: this write removes the label, so Pods without a sidecar are \
             called in plain text"
        ));
    }
    warnings.extend(change_of_defaults(labels, stored));
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Context, Origin, WriteRequest, admit, default_policies};
    use ikada_model::{Json, Key};

    #[tokio::test]
    async fn a_malformed_release_is_rejected_and_a_later_one_is_accepted() {
        let key = Key::new(Kind::Mesh, "", "m");
        let spec = Json::from(serde_json::json!({}));
        for (value, is_valid) in [("0.5", false), ("latest", false), ("7.0.1", true)] {
            let labels = Labels::from([(DEFAULTS.to_owned(), value.to_owned())]);
            let request = WriteRequest::new(Origin::Rest, &key, &labels, &spec);

            let result = admit(Context::offline(), request).await;

            assert_eq!(result.is_ok(), is_valid, "{value}");
        }
    }

    #[test]
    fn only_a_streaming_mesh_has_no_limit_on_requests_or_attempts() {
        for (labels, has_limits) in [(Labels::new(), true), (installed_mesh_labels(), false)] {
            let policies = format!("{:?}", default_policies("m", &labels, false));
            assert_eq!(policies.contains("15s"), has_limits);
            assert_eq!(policies.contains("16s"), has_limits);
        }
    }

    #[test]
    fn only_a_mesh_with_the_new_defaults_lets_a_gateways_request_be_idle_for_minutes() {
        let mut installed_by_0_4 = installed_mesh_labels();
        installed_by_0_4.remove(DEFAULTS);

        for (labels, expected) in [
            (Labels::new(), "5s"),
            (installed_by_0_4, "5s"),
            (installed_mesh_labels(), "5m0s"),
        ] {
            let (_, _, spec) = default_policies("m", &labels, false)
                .into_iter()
                .find(|(_, name, _)| name == "mesh-gateways-timeout-all-m")
                .unwrap();
            let routes = &spec["to"][0]["default"]["http"];
            let listener = &spec["from"][0]["default"]["http"];

            assert_eq!(routes["streamIdleTimeout"], expected);
            assert_eq!(listener["streamIdleTimeout"], "5s");
        }
    }

    #[test]
    fn a_label_that_is_wrong_late_or_lost_gets_a_warning() {
        let installed = installed_mesh_labels();
        let none = Labels::new();
        let http10 = |value: &str| Labels::from([(HTTP10_LABEL.to_owned(), value.to_owned())]);
        assert!(warnings(&installed, None).is_empty());
        assert!(warnings(&installed, Some(&installed)).is_empty());
        assert!(warnings(&http10("disabled"), Some(&http10("enabled"))).is_empty());
        assert!(warnings(&http10("true"), None)[0].contains("use \"enabled\""));
        assert!(warnings(&installed, Some(&none))[0].contains("an existing mesh"));
        assert!(warnings(&none, Some(&installed))[0].contains("reject HTTP/1.0"));
        assert!(warnings(&installed, Some(&none))[1].contains("adopts the defaults"));
        assert!(warnings(&none, Some(&installed))[1].contains("loses the defaults"));
    }
}
