//! Tests that whoever follows the advice of the diagnostic commands never returns to one of them.

use crate::{layers::files, workspace};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

const DIAGNOSIS: &[&str] = &["top", "check", "why --send"];

/// The sources of the texts that each command shows. The first prefix that fits counts.
const SHOWN_BY: [(&str, &[&str]); 20] = [
    ("components/cluster/src/collect_status", &["cluster status"]),
    (
        "components/cluster/src/member_problems",
        &["cluster status", "check"],
    ),
    ("core/explain/src/protection/", &["check"]),
    ("core/explain/src/why/", &["why", "why --send"]),
    ("core/traffic/src/send/", &["why --send"]),
    ("core/traffic/src/", DIAGNOSIS),
    ("domain/health/src/", &["check"]),
    ("programs/checks/src/upgrade", &["check --upgrade"]),
    ("programs/checks/src/", &["check"]),
    (
        "programs/cp/src/cluster/absent_proxies",
        &["cluster status"],
    ),
    ("programs/ctl/src/check/", &["check --upgrade"]),
    ("programs/ctl/src/check", &["check"]),
    ("programs/ctl/src/cluster/show", &["cluster status"]),
    ("programs/ctl/src/events", &["events"]),
    ("programs/ctl/src/inspect/zones", &["inspect zones"]),
    ("programs/ctl/src/top/", &["top"]),
    ("programs/ctl/src/why", &["why", "why --send"]),
    ("programs/ctl/src/zone/mod", &["zone status"]),
    ("rest/api/src/base/collector/", DIAGNOSIS),
    ("rest/api/src/handlers/control_plane/check", &["check"]),
];

/// Advice that does not count for one command.
const EXCEPTIONS: [(&str, &str); 6] = [
    // It has other advice for that cause, which the tests of `ikada-traffic` check.
    ("why --send", "why CLIENT SERVICE --send` on the global"),
    // Only a global says these, and a zone's check does not lead to the global's.
    ("check", "check` in the zone, which names the node"),
    ("check", "check` in the zone, and check the network"),
    ("check", "check` in the zone. Kuma and"),
    // An open zone names the closed one, whose check has the cause of that tunnel's failure.
    ("check", "check` in zone {zone:?}, which names the cause"),
    // The nodes in question advise no check, because they have none.
    ("check", "cluster status`.\""),
];

/// The code of a file without its tests and comments, and with each string on one line.
fn code(text: &str) -> String {
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let lines = code.lines().map(str::trim);
    lines
        .filter(|line| !line.starts_with("//"))
        .map(|line| line.trim_end_matches('\\'))
        .collect()
}

/// The diagnostic command that a mention such as `why CLIENT SERVICE --send` stands for.
fn command_of(mention: &str) -> Option<&'static str> {
    let words = Vec::from_iter(mention.split('`').next()?.split(' '));
    let is_meant = |command: &&str| match command.split_once(" --") {
        Some((name, flag)) => words[0] == name && words.contains(&format!("--{flag}").as_str()),
        None => words.starts_with(&Vec::from_iter(command.split(' '))),
    };

    let commands = SHOWN_BY.iter().flat_map(|it| it.1).copied();
    commands.filter(is_meant).max_by_key(|it| it.len())
}

/// For each command, the commands that it advises, each with one file that does so.
fn advice() -> BTreeMap<&'static str, BTreeMap<&'static str, String>> {
    let crates = workspace().join("crates");
    let mut all = BTreeMap::<_, BTreeMap<_, _>>::new();
    let mut unused = BTreeSet::from_iter(SHOWN_BY.map(|it| it.0));

    for layer in ["components", "core", "domain", "programs", "rest/api"] {
        for path in files(&crates.join(layer)) {
            let name = path.strip_prefix(&crates).unwrap().to_str().unwrap();
            let Some((prefix, commands)) = SHOWN_BY.iter().find(|it| name.starts_with(it.0)) else {
                continue;
            };
            if !name.ends_with(".rs") || name.ends_with("tests.rs") || name.contains("/tests/") {
                continue;
            }
            unused.remove(prefix);

            let code = code(&fs::read_to_string(&path).unwrap());
            for mention in code.split("`ikadactl ").skip(1) {
                for command in *commands {
                    let is_excepted = EXCEPTIONS
                        .iter()
                        .any(|it| it.0 == *command && mention.starts_with(it.1));
                    if let Some(advised) = command_of(mention).filter(|_| !is_excepted) {
                        all.entry(*command)
                            .or_default()
                            .insert(advised, name.to_owned());
                    }
                }
            }
        }
    }

    assert!(unused.is_empty(), "no source begins with {unused:?}");
    all
}

#[test]
fn no_advice_leads_back_to_the_command_that_gave_it() {
    let mut circles = advice();
    assert!(circles["top"].contains_key("why --send"));

    // What remains after removing the ends of all paths leads into a circle.
    while let Some(end) = circles
        .iter()
        .find(|(_, advised)| advised.keys().all(|it| !circles.contains_key(it)))
        .map(|(command, _)| *command)
    {
        circles.remove(end);
    }

    assert!(circles.is_empty(), "{circles:#?}");
}
