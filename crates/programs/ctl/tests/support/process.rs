//! Runs `ikadactl` as a process, and reads its output.

use regex::Regex;
use std::{
    path::Path,
    process::{Command, Output},
};

/// Runs the program away from the test's threads, which serve its requests.
pub async fn ikadactl(dir: &Path, args: &[String]) -> Output {
    let dir = dir.to_owned();
    let args = args.to_vec();
    let run = move || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ikadactl"));
        command
            .args(args)
            .current_dir(dir)
            .env_clear()
            .env("HOME", "/nonexistent")
            .output()
            .unwrap()
    };
    tokio::task::spawn_blocking(run).await.unwrap()
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Lines with single spaces and without ages; rows of lists in one order.
pub fn table(text: &str, list: bool) -> Vec<String> {
    let spaces = Regex::new(r"\s+").unwrap();
    let ages = Regex::new(r"\b(never|\d+[smhdy])\b").unwrap();
    let mut lines: Vec<String> = text
        .trim()
        .lines()
        .map(|l| {
            spaces
                .replace_all(&ages.replace_all(l, "AGE"), " ")
                .trim()
                .to_owned()
        })
        .collect();
    if list && lines.len() > 1 {
        lines[1..].sort();
    }
    lines
}
