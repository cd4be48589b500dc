//! A confirmed write is the one that was shown, on a terminal and with `--preview-id`.

use crate::support::{ApiServer, App, ikadactl, serve, text};
use axum::{Json, Router, routing::post};
use ikada_api::ApiOptions;
use ikada_model::Kind;
use ikada_world::Replicator;
use serde_json::json;
use std::process::Stdio;
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    process::{Child, Command},
};

/// Runs its arguments on a terminal of their own.
const ON_TERMINAL: &str =
    "import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:])))";

struct Session {
    api: ApiServer,
    folder: TempDir,
}

impl Session {
    async fn of(app: App) -> Session {
        Session {
            api: serve(app).await,
            folder: tempfile::tempdir().unwrap(),
        }
    }

    fn args(&self, command: &str) -> Vec<String> {
        let words = command.split(' ').chain(["--address", &self.api.url]);
        words.map(str::to_owned).collect()
    }

    /// Whether the command succeeds, and what it prints.
    async fn run(&self, command: &str) -> (bool, String) {
        let output = ikadactl(self.folder.path(), &self.args(command)).await;
        let printed = text(&output.stdout) + &text(&output.stderr);
        (output.status.success(), printed)
    }

    fn write_file(&self, name: &str) {
        let to = json!([{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "1s"}}]);
        let policy = json!({"type": "MeshTimeout", "mesh": "default", "name": name,
            "labels": {"repo": "shop"}, "spec": {"to": to}});
        let file = self.folder.path().join(format!("{name}.json"));
        std::fs::write(file, policy.to_string()).unwrap();
    }

    async fn create(&self, name: &str) {
        self.write_file(name);
        let (is_written, printed) = self.run(&format!("apply -f {name}.json")).await;
        assert!(is_written, "{printed}");
    }

    fn has(&self, name: &str) -> bool {
        let world = self.api.app.store.world();
        world.find(Kind::MeshTimeout, "default", name).is_some()
    }

    fn on_terminal(&self, command: &str) -> Terminal {
        let child = Command::new("python3")
            .args(["-c", ON_TERMINAL, env!("CARGO_BIN_EXE_ikadactl")])
            .args(self.args(command))
            .current_dir(self.folder.path())
            .env("HOME", "/nonexistent")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn();
        Terminal(child.unwrap())
    }
}

struct Terminal(Child);

impl Terminal {
    /// What is printed up to the next question.
    async fn question(&mut self) -> String {
        let screen = self.0.stdout.as_mut().unwrap();
        let mut printed = Vec::new();
        while !printed.ends_with(b"[y/N] ") {
            let byte = screen.read_u8().await;
            printed.push(byte.unwrap_or_else(|_| panic!("no question: {}", text(&printed))));
        }
        text(&printed)
    }

    async fn answer(&mut self, line: &str) {
        let keyboard = self.0.stdin.as_mut().unwrap();
        keyboard.write_all(line.as_bytes()).await.unwrap();
    }

    async fn succeeds(self) -> bool {
        self.0.wait_with_output().await.unwrap().status.success()
    }
}

/// A session with the policy `early`, and a command that deletes it and every later one.
async fn sweeping(kind: &str) -> (Session, String) {
    let session = Session::of(App::started(ApiOptions::default()).await).await;
    let revision = session.api.app.store.world().index();
    session.write_file("kept");
    session.create("early").await;
    let command = match kind {
        "delete" => "delete mesh default".to_owned(),
        "prune" => "apply -f kept.json --prune repo=shop".to_owned(),
        _ => format!("rollback --all --revision {revision}"),
    };
    (session, command)
}

#[tokio::test]
async fn a_terminal_is_asked_again_when_the_preview_is_outdated() {
    for kind in ["delete", "prune", "rollback"] {
        let (session, command) = sweeping(kind).await;
        let mut declined = session.on_terminal(&command);
        declined.question().await;
        declined.answer("n\n").await;
        assert!(!declined.succeeds().await);

        let mut terminal = session.on_terminal(&command);
        assert!(terminal.question().await.contains(r#""early" Deleted"#));
        session.create("late").await;
        terminal.answer("y\n").await;

        assert!(terminal.question().await.contains(r#""late" Deleted"#));
        assert!(session.has("early") && session.has("late"), "{kind}");
        terminal.answer("y\n").await;
        assert!(terminal.succeeds().await);
        assert!(!session.has("early") && !session.has("late"), "{kind}");
    }
}

fn preview_id(printed: &str) -> &str {
    let (_, rest) = printed.split_once("--preview-id ").expect(printed);
    rest.lines().next().unwrap()
}

#[tokio::test]
async fn a_pipeline_writes_only_what_its_dry_run_showed() {
    for kind in ["delete", "prune", "rollback"] {
        let (session, command) = sweeping(kind).await;
        let confirmed = |shown: &str| format!("{command} --preview-id {}", preview_id(shown));
        let (_, shown) = session.run(&format!("{command} --dry-run")).await;
        session.create("late").await;

        let (is_written, shown) = session.run(&confirmed(&shown)).await;
        assert!(
            !is_written && shown.contains(r#""late" Deleted"#),
            "{shown}"
        );
        assert!(session.has("early") && session.has("late"), "{kind}");

        let (is_written, printed) = session.run(&confirmed(&shown)).await;
        assert!(is_written && !session.has("late"), "{printed}");
    }
}

#[tokio::test]
async fn a_node_that_would_ignore_the_preview_id_gets_no_write() {
    let earlier_release = async |Json(request): Json<serde_json::Value>| {
        assert_eq!(request["dryRun"], true);
        Json(json!({"written": false, "revision": 1, "items": []}))
    };
    let mut app = App::new(ApiOptions::default());
    app.router = Router::new().route("/_rollback", post(earlier_release));
    let session = Session::of(app).await;

    let (is_written, printed) = session.run("rollback meshtimeout a --preview-id 0").await;

    assert!(
        !is_written && printed.contains("earlier version"),
        "{printed}"
    );
}
