use super::{postgres::POSTGRES, *};
use std::io::Write;

fn env(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs
        .iter()
        .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
        .collect()
}
fn file(text: &str) -> tempfile::NamedTempFile {
    let mut f = tempfile::NamedTempFile::new().unwrap();
    f.write_all(text.as_bytes()).unwrap();
    f
}

#[test]
fn kong_meshs_license_is_ignored() {
    let f = file("kmesh:\n  license: {path: /nowhere, inline: '{'}\n");
    let v = Values::load(
        Some(f.path()),
        env(&[
            ("KMESH_LICENSE_PATH", "/nowhere"),
            ("KMESH_LICENSE_INLINE", "{"),
        ]),
    )
    .unwrap();
    assert!(v.set.is_empty() && v.warnings.is_empty(), "{v:?}");
}

#[test]
fn an_empty_variable_counts_as_none() {
    let f = file("apiServer:\n  http: {port: 7000}\n");
    for prefix in ["KMESH_", "KUMA_", "IKADA_"] {
        let mut all: Vec<_> = SETTINGS
            .iter()
            .filter(|s| !s.env.is_empty() && s.kind != ValueKind::List)
            .collect();
        all.retain(|s| s.env != "API_SERVER_HTTP_PORT" && !NEVER_EMPTY.contains(&s.key));
        let empty = all
            .iter()
            .map(|s| (format!("{prefix}{}", s.env), String::new()));
        let v = Values::load(
            Some(f.path()),
            empty.chain([(format!("{prefix}API_SERVER_HTTP_PORT"), " ".to_owned())]),
        )
        .unwrap();
        assert_eq!(v.number::<u16>("apiServer.http.port").unwrap(), 7000);
        for setting in all {
            assert_eq!(v.text(setting.key), setting.default, "{}", setting.key);
        }
    }
    // An empty one does not hide a filled one either.
    let v = Values::load(
        None,
        env(&[
            ("IKADA_DP_SERVER_PORT", ""),
            ("KUMA_DP_SERVER_PORT", "8000"),
        ]),
    )
    .unwrap();
    assert_eq!(v.text("dpServer.port"), "8000");
    let v = Values::load(
        None,
        env(&[("KUMA_ACCESS_STATIC_ADMIN_RESOURCES_USERS", "")]),
    )
    .unwrap();
    assert_eq!(
        v.list("access.static.adminResources.users"),
        Some(Vec::new()),
        "nobody"
    );
}

#[test]
fn environment_over_file_over_default() {
    let f = file("apiServer:\n  http: {port: 7000}\ndpServer: {port: 7001}\n");
    let v = Values::load(
        Some(f.path()),
        env(&[
            ("KUMA_DP_SERVER_PORT", "8000"),
            ("IKADA_DP_SERVER_PORT", "8001"),
            ("OTHER", "x"),
        ]),
    )
    .unwrap();
    assert_eq!(v.number::<u16>("apiServer.http.port").unwrap(), 7000);
    assert_eq!(v.number::<u16>("dpServer.port").unwrap(), 8001);
    assert_eq!(v.number::<u16>("diagnostics.serverPort").unwrap(), 5680);
    assert!(v.warnings.is_empty());
}

