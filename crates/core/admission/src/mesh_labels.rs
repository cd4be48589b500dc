//! The labels of a Mesh that are settings. Without them, a mesh behaves as in Kuma.

use crate::pipeline::Draft;
use ikada_model::{
    Kind, Labels, Violations,
    labels::{
        DEFAULTS, ENABLED, FORBIDDEN, HTTP10, INITIAL_POLICIES, INITIAL_PRECEDENCE, LOWEST,
        PLAIN_TEXT, STREAMING,
    },
    mesh::{DEFAULTS_RELEASE, MeshBehaviour, has_older_defaults, is_release},
};

/// Each label, with the value that turns it on and the one that is the default.
const SETTINGS: [[&str; 3]; 4] = [
    [HTTP10, ENABLED, "disabled"],
    [INITIAL_POLICIES, STREAMING, "kuma"],
    [INITIAL_PRECEDENCE, LOWEST, "normal"],
    [PLAIN_TEXT, FORBIDDEN, "allowed"],
];

/// Rejects a misspelled release, because the mesh would silently have the oldest defaults.
pub(crate) fn check_defaults(draft: &Draft<'_>, out: &mut Violations) {
    if draft.key.kind == Kind::Mesh
        && let Some(value) = draft.labels.get(DEFAULTS)
        && !is_release(value)
    {
        out.add(
            format!("labels[{DEFAULTS:?}]"),
            format!("must be a release, such as {DEFAULTS_RELEASE}"),
        );
    }
}

fn change_of_defaults(labels: &Labels, stored: &Labels) -> Option<String> {
    let release = DEFAULTS_RELEASE;
    let had_them = !has_older_defaults(stored);
    let has_them = !has_older_defaults(labels);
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

/// `stored` has the labels of the mesh before the write, if it exists.
pub(crate) fn warnings(labels: &Labels, stored: Option<&Labels>) -> Vec<String> {
    let mut warnings = Vec::new();
    for [label, on, off] in SETTINGS {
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
    let before = MeshBehaviour::of(stored);
    let after = MeshBehaviour::of(labels);
    if after.starts_without_request_timeouts && !before.starts_without_request_timeouts {
        warnings.push(format!(
            "labels[{INITIAL_POLICIES:?}]: has no effect on an existing mesh; set requestTimeout \
             in its MeshTimeout and perTryTimeout in its MeshRetry to 0s"
        ));
    }
    if before.accepts_http10 && !labels.contains_key(HTTP10) {
        warnings.push(format!(
            "labels[{HTTP10:?}]: this write removes the label, so sidecars reject HTTP/1.0"
        ));
    }
    if before.forbids_plain_text && !labels.contains_key(PLAIN_TEXT) {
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
    use ikada_model::{Json, Key, mesh::installed};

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

    #[tokio::test]
    async fn a_mesh_gets_the_labels_of_the_setting_unless_it_sets_them_or_is_a_copy() {
        let settings = crate::Settings {
            mesh_labels: installed::production_labels(),
            ..Default::default()
        };
        let cx = Context {
            settings: &settings,
            ..Context::offline()
        };
        let key = Key::new(Kind::Mesh, "", "m");
        let spec = Json::from(serde_json::json!({}));
        let own = Labels::from([(HTTP10.to_owned(), "disabled".to_owned())]);

        let written = admit(cx, WriteRequest::new(Origin::Rest, &key, &own, &spec));
        let written = written.await.unwrap();
        let copied = admit(cx, WriteRequest::new(Origin::Sync, &key, &own, &spec));
        let copied = copied.await.unwrap();

        let behaviour = MeshBehaviour::of(&written.put.labels);
        assert!(behaviour.retries_only_undelivered_posts);
        assert!(!behaviour.accepts_http10);
        assert!(has_older_defaults(&copied.put.labels));
        let is_lowest = |op: &&ikada_world::Op| {
            let ikada_world::Op::Put(put) = op else {
                return false;
            };
            put.labels.contains_key(ikada_model::labels::PRECEDENCE)
        };
        assert_eq!(written.companions.iter().filter(is_lowest).count(), 4);
    }

    #[test]
    fn only_a_streaming_mesh_has_no_limit_on_requests_or_attempts() {
        for (labels, has_limits) in [(Labels::new(), true), (installed::labels(), false)] {
            let policies = format!("{:?}", default_policies("m", &labels, false));
            assert_eq!(policies.contains("15s"), has_limits);
            assert_eq!(policies.contains("16s"), has_limits);
        }
    }

    #[test]
    fn only_a_mesh_with_the_new_defaults_lets_a_gateways_request_be_idle_for_minutes() {
        let mut installed_by_0_4 = installed::labels();
        installed_by_0_4.remove(DEFAULTS);

        for (labels, expected) in [
            (Labels::new(), "5s"),
            (installed_by_0_4, "5s"),
            (installed::labels(), "5m0s"),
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
        let installed = installed::labels();
        let none = Labels::new();
        let http10 = |value: &str| Labels::from([(HTTP10.to_owned(), value.to_owned())]);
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
