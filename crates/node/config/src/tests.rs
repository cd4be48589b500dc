use super::*;
use serde_json::{Value, json};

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
fn a_corefile_in_another_encoding_is_passed_on() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("Corefile");
    let load = |bytes: &[u8]| {
        std::fs::write(&path, bytes).unwrap();
        let name = "KUMA_BOOTSTRAP_SERVER_PARAMS_COREFILE_TEMPLATE_PATH".to_owned();
        let (config, warnings) = Config::load(
            None,
            [(name, path.display().to_string())],
            &Flags::default(),
        )
        .unwrap();
        (config.bootstrap.corefile_template.unwrap(), warnings.len())
    };
    assert_eq!(
        load(b"# Z\xfcrich\n.:53 {}\n"),
        (b"# Z\xfcrich\n.:53 {}\n".to_vec(), 1)
    );
    assert_eq!(
        load("\u{feff}.:53 {}\n".as_bytes()),
        (b".:53 {}\n".to_vec(), 0)
    );
}

#[test]
fn effective_values() {
    let env = [
        ("KUMA_API_SERVER_HTTP_PORT", "7000"),
        ("KUMA_METRICS_DATAPLANE_IDLE_TIMEOUT", "90s"),
        ("KUMA_STORE_POSTGRES_PASSWORD", "hunter2"),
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
        json!({"enabled": true, "interface": "0.0.0.0", "port": 7000})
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
    let (config, _) = Config::load(None, [], &Flags::default()).unwrap();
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
    let mut todo = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../cluster-configs")];
    while let Some(dir) = todo.pop() {
        for entry in std::fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                todo.push(path);
            } else if path.extension().is_some_and(|e| e == "yaml") {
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
        ("cloud-1", "lan", false, false),
        ("cloud-reader", "wan", true, true),
        ("cp-1", "lan", false, false),
        ("cp-2", "lan", true, false),
        ("cp-3", "lan", true, false),
        ("dc-1", "lan", false, false),
        ("dc-2", "lan", true, false),
        ("dc-3", "lan", true, false),
        ("global-1", "lan", false, false),
        ("global-2", "lan", true, false),
        ("global-3", "lan", true, false),
        ("on-prem-1", "wan", false, false),
        ("on-prem-2", "wan", true, false),
        ("single-node", "lan", false, false),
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
fn an_empty_file_or_access_setting_does_not_open_the_node() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("cp.yaml");
    let load = |text: &str, variable: Option<&str>| {
        std::fs::write(&path, text).unwrap();
        let env = variable.map(|value| ("IKADA_ACCESS_TYPE".to_owned(), value.to_owned()));
        Config::load(Some(&path), env, &Flags::default()).map(drop)
    };
    for (text, variable) in [
        ("", None),
        ("\u{feff}# written by Ansible\r\n---\r\n", None),
        ("access:\n  type:\n", None),
        ("apiServer: {authn: {anonymousAccess: }}", None),
        ("{}", Some(" ")),
    ] {
        let error = format!("{:#}", load(text, variable).unwrap_err());
        assert!(error.contains("is empty"), "{text:?}: {error}");
    }
    assert!(load("access: {type: ''}", None).is_err());
    load("access: {type: rbac}", Some("")).unwrap();
    load("access: {type: }", Some("rbac")).unwrap();
}
