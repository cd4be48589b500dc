//! Injects faults into one systemd machine, and ends them.

use super::{
    RemoteArgs,
    session::ControlSession,
    shell::{Shell, quote},
};
use crate::faults::Fault;
use anyhow::{Context, Result, bail};
use ikada_harness::Wait;
use std::{net::IpAddr, time::Duration};

const LOCK_FILE: &str = "/run/ikada-chaos.lock";
/// Fails with the reason if a machine cannot take part.
const PREREQUISITES: &str = r#"fail() { echo "$1" >&2; exit 1; }
[ "$(id -u)" = 0 ] || fail "the command must run scripts as root"
command -v nft > /dev/null || fail "nft is missing; install nftables""#;
const REQUIRE_NODE: &str = "systemctl --quiet is-active ikada-cp || { echo 'the unit ikada-cp is \
                            not active' >&2; exit 1; }";

/// Ends every fault on a machine.
const HEAL: &str = "nft delete table inet ikada_chaos 2> /dev/null; systemctl kill --signal CONT \
                    ikada-cp 2> /dev/null; systemctl start --no-block ikada-cp";
const ADD_CHAIN: &str = "add table inet ikada_chaos\nadd chain inet ikada_chaos input { type \
                         filter hook input priority -10; }\n";
const DISARM: &str = "systemctl stop ikada-chaos-heal.timer 2> /dev/null || true";
const TIMER_STATE: &str = "systemctl is-active ikada-chaos-heal.timer || true";
/// A machine heals itself this long after a fault, in case the runner is gone.
const SELF_HEAL_SECONDS: u32 = 300;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineState {
    Healthy,
    /// It is paused, or has firewall rules.
    Disturbed,
    Killed,
    PoweredOff,
}

/// A machine with a node.
pub struct RemoteMachine {
    pub shell: Shell,
    pub session: ControlSession,
    pub state: MachineState,
    /// Its id in the cluster.
    pub member: u64,
    /// The addresses that its packets may come from.
    pub addresses: Vec<IpAddr>,
    pub peer_port: u16,
    /// How often its node has exited by itself during the run.
    pub exits: u64,
    /// The packets that the rules of the repaired faults have dropped.
    pub dropped_packets: u64,
    /// How often systemd had restarted the node when we last looked.
    restarts: u64,
    /// The time on its clock when the run began, in seconds since 1970.
    began: u64,
}

impl RemoteMachine {
    /// Logs in and takes the machine's lock. If an earlier run has left a fault there, ends it.
    pub async fn open(shell: Shell) -> Result<RemoteMachine> {
        let mut machine = RemoteMachine {
            session: ControlSession::new(shell.clone(), LOCK_FILE),
            shell,
            state: MachineState::Healthy,
            member: 0,
            addresses: Vec::new(),
            peer_port: 0,
            exits: 0,
            dropped_packets: 0,
            restarts: 0,
            began: 0,
        };
        machine.session.run(PREREQUISITES).await?;

        if machine.session.run(TIMER_STATE).await? == "active" {
            println!("{}: ending a fault of an earlier run", machine.shell.node);
            machine.repair().await?;
            machine.dropped_packets = 0;
            let serves = format!("{REQUIRE_NODE}\nikadactl get meshes");
            machine.run_until_success(&serves).await?;
        }
        machine.session.run(REQUIRE_NODE).await?;

        machine.began = machine.session.run("date +%s").await?.parse()?;
        machine.restarts = machine.read_restarts().await?;
        Ok(machine)
    }

    /// Finds the addresses of a machine whose node advertises this host.
    pub async fn find_addresses(&mut self, host: &str) -> Result<()> {
        // A packet's source is the advertised address, or behind NAT or a tunnel one of the
        // machine's own.
        let script = format!("getent ahosts {} || true; hostname -I", quote(host));
        let listed = self.session.run(&script).await?;

        self.addresses = listed
            .split_whitespace()
            .filter_map(|word| word.parse().ok())
            .collect();
        self.addresses.sort_unstable();
        self.addresses.dedup();
        Ok(())
    }

    /// Returns the node's log since the run began.
    pub async fn read_log(&self) -> Result<String> {
        let script = format!(
            "journalctl --unit ikada-cp --since @{} --output short-iso-precise",
            self.began
        );
        self.session.run(&script).await
    }

    /// Counts it if systemd had to restart the node. A node that we stop is started by us.
    pub async fn count_exits(&mut self) -> Result<()> {
        let now = self.read_restarts().await?;
        self.exits += now.saturating_sub(self.restarts);
        self.restarts = now;
        Ok(())
    }

