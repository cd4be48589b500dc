//! Tries whether the kernel can tell a unit's sockets from others.
//!
//! No version says that. It also depends on the mounted cgroups, on the kernel's modules, and on
//! whether the kernel counts levels from the top of a container's cgroups. So a real unit sends a
//! datagram past a real rule, in a network namespace that ends with it.

use super::{cgroups::CgroupTree, output_of};
use crate::{args::TryUnits, firewall::Step, nftables, rules::Cgroup};
use anyhow::{Context, ensure};
use std::net::{Ipv4Addr, UdpSocket};

const PORT: u16 = 9;
const FAILURE: &str = "this kernel cannot tell units apart, which a unit, a container and a second \
                       workload need. That takes cgroups v2, the module nft_socket, and Linux 5.13 \
                       or, inside a container, 6.12. One workload can join with --user or \
                       --whole-machine";

/// Runs [`try_units`] in a temporary unit. It changes nothing that lasts.
pub fn check_kernel() -> anyhow::Result<()> {
    CgroupTree::find()
        .context("the machine has only cgroups v1: boot it with systemd.unified_cgroup_hierarchy=1")
        .context(FAILURE)?;

    let program = std::env::current_exe().context("cannot find this program")?;
    let program = program.to_string_lossy();
    let unit = format!("ikada-dp-trial-{}.scope", std::process::id());
    let launcher = ["systemd-run", "--quiet", "--collect", "--scope", "--unit"];

    let words = [&launcher[..], &[&unit, "--", &program, "try-units", &unit]].concat();
    output_of(&words).map(drop).context(FAILURE)
}

/// `ikada-dp try-units`, which must run in the unit that it is given.
pub fn try_units(args: &TryUnits) -> anyhow::Result<()> {
    let tree = CgroupTree::find().context("cgroups v2 are not mounted")?;
    let unit = tree.units().into_iter().find(|it| it.name == args.unit);
    let unit = unit.with_context(|| format!("{} has no cgroup v2", args.unit))?;
    let cgroup = tree.open(&unit.cgroup)?;

    enter_new_network().context("cannot create a network namespace")?;
    Step::new("ip link set lo up").run()?;
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, PORT))?;
    let is_sent = || socket.send_to(b"?", (Ipv4Addr::LOCALHOST, PORT)).is_ok();

    run_nft("nft -f -", &cgroup.for_rules)?;
    ensure!(is_sent(), "a rule does not match the sockets of its unit");

    // No cgroup above the unit has its id.
    let other = Cgroup {
        level: cgroup.for_rules.level.saturating_sub(1),
        ..cgroup.for_rules.clone()
    };
    Step::new("nft flush ruleset").run()?;
    run_nft("nft -f -", &other)?;
    ensure!(!is_sent(), "a rule matches the sockets of other units");
    Ok(())
}

/// Fails if the kernel would reject a rule for this cgroup. It installs nothing.
pub fn validate_rule(cgroup: &Cgroup) -> anyhow::Result<()> {
    run_nft("nft --check -f -", cgroup)
}

fn run_nft(command: &str, cgroup: &Cgroup) -> anyhow::Result<()> {
    let step = Step {
        input: nftables::cgroup_trial(cgroup, PORT),
        ..Step::new(command)
    };
    step.run().map(drop)
}

/// It applies to this thread, and to the programs that it starts.
#[allow(unsafe_code)]
fn enter_new_network() -> nix::Result<()> {
    // SAFETY: unshare takes no pointers.
    nix::errno::Errno::result(unsafe { nix::libc::unshare(nix::libc::CLONE_NEWNET) }).map(drop)
}
