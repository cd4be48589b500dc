use super::*;
use ikada_dp_common::tasks::TaskSet;
use ikada_model::tunnel::ClosedZone;
use nix::sys::signal::{Signal, kill};
use tokio::sync::Semaphore;

const TIMEOUT: Duration = Duration::from_secs(120);
/// A tunnel process that reports each order as the detail of a link, and outlasts its input.
const ECHO: &str = r#"
while read -r order; do
  detail=$(printf %s "$order" | tr -d '"')
  link='"zone":"site","key":"key of first","state":"up","since":"2026-01-01T00:00:00Z"'
  printf '{"Report":{"key":"a","ports":{"site":23001},"links":[{%s,"detail":"%s"}]}}\n' \
    "$link" "$$ $detail"
done
exec sleep 600"#;

/// A supervisor, and what an ingress has around it.
struct Ingress {
    plans: watch::Sender<Option<Arc<TunnelPlan>>>,
    is_draining: watch::Sender<bool>,
    reports: watch::Receiver<Option<TunnelReport>>,
    processes: TunnelProcesses,
    /// Each permit confirms once that the plan is withdrawn.
    withdrawals: Arc<Semaphore>,
    tasks: TaskSet,
}

impl Ingress {
    fn start(script: &'static str, processes: TunnelProcesses) -> Ingress {
        Ingress::expecting_reports(TIMEOUT, script, processes)
    }

    fn expecting_reports(
        report_interval: Duration,
        script: &'static str,
        processes: TunnelProcesses,
    ) -> Ingress {
        let (sender, reports) = watch::channel(None);
        let mut ingress = Ingress {
            plans: watch::Sender::new(None),
            is_draining: watch::Sender::new(false),
            reports,
            processes,
            withdrawals: Arc::new(Semaphore::new(0)),
            tasks: TaskSet::default(),
        };

        let supervisor = TunnelSupervisor {
            plans: ingress.plans.subscribe(),
            is_draining: ingress.is_draining.subscribe(),
            reports: sender,
            processes: ingress.processes.clone(),
            report_interval,
        };
        let command = move || {
            let mut command = Command::new("sh");
            command.args(["-c", script]);
            Ok(command)
        };
        let withdrawals = ingress.withdrawals.clone();
        let until_withdrawn = move || {
            let permit = withdrawals.clone().acquire_owned();
            async { permit.await.unwrap().forget() }
        };
        ingress
            .tasks
            .spawn(supervisor.run(command, until_withdrawn));
        ingress
    }

    fn plan(&self, zone: &str) {
        let site = ClosedZone {
            keys: vec![format!("key of {zone}")],
            port: Some(23000),
        };
        self.plans.send_replace(Some(Arc::new(TunnelPlan {
            zone: zone.to_owned(),
            listener: ([127, 0, 0, 1], 10001).into(),
            is_closed: false,
            open_ingresses: Vec::new(),
            closed_zones: [("site".to_owned(), site)].into(),
            withdrawn: [].into(),
        })));
    }

    async fn report(&mut self, is_awaited: impl Fn(&TunnelReport) -> bool) -> TunnelReport {
        let awaited = self
            .reports
            .wait_for(|it| it.as_ref().is_some_and(&is_awaited));
        let report = tokio::time::timeout(TIMEOUT, awaited).await.unwrap();
        report.unwrap().clone().unwrap()
    }

    /// Waits until a process has got an order with this text, and returns its id.
    async fn receiver_of(&mut self, text: &str) -> i32 {
        let has_text = |it: &TunnelReport| it.links.iter().any(|it| it.detail.contains(text));
        let report = self.report(has_text).await;
        let (pid, _) = report.links[0].detail.split_once(' ').unwrap();
        pid.parse().unwrap()
    }

