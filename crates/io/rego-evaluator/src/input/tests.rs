use super::{Input, Malformed};
use crate::evaluator::Value;
use ikada_rego::{Peer, Request};
use proptest::prelude::*;
use serde_json::json;

const FORM: &str = "application/x-www-form-urlencoded";
const MULTIPART: &str = "multipart/form-data; boundary=b0";

fn post(headers: &[(&str, &str)], body: impl Into<Vec<u8>>) -> Request {
    let owned = |&(name, value): &(&str, &str)| (name.to_owned(), value.to_owned());
    Request {
        path: "/".to_owned(),
        headers: headers.iter().map(owned).collect(),
        body: body.into(),
        max_body: Some(1024),
        ..Request::default()
    }
}

fn get(path: &str) -> Input {
    Input::from(Request {
        path: path.to_owned(),
        ..Request::default()
    })
}

fn parsed(content_type: &str, body: &str) -> Result<Value, Malformed> {
    let input = Input::from(post(&[("content-type", content_type)], body));
    match input.malformed() {
        Some(reason) => Err(reason),
        None => Ok(input.parsed_body),
    }
}

fn part(headers: &str, content: &str) -> String {
    format!("--b0\r\nContent-Disposition: form-data; {headers}\r\n\r\n{content}\r\n")
}

#[test]
fn attributes_have_the_types_of_the_plugin() {
    let input = Input::from(Request {
        source: Peer {
            address: None,
            principal: "spiffe://default/client".to_owned(),
        },
        time: 1_700_000_000_000_000_005,
        size: 7,
        ..Request::default()
    });
    let request = &input.document["attributes"]["request"];
    assert_eq!(
        request["time"],
        json!({"seconds": 1_700_000_000, "nanos": 5})
    );
    assert_eq!(request["http"]["size"], 7);
    assert_eq!(
        input.document["source_principal"],
        "spiffe://default/client"
    );
    assert_eq!(get("/").document.get("source_principal"), None);
}

#[test]
fn a_multipart_form_has_its_fields() {
    let body = [
        part("name=\"role\"", "user"),
        part("NAME=role", "admin"),
        part("name=\"a;b\"; filename=\"\"", ""),
        part("name=data\r\nContent-Type: application/json", "{\"n\": 1}"),
        "--b0--\r\n".to_owned(),
    ];
    let fields = Value::from(json!({"role": ["user", "admin"], "a;b": [""], "data": [{"n": 1}]}));
    assert_eq!(parsed(MULTIPART, &body.concat()), Ok(fields.clone()));
    let quoted = "Multipart/Form-Data; charset=UTF-8; boundary=\"b0\"";
    assert_eq!(parsed(quoted, &body.concat()), Ok(fields));
}

