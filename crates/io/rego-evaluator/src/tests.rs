use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use ikada_model::kinds::mesh_opa::{Document, Module};
use ikada_rego::{Decision, DocumentError, Request};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use proptest::prelude::*;
use serde_json::{Value, json};

fn modules(texts: &[&str]) -> Vec<Module> {
    texts
        .iter()
        .map(|text| Module {
            text: (*text).to_owned(),
            decides: !text.starts_with("package lib"),
            ..Module::default()
        })
        .collect()
}

fn decide(texts: &[&str], request: Request) -> Result<Decision, String> {
    let document = Document {
        modules: modules(texts),
        ..Document::default()
    };
    match ikada_rego::decide(&document, false, request) {
        Ok(outcome) => outcome.unwrap().map_err(|error| error.to_string()),
        Err(DocumentError::Module { cause, .. }) => Err(cause.message),
        Err(error) => Err(error.to_string()),
    }
}

fn get(path: &str, headers: &[(&str, &str)]) -> Request {
    let headers = headers
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
        .collect();
    Request {
        method: "GET".to_owned(),
        path: path.to_owned(),
        headers,
        ..Request::default()
    }
}

fn holds(condition: &str) -> Result<bool, String> {
    decide(
        &[&format!("package p\nallow if {{\n{condition}\n}}")],
        get("/", &[]),
    )
    .map(|decision| decision.allowed)
}

#[test]
fn errors_have_their_line_and_do_not_quote_it() {
    let cases = [
        (
            "package p\n\nallow if {\n  input.x == == \"hush\"\n}",
            "line 4: ",
        ),
        (
            "package p\nallow { true }\n\nother { \"hush\" ) }",
            "line 4: ",
        ),
        (
            "package p\nallow if {\n  false\n  http.send({\"url\": \"hush\"})\n}",
            "line 4: http.send is neither defined",
        ),
        (
            "package p\nallow if { count(1, 2, 3) }",
            "line 2: count takes 1 arguments",
        ),
        (
            "package p\nallow if { a }\na if { b }\nb if { data.p.a }",
            "line 4: the rule depends on itself",
        ),
        (
            "package p\n# 1e9999\nv1e9999 := \"1e9999\"\nx := 1e2000000000",
            "line 4: an exponent",
        ),
        (
            "package p\nf(x) := f(x)\n",
            "line 2: the rule depends on itself",
        ),
        (
            "package p\ndefault allow := false\ndefault allow := true",
            "line 3: p.allow has a second default",
        ),
        (
            "package p\nallow if {\n  unbound == \"hush\"\n}",
            "line 3: ",
        ),
        (
            "package p\nallow if { time.clock([1, \"Local\"]) }",
            "line 2: time.clock does not know the host's time zones",
        ),
        (
            "package p\nimport data.lib\nallow if { lib.f(1) }",
            "line 3: lib.f is neither defined",
        ),
    ];
    for (text, expected) in cases {
        let error = decide(&[text], get("/", &[])).unwrap_err();
        assert!(
            error.starts_with(expected) && !error.contains("hush"),
            "{text}: {error}"
        );
    }
}

#[test]
fn modules_of_both_versions_decide_together() {
    let library = "package lib\nis_read(method) { method == \"GET\" }\nroles := {\"a\": 1}";
    let reads = "package reads\nimport data.lib\nallow if { \
                 lib.is_read(input.attributes.request.http.method); lib.roles[_] }";
    let shadowed = "package other\ndefault allow = true\nname = name { name := \
                    input.parsed_path[0] }\ndeny[why] { name == \"a b\"; why := 1 }";
    let decided = |path| {
        decide(&[library, reads, shadowed], get(path, &[]))
            .map(|decision| (decision.allowed, decision.package))
    };
    assert_eq!(decided("/x"), Ok((true, None)));
    assert_eq!(decided("/a%20b?c"), Ok((false, Some("other".to_owned()))));
    assert!(!decide(&[], get("/", &[])).unwrap().allowed);
    assert!(
        !decide(&["package p\ndeny if { false }"], get("/", &[]))
            .unwrap()
            .allowed
    );
}

#[test]
fn a_denial_with_an_invalid_answer_still_denies() {
    for part in ["http_status := 451", "headers.a := input.parsed_query.q[0]"] {
        let module = format!("package p\nallow.allowed := false\nallow.{part}");
        let denial = decide(&[module.as_str()], get("/?q=a%0d%0ab", &[])).unwrap();
        assert_eq!((denial.allowed, denial.status), (false, 403), "{part}");
    }
}

