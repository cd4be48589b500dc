//! `make demo-gui`: keeps the shop running until Ctrl-C, and takes commands that break and repair
//! it.
//!
//! The browser tests run it with `--json`. It then prints the addresses as one line of JSON,
//! answers each command with `ok` or an error, and stops when its input ends.

use anyhow::{Result, bail};
use ikada_demo::{fact, shop::Shop, step};
use ikada_harness::api_url;
use std::{fs, path::Path, process::ExitCode};
use tokio::sync::mpsc;

const COMMANDS: [&str; 4] = [
    "kill global-3     Kill a node",
    "start global-3    Start it again",
    "cut west          Cut a zone off from the global",
    "reconnect west    Reconnect it",
];

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let is_json = args == ["--json"];
    if !is_json && !args.is_empty() {
        eprintln!(
            "Usage: demo-gui [--json]\n\nRun a global and two zones with traffic until Ctrl-C. \
             With --json, print the addresses for tests."
        );
        return ExitCode::from(2);
    }
    ikada_demo::until_interrupted(async |dir: &Path, envoy: &Path| run(dir, envoy, is_json).await)
        .await
}

async fn run(dir: &Path, envoy: &Path, is_json: bool) -> Result<()> {
    let mut shop = Shop::start_with_progress(dir, envoy, |text| eprintln!("{text}")).await?;
    let token = shop.admin_token().await?;
    if is_json {
        let mut addresses = shop.addresses();
        addresses["token"] = token.into();
        println!("{addresses}");
    } else {
        let file = dir.join("admin.token");
        fs::write(&file, token)?;
        introduce(&shop, &file);
    }
    let mut lines = input();
    while let Some(line) = lines.recv().await {
        match execute(&mut shop, &line) {
            Ok(()) => println!("ok"),
            Err(error) => println!("error: {error:#}"),
        }
    }
    if !is_json {
        std::future::pending::<()>().await;
    }
    Ok(())
}

/// The lines of the standard input. Tokio's own reader would keep the program from exiting until
/// the next line.
fn input() -> mpsc::Receiver<String> {
    let (sender, lines) = mpsc::channel(1);
    std::thread::spawn(move || {
        for line in std::io::stdin()
            .lines()
            .map_while(Result::ok)
            .filter(|line| !line.trim().is_empty())
        {
            if sender.blocking_send(line).is_err() {
                return;
            }
        }
    });
    lines
}

fn execute(shop: &mut Shop, line: &str) -> Result<()> {
    match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["kill", node] => shop.kill_node(node),
        ["start", node] => shop.restart_node(node),
        ["cut", zone] => shop.cut_zone(zone),
        ["reconnect", zone] => shop.reconnect_zone(zone),
        _ => bail!("the commands are `kill NODE`, `start NODE`, `cut ZONE` and `reconnect ZONE`"),
    }
}

fn introduce(shop: &Shop, token_file: &Path) {
    step(&format!("Open {}/gui/", api_url(&shop.global[0].cp)));
    fact(&format!(
        "A browser on this machine is the administrator. From another machine, log in with the \
         token in {}.",
        token_file.display()
    ));
    for zone in &shop.zones {
        fact(&format!(
            "The API of zone {} is at {}",
            zone.name,
            api_url(&zone.cp)
        ));
    }
    fact(&format!("The shop's gateway is at {}", shop.gateway_url()));
    step("Things to try");
    fact(
        "On the service map, find out why recommendations cannot call catalog. Fix the policy, \
         watch the rollout, and roll it back.",
    );
    fact("Type one of these commands here, and watch the overview:");
    COMMANDS
        .iter()
        .for_each(|command| fact(&format!("  {command}")));
    step("Ctrl-C stops the demo and deletes its files.");
}
