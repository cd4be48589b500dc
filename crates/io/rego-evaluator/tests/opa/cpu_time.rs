//! Reports the CPU time of a decision in Ikada and in OPA, for tables of routes at two sizes. Only
//! the decisions are asserted. `--nocapture` shows the report.
//!
//! OPA's time includes its HTTP server. Compare each program's growth, which the last columns have.

use crate::{
    decisions::{compile, request},
    judge::{Answer, Server, Version},
};
use ikada_rego_workers::thread_time;
use serde_json::json;
use std::time::Duration;

const REQUESTS: u32 = 50;
const GROWTH: usize = 3;

/// A module with a list of routes. `#` stands for the number of a route.
struct Table {
    name: &'static str,
    routes: usize,
    entry: &'static str,
    condition: &'static str,
}

const TABLES: [Table; 4] = [
    Table {
        name: "prefixes",
        routes: 100,
        entry: "/api/things#/",
        condition: "startswith(path, entry)",
    },
    Table {
        name: "globs",
        routes: 100,
        entry: "/api/things#/*/items/*",
        condition: r#"glob.match(entry, ["/"], path)"#,
    },
    Table {
        name: "regexes",
        routes: 100,
        entry: "^/api/things#/[^/]+/items/[a-z]+$",
        condition: "regex.match(entry, path)",
    },
    Table {
        name: "regexes with {1,255}",
        routes: 20,
        entry: "^/api/things#/[^/]{1,255}/items/b$",
        condition: "regex.match(entry, path)",
    },
];

/// The mean time of a decision after the first.
fn mean_time(clock: impl Fn() -> Duration, mut allows: impl FnMut() -> bool) -> Duration {
    assert!(allows());
    let start = clock();
    for _ in 0..REQUESTS {
        assert!(allows());
    }
    (clock() - start) / REQUESTS
}

/// The milliseconds that Ikada and OPA take for a request to the last route.
fn measure(server: &Server, table: &Table, routes: usize) -> (f64, f64) {
    let entries = Vec::from_iter((1..=routes).map(|n| table.entry.replace('#', &n.to_string())));
    let module = format!(
        "package p\nentries := {}\npath := input.attributes.request.http.path\n\
         allow if {{ some entry in entries; {} }}",
        json!(entries),
        table.condition
    );
    let mut program = compile(&module);
    assert_eq!(server.load(&module), None);
    let (request, input) = request("GET", &format!("/api/things{routes}/a/items/b"));

    let own = mean_time(thread_time, || {
        program.decide(&request.clone().into()).unwrap().allowed
    });
    let yes = Answer::Value(true.into());
    let opa = mean_time(
        || server.cpu_time(),
        || server.ask("p/allow", &input).agrees_with(&yes),
    );
    (own.as_secs_f64() * 1e3, opa.as_secs_f64() * 1e3)
}

#[test]
#[ignore = "needs opa"]
fn both_allow_the_last_route_of_a_table_and_their_cpu_time_is_reported() {
    let server = Server::start(Version::V1);
    let build = if cfg!(debug_assertions) {
        "debug"
    } else {
        "optimized"
    };
    println!("| Table | Routes | Ikada ({build}), ms | OPA, ms | Ikada's growth | OPA's growth |");
    for table in &TABLES {
        let more_routes = GROWTH * table.routes;
        let (own, opa) = measure(&server, table, table.routes);
        let (own_large, opa_large) = measure(&server, table, more_routes);
        println!(
            "| {} | {}, {more_routes} | {own:.2}, {own_large:.2} | {opa:.2}, {opa_large:.2} \
             | {:.1} | {:.1} |",
            table.name,
            table.routes,
            own_large / own,
            opa_large / opa
        );
    }
}