    /// Returns the nft commands with which it drops what `from` sends on Raft's connections. Other
    /// traffic, such as ssh, passes.
    pub fn cut_rules(&self, from: &RemoteMachine) -> String {
        let mut rules = String::new();
        for address in &from.addresses {
            let family = if address.is_ipv4() { "ip" } else { "ip6" };
            for (field, port) in [("dport", self.peer_port), ("sport", from.peer_port)] {
                rules += &format!(
                    "add rule inet ikada_chaos input {family} saddr {address} tcp {field} {port} \
                     counter drop\n"
                );
            }
        }
        rules
    }

    /// Adds nft rules, which the machine's timer removes too.
    pub async fn filter(&mut self, rules: &str) -> Result<()> {
        if rules.is_empty() || self.state == MachineState::PoweredOff {
            return Ok(());
        }
        let commands = quote(&format!("{ADD_CHAIN}{rules}"));
        self.disturb(&format!("nft -f - <<< {commands}")).await
    }

    pub async fn inject(&mut self, fault: Fault, args: &RemoteArgs) -> Result<()> {
        match (fault.name(), self.state) {
            (_, MachineState::PoweredOff) | ("kill" | "pause", MachineState::Killed) => Ok(()),
            ("pause", _) => self.disturb("systemctl kill --signal STOP ikada-cp").await,
            ("closed-port", _) => {
                let port = self.peer_port;
                let rule = format!("tcp dport {port} tcp flags & (syn | ack) == syn drop");
                self.filter(&format!("add rule inet ikada_chaos input {rule}"))
                    .await
            }
            ("kill", _) => {
                self.count_exits().await?;
                self.state = MachineState::Killed;
                // The stop cancels systemd's own restart.
                self.disturb("systemctl kill --signal KILL ikada-cp; systemctl stop ikada-cp")
                    .await
            }
            ("power-loss", state) => {
                if state != MachineState::Killed {
                    self.count_exits().await?;
                }
                self.state = MachineState::PoweredOff;
                self.session.disconnect();
                self.switch_power(args.power_off.as_deref()).await
            }
            _ => bail!("{fault} is not possible on these machines"),
        }
    }

    /// Ends its faults.
    pub async fn heal(&mut self, args: &RemoteArgs) -> Result<()> {
        match self.state {
            MachineState::Healthy => Ok(()),
            MachineState::PoweredOff => {
                let switched = self.switch_power(args.power_on.as_deref()).await;
                switched.and(self.repair().await)
            }
            MachineState::Disturbed | MachineState::Killed => self.repair().await,
        }
    }

    /// Returns true if its repair starts a new process of the node.
    pub fn is_down(&self) -> bool {
        matches!(self.state, MachineState::Killed | MachineState::PoweredOff)
    }

    async fn repair(&mut self) -> Result<()> {
        if self.is_down() {
            self.restarts = 0;
        }
        let reset = if self.state == MachineState::Killed {
            "systemctl reset-failed ikada-cp"
        } else {
            ""
        };
        let script = format!(
            "set +e\nnft list table inet ikada_chaos 2> /dev/null\n{DISARM}\n{reset}\n{HEAL}"
        );

        let listing = self.run_until_success(&script).await?;
        self.dropped_packets += count_packets(&listing);
        self.state = MachineState::Healthy;
        Ok(())
    }

    /// Runs the script of a fault, after setting the timer that heals the machine.
    async fn disturb(&mut self, script: &str) -> Result<()> {
        if self.state == MachineState::Healthy {
            self.state = MachineState::Disturbed;
        }
        let timer = format!(
            "--unit ikada-chaos-heal --on-active {SELF_HEAL_SECONDS} --timer-property \
             AccuracySec=1"
        );
        let script = format!(
            "{DISARM}\nsystemd-run --quiet --collect {timer} bash -c {}\n{script}",
            quote(HEAL)
        );
        self.session.run(&script).await.map(drop)
    }

    async fn switch_power(&self, template: Option<&str>) -> Result<()> {
        let template = template.context("no command switches the power")?;
        self.shell.run_locally(template).await
    }

    async fn read_restarts(&self) -> Result<u64> {
        self.session
            .run("systemctl show --property NRestarts --value ikada-cp")
            .await?
            .parse()
            .context("systemctl shows no number of restarts")
    }

    async fn run_until_success(&self, script: &str) -> Result<String> {
        let wait = recovery_wait();
        loop {
            match self.session.run(script).await {
                Ok(output) => return Ok(output),
                Err(error) => wait.retry(&format!("{error:#}")).await?,
            }
        }
    }
}

pub fn recovery_wait() -> Wait {
    Wait::new("the machines recover", RECOVERY_TIMEOUT).every(Duration::from_millis(200))
}

/// Adds up the counters in a listing of nft.
fn count_packets(listing: &str) -> u64 {
    listing
        .split("counter packets ")
        .skip(1)
        .filter_map(|rest| rest.split(' ').next()?.parse::<u64>().ok())
        .sum()
}