#[test]
fn files_are_read_as_people_save_them() {
    let clean = "apiServer:\n  http:\n    enabled: false\n    port: 7000\nmultizone:\n  \
                 zone:\n    name: 'no'\ndpServer:\n  port: 7001\n";
    let wide = |text: &str| {
        [0xff, 0xfe]
            .into_iter()
            .chain(text.encode_utf16().flat_map(u16::to_le_bytes))
            .collect::<Vec<u8>>()
    };
    for bytes in [
        clean.into(),
        clean.replace('\n', "\r\n").into_bytes(),
        format!("\u{feff}---\n{clean}...\n").into_bytes(),
        wide(clean),
        format!("# c\n---\n---\n\u{feff}{clean}---\n# x\n---\n").into_bytes(),
        clean.replace("false", "off").replace("7000", "\"7000\"").into_bytes(),
        clean.replace("false", "'False'").replace("7001", "'7001' # quoted").into_bytes(),
        br#"{"apiServer": {"http": {"enabled": "no", "port": 7000}}, "multizone": {"zone": {"name": "no"}}, "dpServer": {"port": "7001"}}"#
            .into(),
    ] {
        let f = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(f.path(), &bytes).unwrap();
        let v = Values::load(Some(f.path()), []).unwrap_or_else(|e| panic!("{e:#}: {}", String::from_utf8_lossy(&bytes)));
        assert!(!v.flag("apiServer.http.enabled"));
        assert_eq!((v.number::<u16>("apiServer.http.port").unwrap(), v.number::<u16>("dpServer.port").unwrap()), (7000, 7001));
        assert_eq!(v.text("multizone.zone.name"), "no");
    }
    // The resources of such a zone have this name in their labels.
    let f = file(&clean.replace("'no'", "no"));
    let v = Values::load(Some(f.path()), []).unwrap();
    assert_eq!(v.text("multizone.zone.name"), "false");
    assert!(
        v.warnings.len() == 1 && v.warnings[0].contains("write \"false\" with the quotes"),
        "{:?}",
        v.warnings
    );
    let f = file("apiServer:\n\thttp: {port: 1}\n");
    let e = Values::load(Some(f.path()), []).unwrap_err().to_string();
    assert!(
        e.contains(&f.path().display().to_string()) && e.contains("line 2") && e.contains("tab"),
        "{e}"
    );
}

#[test]
fn mistakes_have_their_lines() {
    let wrong = |text: &str| {
        format!(
            "{:#}",
            Values::load(Some(file(text).path()), []).unwrap_err()
        )
    };
    for (text, told) in [
        (
            "mode: zone\n---\n\nmode: global\n",
            "a second begins in line 4",
        ),
        ("---\n---\nxdsServer:\n  nackBackoff: 1d\n", ", line 4: "),
        (
            "dnsServer:\n\u{a0}\u{a0}CIDR: 10.0.0.0/8\n",
            ", line 2: the line is indented with U+00A0",
        ),
        (
            "dnsServer:\n  domain: a\n  cdir: b\n",
            ", line 3; did you mean",
        ),
    ] {
        assert!(wrong(text).contains(told), "{}", wrong(text));
    }
    let v = Values::load(Some(file("dpServer:\n  # far\n  port: 70000\n").path()), []).unwrap();
    assert!(
        v.number::<u16>("dpServer.port")
            .unwrap_err()
            .to_string()
            .ends_with(", line 3): 70000 is out of range")
    );
}

#[test]
fn a_mistake_is_one_line_without_the_values_near_it() {
    for auth in [
        "auth:\n        tokenInline: hunter2\n\t x: 1",
        "auth:\n        tokenInline: \"hunter2\n",
        "auth:\n        tokenInline: hunter2\n        tokenInline: hunter2",
        "auth:\n        tokenInline: hunter2: x",
        "auth: {tokenInline:hunter2}",
        "auth: {tokenInline hunter2}",
        "auth: {tokenInline: [hunter2]}",
        "auth: {tokenInline: {hunter2}}",
        "auth: {tokenInline: *hunter2}",
        "auth: {tokenInline: !!int hunter2}",
        "auth: {eyJhunter2.hunter2.hunter2}",
        "tlsSkipVerify: true\n        tokenInline hunter2",
    ] {
        let text = format!("multizone:\n  zone:\n    kds:\n      {auth}\n");
        let error = format!(
            "{:#}",
            Values::load(Some(file(&text).path()), []).expect_err(auth)
        );
        assert!(
            !error.contains("hunter2") && !error.contains('\n') && error.contains("line "),
            "{auth}: {error}"
        );
    }
}