    async fn until_collected(&self, pid: i32) {
        let start = Instant::now();
        while self.processes.ids().contains(&pid) {
            assert!(start.elapsed() < TIMEOUT);
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Ends the supervisor as a reload does, and returns what the next program adopts.
    async fn hand_over(mut self) -> TunnelProcesses {
        self.tasks.shutdown().await;
        TunnelProcesses::adopt(self.processes.running())
    }

    async fn stop(self) {
        self.hand_over().await.kill_all().await;
    }
}

fn exists(pid: i32) -> bool {
    kill(Pid::from_raw(pid), None).is_ok()
}

#[tokio::test]
async fn one_process_lasts_from_the_first_plan_until_the_plan_is_withdrawn() {
    let mut ingress = Ingress::start(ECHO, TunnelProcesses::default());
    tokio::task::yield_now().await;
    assert!(ingress.processes.is_empty());

    ingress.plan("first");
    let pid = ingress.receiver_of("first").await;
    ingress.plans.send_replace(None);
    ingress.is_draining.send_replace(true);
    assert_eq!(ingress.receiver_of("Drain").await, pid);
    ingress.plan("second");
    assert_eq!(ingress.receiver_of("second").await, pid);

    ingress.plans.send_replace(None);
    ingress.withdrawals.add_permits(1);
    let last = ingress.report(|it| it.links.is_empty()).await;

    assert!(!exists(pid));
    assert_eq!(last.key, "a");
    assert!(last.ports.is_empty());
}

#[tokio::test]
async fn a_process_that_crashes_is_reported_and_gets_the_plan_after_its_restart() {
    let mut ingress = Ingress::start(ECHO, TunnelProcesses::default());
    ingress.plan("first");
    let pid = ingress.receiver_of("first").await;

    // Without a plan it is not restarted, so the report of the crash stays.
    ingress.plans.send_replace(None);
    kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
    let down = ingress.report(|it| it.problem.is_some()).await;
    ingress.plan("second");
    let next = ingress.receiver_of("second").await;

    assert_eq!(
        down.problem.unwrap(),
        "the tunnel process has ended (SIGKILL)"
    );
    assert_eq!(down.key, "a");
    assert_eq!(down.ports["site"], 23001);
    assert_eq!(down.links[0].state, LinkState::Absent);
    assert_eq!(ingress.processes.ids(), [next]);
    ingress.stop().await;
}

#[tokio::test]
async fn a_process_that_never_reports_leaves_the_published_ports() {
    let mut ingress = Ingress::start("exit 3", TunnelProcesses::default());

    ingress.plan("first");
    let down = ingress.report(|it| it.problem.is_some()).await;

    assert!(down.problem.unwrap().contains("exit status 3"));
    assert_eq!(down.ports["site"], 23000);
    ingress.stop().await;
}

#[tokio::test]
async fn a_predecessor_outlasts_a_reload_and_is_collected_when_it_ends() {
    let mut old = Ingress::start(ECHO, TunnelProcesses::default());
    old.plan("first");
    let predecessor = old.receiver_of("first").await;

    let mut new = Ingress::start(ECHO, old.hand_over().await);
    new.plan("second");
    let successor = new.receiver_of("second").await;
    assert_eq!(new.processes.ids(), [predecessor, successor]);

    kill(Pid::from_raw(predecessor), Signal::SIGKILL).unwrap();
    new.until_collected(predecessor).await;
    new.stop().await;
}

#[tokio::test]
async fn a_predecessor_ends_if_the_plan_was_withdrawn_during_the_reload() {
    let mut old = Ingress::start(ECHO, TunnelProcesses::default());
    old.plan("first");
    let predecessor = old.receiver_of("first").await;

    let mut new = Ingress::start(ECHO, old.hand_over().await);
    new.withdrawals.add_permits(1);
    new.report(|it| it.links.is_empty()).await;

    assert!(!exists(predecessor));
}

#[tokio::test]
async fn a_predecessor_without_a_successor_goes_on_only_until_a_key_is_revoked() {
    let mut old = Ingress::start(ECHO, TunnelProcesses::default());
    old.plan("first");
    let predecessor = old.receiver_of("first").await;

    let mut new = Ingress::start("exit 3", old.hand_over().await);
    new.plan("first");
    new.report(|it| it.problem.is_some()).await;
    assert!(exists(predecessor));

    new.plan("second");
    new.until_collected(predecessor).await;
    new.stop().await;
}

#[tokio::test]
async fn a_predecessor_without_a_successor_ends_if_a_key_was_revoked_during_the_reload() {
    let mut old = Ingress::start(ECHO, TunnelProcesses::default());
    old.plan("first");
    let predecessor = old.receiver_of("first").await;

    let new = Ingress::start("exit 3", old.hand_over().await);
    new.plan("second");

    new.until_collected(predecessor).await;
    assert!(!exists(predecessor));
    new.stop().await;
}

#[tokio::test]
async fn a_process_that_hangs_is_reported_and_then_replaced() {
    let interval = Duration::from_millis(10);
    let mut ingress =
        Ingress::expecting_reports(interval, "exec sleep 600", TunnelProcesses::default());

    ingress.plan("first");
    let down = ingress.report(|it| it.problem.is_some()).await;
    let hanging = ingress.processes.ids()[0];
    ingress.until_collected(hanging).await;

    assert_eq!(down.problem.unwrap(), "the tunnel process does not answer");
    assert!(!exists(hanging));
    ingress.stop().await;
}

#[tokio::test]
async fn a_predecessor_that_never_hands_over_is_ended_with_its_successor() {
    let mut old = Ingress::start(ECHO, TunnelProcesses::default());
    old.plan("first");
    let predecessor = old.receiver_of("first").await;

    let interval = Duration::from_millis(10);
    let new = Ingress::expecting_reports(interval, "exec sleep 600", old.hand_over().await);
    new.plan("first");

    new.until_collected(predecessor).await;
    assert!(!exists(predecessor));
    new.stop().await;
}
