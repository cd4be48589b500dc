use super::*;
use crate::{Config, Flags};
use proptest::prelude::*;
use serde_json::json;

/// Loads `cp.yaml` with these files in `cp.d`.
fn load(main: &str, added: &[(&str, &str)]) -> Result<(Config, Vec<String>)> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("cp.yaml");
    std::fs::write(&file, main)?;
    std::fs::create_dir(directory_of(&file))?;
    for (name, text) in added {
        std::fs::write(directory_of(&file).join(name), text)?;
    }
    Config::load(Some(&file), [], &Flags::default())
}

fn error(main: &str, added: &[(&str, &str)]) -> String {
    format!("{:#}", load(main, added).unwrap_err())
}

#[test]
fn added_files_merge_in_the_order_of_their_names() {
    let added = [
        (
            "20-b.yml",
            "backup: {keep: 3}\ndefaults: {meshLabels: {b: z}}",
        ),
        ("10-a.yaml", "backup: {keep: 2, interval: 1h}"),
        ("30-c.yaml", "# nothing yet"),
    ];
    let main = "backup: {directory: /b, keep: 1}\ndefaults: {meshLabels: {a: x, b: x}}";

    let (config, warnings) = load(main, &added).unwrap();

    let backup = config.backup.unwrap();
    assert_eq!(backup.directory, Path::new("/b"));
    assert_eq!(backup.interval.as_secs(), 3600);
    assert_eq!(backup.keep, 3);
    assert_eq!(json!(config.mesh_labels), json!({"a": "x", "b": "z"}));
    assert_eq!(warnings, [""; 0]);
}

#[test]
fn an_empty_value_in_a_later_file_turns_backups_off_but_lifts_no_restriction() {
    let without = load(
        "backup: {directory: /b}",
        &[("a.yaml", "backup: {directory: }")],
    );
    let opened = error(
        "access: {rbac: {restrictReads: true}}",
        &[("a.yaml", "access: {rbac: {restrictReads: }}")],
    );

    assert_eq!(without.unwrap().0.backup, None);
    assert!(opened.contains("a.yaml, line 1) is empty"), "{opened}");
}

#[test]
fn a_file_that_is_not_read_gets_a_warning_unless_it_is_hidden() {
    let added = [("roles.conf", "access: {type: static}"), (".a.yaml", "{")];

    let (config, warnings) = load("mode: zone", &added).unwrap();

    assert!(config.access_control.uses_rbac);
    assert_eq!(warnings.len(), 1);
    assert!(
        warnings[0].contains("roles.conf is not read"),
        "{warnings:?}"
    );
}

#[test]
fn a_mistake_names_its_file_and_line() {
    let unknown = error("mode: zone", &[("a.yaml", "\nbackup: {kep: 1}")]);
    let blank = error("mode: zone", &[("a.yaml", "\n")]);
    let repeated = error(
        "backup: {keep: 1}\nbackup: {keep: 2}\nbackup: {kep: 1}",
        &[],
    );

    assert!(unknown.contains("cp.d/a.yaml, line 2"), "{unknown}");
    assert!(blank.contains("a.yaml is empty"), "{blank}");
    assert!(repeated.contains("cp.yaml, line 3"), "{repeated}");
}

#[test]
fn an_appended_section_merges_with_the_earlier_one() {
    let text = "access:\n  rbac: {restrictReads: true}\nbackup: {directory: /a}\n\
                access:\n  type: rbac\nbackup: {directory: /b}\n";

    let (config, warnings) = load(text, &[]).unwrap();

    assert!(config.access_control.uses_rbac);
    assert!(config.access_control.rbac.restrict_reads);
    assert_eq!(config.backup.unwrap().directory, Path::new("/b"));
    assert_eq!(warnings.len(), 1);
    assert!(
        warnings[0].contains("backup.directory is set twice"),
        "{warnings:?}"
    );
}

#[test]
fn a_key_that_is_repeated_within_a_section_is_an_error_in_our_words() {
    let message = error("backup:\n  keep: 1\n  keep: 2\n", &[]);

    assert!(message.contains("keep, write it once"), "{message}");
}

#[test]
fn the_number_of_repeated_sections_is_bounded() {
    let text = |count| "mode: zone\n".repeat(count);

    assert!(parts(&text(MAX_PARTS + 1)).is_ok());
    assert!(parts(&text(MAX_PARTS + 2)).is_err());
}

proptest! {
    #[test]
    fn appending_a_section_is_the_same_as_adding_a_file(
        sections in prop::collection::vec(("[ab]", "[cd]", 0..9_u8, any::<bool>()), 1..8)
    ) {
        let texts: Vec<String> = sections
            .iter()
            .map(|(section, key, value, is_flow)| match is_flow {
                true => format!("{section}: {{{key}: {value}}}\n"),
                false => format!("{section}:\n  # {key}:\n  {key}: {value}\n"),
            })
            .collect();
        let mut expected = json!({});
        for (section, key, value, _) in &sections {
            expected[section][key] = json!(value);
        }

        let mut appended = json!({});
        merge_text(&mut appended, &texts.concat()).unwrap();
        let mut added = json!({});
        for text in &texts {
            merge_text(&mut added, text).unwrap();
        }

        prop_assert_eq!(&appended, &expected);
        prop_assert_eq!(&added, &expected);
    }

    #[test]
    fn no_text_causes_a_panic(text in "([ab:{}\\[\\]'\"#&*| \n-]|\u{feff}|é){0,60}") {
        parts(&text).ok();
    }
}
