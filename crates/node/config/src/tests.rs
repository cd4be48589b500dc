use super::*;
use serde_json::{Value, json};

fn cluster_configs() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../cluster-configs")
}

fn kuma_compatible() -> PathBuf {
    cluster_configs().join("kuma-compatible.yaml")
}

fn load_text(text: &str) -> Result<Config> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    Ok(Config::load(Some(file.path()), [], &Flags::default())?.0)
}

/// Leaves that both have, and whose type differs.
fn other_types(want: &Value, have: &Value, at: &str, out: &mut Vec<String>) {
    match (want, have) {
        (Value::Object(w), Value::Object(h)) => {
            for (k, v) in w {
                if let Some(have) = h.get(k) {
                    other_types(v, have, &format!("{at}.{k}"), out);
                }
            }
        }
        (Value::Bool(_), Value::Bool(_))
        | (Value::Number(_), Value::Number(_))
        | (Value::String(_), Value::String(_)) => {}
        (Value::Array(_), Value::Array(_)) => {}
        _ => out.push(format!("{at}: want {want} have {have}")),
    }
}

#[test]
fn what_this_version_does_not_do_is_said() {
    let env = |pairs: &[(&str, &str)]| {
        pairs
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect::<Vec<_>>()
    };
    let warnings =
        |pairs: &[(&str, &str)]| Config::load(None, env(pairs), &Flags::default()).unwrap().1;
    assert!(warnings(&[("KUMA_STORE_TYPE", "memory")]).is_empty());
    for (name, value, said) in [
        (
            "KUMA_MULTIZONE_ZONE_GLOBAL_ADDRESS",
            "global:5685",
            "must be like grpcs://",
        ),
        (
            "KUMA_STORE_TYPE",
            "postgres",
            "the state is kept in raft.dataDir",
        ),
    ] {
        let found = warnings(&[(name, value)]);
        assert!(
            found.len() == 1 && found[0].contains(name) && found[0].contains(said),
            "{found:?}"
        );
    }
}

#[test]
fn a_corefile_is_read_as_text() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("Corefile");
    let load = |bytes: &[u8]| {
        std::fs::write(&path, bytes).unwrap();
        let name = "KUMA_BOOTSTRAP_SERVER_PARAMS_COREFILE_TEMPLATE_PATH".to_owned();
        Config::load(
            None,
            [(name, path.display().to_string())],
            &Flags::default(),
        )
        .map(|(config, _)| config.bootstrap.corefile_template.unwrap())
    };

    assert_eq!(load("\u{feff}.:53 {}\n".as_bytes()).unwrap(), b".:53 {}\n");

    let error = format!("{:#}", load(b"# Z\xfcrich\n.:53 {}\n").unwrap_err());
    assert!(
        error.contains("Corefile: line 1 is not valid UTF-8"),
        "{error}"
    );
}

#[test]
fn effective_values() {
    let env = [
        ("KUMA_API_SERVER_HTTP_PORT", "7000"),
        ("KUMA_METRICS_DATAPLANE_IDLE_TIMEOUT", "90s"),
        ("KUMA_STORE_POSTGRES_PASSWORD", "hunter2"),
        ("KUMA_ACCESS_TYPE", "static"),
        ("KUMA_ACCESS_STATIC_ADMIN_RESOURCES_USERS", "alice,bob"),
    ];
    let env = env.map(|(k, v)| (k.to_owned(), v.to_owned()));
    let (config, _) = Config::load(
        None,
        env,
        &Flags {
            data_dir: Some("/srv/ikada".into()),
            ..Flags::default()
        },
    )
    .unwrap();
    let all = config.effective();
    assert_eq!(
        all["apiServer"]["http"],
        json!({"enabled": true, "interface": "127.0.0.1", "port": 7000})
    );
    assert_eq!(
        all["metrics"]["dataplane"],
        json!({"subscriptionLimit": 2, "idleTimeout": "1m30s"})
    );
    assert_eq!(all["meshService"]["deletionGracePeriod"], "1h0m0s");
    assert_eq!(all["bootstrapServer"]["params"]["xdsPort"], 5678);
    assert_eq!(all["dpServer"]["authn"]["dpProxy"]["type"], "dpToken");
    assert_eq!(
        all["access"]["static"]["adminResources"],
        json!({"users": ["alice", "bob"], "groups": ["mesh-system:admin"]})
    );
    assert_eq!(all["apiServer"]["corsAllowedDomains"], json!([]));
    assert_eq!(
        (
            &all["raft"]["dataDir"],
            &all["raft"]["electionMax"],
            &all["raft"]["keepEntries"]
        ),
        (&json!("/srv/ikada"), &json!("600ms"), &json!(10_000))
    );
    assert!(!all.to_string().contains("hunter2"));
}

