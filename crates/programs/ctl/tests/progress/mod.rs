//! The progress line, on a real pseudo-terminal. The API holds its answers until a test has seen
//! what it waits for, so no test depends on how long anything takes.

use crate::support::{ApiServer, App, mesh, serve, text};
use axum::{
    extract::Request,
    middleware::{self, Next},
};
use ikada_api::ApiOptions;
use nix::{
    pty::{Winsize, openpty},
    sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr},
};
use std::{
    fs::File,
    io::{Read, Write},
    process::Stdio,
    time::Duration,
};
use tokio::{
    process::{Child, Command},
    sync::watch,
    time::timeout,
};

const ERASE: &str = "\r\u{1b}[2K";
const COLUMNS: u16 = 40;
const DEADLINE: Duration = Duration::from_secs(120);

/// An API that answers only once it is opened.
struct HeldApi {
    server: ApiServer,
    is_open: watch::Sender<bool>,
    requests: watch::Receiver<usize>,
}

impl HeldApi {
    async fn start() -> HeldApi {
        let (is_open, opened) = watch::channel(false);
        let (counter, requests) = watch::channel(0);
        let hold = move |request: Request, next: Next| {
            let mut opened = opened.clone();
            counter.send_modify(|count| *count += 1);
            async move {
                opened.wait_for(|is_open| *is_open).await.ok();
                next.run(request).await
            }
        };

        let mut app = App::new(ApiOptions::default());
        app.store.preload(vec![mesh("shop")]).await;
        app.router = app.router.layer(middleware::from_fn(hold));
        HeldApi {
            server: serve(app).await,
            is_open,
            requests,
        }
    }

    fn open(&self) {
        self.is_open.send_replace(true);
    }
}

/// `ikadactl` on a terminal of its own.
struct TerminalSession {
    child: Child,
    keyboard: File,
    /// All that the terminal has received.
    received: watch::Receiver<String>,
}

impl TerminalSession {
    /// `redirect` may take streams away from the terminal.
    fn start(api: &HeldApi, line: &str, redirect: impl FnOnce(&mut Command)) -> TerminalSession {
        let size = Winsize {
            ws_row: 24,
            ws_col: COLUMNS,
            ws_xpixel: 0,
            ws_ypixel: 0,
        };
        let pty = openpty(&size, None).unwrap();
        // Unlike the originals, the copies are closed in the children of other tests.
        let [master, slave] = [pty.master, pty.slave].map(|fd| fd.try_clone().unwrap());

        let mut command = Command::new(env!("CARGO_BIN_EXE_ikadactl"));
        command
            .args(["--no-config", "--api-timeout=10m", "--address"])
            .arg(&api.server.url)
            .args(line.split(' '))
            .env_clear()
            .env("TERM", "xterm")
            .stdin(slave.try_clone().unwrap())
            .stdout(slave.try_clone().unwrap())
            .stderr(slave)
            .kill_on_drop(true);
        redirect(&mut command);

        let (sender, received) = watch::channel(String::new());
        let mut screen = File::from(master.try_clone().unwrap());
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = screen.read(&mut buffer) {
                sender.send_modify(|all| all.push_str(&text(&buffer[..length])));
            }
        });
        TerminalSession {
            child: command.spawn().unwrap(),
            keyboard: master.into(),
            received,
        }
    }

    async fn wait_for(&mut self, wanted: &str, times: usize) {
        let seen = self
            .received
            .wait_for(|all| all.matches(wanted).count() >= times);
        let is_seen = timeout(DEADLINE, seen).await.is_ok_and(|seen| seen.is_ok());
        assert!(is_seen, "no {wanted:?} in {:?}", *self.received.borrow());
    }

    /// Returns all that the terminal has received, and the piped output.
    async fn finish(mut self) -> (String, String) {
        let output = timeout(DEADLINE, self.child.wait_with_output()).await;
        while timeout(DEADLINE, self.received.changed())
            .await
            .unwrap()
            .is_ok()
        {}
        let received = self.received.borrow().clone();
        (received, text(&output.unwrap().unwrap().stdout))
    }
}

