//! Machines of a test: namespaces with a network, a host name and a `resolv.conf` of their own,
//! joined by a bridge that leads nowhere else.

use crate::{Node, Process, Wait, program, wait_until, workspace};
use anyhow::{Context, Result, ensure};
use std::{
    fs,
    os::{fd::AsRawFd, unix::fs::PermissionsExt},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

/// The address of the test itself, and so of its control planes.
pub const HUB: &str = "10.77.0.1";
/// The name server of all machines: the one with the number 9.
pub const OUTSIDE: &str = "10.77.0.9";
/// Runs the proxies.
pub const PROXY_USER: u32 = 5678;
const WAIT_LIMIT: Duration = Duration::from_secs(60);
/// Set in the process that has a network of its own.
const INSIDE: &str = "IKADA_TEST_HAS_MACHINES";

fn output(mut command: Command) -> Result<String> {
    let out = command.output()?;
    let text = String::from_utf8_lossy(&out.stdout).into_owned();
    ensure!(
        out.status.success(),
        "{command:?}: {text}{}",
        String::from_utf8_lossy(&out.stderr)
    );
    Ok(text)
}

fn shell(script: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-ec", script]);
    command
}

/// True in a process that may make machines. Any other process runs the current test in such a
/// process, and fails if that does.
pub fn in_own_network() -> Result<bool> {
    if std::env::var_os(INSIDE).is_some() {
        output(shell(&format!(
            "ip link set lo up; ip link add hub address 02:00:00:00:00:01 up type bridge; ip \
             address add {HUB}/24 dev hub"
        )))?;
        return Ok(true);
    }
    let test = std::thread::current().name().unwrap_or_default().to_owned();
    output(shell(
        "unshare --net --mount true; for tool in ip nft iptables iptables-legacy curl setpriv; do \
         command -v $tool; done",
    ))
    .context("this test needs root and the packages iproute2, nftables, iptables and curl")?;
    let mut again = Command::new("unshare");
    again
        .arg("--net")
        .arg(std::env::current_exe()?)
        .args(["--exact", &test, "--include-ignored", "--nocapture"])
        .env(INSIDE, "1");
    ensure!(
        output(again)?.contains(" 1 passed"),
        "there is no test {test:?}"
    );
    Ok(false)
}

/// A directory that every user can read, with `ikada-dp` and `envoy` in it: only root may be able
/// to read the build directory.
pub fn shared_directory(envoy: &Path) -> Result<tempfile::TempDir> {
    let dir = tempfile::tempdir()?;
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o1777))?;
    for (name, from) in [
        ("ikada-dp", program("ikada-dp")?),
        ("envoy", envoy.canonicalize()?),
    ] {
        let to = dir.path().join(name);
        fs::hard_link(&from, &to).or_else(|_| fs::copy(&from, &to).map(drop))?;
    }
    fs::write(
        dir.path().join("resolv.conf"),
        format!("nameserver {OUTSIDE}\n"),
    )?;
    fs::write(
        dir.path().join("nsswitch.conf"),
        "passwd: files\ngroup: files\nhosts: dns\n",
    )?;
    Ok(dir)
}

/// Moves this thread into a network namespace.
fn enter_network(namespace: &fs::File) -> std::io::Result<()> {
    // SAFETY: the call takes an open descriptor, and touches no memory.
    #[allow(unsafe_code)]
    let result = unsafe { nix::libc::setns(namespace.as_raw_fd(), nix::libc::CLONE_NEWNET) };
    nix::errno::Errno::result(result)?;
    Ok(())
}

/// A machine that runs `machine_app.py`. Dropping it removes its namespaces.
pub struct Machine {
    name: String,
    dir: PathBuf,
    app: Process,
}

impl Machine {
    /// With the addresses `10.77.0.NUMBER` and `fd77::NUMBER`; `dir` is a [`shared_directory`].
    pub async fn start(dir: &Path, name: &str, number: u8) -> Result<Machine> {
        let machine = Machine::unplugged(dir, name).await?;
        output(shell(&format!(
            "ip link add m{number} master hub up type veth peer name eth0 netns {}",
            machine.app.id()
        )))?;
        machine.run(&format!(
            "ip address add 10.77.0.{number}/24 dev eth0; ip address add fd77::{number}/64 dev \
             eth0 nodad; ip link set eth0 up; ip route add default via {HUB}"
        ))?;
        Ok(machine)
    }

    /// A container of this machine, behind its interface `guests` in `10.78.0.0/24`.
    pub async fn guest(&self) -> Result<Machine> {
        let guest = Machine::unplugged(&self.dir, &format!("guest-of-{}", self.name)).await?;
        self.run(&format!(
            "ip link add guests up type veth peer name eth0 netns {}; ip address add 10.78.0.1/24 \
             dev guests",
            guest.app.id()
        ))?;
        guest.run(
            "ip address add 10.78.0.2/24 dev eth0; ip link set eth0 up; ip route add default via \
             10.78.0.1",
        )?;
        Ok(guest)
    }