#[test]
#[ignore = "needs shared"]
fn types_are_those_of_stock_kuma() {
    let text =
        std::fs::read_to_string(ikada_testkit::shared("live").join("01-defaults/rest/config.txt"))
            .unwrap();
    let recorded: Value = serde_json::from_str(text.split_once('\n').unwrap().1).unwrap();
    let (config, _) = Config::load(Some(&kuma_compatible()), [], &Flags::default()).unwrap();
    let mut have = config.effective();
    // Kuma has no such permission.
    let permissions = have["access"]["static"].as_object_mut().unwrap();
    permissions.remove("sendRequest").unwrap();
    let mut out = Vec::new();
    other_types(&recorded, &have, "$", &mut out);
    assert_eq!(out, Vec::<String>::new());
    // Values of what has an effect, where neither files nor addresses of the recorded machine
    // matter.
    for key in [
        "bootstrapServer",
        "access",
        "defaults",
        "ipam",
        "experimental",
    ] {
        let (Some(w), Some(h)) = (recorded[key].as_object(), have[key].as_object()) else {
            panic!("{key}")
        };
        for (k, v) in h {
            assert!(
                w.get(k).is_none_or(|w| w == v),
                "{key}.{k}: want {} have {v}",
                w[k]
            );
        }
    }
}

/// What we give to people to start from must load, and mean something.
#[test]
fn every_file_in_cluster_configs_loads() {
    let mut found = Vec::new();
    let mut todo = vec![cluster_configs()];
    while let Some(dir) = todo.pop() {
        for entry in std::fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                todo.push(path);
            } else if path.extension().is_some_and(|e| e == "yaml") && path != kuma_compatible() {
                let (config, warnings) = Config::load(Some(&path), [], &Flags::default())
                    .unwrap_or_else(|e| panic!("{}: {e:#}", path.display()));
                assert!(warnings.is_empty(), "{}: {warnings:?}", path.display());
                assert_eq!(config.open_ports_warning(), None, "{}", path.display());
                assert_eq!(
                    config.api.anonymous_access,
                    ikada_access::users::AnonymousAccess::None,
                    "{}",
                    path.display()
                );
                let name = path.file_stem().unwrap().to_str().unwrap().to_owned();
                found.push((
                    name,
                    config.raft.profile.clone(),
                    config.raft.join.is_some(),
                    config.raft.learner,
                ));
            }
        }
    }
    found.sort();
    let want = [
        ("cloud", "wan", true, false),
        ("cloud-1", "lan", true, false),
        ("cloud-reader", "wan", true, true),
        ("cp-1", "lan", true, false),
        ("cp-2", "lan", true, false),
        ("cp-3", "lan", true, false),
        ("dc-1", "lan", true, false),
        ("dc-2", "lan", true, false),
        ("dc-3", "lan", true, false),
        ("global-1", "lan", true, false),
        ("global-2", "lan", true, false),
        ("global-3", "lan", true, false),
        ("on-prem-1", "wan", true, false),
        ("on-prem-2", "wan", true, false),
        ("single-node", "lan", true, false),
    ];
    assert_eq!(
        found,
        want.map(|(name, profile, join, learner)| (
            name.to_owned(),
            profile.to_owned(),
            join,
            learner
        ))
    );
}

