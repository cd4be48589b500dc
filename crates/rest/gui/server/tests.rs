use super::*;
use flate2::{Compression, write::GzEncoder};
use std::io::Write;

const ON: Settings<'static> = Settings {
    enabled: true,
    base_path: "/gui",
    public_path: None,
    api_base_path: "/",
    api_root_url: None,
    kuma_version: "2.14.3",
    mode: "zone",
    read_only: false,
    service_links: &[],
};

fn files() -> [File; 2] {
    let mut script = GzEncoder::new(Vec::new(), Compression::fast());
    script.write_all(b"start()").unwrap();
    [
        File {
            name: "index.html",
            is_gzipped: false,
            content: include_bytes!("../index.html"),
        },
        File {
            name: "assets/index-1.js",
            is_gzipped: true,
            content: script.finish().unwrap().leak(),
        },
    ]
}

fn get(settings: &Settings<'_>, path: &str) -> Response<Bytes> {
    answer_from(&files(), settings, &Request::get(path).body(()).unwrap()).unwrap()
}

fn text(response: &Response<Bytes>) -> &str {
    std::str::from_utf8(response.body()).unwrap()
}

#[test]
fn only_reads_below_the_base_path_belong_to_the_gui() {
    for request in [
        Request::get("/guitar"),
        Request::get("/meshes"),
        Request::post("/gui/"),
    ] {
        assert!(answer_from(&files(), &ON, &request.body(()).unwrap()).is_none());
    }
    let moved = get(&ON, "/gui");
    assert_eq!(
        (
            moved.status(),
            moved.headers()["location"].to_str().unwrap()
        ),
        (StatusCode::MOVED_PERMANENTLY, "./gui/")
    );
    assert_eq!(
        get(&ON, "/gui/assets/index-0.js").status(),
        StatusCode::NOT_FOUND
    );
    let head = answer_from(
        &files(),
        &ON,
        &Request::head("/gui/assets/index-1.js").body(()).unwrap(),
    )
    .unwrap();
    assert!(head.body().is_empty() && head.headers()["content-length"] == "7");
}

#[test]
fn a_deep_link_finds_the_files_and_the_api_by_relative_urls() {
    for (path, base) in [
        ("/gui/", "./"),
        ("/gui/index.html", "./"),
        ("/gui/meshes/default/map", "./../../"),
        ("/gui/meshes/", "./../"),
    ] {
        let response = get(&ON, path);
        let page = text(&response);
        assert!(
            page.contains(&format!("<base href=\"{base}\">"))
                && page.contains("\"apiUrl\":\"./../\"")
                && !page.contains("{{"),
            "{page}"
        );
    }
    let nested = get(
        &Settings {
            base_path: "/a/b",
            api_base_path: "/api",
            ..ON
        },
        "/a/b/",
    );
    assert!(text(&nested).contains("\"apiUrl\":\"./../../api\""));
}

#[test]
fn the_page_uses_the_root_urls() {
    let settings = Settings {
        public_path: Some("/console"),
        api_root_url: Some("https://mesh.example.com/cp"),
        ..ON
    };
    assert_eq!(get(&settings, "/gui").headers()["location"], "/console/");
    let response = get(&settings, "/gui/meshes/default");
    let page = text(&response);
    assert!(
        page.contains("<base href=\"/console/\">")
            && page.contains("\"apiUrl\":\"https://mesh.example.com/cp\""),
        "{page}"
    );
    assert!(
        response.headers()["content-security-policy"]
            .to_str()
            .unwrap()
            .contains("connect-src 'self' https://mesh.example.com/cp/;")
    );

    let odd = get(
        &Settings {
            public_path: Some("/\"><b>"),
            api_root_url: Some("/</script>"),
            ..ON
        },
        "/gui/",
    );
    assert!(
        text(&odd).contains("<base href=\"/&quot;><b>/\">")
            && text(&odd).contains("/\\u003c/script>")
    );
}

#[test]
fn each_page_has_its_own_nonce() {
    let nonces = [get(&ON, "/gui/"), get(&ON, "/gui/")].map(|response| {
        let policy = response.headers()["content-security-policy"]
            .to_str()
            .unwrap();
        let nonce = policy
            .split_once("'nonce-")
            .unwrap()
            .1
            .split_once('\'')
            .unwrap()
            .0;
        assert!(
            !policy.contains("unsafe") && text(&response).contains(&format!("content=\"{nonce}\"")),
            "{policy}"
        );
        assert_eq!(response.headers()["cache-control"], "no-store");
        nonce.to_owned()
    });
    assert_ne!(nonces[0], nonces[1]);
}

#[test]
fn files_are_compressed_for_clients_that_accept_it() {
    for (accepted, is_gzipped) in [
        ("br, gzip", true),
        ("GZIP;q=0.5", true),
        ("gzip; q=0", false),
        ("identity", false),
        ("", false),
    ] {
        let request = Request::get("/gui/assets/index-1.js")
            .header("accept-encoding", accepted)
            .body(())
            .unwrap();
        let response = answer_from(&files(), &ON, &request).unwrap();
        assert_eq!(
            response.headers().contains_key("content-encoding"),
            is_gzipped,
            "{accepted}"
        );
        assert_eq!(response.body() == "start()", !is_gzipped, "{accepted}");
        assert_eq!(
            response.headers()["cache-control"],
            "max-age=31536000, immutable"
        );
    }
}

#[test]
fn a_missing_gui_is_explained() {
    assert!(
        text(&get(
            &Settings {
                enabled: false,
                ..ON
            },
            "/gui/assets/index-1.js"
        ))
        .contains("apiServer.gui.enabled")
    );
    assert!(
        text(&answer_from(&[], &ON, &Request::get("/gui/").body(()).unwrap()).unwrap())
            .contains("make gui")
    );
}
