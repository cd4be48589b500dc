//! Logins against a real OIDC provider.

use super::{
    audited,
    browser::{Browser, CLIENT_SECRET, ROOT_URL, location, start_provider},
    permission, start_cluster,
};
use ikada_harness::{Node, WAIT_LIMIT, api_url, ctl_ok, free_port, program, wait_until};
use reqwest::Method;
use serde_json::{Value, json};
use std::{fs, path::Path, process::Stdio};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    process::Command,
};

fn url(path: &str) -> String {
    format!("{ROOT_URL}{path}")
}

/// Waits until a node answers a request with this bearer token with this status.
async fn answers(node: &Node, path: &str, token: &str, status: u16) {
    let header = format!("Bearer {token}");
    let has_status = || async {
        node.api
            .request_with("GET", path, None, &[("authorization", header.as_str())])
            .await
            .is_ok_and(|answer| answer.status == status)
    };
    wait_until(&format!("{status} from {path}"), WAIT_LIMIT, has_status)
        .await
        .unwrap();
}

async fn a_browser_logs_in_and_out(nodes: &[Node]) {
    let mut browser = Browser::new(nodes);
    assert_eq!(browser.get(&url("/meshes")).await.status(), 403);
    let callback = browser
        .authenticate(
            &url("/auth/login?next=/mesh/gui/policies"),
            "ann+web+mesh-system:admin",
        )
        .await;
    assert_eq!(
        Browser::new(nodes).get(&callback).await.status(),
        400,
        "a login belongs to the browser that started it"
    );
    let done = browser.get(&callback).await;
    assert_eq!(location(&done), "/mesh/gui/policies");
    let cookie = browser.set_cookies["ikada_session"].clone();
    assert!(
        cookie.ends_with("; Path=/mesh/api/; Max-Age=28800; HttpOnly; SameSite=Strict; Secure"),
        "{cookie}"
    );
    assert_eq!(
        browser.get(&callback).await.status(),
        400,
        "a callback works once"
    );
    for _ in nodes {
        let user: Value = browser.get(&url("/who-am-i")).await.json().await.unwrap();
        assert_eq!(
            user,
            json!({"name": "ann@example.com", "groups": ["web", "mesh-system:authenticated"]})
        );
    }

    for (dataplane, is_from_script, status) in
        [("web", false, 403), ("db", true, 403), ("web", true, 201)]
    {
        let request = browser.request(
            Method::PUT,
            &url(&format!(
                "/meshes/default/meshtrafficpermissions/{dataplane}"
            )),
        );
        let request = request
            .json(&permission(dataplane, "Allow"))
            .header("origin", "https://proxy.test");
        let request = if is_from_script {
            request.header("x-requested-with", "fetch")
        } else {
            request
        };
        assert_eq!(
            browser.send(request).await.status(),
            status,
            "{dataplane}, {is_from_script}"
        );
    }

    let logout = browser
        .request(Method::DELETE, &url("/auth/session"))
        .header("x-requested-with", "fetch");
    assert_eq!(browser.send(logout).await.status(), 200);
    assert_eq!(browser.get(&url("/meshes")).await.status(), 403);
    let token = cookie.split(['=', ';']).nth(1).unwrap();
    for node in nodes {
        answers(node, "/meshes", token, 401).await;
    }
}

async fn a_pasted_token_logs_in_and_out_on_all_nodes(nodes: &[Node], token: &str) {
    // A node that has found the provider down waits before it asks again.
    for node in nodes {
        answers(node, "/meshes", token, 200).await;
    }

    let mut browser = Browser::new(nodes);
    let login = browser
        .request(Method::POST, &url("/auth/session"))
        .header("x-requested-with", "fetch")
        .json(&json!({"token": token}));
    assert_eq!(browser.send(login).await.status(), 200);
    let cookie = browser.set_cookies["ikada_session"].clone();
    for _ in nodes {
        assert_eq!(browser.get(&url("/meshes")).await.status(), 200);
    }

    let logout = browser
        .request(Method::DELETE, &url("/auth/session"))
        .header("x-requested-with", "fetch");
    assert_eq!(browser.send(logout).await.status(), 200);

    let session = cookie.split(['=', ';']).nth(1).unwrap();
    for node in nodes {
        answers(node, "/meshes", session, 401).await;
        answers(node, "/meshes", token, 200).await;
    }
}