#[test]
fn flags_win_over_environment_and_file() {
    let env = [
        ("IKADA_RAFT_JOIN_ADDRESSES", "old:1"),
        ("IKADA_RAFT_JOIN_TOKEN_FILE", "/old"),
        ("IKADA_DATA_DIR", "/old"),
    ];
    let flags = Flags {
        data_dir: Some("/new".into()),
        join: vec!["new:1".into(), "newer:1".into()],
        join_token: Some("t".into()),
        join_token_file: None,
    };
    let (c, _) =
        Config::load(None, env.map(|(k, v)| (k.to_owned(), v.to_owned())), &flags).unwrap();
    let join = c.raft.join.clone().unwrap();
    assert_eq!(
        (
            c.data_dir.as_path(),
            join.addresses,
            join.token.unwrap().read().unwrap()
        ),
        (
            Path::new("/new"),
            vec!["new:1".to_owned(), "newer:1".to_owned()],
            "t".to_owned()
        )
    );
    assert_eq!(
        c.effective()["raft"]["join"],
        json!({
            "addresses": ["new:1", "newer:1"],
            "statefulSet": "",
            "token": "*****",
            "tokenFile": "",
        })
    );
    let e = Config::load(
        None,
        [],
        &Flags {
            join: vec!["nowhere".into()],
            ..Flags::default()
        },
    )
    .map(|_| ())
    .unwrap_err()
    .to_string();
    assert!(
        e.contains("(from --join)") && e.contains("HOST:PORT"),
        "{e}"
    );
}

#[test]
fn a_service_link_needs_a_title_and_a_web_url() {
    let load = |value: &str| {
        Config::load(
            None,
            [(
                "IKADA_API_SERVER_GUI_SERVICE_LINKS".to_owned(),
                value.to_owned(),
            )],
            &Flags::default(),
        )
    };
    let links = [
        "Traces=https://t.example/search?service={service}",
        "Logs=http://{zone}.example",
    ];
    assert_eq!(
        load(&links.join(",")).unwrap().0.api.gui.service_links,
        links
    );
    for wrong in [
        "https://t.example",
        "=https://t.example",
        "A=javascript:alert(1)",
        "A=https://",
        "A=https://me:hunter2@t.example",
    ] {
        let error = load(wrong).unwrap_err().to_string();
        assert!(
            error.contains("item 1 must be a title") && !error.contains("hunter2"),
            "{error}"
        );
    }
}

#[test]
fn health_discovery_and_nack_backoff_are_read_and_checked() {
    let load = |key: &str, value: &str| {
        Config::load(
            None,
            [(key.to_owned(), value.to_owned())],
            &Flags::default(),
        )
        .map(|(c, _)| c)
    };
    let c = load("KUMA_DP_SERVER_HDS_CHECK_TIMEOUT", "300ms").unwrap();
    let h = &c.health;
    assert_eq!(
        (h.check_timeout, h.interval, h.check_interval),
        (
            Duration::from_millis(300),
            Duration::from_secs(5),
            Duration::from_secs(1)
        )
    );
    assert_eq!(
        (
            h.healthy_threshold,
            h.unhealthy_threshold,
            h.check_no_traffic_interval
        ),
        (1, 1, Duration::from_secs(1))
    );
    assert_eq!(c.dp.unwrap().nack_backoff, Duration::from_secs(5));
    assert_eq!(
        load("KUMA_XDS_SERVER_NACK_BACKOFF", "1s")
            .unwrap()
            .dp
            .unwrap()
            .nack_backoff,
        Duration::from_secs(1)
    );
    for key in [
        "KUMA_DP_SERVER_HDS_INTERVAL",
        "KUMA_DP_SERVER_HDS_CHECK_INTERVAL",
    ] {
        assert!(
            load(key, "0s")
                .unwrap_err()
                .to_string()
                .contains("must be longer than 0s"),
            "{key}"
        );
    }
    assert!(
        load("KUMA_DP_SERVER_HDS_CHECK_HEALTHY_THRESHOLD", "0")
            .unwrap_err()
            .to_string()
            .contains("at least 1")
    );
}

