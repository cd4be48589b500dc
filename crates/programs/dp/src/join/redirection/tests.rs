use super::*;

fn workload(name: &str, user: u32, port: u16) -> Workload {
    let ports = json!({"inbound": port, "outbound": port + 1, "dns": port + 2});
    serde_json::from_value(json!({"name": name, "users": [user], "ports": ports})).unwrap()
}

fn join(file: &RedirectFile, workload: &Workload) -> anyhow::Result<RedirectFile> {
    RedirectFile::parse(Some(file.text_of(&file.with(workload)?)?))
}

fn with_shop() -> RedirectFile {
    join(
        &RedirectFile::parse(None).unwrap(),
        &workload("shop", 5, 100),
    )
    .unwrap()
}

#[test]
fn a_workload_that_joins_and_leaves_changes_nothing_for_another() {
    let before = with_shop();

    let joined = join(&before, &workload("batch", 6, 200)).unwrap();

    assert_eq!(joined.entry("shop"), before.entry("shop"));
    assert_eq!(joined.without("batch").unwrap().text, before.text);
}

#[test]
fn a_repeated_join_keeps_the_text() {
    let joined = join(&with_shop(), &workload("batch", 6, 200)).unwrap();
    let edited = joined.text.map(|text| text + "# The operator's comment\n");
    let edited = RedirectFile::parse(edited).unwrap();

    let again = join(&edited, &workload("shop", 5, 100)).unwrap();

    assert_eq!(again.text, edited.text);
}

#[test]
fn a_conflict_names_the_workload_that_was_there_first() {
    let joined = join(&with_shop(), &workload("batch", 6, 200)).unwrap();

    let error = join(&joined, &workload("shop", 6, 100)).err().unwrap();

    assert!(error.to_string().contains("belongs to batch"), "{error}");
}

#[test]
fn a_file_of_an_earlier_release_keeps_its_ports_and_exclusions() {
    let text = "redirect: {inbound: {port: 7, excludePorts: [22]}}";
    let earlier = RedirectFile::parse(Some(text.to_owned())).unwrap();
    let entry = Workload {
        name: "web".to_owned(),
        ..earlier.config.workload("web").unwrap().clone()
    };

    let joined = join(&earlier, &entry).unwrap();

    assert_eq!(joined.config.workloads, [entry]);
    assert_eq!(joined.config.redirect, earlier.config.redirect);
}

#[test]
fn only_a_new_exclusion_counts_as_opening_a_port() {
    let excluding = |ports: &str| {
        let text = format!("redirect: {{inbound: {{excludePorts: [{ports}]}}}}");
        RedirectFile::parse(Some(text)).unwrap()
    };

    let opened = excluding("22, 6378-6379").newly_excluded(&excluding("22"));

    assert_eq!(opened, [6378, 6379].into());
}