#[test]
fn json_is_read_as_go_reads_it() {
    let json = |body: &str| parsed("application/json; utf-8", body).unwrap();
    assert!(json("100.000000000000001") > json("100"));
    assert_eq!(json(r#""\ud83d""#), "\u{fffd}".into());
    let special = json(r#"{"$serde_json::private::RawValue": "1"}"#);
    assert!(special.as_object().is_some());
    assert_eq!(parsed("application/grpc+json", "\0\0"), Ok(Value::Null));
}

#[test]
fn a_body_that_servers_may_read_differently_is_rejected() {
    let role = part("name=role", "admin");
    let closed = |part: String| format!("{part}--b0--");
    let multiparts = [
        role.clone(),
        closed(role.replace("\r\n", "\n")),
        closed(format!("x{role}")),
        format!("--b0--\r\n{role}--b0--"),
        closed(part("name=note", &format!("x\n{role}"))),
        closed(part("name=note; name=role", "admin")),
        closed(part("name=note; name*=UTF-8''role", "admin")),
        closed(part("name=note;\r\n name=role", "admin")),
        closed(part(
            "name=note\r\nContent-Disposition: form-data; name=role",
            "admin",
        )),
        closed(part("filename=role", "admin")),
        closed(part(
            "name=role\r\nContent-Transfer-Encoding: base64",
            "YWRtaW4=",
        )),
        closed(part(
            "name=role\r\nContent-Type: text/plain; charset=utf-16",
            "a",
        )),
        closed(part("name=role\r\nContent-Type: application/json", "{")),
    ];
    for body in multiparts {
        assert!(parsed(MULTIPART, &body).is_err(), "{body:?}");
    }
    let whole = closed(role);
    let others = [
        ("multipart/form-data", whole.as_str()),
        ("multipart/form-data; boundary=b0; boundary=b1", &whole),
        (
            "application/x-www-form-urlencoded; x=\"application/json\"",
            "\"&role=admin&\"",
        ),
        ("application/x-www-form-urlencoded; charset=ibm037", "a=b"),
        ("application/merge-patch+json", "{\"role\": \"admin\",}"),
        (FORM, "note=x;role=admin"),
        (FORM, "role=%zz"),
    ];
    for (content_type, body) in others {
        assert!(
            parsed(content_type, body).is_err(),
            "{content_type}: {body}"
        );
    }
    let compressed = post(&[("content-type", FORM), ("content-encoding", "gzip")], "x");
    assert_eq!(
        Input::from(compressed).malformed(),
        Some(Malformed::Encoding)
    );
    assert_eq!(parsed("text/plain", "role=%zz"), Ok(Value::Null));
}

#[test]
fn a_body_is_cut_unless_something_shows_its_end() {
    let is_cut = |headers: &[(&str, &str)], size: usize| {
        let input = Input::from(post(headers, vec![b'a'; size]));
        input.document["truncated_body"] == true
    };
    let whole = ("x-envoy-auth-partial-body", "false");
    let chunked = ("transfer-encoding", "chunked");
    assert!(is_cut(&[whole, ("content-length", "2016")], 1024));
    assert!(is_cut(&[whole, chunked], 1024));
    assert!(is_cut(&[whole], 1024));
    // Envoy reads no body of a request for an upgrade.
    assert!(is_cut(&[("content-length", "10")], 0));
    assert!(is_cut(&[chunked], 0));
    assert!(!is_cut(&[whole, ("content-length", "1024")], 1024));
    assert!(!is_cut(&[whole, chunked], 1023));
    assert!(!is_cut(&[whole, chunked], 0));
    assert!(!is_cut(&[], 0));
}

#[test]
fn a_bad_escape_or_a_hidden_parent_is_rejected() {
    let cases = [
        ("/a%zz", Malformed::Escape),
        ("/a?b=%4", Malformed::Escape),
        ("/a?b=1;admin=1", Malformed::Semicolon),
        ("/x%5c..%5cadmin", Malformed::HiddenParent),
        ("/x/..;/admin", Malformed::HiddenParent),
        ("/x/..%2Fadmin", Malformed::HiddenParent),
    ];
    for (path, reason) in cases {
        assert_eq!(get(path).malformed(), Some(reason), "{path}");
    }
}

#[test]
fn a_method_with_a_small_letter_is_rejected() {
    for (method, reason) in [("POSt", Some(Malformed::Method)), ("M-SEARCH", None)] {
        let mut request = post(&[], "");
        request.method = method.to_owned();

        assert_eq!(Input::from(request).malformed(), reason, "{method}");
    }
}

#[test]
fn an_ambiguous_path_has_a_second_reading() {
    for path in [
        "//admin",
        "/.%2fadmin",
        "/admin;x",
        "/%5cadmin",
        "/;a/admin%3Bb",
    ] {
        let lenient = get(&format!("{path}?a=1")).lenient().unwrap().document;
        assert_eq!(lenient["parsed_path"], json!(["admin"]), "{path}");
        assert_eq!(
            lenient["attributes"]["request"]["http"]["path"],
            "/admin?a=1"
        );
    }
    for path in ["", "/", "/a/", "/a/b%20c", "/a.b/..c", "*"] {
        assert!(get(path).lenient().is_none(), "{path}");
    }
}

proptest! {
    #[test]
    fn no_request_makes_the_parsers_panic(
        path in "[/%;.?&=a2f\\\\é]{0,12}",
        parameters in "(; ?(boundary|charset|é)\\*?=[\"\\\\b0é;]{0,4}){0,3}",
        body in "(--b0|--|\r\n|\n|Content-Disposition: form-data|; name=|\"|\\\\|é|:){0,14}",
    ) {
        for content_type in [MULTIPART.to_owned(), format!("multipart/form-data{parameters}")] {
            let request = post(&[("content-type", &content_type)], body.clone());
            let input = Input::from(request);
            prop_assert_eq!(input.malformed().is_none(), input.document.get("parsed_path").is_some());
        }
        if let Some(lenient) = get(&path).lenient() {
            prop_assert_ne!(lenient.document, get(&path).document);
        }
    }
}
