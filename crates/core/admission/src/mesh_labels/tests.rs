use super::*;
use crate::{Admitted, Context, Origin, WriteRequest, admit, default_policies};
use ikada_model::{
    Json, Key, Timestamp,
    labels::{LOWEST, PRECEDENCE},
};
use ikada_world::{Command, EntryMeta, Op, Put, World};
use serde_json::json;

type Pairs<'a> = &'a [(&'a str, &'a str)];

const NEW_MESH: Pairs<'static> = &[(DEFAULTS, "0.5.0"), (PLAIN_TEXT, FORBIDDEN)];

fn labels(pairs: Pairs<'_>) -> Labels {
    let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
    pairs.iter().map(owned).collect()
}

/// A write of the Mesh `m`.
#[derive(Default)]
struct MeshWrite<'a> {
    given: Pairs<'a>,
    stored: Option<Pairs<'a>>,
    setting: Pairs<'a>,
    origin: Option<Origin>,
    was_stored: bool,
}

impl MeshWrite<'_> {
    async fn admit(&self) -> Result<Admitted, AdmissionError> {
        let key = Key::new(Kind::Mesh, "", "m");
        let spec = Json::from(json!({}));
        let put = |stored| Op::Put(Put::new(key.clone(), labels(stored), spec.clone()));
        let command = Command {
            id: [1; 16],
            ops: Vec::from_iter(self.stored.map(put)),
        };
        let entry = EntryMeta {
            index: 1,
            time: Timestamp::ZERO,
        };
        let (world, ..) = World::empty().apply(entry, &command);

        let settings = Settings {
            mesh_labels: labels(self.setting),
            ..Default::default()
        };
        let cx = Context {
            settings: &settings,
            world: &world,
            ..Context::offline()
        };
        let given = labels(self.given);
        let request = WriteRequest::new(self.origin.unwrap_or(Origin::Rest), &key, &given, &spec);
        admit(cx, request.stored_before(self.was_stored)).await
    }

    /// The labels that it stores, without Kuma's.
    async fn labels(&self) -> Labels {
        let mut all = self.admit().await.unwrap().put.labels;
        all.retain(|name, _| !name.starts_with("kuma.io/"));
        all
    }
}

#[tokio::test]
async fn a_new_mesh_gets_ikadas_mode_and_initial_policies_that_lose() {
    let write = MeshWrite::default();

    let companions = write.admit().await.unwrap().companions;

    assert_eq!(write.labels().await, labels(NEW_MESH));
    let is_lowest = |op: &&Op| {
        let Op::Put(put) = op else {
            return false;
        };
        put.labels.get(PRECEDENCE).is_some_and(|it| it == LOWEST)
    };
    assert_eq!(companions.iter().filter(is_lowest).count(), 4);
}

#[tokio::test]
async fn a_new_mesh_has_what_it_or_the_setting_chooses() {
    let kuma: Pairs<'_> = &[(DEFAULTS, "kuma")];
    let allowed: Pairs<'_> = &[(DEFAULTS, "0.5.0"), (PLAIN_TEXT, ALLOWED)];

    for (given, setting, expected) in [
        (kuma, &[][..], kuma),
        (&[(DEFAULTS, "0.4.0")], NEW_MESH, &[kuma[0], NEW_MESH[1]]),
        (&[], kuma, &[]),
        (&[(DEFAULTS, "ikada")], kuma, NEW_MESH),
        (&[(PLAIN_TEXT, ALLOWED)], &[], allowed),
        (&[], &[(PLAIN_TEXT, ALLOWED)], allowed),
    ] {
        let write = MeshWrite {
            given,
            setting,
            ..Default::default()
        };

        assert_eq!(write.labels().await, labels(expected), "{given:?}");
    }
}