/// What stays on the screen.
fn visible(received: &str) -> String {
    let lines = received.split("\r\n");
    Vec::from_iter(lines.filter_map(|line| line.rsplit(ERASE).next())).join("\n")
}

/// Lasts until a command that starts now has drawn its line several times.
async fn outlast_the_delay() {
    let api = HeldApi::start().await;
    let mut witness = TerminalSession::start(&api, "get meshes", |_| {});
    witness.wait_for("Listing meshes", 3).await;
}

#[tokio::test]
async fn a_command_that_names_no_step_shows_progress_and_leaves_no_trace() {
    let api = HeldApi::start().await;
    let mut session = TerminalSession::start(&api, "get mesh shop -o name", |_| {});

    session.wait_for(" s] Working", 2).await;
    api.open();
    let (received, _) = session.finish().await;

    assert_eq!(visible(&received), "shop\n");
}

#[tokio::test]
async fn the_line_fits_the_terminal_and_stays_out_of_a_file() {
    let api = HeldApi::start().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let line = "get meshloadbalancingstrategies --mesh shop -o yaml";
    let mut session = TerminalSession::start(&api, line, |command| {
        command.stdout(file.reopen().unwrap());
    });

    session.wait_for("Listing meshloadbalancing", 1).await;
    api.open();
    let (received, _) = session.finish().await;

    let widest = received.split(ERASE).map(str::len).max();
    assert!(widest < Some(COLUMNS.into()), "{received:?}");
    assert_eq!(visible(&received), "");
    let written = std::fs::read_to_string(file.path()).unwrap();
    assert_eq!(written, "items: []\nnext: null\ntotal: 0\n");
}

#[tokio::test]
async fn a_pipeline_or_a_log_gets_no_progress() {
    let mut api = HeldApi::start().await;
    let log = tempfile::NamedTempFile::new().unwrap();
    let piped = TerminalSession::start(&api, "get meshes -o name", |command| {
        command.stdout(Stdio::piped());
    });
    let logged = TerminalSession::start(&api, "get meshes -o name", |command| {
        command.stderr(log.reopen().unwrap());
    });

    let asked = api.requests.wait_for(|count| *count >= 2);
    timeout(DEADLINE, asked).await.unwrap().unwrap();
    outlast_the_delay().await;
    api.open();

    assert_eq!(piped.finish().await, (String::new(), "shop\n".to_owned()));
    assert_eq!(logged.finish().await.0, "shop\r\n");
    assert_eq!(std::fs::read_to_string(log.path()).unwrap(), "");
}

#[tokio::test]
async fn nothing_is_drawn_while_another_program_has_the_terminal() {
    // As at the prompt for a password, and in an editor.
    for flag in [LocalFlags::ECHO, LocalFlags::ICANON] {
        let api = HeldApi::start().await;
        let mut session = TerminalSession::start(&api, "get meshes", |_| {});
        let usual = tcgetattr(&session.keyboard).unwrap();
        let mut taken = usual.clone();
        taken.local_flags.remove(flag);

        tcsetattr(&session.keyboard, SetArg::TCSANOW, &taken).unwrap();
        outlast_the_delay().await;
        let so_far = session.received.borrow().clone();
        outlast_the_delay().await;
        assert_eq!(*session.received.borrow(), so_far);

        tcsetattr(&session.keyboard, SetArg::TCSANOW, &usual).unwrap();
        let drawn = so_far.matches("Listing meshes").count();
        session.wait_for("Listing meshes", drawn + 1).await;
    }
}

#[tokio::test]
async fn nothing_is_drawn_over_a_question() {
    const QUESTION: &str = "[y/N] ";
    let api = HeldApi::start().await;
    let mut session = TerminalSession::start(&api, "delete mesh shop", |_| {});

    session.wait_for(ERASE, 1).await;
    api.open();
    session.wait_for(QUESTION, 1).await;
    outlast_the_delay().await;
    session.keyboard.write_all(b"n\n").unwrap();
    let (received, _) = session.finish().await;

    let shown = visible(&received);
    assert!(shown.contains(&format!("{QUESTION}n\n")), "{received:?}");
    assert!(shown.ends_with("nothing was changed\n"), "{received:?}");
    assert!(!shown.contains(" s] "), "{received:?}");
}
