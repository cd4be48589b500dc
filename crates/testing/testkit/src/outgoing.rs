//! Tests that every HTTP client of the programs follows the rule of `ikada_net::outgoing`.

use crate::{
    layers::{files, members},
    workspace,
};
use std::fs;

const RULE: &str = "io/net/src/outgoing.rs";

/// Code that bypasses the rule, and the files that may have it.
const BYPASSES: [(&str, &[&str]); 13] = [
    ("reqwest::Client::new(", &[]),
    ("reqwest::get(", &[]),
    ("ClientBuilder::new(", &[]),
    ("Client::builder(", &[RULE, KUBERNETES]),
    ("Client::try_from(", &[KUBERNETES]),
    ("Client::try_default(", &[]),
    ("Client::new()", &[]),
    ("Client::default()", &[]),
    (".no_proxy()", &[RULE]),
    ("reqwest::Proxy", &[RULE]),
    ("redirect::Policy", &[RULE]),
    ("client.execute(", &[RULE]),
    (
        ".send().await",
        &[
            // These call the control plane. They try its other nodes, or report to the user.
            "programs/ctl/src/base/client.rs",
            "programs/dp/src/control_plane/call.rs",
            "programs/dp/src/control_plane/login/mod.rs",
            "programs/dp/src/join/exchange.rs",
            "programs/dp/src/plan/bootstrap.rs",
            "programs/installer/src/local_api.rs",
            // The next scrape is the retry.
            "programs/dp/src/services/metrics/scrape.rs",
        ],
    ),
];

/// kube needs a client that is built on hyper, so this file applies the parts of the rule itself.
const KUBERNETES: &str = "components/k8s/src/connection.rs";

#[test]
fn http_clients_are_built_and_called_by_the_one_rule() {
    let crates = workspace().join("crates");
    let mut violations = Vec::new();
    for member in members().values() {
        let has_client = member
            .dependencies()
            .any(|name| matches!(name, "reqwest" | "kube" | "hyper-util" | "ikada-net"));
        if member.layer() == "testing" || !has_client {
            continue;
        }
        for path in files(&member.folder().join("src")) {
            let name = path.strip_prefix(&crates).unwrap().to_str().unwrap();
            if !name.ends_with(".rs") || name.ends_with("tests.rs") || name.contains("/tests/") {
                continue;
            }
            let text = fs::read_to_string(&path).unwrap();
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            let code: String = code.split_whitespace().collect();
            for (bypass, allowed) in BYPASSES {
                if code.contains(bypass) && !allowed.contains(&name) {
                    violations.push(format!("{name} has {bypass}"));
                }
            }
        }
    }
    assert!(
        violations.is_empty(),
        "use ikada_net::outgoing::Rules: {violations:#?}"
    );
}