#[test]
fn unknown_and_wrong_values_are_named() {
    let f = file("apiServer: {htp: {port: 1}}\n");
    let e = Values::load(Some(f.path()), []).unwrap_err().to_string();
    assert!(
        e.contains("unknown setting \"apiServer.htp\"")
            && e.contains("did you mean \"apiServer.http"),
        "{e}"
    );
    let e = format!(
        "{:#}",
        Values::load(None, env(&[("KUMA_DP_SERVER_PORT", "x")])).unwrap_err()
    );
    assert_eq!(
        e,
        "environment variable KUMA_DP_SERVER_PORT: must be a whole number, not \"x\""
    );
    let v = Values::load(None, env(&[("KUMA_DP_SERVER_PORT", "70000")])).unwrap();
    assert_eq!(
        v.number::<u16>("dpServer.port").unwrap_err().to_string(),
        "dpServer.port (from KUMA_DP_SERVER_PORT): 70000 is out of range"
    );
}

#[test]
fn postgres_is_answered_by_what_replaces_it() {
    let f = file("store: {type: postgres, postgres: {maxOpenConnections: 50}}\n");
    let v = Values::load(
        Some(f.path()),
        env(&[("KUMA_STORE_POSTGRES_CONNECTION_TIMEOUT", "5")]),
    )
    .unwrap();
    assert_eq!(v.warnings.len(), 2, "{:?}", v.warnings);
    assert!(
        v.warnings
            .iter()
            .any(|w| w.contains("store.postgres.maxOpenConnections")
                && w.contains("there is no pool"))
    );
    assert!(
        v.warnings
            .iter()
            .any(|w| w.contains("KUMA_STORE_POSTGRES_CONNECTION_TIMEOUT")
                && w.contains("raft.electionMin"))
    );
}

/// Every variable of Kuma 2.14.3.
#[test]
fn every_postgres_variable_has_an_answer_of_its_own() {
    const NAMES: &str = "HOST PORT USER PASSWORD DB_NAME DRIVER_NAME CONNECTION_TIMEOUT \
                         MAX_CONNECTION_IDLE_TIME MAX_CONNECTION_LIFETIME \
                         MAX_CONNECTION_LIFETIME_JITTER HEALTH_CHECK_INTERVAL \
                         MIN_OPEN_CONNECTIONS MAX_OPEN_CONNECTIONS MAX_IDLE_CONNECTIONS \
                         MAX_LIST_QUERY_ELEMENTS TLS_MODE TLS_CERT_PATH TLS_KEY_PATH \
                         TLS_CA_PATH TLS_DISABLE_SSLSNI TOLERATE_NEWER_DB_VERSIONS \
                         READ_REPLICA_HOST READ_REPLICA_PORT READ_REPLICA_RATIO";
    for name in NAMES.split_whitespace() {
        let v = Values::load(None, env(&[(&format!("KUMA_STORE_POSTGRES_{name}"), "x")])).unwrap();
        assert_eq!(v.warnings.len(), 1);
        let warning = &v.warnings[0];
        assert!(
            POSTGRES.iter().any(|(_, r)| warning.contains(r))
                && !warning.contains("instead: nothing ("),
            "{warning}"
        );
    }
    // What a warning names must exist.
    for (_, replacement) in POSTGRES {
        for word in replacement
            .split(|c: char| !c.is_ascii_alphanumeric() && c != '.')
            .filter(|w| w.starts_with("raft."))
        {
            assert!(SETTINGS.iter().any(|s| s.key == word), "{word}");
        }
    }
}

#[test]
fn every_default_parses() {
    let v = Values::load(None, []).unwrap();
    for s in SETTINGS {
        match s.kind {
            ValueKind::Int => assert!(v.optional_number::<u64>(s.key).is_ok(), "{}", s.key),
            ValueKind::Duration => assert!(v.optional_duration(s.key).is_ok(), "{}", s.key),
            ValueKind::Bool => assert!(["true", "false"].contains(&s.default), "{}", s.key),
            ValueKind::Map => assert!(pairs(s.default).is_some(), "{}", s.key),
            ValueKind::Text | ValueKind::List => {}
        }
        assert_eq!(
            SETTINGS.iter().filter(|o| o.key == s.key).count(),
            1,
            "{} twice",
            s.key
        );
    }
}