    /// A container of this machine at `172.17.0.2` and `fd17::2`, behind a bridge such as an engine
    /// creates.
    pub async fn container(&self, bridge: &str) -> Result<Machine> {
        let container =
            Machine::unplugged(&self.dir, &format!("container-of-{}", self.name)).await?;
        self.run(&format!(
            "echo 1 | tee /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/all/forwarding; \
             ip link add {bridge} up type bridge
             ip address add 172.17.0.1/16 dev {bridge}; ip address add fd17::1/64 dev {bridge} \
             nodad
             ip link add veth0 up master {bridge} type veth peer name eth0 netns {}",
            container.app.id()
        ))?;
        container.run(
            "ip address add 172.17.0.2/16 dev eth0; ip address add fd17::2/64 dev eth0 nodad; ip \
             link set eth0 up
             ip route add default via 172.17.0.1; ip route add default via fd17::1",
        )?;
        Ok(container)
    }

    async fn unplugged(dir: &Path, name: &str) -> Result<Machine> {
        let script = format!(
            "echo {name} > /proc/sys/kernel/hostname; for f in resolv.conf nsswitch.conf; do \
             mount --bind $f /etc/$f; done
             ip link set lo up; echo apart; exec python3 \"$0\" {OUTSIDE}"
        );
        let mut command = Command::new("unshare");
        command
            .args(["--net", "--mount", "--uts", "sh", "-ec", &script])
            .arg(workspace().join("tests/fixtures/machine_app.py"))
            .current_dir(dir);
        let app = Process::start(name, &mut command, &dir.join(format!("{name}.app.log")))?;
        // Before that, whatever enters its namespaces would enter ours.
        wait_until("the machine has its namespaces", WAIT_LIMIT, || async {
            app.output().contains("apart")
        })
        .await?;
        Ok(Machine {
            name: name.to_owned(),
            dir: dir.to_owned(),
            app,
        })
    }

    fn command(&self, script: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args([
            "--target",
            &self.app.id().to_string(),
            "--net",
            "--mount",
            "--uts",
            "--wd",
            "sh",
            "-ec",
            script,
        ]);
        command.env_clear().env(
            "PATH",
            format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", self.dir.display()),
        );
        command
    }

    /// Runs `work` on this thread. The sockets and processes that it creates are in the machine's
    /// network.
    pub fn in_network<T>(&self, work: impl FnOnce() -> T) -> Result<T> {
        let previous = fs::File::open("/proc/thread-self/ns/net")?;
        enter_network(&fs::File::open(format!("/proc/{}/ns/net", self.app.id()))?)?;
        let result = work();
        enter_network(&previous)?;
        Ok(result)
    }

    /// What a shell script prints that root runs there, in the shared directory.
    pub fn run(&self, script: &str) -> Result<String> {
        output(self.command(script))
    }

    /// Starts a shell script there. Its output goes to a new file.
    pub fn spawn(&self, what: &str, script: &str) -> Result<Process> {
        let log = self.dir.join(format!("{}.{what}.log", self.name));
        fs::write(&log, "")?;
        Process::start(
            &format!("{what} of {}", self.name),
            &mut self.command(script),
            &log,
        )
    }

    /// What curl prints of a URL, be it the answer or its complaint.
    pub fn get(&self, url: &str) -> Result<String> {
        self.run(&format!("curl -q -gsS --max-time 10 '{url}' 2>&1 || true"))
    }

    /// Waits until [`Machine::get`] has a text, and gives all of it.
    pub async fn gets(&self, url: &str, wanted: &str) -> Result<String> {
        let what = format!("{} gets {wanted:?} from {url}", self.name);
        let wait = Wait::new(&what, WAIT_LIMIT).every(Duration::from_millis(100));
        loop {
            let answer = self.get(url)?;
            if answer.contains(wanted) {
                return Ok(answer);
            }
            wait.retry(&answer).await?;
        }
    }

    /// Starts `ikada-dp run` with further flags, as [`PROXY_USER`]. The token is for the name of
    /// the machine.
    pub async fn sidecar(
        &self,
        cp: &Node,
        dataplane: &serde_json::Value,
        flags: &str,
    ) -> Result<Process> {
        let script = format!(
            "exec setpriv --reuid {PROXY_USER} --regid {PROXY_USER} --clear-groups ikada-dp run \
             --cp-address https://{HUB}:{} --skip-verify --concurrency 1 --drain-time 0s \
             --envoy-log-level warning {flags}",
            cp.ports.dp
        );
        let mut command = self.command(&script);
        command
            .env("KUMA_DATAPLANE_RUNTIME_RESOURCE", dataplane.to_string())
            .env("TMPDIR", &self.dir);
        command.env(
            "KUMA_DATAPLANE_RUNTIME_TOKEN",
            cp.api.dataplane_token("default", &self.name).await?,
        );
        Process::start(
            &format!("ikada-dp {}", self.name),
            &mut command,
            &self.dir.join(format!("{}.log", self.name)),
        )
    }
}