fn ikadactl(config: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(program("ikadactl").unwrap());
    // `true` stands for a browser that opens: the test visits the address itself.
    command
        .args(args)
        .arg("--config-file")
        .arg(config)
        .env("BROWSER", "true")
        .kill_on_drop(true);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// Runs `ikadactl login`, and returns the token that it saved.
async fn ikadactl_logs_in(nodes: &[Node], config: &Path, has_browser: bool) -> String {
    let mut command = ikadactl(config, &["login", "--address", &api_url(&nodes[1])]);
    let mut child = command
        .args((!has_browser).then_some("--no-browser"))
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
    let mut start = String::new();
    while !start.contains(ROOT_URL) {
        start = lines
            .next_line()
            .await
            .unwrap()
            .unwrap_or_else(|| panic!("no address after {start:?}"));
    }
    let mut browser = Browser::new(nodes);
    let answer = browser.log_in(start.trim(), "bob+web").await;
    if has_browser {
        assert_eq!(browser.get(location(&answer)).await.status(), 200);
    } else {
        let page = answer.text().await.unwrap();
        child
            .stdin
            .take()
            .unwrap()
            .write_all(page.trim().lines().last().unwrap().as_bytes())
            .await
            .unwrap();
    }
    assert!(!browser.set_cookies.contains_key("ikada_session"));
    let printed = String::from_utf8(child.wait_with_output().await.unwrap().stdout).unwrap();
    assert!(
        printed.contains("as bob@example.com (groups: web, "),
        "{printed}"
    );
    let saved = fs::read_to_string(config).unwrap();
    saved
        .split([' ', '\n', '"', '\''])
        .find(|word| word.starts_with("ikada-session."))
        .unwrap()
        .to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_log_in_on_any_node_through_key_rotations_and_outages_of_the_provider() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_port().unwrap();
    let issuer = format!("http://127.0.0.1:{port}");
    let secret = dir.path().join("secret");
    let config = dir.path().join("ikadactl.yaml");
    fs::write(&secret, format!("{CLIENT_SECRET}\n")).unwrap();
    let env = [
        ("IKADA_API_SERVER_ROOT_URL", ROOT_URL),
        ("IKADA_API_SERVER_AUTHN_OIDC_ISSUER", issuer.as_str()),
        ("IKADA_API_SERVER_AUTHN_OIDC_CLIENT_ID", "ikada"),
        (
            "IKADA_API_SERVER_AUTHN_OIDC_CLIENT_SECRET_FILE",
            secret.to_str().unwrap(),
        ),
    ];
    // The cluster starts while the provider is down.
    let nodes = start_cluster(dir.path(), &env).await;
    let provider = start_provider(dir.path(), port, false).await;
    a_browser_logs_in_and_out(&nodes).await;

    let ended = ikadactl_logs_in(&nodes, &config, false).await;
    assert_eq!(
        ikadactl(&config, &["auth", "can-i", "delete", "mtp", "web"])
            .output()
            .await
            .unwrap()
            .stdout,
        b"yes\n"
    );
    assert_eq!(
        ikadactl(&config, &["logout"])
            .output()
            .await
            .unwrap()
            .stdout,
        b"Logged out\n"
    );
    answers(&nodes[0], "/meshes", &ended, 401).await;
    assert!(
        audited(&nodes[1], "bob@example.com", 1)
            .await
            .iter()
            .all(|record| record.starts_with("LOG"))
    );
    let session = ikadactl_logs_in(&nodes, &config, true).await;
    let with_address = ikadactl(
        &config,
        &["auth", "whoami", "--address", &api_url(&nodes[1])],
    )
    .output()
    .await
    .unwrap();
    assert!(
        with_address.stdout.starts_with(b"bob@example.com"),
        "{with_address:?}"
    );

    a_pasted_token_logs_in_and_out_on_all_nodes(&nodes, &session).await;

    // An outage prevents new logins, and nothing else.
    drop(provider);
    answers(&nodes[2], "/auth/login", "", 503).await;
    answers(&nodes[2], "/meshes", &session, 200).await;

    // The provider returns with a new key. Its tokens also work as bearer tokens, if they are meant
    // for this control plane.
    let provider = start_provider(dir.path(), port, true).await;
    let first = Browser::new(&nodes)
        .id_token(&issuer, "ikada", "eve+web")
        .await;
    let foreign = Browser::new(&nodes)
        .id_token(&issuer, "another-application", "eve+web")
        .await;
    answers(&nodes[0], "/meshes", &first, 200).await;
    answers(&nodes[0], "/meshes", &foreign, 401).await;
    a_pasted_token_logs_in_and_out_on_all_nodes(&nodes, &first).await;
    let wrong_signature = format!(
        "{}.{}",
        first.rsplit_once('.').unwrap().0,
        foreign.rsplit_once('.').unwrap().1
    );
    answers(&nodes[0], "/meshes", &wrong_signature, 401).await;
    drop(provider);
    answers(&nodes[0], "/meshes", &first, 200).await;

    // After another rotation, a login fetches the new key at once, and the old key stops working.
    let _provider = start_provider(dir.path(), port, true).await;
    assert_eq!(
        location(
            &Browser::new(&nodes[..1])
                .log_in(&url("/auth/login?next=/"), "eve")
                .await
        ),
        "/"
    );
    answers(&nodes[0], "/meshes", &first, 401).await;

    assert!(
        ctl_ok(Some(&nodes[0]), &["logout", "--user", "bob@example.com"])
            .await
            .ends_with(": 1\n")
    );
    answers(&nodes[2], "/meshes", &session, 401).await;
}