#[test]
fn empty_files_and_values_and_unusual_zone_names_load_with_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("cp.yaml");
    let warnings = |path: &Path| {
        Config::load(Some(path), [], &Flags::default())
            .unwrap()
            .1
            .join("\n")
    };
    for (text, expected) in [
        ("{}", "cp.yaml is empty"),
        (
            "multizone: {zone: {name: }}",
            "has no value, so its default \"default\" applies",
        ),
        (
            "multizone: {zone: {name: dc_1.eu}}",
            "is not an RFC 1123 name",
        ),
    ] {
        std::fs::write(&path, text).unwrap();
        assert!(
            warnings(&path).contains(expected),
            "{text:?}: {}",
            warnings(&path)
        );
    }
    assert!(warnings(Path::new("")).starts_with("--config-file is empty"));
}

#[test]
fn a_node_without_settings_trusts_nobody() {
    for text in [
        "mode: global",
        "# written by Ansible\n---\n",
        "{access: {type: }, apiServer: {authn: {anonymousAccess: }}}",
    ] {
        let config = load_text(text).unwrap();

        assert_eq!(config.api.anonymous_access.as_str(), "none", "{text}");
        assert!(config.access_control.uses_rbac, "{text}");
        assert!(config.api.http.unwrap().ip().is_loopback(), "{text}");
        assert!(!config.public_metrics, "{text}");
        assert_eq!(config.open_ports_warning(), None, "{text}");
    }
}

#[test]
fn a_blank_file_or_an_empty_restriction_stops_the_start() {
    for text in ["", "access: {rbac: {restrictReads: }}"] {
        let error = format!("{:#}", load_text(text).unwrap_err());
        assert!(error.contains("is empty"), "{text:?}: {error}");
    }
}

#[test]
fn kumas_values_open_the_api_and_the_global() {
    let global = [("KUMA_MODE".to_owned(), "global".to_owned())];
    let loaded = Config::load(Some(&kuma_compatible()), global, &Flags::default());

    let (config, warnings) = loaded.unwrap();
    let open = config.open_ports_warning().unwrap();
    assert_eq!(warnings, [""; 0]);
    assert!(open.contains("on ports 5681 and 5682 anybody"), "{open}");
    assert!(open.contains("on port 5685 zones need no token"), "{open}");
}

#[test]
fn backups_and_the_audit_log_follow_the_data_directory_unless_they_are_off() {
    let first = load_text("raft: {dataDir: /a}").unwrap();
    let second = load_text("raft: {dataDir: /b}").unwrap();

    assert_eq!(first.shared_values(), second.shared_values());
    assert_eq!(first.backup.unwrap().directory, Path::new("/a/backups"));
    let audit = &first.access_control.audit.backends[0];
    assert_eq!(audit.path, Path::new("/a/audit/audit.log"));
    assert!(audit.rotation.is_some());

    for off in ["interval: 0s", "directory: ''", "directory: "] {
        let config = load_text(&format!("backup: {{{off}}}")).unwrap();
        assert_eq!(config.backup, None, "{off}");
    }
    let unaudited = load_text("access: {audit: {backends: []}}").unwrap();
    assert_eq!(unaudited.access_control.audit.backends, []);
}

#[test]
fn a_join_token_names_the_access_type_and_one_without_it_means_static() {
    let with_roles = load_text("apiServer: {authn: {localhostIsAdmin: false}}").unwrap();
    let without =
        load_text("{apiServer: {authn: {localhostIsAdmin: false}}, access: {type: static}}")
            .unwrap();

    let named = |config: &Config| json!(config.unusual_values().unwrap());
    assert_eq!(named(&with_roles), json!({"access.type": "rbac"}));
    assert_eq!(named(&without), json!({"access.type": "static"}));

    let found = with_roles.disagreements(&Default::default(), &Default::default());
    assert!(found.unwrap().contains_key("access.type"));
}
