use super::{
    protocol::{GuardAnswer, GuardRequest, MAX_MESSAGE_BYTES, MessageStream},
    server::{self, AdmittedSidecars, GuardTask, MAX_CONNECTIONS_PER_WORKLOAD, PendingTask},
    *,
};
use crate::config::Config;
use proptest::prelude::*;
use serde_json::json;
use std::{fs, path::PathBuf};
use tempfile::TempDir;
use tokio::{
    io::AsyncWriteExt,
    net::UnixStream,
    sync::{mpsc, watch},
    task::JoinHandle,
};

fn address(number: u32) -> SocketAddr {
    (std::net::Ipv4Addr::from(0x0a00_0000 + number), 5432).into()
}

fn list_of(numbers: impl IntoIterator<Item = u32>) -> Interception {
    Interception {
        inbound_ports: [80, 5432].into(),
        strict_ports: [5432].into(),
        loopback_ports: [8080].into(),
        destinations: numbers.into_iter().map(address).collect(),
        takes_outside: false,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn the_guard_and_its_disk_follow_any_sequence_of_lists(
        steps in prop::collection::vec(
            (prop::collection::vec(0..12_u32, 0..12), 1..4_u16, any::<bool>(), any::<bool>()),
            1..6,
        )
    ) {
        let directory = TempDir::new().unwrap();
        let mut store = InterceptionStore::of(&directory.path().join("state"), "db");
        let mut guarded = Interception::default();

        for (numbers, port, takes_outside, is_whole) in steps {
            let next = Interception {
                inbound_ports: [port].into(),
                takes_outside,
                ..list_of(numbers)
            };
            let before = guarded.clone();

            let change = guarded.apply(next.update_from((!is_whole).then_some(&before)));
            store.save_change(&guarded, &change).unwrap();

            prop_assert_eq!(&guarded, &next);
            prop_assert!(change.added.iter().eq(&(&next.destinations - &before.destinations)));
            prop_assert!(change.removed.iter().eq(&(&before.destinations - &next.destinations)));
            prop_assert_eq!(store.load().unwrap(), Some(next));
        }
    }
}

#[test]
fn a_change_appends_only_its_own_lines_and_the_file_stays_bounded() {
    let directory = TempDir::new().unwrap();
    let mut store = InterceptionStore::of(directory.path(), "db");
    let file = directory.path().join("workload-db/destinations");
    let lines = || fs::read_to_string(&file).unwrap().lines().count();
    let mut list = list_of(0..100);
    store.save(&list).unwrap();
    let mut move_to = |first: u32| {
        let update = list_of(first..first + 100).update_from(Some(&list));
        let change = list.apply(update);
        store.save_change(&list, &change).unwrap();
    };

    move_to(1);
    assert_eq!(lines(), 102);

    (1..=50).for_each(|step| move_to(100 * step));
    assert!(lines() <= 200 + 1024);
    assert_eq!(store.load().unwrap(), Some(list_of(5000..5100)));
}

#[test]
fn damage_to_every_file_keeps_the_ports_and_the_readable_destinations() {
    let directory = TempDir::new().unwrap();
    let mut store = InterceptionStore::of(directory.path(), "db");
    store.save(&list_of(1..4)).unwrap();

    for entry in fs::read_dir(directory.path().join("workload-db")).unwrap() {
        let damaged = b"\0\0\xff\n+10.0.0.2:5432\n\n+10.0.0.3:54";
        fs::write(entry.unwrap().path(), damaged).unwrap();
    }

    assert_eq!(store.load().unwrap(), Some(list_of([2])));
}

#[test]
fn only_ports_that_cannot_be_stored_are_an_error() {
    let directory = TempDir::new().unwrap();
    fs::create_dir_all(directory.path().join("workload-db/destinations")).unwrap();
    fs::write(directory.path().join("file"), "").unwrap();
    let mut without_destinations = InterceptionStore::of(directory.path(), "db");
    let mut without_directory = InterceptionStore::of(&directory.path().join("file"), "db");

    without_destinations.save(&list_of([1])).unwrap();

    assert_eq!(without_destinations.load().unwrap(), Some(list_of([])));
    assert!(without_directory.save(&list_of([1])).is_err());
    assert!(without_directory.load().is_err());
}

#[test]
fn an_empty_list_differs_from_a_forgotten_one() {
    let directory = TempDir::new().unwrap();
    let state = directory.path().join("state");
    let mut store = InterceptionStore::of(&state, "db");
    store.forget().unwrap();
    assert!(!state.exists());

    store.save(&Interception::default()).unwrap();
    assert_eq!(store.load().unwrap(), Some(Interception::default()));

    store.forget().unwrap();
    assert_eq!(store.load().unwrap(), None);
    assert_eq!(fs::read_dir(state).unwrap().count(), 0);
}

/// The guard's socket without a firewall behind it. Its workloads are `web` and `db`.
struct TestGuard {
    socket: PathBuf,
    admitted: watch::Sender<AdmittedSidecars>,
    tasks: mpsc::Receiver<PendingTask>,
    server: JoinHandle<()>,
    _directory: TempDir,
}

fn admitting(names: &[&str]) -> AdmittedSidecars {
    let workloads = Vec::from_iter(names.iter().zip([10, 20]).map(|(name, port)| {
        let ports = json!({"inbound": port, "outbound": port + 1, "dns": port + 2});
        json!({"name": name, "users": [port], "ports": ports})
    }));

    AdmittedSidecars {
        proxy_user: nix::unistd::geteuid().as_raw(),
        config: Config::of(vec![json!({"scope": "mesh", "workloads": workloads})]).unwrap(),
    }
}

impl TestGuard {
    fn start() -> TestGuard {
        let directory = TempDir::new().unwrap();
        let socket = directory.path().join("run/guard.sock");
        let (sender, tasks) = mpsc::channel(1);
        let (admitted, receiver) = watch::channel(admitting(&["db", "web"]));
        let listener = server::listen(&socket).unwrap();
        TestGuard {
            socket,
            admitted,
            tasks,
            server: tokio::spawn(server::serve(listener, receiver, sender)),
            _directory: directory,
        }
    }

    async fn connect(&mut self) -> Result<GuardClient, GuardError> {
        self.connect_as("db").await
    }

    async fn connect_as(&mut self, workload: &str) -> Result<GuardClient, GuardError> {
        let admit = async {
            let pending = self.tasks.recv().await.unwrap();
            assert!(
                matches!(pending.task, GuardTask::Admit { workload: name, .. } if name == workload)
            );
            pending.answer.send(GuardAnswer::Done).unwrap();
            std::future::pending().await
        };

        tokio::select! {
            client = GuardClient::connect(&self.socket, workload) => client,
            never = admit => never,
        }
    }

    /// Has the client send a list, gives this answer, and returns the update that has arrived.
    async fn take(
        &mut self,
        client: &mut GuardClient,
        list: Interception,
        answer: GuardAnswer,
    ) -> InterceptionUpdate {
        let succeeds = matches!(answer, GuardAnswer::Done);
        let guard = async {
            let pending = self.tasks.recv().await.unwrap();
            pending.answer.send(answer).unwrap();
            pending.task
        };

        let (result, task) = tokio::join!(client.intercept(list), guard);
        assert_eq!(result.is_ok(), succeeds);
        match task {
            GuardTask::Change {
                request: GuardRequest::Intercept(update),
                ..
            } => update,
            other => panic!("the client has sent {other:?}"),
        }
    }
}

#[tokio::test]
async fn a_client_sends_differences_and_after_a_failure_the_whole_list() {
    let mut guard = TestGuard::start();
    let client = &mut guard.connect().await.unwrap();

    let first = guard.take(client, list_of(0..3), GuardAnswer::Done).await;
    client.intercept(list_of(0..3)).await.unwrap();
    let failure = GuardAnswer::Failed("no kernel".to_owned());
    let second = guard.take(client, list_of(1..4), failure).await;
    let third = guard.take(client, list_of(1..4), GuardAnswer::Done).await;

    assert!(first.is_whole);
    assert!(!second.is_whole);
    assert_eq!(second.added, [address(3)].into());
    assert_eq!(second.removed, [address(0)]);
    assert!(third.is_whole);
    assert_eq!(third.added.len(), 3);
}

#[tokio::test]
async fn too_many_destinations_redirect_all_outgoing_connections() {
    let mut guard = TestGuard::start();
    let client = &mut guard.connect().await.unwrap();
    let list = list_of((0..).take(MAX_DESTINATIONS + 1));

    let update = guard.take(client, list, GuardAnswer::Done).await;

    assert!(update.takes_outside);
    assert!(update.added.is_empty());
}

#[tokio::test]
async fn the_sidecar_of_an_unknown_workload_is_told_why_it_is_not_served() {
    let mut guard = TestGuard::start();

    let error = guard.connect_as("../shop").await.err().unwrap();

    assert!(error.to_string().contains("has no workload ../shop"));
}

#[tokio::test]
async fn a_sidecar_is_not_affected_by_those_of_another_workload_or_by_its_removal() {
    let mut guard = TestGuard::start();
    let mut db = guard.connect().await.unwrap();
    let mut web = guard.connect_as("web").await.unwrap();
    guard.take(&mut web, list_of([1]), GuardAnswer::Done).await;
    guard.take(&mut db, list_of([2]), GuardAnswer::Done).await;

    guard.admitted.send_replace(admitting(&["db"]));

    assert!(matches!(web.closed().await, GuardError::Unreachable(_)));
    guard.take(&mut db, list_of([3]), GuardAnswer::Done).await;
}

#[tokio::test]
async fn one_refresh_answers_all_who_wait_and_no_later_caller() {
    let directory = TempDir::new().unwrap();
    let socket = directory.path().join("refresh.sock");
    let listener = server::listen(&socket).unwrap();
    let connect = async || MessageStream::new(UnixStream::connect(&socket).await.unwrap());
    let early = [connect().await, connect().await];
    let (sender, mut tasks) = mpsc::channel(1);
    tokio::spawn(server::serve_refreshes(listener, sender));

    let first = tasks.recv().await.unwrap();
    let mut late = connect().await;
    first.answer.send(GuardAnswer::Done).unwrap();
    let second = tasks.recv().await.unwrap();
    second
        .answer
        .send(GuardAnswer::Failed(String::new()))
        .unwrap();

    for mut stream in early {
        assert!(matches!(stream.receive().await, Ok(GuardAnswer::Done)));
    }
    assert!(matches!(late.receive().await, Ok(GuardAnswer::Failed(_))));
}

#[tokio::test]
async fn only_the_newest_sidecar_counts_until_it_has_gone() {
    let mut guard = TestGuard::start();
    let mut old = guard.connect().await.unwrap();
    let mut new = guard.connect().await.unwrap();
    guard.take(&mut old, list_of([1]), GuardAnswer::Done).await;
    guard.take(&mut new, list_of([2]), GuardAnswer::Done).await;

    let error = old.release().await.unwrap_err();
    assert!(error.to_string().contains("a newer sidecar"));

    drop(new);
    assert!(matches!(old.closed().await, GuardError::Unreachable(_)));
    assert!(guard.tasks.try_recv().is_err());
}

#[tokio::test]
async fn a_client_learns_that_the_guard_has_stopped() {
    let mut guard = TestGuard::start();
    let mut client = guard.connect().await.unwrap();

    guard.server.abort();

    assert!(matches!(client.closed().await, GuardError::Unreachable(_)));
}

#[tokio::test]
async fn the_number_of_connections_is_limited_for_each_workload() {
    let mut guard = TestGuard::start();
    let mut clients = Vec::new();
    for _ in 0..MAX_CONNECTIONS_PER_WORKLOAD {
        clients.push(guard.connect().await.unwrap());
    }

    let error = guard.connect().await.err().unwrap();

    assert!(error.to_string().contains("already serves 4 sidecars"));
    assert!(guard.connect_as("web").await.is_ok());
}

#[tokio::test]
async fn a_malformed_or_endless_request_is_rejected() {
    let guard = TestGuard::start();
    let endless = vec![b' '; usize::try_from(MAX_MESSAGE_BYTES).unwrap()];

    for (request, expected) in [
        (&b"{\"hello\": 1}\n"[..], "invalid type"),
        (&endless, "more than"),
    ] {
        let mut stream = UnixStream::connect(&guard.socket).await.unwrap();
        stream.write_all(request).await.unwrap();
        let mut stream = MessageStream::new(stream);

        assert!(matches!(stream.receive().await, Ok(GuardAnswer::Done)));
        let answer: GuardAnswer = stream.receive().await.unwrap();
        assert!(format!("{answer:?}").contains(expected), "{answer:?}");
    }
}