#[tokio::test]
async fn a_mesh_that_is_applied_again_keeps_its_mode_and_its_choices() {
    for stored in [
        &[][..],
        NEW_MESH,
        &[(DEFAULTS, "0.4.0"), (HTTP10, ENABLED)],
        &[(DEFAULTS, "0.6.0"), (HTTP10, DISABLED)],
    ] {
        let write = MeshWrite {
            stored: Some(stored),
            setting: NEW_MESH,
            ..Default::default()
        };

        assert_eq!(write.labels().await, labels(stored));
        assert_eq!(write.admit().await.unwrap().warnings, []);
    }
}

#[tokio::test]
async fn other_labels_are_not_kept_but_come_from_the_setting() {
    let write = MeshWrite {
        stored: Some(&[("team", "a")]),
        setting: &[("site", "b")],
        ..Default::default()
    };

    assert_eq!(write.labels().await, labels(&[("site", "b")]));
}

#[tokio::test]
async fn only_a_change_of_the_mode_is_written_and_gets_a_warning() {
    for (stored, given, expected, warning) in [
        ("0.6.0", "ikada", "0.6.0", None),
        ("0.4.0", "kuma", "0.4.0", None),
        ("0.5.0", "kuma", "kuma", Some("gets Kuma's mode")),
        ("kuma", "ikada", "0.5.0", Some("gets Ikada's mode")),
    ] {
        let write = MeshWrite {
            given: &[(DEFAULTS, given)],
            stored: Some(&[(DEFAULTS, stored)]),
            ..Default::default()
        };

        let warnings = write.admit().await.unwrap().warnings;

        assert_eq!(write.labels().await, labels(&[(DEFAULTS, expected)]));
        assert_eq!(warnings.len(), usize::from(warning.is_some()));
        assert!(warning.is_none_or(|text| warnings[0].message.contains(text)));
    }
}

#[tokio::test]
async fn a_copy_or_an_earlier_version_without_a_label_has_kumas_mode() {
    for (origin, was_stored) in [
        (Origin::Sync, false),
        (Origin::Import, false),
        (Origin::Restore, false),
        (Origin::Batch, true),
    ] {
        for stored in [None, Some(NEW_MESH)] {
            let write = MeshWrite {
                stored,
                origin: Some(origin),
                was_stored,
                ..Default::default()
            };

            assert_eq!(write.labels().await, Labels::new(), "{origin:?}");
        }
    }
}

#[tokio::test]
async fn a_mesh_that_was_read_through_the_api_is_stored_as_the_last_release_reads_it() {
    for origin in [Origin::Import, Origin::Restore] {
        let write = MeshWrite {
            given: &[(DEFAULTS, "ikada")],
            origin: Some(origin),
            ..Default::default()
        };

        assert_eq!(write.labels().await, labels(&[(DEFAULTS, "0.5.0")]));
    }
}

#[tokio::test]
async fn a_misspelled_mode_is_rejected() {
    for value in ["0.5", "latest", "Kuma"] {
        let write = MeshWrite {
            given: &[(DEFAULTS, value)],
            ..Default::default()
        };

        let error = write.admit().await.err().unwrap().to_string();

        assert!(error.contains(r#"must be "ikada" or "kuma""#), "{error}");
    }
}

#[test]
fn a_misspelled_choice_gets_a_warning() {
    let found = warnings(&labels(&[(HTTP10, "true")]), None);

    assert!(found[0].contains("use \"enabled\""), "{found:?}");
}

#[test]
fn only_kumas_initial_policies_cut_long_requests_and_slow_clients() {
    for (given, has_limits) in [(Labels::new(), true), (labels(NEW_MESH), false)] {
        let policies = default_policies("m", &given, false);
        let (.., gateways) = &policies[1];
        let routes = &gateways["to"][0]["default"]["http"];

        for limit in ["15s", "16s", "500ms"] {
            assert_eq!(format!("{policies:?}").contains(limit), has_limits);
        }
        assert_eq!(routes["streamIdleTimeout"] == "5s", has_limits);
        assert_eq!(routes["requestTimeout"] != "0s", has_limits);
    }
}