#[test]
fn an_object_sets_the_status_and_the_headers() {
    let whole = r#"package p
allow := {"allowed": false, "http_status": 401, "headers": {"WWW-Authenticate": "Bearer"}, "body": input.parsed_query.q[0]}"#;
    let denial = decide(&[whole], get("/?q=a+b", &[])).unwrap();
    assert_eq!(
        (denial.allowed, denial.status, denial.body.as_str()),
        (false, 401, "a b")
    );
    assert_eq!(
        denial.headers,
        [("www-authenticate".to_owned(), "Bearer".to_owned())]
    );
    let parts = "package p\nallow.allowed := true\nallow.headers.user := input.parsed_query.q[0]";
    assert_eq!(
        decide(&[parts], get("/?q=ann", &[])).unwrap().headers,
        [("user".to_owned(), "ann".to_owned())]
    );
    assert!(
        decide(&[parts], get("/?q=a%0d%0ab:c", &[]))
            .unwrap_err()
            .contains("HTTP does not allow")
    );
    assert!(decide(&["package p\nallow := \"yes\""], get("/", &[])).is_err());
    assert!(
        !decide(
            &["package p\nallow := 1", "package q\nallow := false"],
            get("/", &[])
        )
        .unwrap()
        .allowed
    );
}

#[test]
fn bodies_are_parsed_and_never_logged() {
    let module = "package p\nallow if { input.parsed_body.n == 1; not input.truncated_body }";
    let post = |body: &str, is_cut: &str| {
        let headers = [
            ("content-type", "application/json"),
            ("x-envoy-auth-partial-body", is_cut),
            ("x-api-key", "hush"),
        ];
        Request {
            body: body.into(),
            ..get("/a?token=hush", &headers)
        }
    };
    let status = |request| {
        decide(&[module], request)
            .map(|decision| {
                if decision.allowed {
                    200
                } else {
                    decision.status
                }
            })
            .unwrap()
    };
    assert_eq!(
        [
            post(r#"{"n": 1}"#, "false"),
            post(r#"{"n": 1}"#, "true"),
            post("{", "false")
        ]
        .map(status),
        [200, 403, 400]
    );
    assert_eq!(
        decide(
            &["package p\nallow := true"],
            get("/public/..%2Fadmin", &[])
        )
        .unwrap()
        .status,
        400
    );
    let logged = post(r#"{"n": "hush"}"#, "false").masked().to_string();
    assert!(
        logged.contains("/a?") && logged.contains("application/json") && !logged.contains("hush"),
        "{logged}"
    );
}

fn verifies(token: &str, constraints: &Value) -> bool {
    holds(&format!(
        "io.jwt.decode_verify({token:?}, {constraints})[0]"
    ))
    .unwrap()
}

#[test]
fn a_token_must_meet_every_constraint() {
    let sign = |claims: Value| {
        jsonwebtoken::encode(
            &Header::default(),
            &claims,
            &EncodingKey::from_secret(b"key").unwrap(),
        )
        .unwrap()
    };
    let key = json!({"secret": "key"});
    assert!(verifies(&sign(json!({"exp": 4e9, "nbf": 1})), &key));
    for claims in [
        json!({"exp": 1e9}),
        json!({"nbf": 4e9}),
        json!({"exp": "never"}),
        json!({"aud": "other"}),
    ] {
        assert!(!verifies(&sign(claims.clone()), &key), "{claims}");
    }
    let token = sign(json!({"iss": "idp", "aud": ["a", "b"], "exp": 1000}));
    let all = json!({
        "secret": "key",
        "iss": "idp",
        "aud": "b",
        "alg": "HS256",
        "time": 999_000_000_000_u64,
    });
    assert!(verifies(&token, &all));
    for (name, wrong) in [
        ("secret", "other"),
        ("iss", "other"),
        ("aud", "c"),
        ("alg", "HS512"),
        ("typo", "x"),
    ] {
        let mut constraints = all.clone();
        constraints[name] = wrong.into();
        assert!(!verifies(&token, &constraints), "{name}");
    }
    assert!(!verifies(
        &format!("{}.e30.", URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#)),
        &key
    ));
    assert_eq!(
        holds(&format!(
            "io.jwt.verify_hs256({token:?}, \"key\"); io.jwt.decode({token:?})[1].iss == \"idp\""
        )),
        Ok(true)
    );
}

#[test]
fn public_keys_come_from_pem_and_jwks_and_are_no_secrets() {
    let kinds = [
        (
            &rcgen::PKCS_RSA_SHA256,
            EncodingKey::from_rsa_pem as fn(&[u8]) -> _,
            &[Algorithm::RS256, Algorithm::PS384][..],
        ),
        (
            &rcgen::PKCS_ECDSA_P256_SHA256,
            EncodingKey::from_ec_pem,
            &[Algorithm::ES256],
        ),
    ];
    for (kind, read, algorithms) in kinds {
        let pair = rcgen::KeyPair::generate_for(kind).unwrap();
        let key = read(pair.serialize_pem().as_bytes()).unwrap();
        let certificate = rcgen::CertificateParams::default()
            .self_signed(&pair)
            .unwrap();
        for &algorithm in algorithms {
            let token = jsonwebtoken::encode(&Header::new(algorithm), &json!({}), &key).unwrap();
            let jwks = json!({
                "keys": [
                    {"kty": "oct", "k": "eA", "alg": "A128KW"},
                    jsonwebtoken::jwk::Jwk::from_encoding_key(&key, algorithm).unwrap(),
                ],
            });
            for cert in [pair.public_key_pem(), certificate.pem(), jwks.to_string()] {
                let forged = jsonwebtoken::encode(
                    &Header::default(),
                    &json!({}),
                    &EncodingKey::from_secret(cert.as_bytes()).unwrap(),
                )
                .unwrap();
                let cert = json!({"cert": cert});
                let altered = token.replacen(".e30.", ".eyJhIjoxfQ.", 1);
                assert_eq!(
                    [&token, &forged, &altered].map(|token| verifies(token, &cert)),
                    [true, false, false],
                    "{algorithm:?} {cert}"
                );
            }
        }
    }
}

#[test]
fn times_and_hashes_are_those_of_opa() {
    let conditions = [
        r#"time.date(time.add_date(time.parse_rfc3339_ns("2024-01-31T12:00:00+01:00"), 0, 1, 0)) == [2024, 3, 2]"#,
        r#"time.clock([time.parse_duration_ns("1h2m3s"), "UTC"]) == [1, 2, 3]; time.weekday(0) == "Thursday""#,
        r#"time.now_ns() == time.now_ns(); time.now_ns() / 1000000000 > 1700000000"#,
        r#"startswith(crypto.sha256("abc"), "ba7816bf"); startswith(crypto.hmac.sha256("what do ya want for nothing?", "Jefe"), "5bdcc146")"#,
        r#"regex.match("^a+$", "aa"); sprintf("%s-%03d", ["a", 1]) == "a-001"; concat("", split("a.b", ".")) == "ab"; not split(input.attributes, "."); print("x")"#,
    ];
    for condition in conditions {
        assert_eq!(holds(condition), Ok(true), "{condition}");
    }
}

#[test]
fn an_evaluation_has_limits_that_no_negation_or_function_hides() {
    for large in [
        "numbers.range(1, 10000000000)",
        "bits.lsh(1, 100000000)",
        "sprintf(\"%999999999d\", [1])",
        "units.parse(\"1e999999\")",
    ] {
        let (name, _) = large.split_once('(').unwrap();
        let error = holds(&format!("not {large}")).unwrap_err();
        assert!(error.contains(name), "{large}: {error}");
    }
    let shared = "a := numbers.range(1, 1000)\nb := [a | some _ in a]\nc := [b | some _ in a]";
    assert!(
        holds(&format!("{shared}\nwalk(c, [_, 0])"))
            .unwrap_err()
            .contains("takes longer")
    );
    assert_eq!(
        holds("walk({\"a\": [7]}, [path, 7])\npath == [\"a\", 0]\nto_number(\"1e2\") == 100"),
        Ok(true)
    );
    let night = "package p\nzone := \"Local\"\nnight(t) if { time.clock([t, zone])[0] < 6 \
                 }\nallow if { not night(0) }";
    assert!(
        decide(&[night], get("/", &[]))
            .unwrap_err()
            .contains("time zones")
    );
    let collects = "package p\nf(n) := [s | t := sprintf(\"%9000d\", [1]); some i in \
                    numbers.range(1, n); s := concat(\"\", [t, t])]\nallow if { not f(9999) }";
    assert!(
        decide(&[collects], get("/", &[]))
            .unwrap_err()
            .contains("MiB")
    );
    assert!(
        holds("r := numbers.range(1, 2000)\nr[_] + r[_] + r[_] < 0")
            .unwrap_err()
            .contains("takes longer")
    );
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), cases: 100, failure_persistence: None, ..Default::default() })]

    #[test]
    fn odd_modules_and_requests_do_not_panic(
        words in proptest::collection::vec(proptest::sample::select(&["allow", "if", "{", "}", "[", "]", "(", ")", ":=", "x", ".", "data", "1", "\n", "é"][..]), 0..12),
        path in "[/?&=%+a-f0-9é]{0,12}",
        token in "(e30|eyJhbGciOiJIUzI1NiJ9|[a-z=é]{0,4})(\\.(e30|[a-z=]{0,4})){0,3}",
    ) {
        let _ = decide(&[&format!("package p\n{}", words.join(" "))], get(&path, &[]));
        let module = "package p\nallow if { io.jwt.decode_verify(input.attributes.request.http.headers.t, {\"secret\": \"key\"})[0] }";
        prop_assert!(!decide(&[module], get(&path, &[("t", &token)])).unwrap().allowed);
    }
}
