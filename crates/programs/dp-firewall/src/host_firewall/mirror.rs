//! Keeps the effect of input chains that accept every redirected connection, as firewalld's does.
//!
//! Such a chain has `ct status dnat accept` before the rules for ports and sources, and no rewrite
//! of a packet hides that status. So its table is copied without that rule, and the copy filters
//! the first packet of each connection that is redirected to the proxy. The original stays.

use super::nftables::is_of_iptables;
use crate::{
    config::{Config, Scope},
    firewall::{Firewall, Step},
    nftables::TABLE,
};
use anyhow::Context;
use ikada_dp_common::host::Family;
use nix::{
    errno::Errno,
    sys::socket::{self, AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType},
};
use std::{
    collections::{BTreeSet, HashMap},
    os::fd::{AsRawFd, OwnedFd},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Instant,
};

const PREFIX: &str = "ikada_mirror_";
/// The bit of the netlink group `NFNLGRP_NFTABLES`.
const NFTABLES_EVENTS: u32 = 1 << 6;
/// After an update, the thread rests this many times as long as the update took. That bounds its
/// CPU time beside a program that changes its rules without pause.
const REST_FACTOR: u32 = 4;

/// Brings the copies up to date, and starts a thread that does so after each change of a table.
/// The copies outlive the process. The scope `all` has none.
pub fn start(config: &Config) -> anyhow::Result<Option<MirrorHandle>> {
    if config.scope == Scope::All {
        return removal().map_or(Ok(None), |step| step.run().map(|_| None));
    }

    let events = subscribe().context("cannot subscribe to the changes of nftables")?;
    let handle = MirrorHandle::default();
    handle.set_config(config);
    let mirrors = handle.clone();

    let follow = move || {
        loop {
            if let Err(e) = wait_for_foreign_change(&events) {
                return tracing::error!("cannot follow the changes of the host's firewall: {e}");
            }
            let start = Instant::now();
            mirrors.lock().update_or_log();
            std::thread::sleep(start.elapsed() * REST_FACTOR);
        }
    };
    std::thread::Builder::new()
        .name("mirror".to_owned())
        .spawn(follow)?;
    Ok(Some(handle))
}

/// Tells the thread of [`start`] which ports the sidecars have.
#[derive(Clone, Default)]
pub struct MirrorHandle(Arc<Mutex<Mirrors>>);

impl MirrorHandle {
    fn lock(&self) -> MutexGuard<'_, Mirrors> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns when the copies are up to date. Call it before the rules redirect to a new sidecar.
    pub fn set_config(&self, config: &Config) {
        let mut mirrors = self.lock();
        mirrors.inbound_ports = match config.scope {
            Scope::Mesh => config.workloads.iter().map(|it| it.ports.inbound).collect(),
            Scope::All => Vec::new(),
        };
        mirrors.update_or_log();
    }
}

/// Returns the step that removes all copies, if there are any.
pub fn removal() -> Option<Step> {
    let tables = Firewall::Nftables.present(Family::V4).ok()?;
    let input = deletions(&tables);
    (!input.is_empty()).then(|| load(input))
}

fn load(input: String) -> Step {
    Step {
        input,
        ..Step::new("nft -f -")
    }
}

/// `listing` is the output of `nft list`, or a script.
fn deletions(listing: &str) -> String {
    let copies = table_names(listing).filter(|(_, name)| name.starts_with(PREFIX));
    copies
        .map(|(family, name)| format!("delete table {family} {name}\n"))
        .collect()
}

/// Returns the family and the name of each table.
fn table_names(listing: &str) -> impl Iterator<Item = (&str, &str)> {
    listing.lines().filter_map(|line| {
        let mut words = line.strip_prefix("table ")?.split(' ');
        Some((words.next()?, words.next()?))
    })
}

#[derive(Default)]
struct Mirrors {
    /// Without any, there are no copies.
    inbound_ports: Vec<u16>,
    /// The definitions that were loaded last.
    installed: String,
}

impl Mirrors {
    fn update_or_log(&mut self) {
        if let Err(e) = self.update() {
            tracing::error!(
                "the host's chains with `ct status dnat accept` may not filter the calls to \
                 enrolled ports: {e:#}"
            );
        }
    }

    fn update(&mut self) -> anyhow::Result<()> {
        // Sets can be large, so only the tables that need a copy are listed with their elements.
        let ruleset = Step::new("nft --terse --stateless list ruleset").run()?;
        let mut wanted = String::new();
        for table in ListedTable::parse_all(&ruleset) {
            if table.copy(&self.inbound_ports).is_some() {
                let command = format!("nft --stateless list table {} {}", table.family, table.name);
                let listing = Step::new(command).run()?;
                let whole = ListedTable::parse_all(&listing);
                wanted.extend(whole.iter().filter_map(|it| it.copy(&self.inbound_ports)));
            }
        }

        // Loading an unchanged copy again would reset the state of its limits.
        let present = deletions(&ruleset);
        if wanted != self.installed || present != deletions(&wanted) {
            load(present + &wanted).run()?;
            tracing::debug!("copied the host's chains that accept every redirected connection");
            self.installed = wanted;
        }
        Ok(())
    }
}

/// A table in the output of `nft list`, which indents each level by one tab.
struct ListedTable<'a> {
    family: &'a str,
    name: &'a str,
    is_dormant: bool,
    blocks: Vec<Block<'a>>,
}

/// A chain, a set or another object.
struct Block<'a> {
    /// Such as `chain input`.
    title: &'a str,
    lines: Vec<&'a str>,
}

impl<'a> Block<'a> {
    fn chain_name(&self) -> Option<&'a str> {
        self.title.strip_prefix("chain ")
    }

    /// The line of a base chain that names its hook and its policy.
    fn hook_line(&self) -> Option<&'a str> {
        let mut lines = self.lines.iter().copied();
        lines.find(|line| line.starts_with("type ") && line.contains(" hook "))
    }

    /// The chains that its rules or elements jump to.
    fn targets(&self) -> Vec<&'a str> {
        let words = self.lines.iter().flat_map(|line| line.split([' ', ',']));
        let words: Vec<&str> = words.collect();
        let jumps = words
            .windows(2)
            .filter(|pair| ["jump", "goto"].contains(&pair[0]));
        jumps.map(|pair| pair[1]).collect()
    }
}

fn accepts_redirected(rule: &str) -> bool {
    rule.contains("ct status dnat") && rule.split(' ').any(|word| word == "accept")
}

impl<'a> ListedTable<'a> {
    fn parse_all(listing: &'a str) -> Vec<ListedTable<'a>> {
        let mut tables = Vec::<ListedTable>::new();
        for line in listing.lines() {
            tables.extend(table_names(line).map(|(family, name)| ListedTable {
                family,
                name,
                is_dormant: false,
                blocks: Vec::new(),
            }));
            let (Some(table), Some(inner)) = (tables.last_mut(), line.strip_prefix('\t')) else {
                continue;
            };

            if let (true, Some(block)) = (inner.starts_with('\t'), table.blocks.last_mut()) {
                block.lines.push(inner.trim());
            } else if let Some(title) = inner.strip_suffix(" {") {
                let lines = Vec::new();
                table.blocks.push(Block { title, lines });
            } else if inner.starts_with("flags ") {
                table.is_dormant = inner.contains("dormant");
            }
        }
        tables
    }

    /// Returns the names of these chains, and of all that they lead to.
    fn reachable(&self, mut pending: Vec<&'a str>) -> BTreeSet<&'a str> {
        let chains: HashMap<&str, &Block> = self
            .blocks
            .iter()
            .filter_map(|block| Some((block.chain_name()?, block)))
            .collect();
        let mut reached = BTreeSet::new();
        while let Some(name) = pending.pop() {
            if reached.insert(name) {
                pending.extend(chains.get(name).into_iter().flat_map(|it| it.targets()));
            }
        }
        reached
    }

    /// Returns the blocks that these chains need.
    fn needed_by(&self, mut chains: Vec<&'a str>) -> impl Iterator<Item = &Block<'a>> {
        let objects = self.blocks.iter().filter(|it| it.chain_name().is_none());
        chains.extend(objects.flat_map(Block::targets));
        let reached = self.reachable(chains);

        self.blocks
            .iter()
            .filter(move |block| match block.chain_name() {
                Some(name) => reached.contains(name),
                // A device can be in only one flowtable.
                None => !block.title.starts_with("flowtable "),
            })
    }

    fn is_opened_input(&self, block: &Block<'a>) -> bool {
        let (Some(name), Some(hook)) = (block.chain_name(), block.hook_line()) else {
            return false;
        };
        hook.starts_with("type filter hook input ")
            && !is_of_iptables(self.family, self.name, name)
            && self
                .needed_by(vec![name])
                .any(|it| it.lines.iter().copied().any(accepts_redirected))
    }

    /// Returns the definition of the copy, or `None` if the table needs none.
    fn copy(&self, inbound_ports: &[u16]) -> Option<String> {
        let is_relevant = ["ip", "ip6", "inet"].contains(&self.family)
            && !inbound_ports.is_empty()
            && !self.is_dormant
            && !self.name.starts_with(TABLE);
        let inputs = self
            .blocks
            .iter()
            .filter(|it| is_relevant && self.is_opened_input(it));
        let inputs: Vec<&Block> = inputs.collect();
        if inputs.is_empty() {
            return None;
        }

        let mut text = format!("table {} {PREFIX}{} {{\n", self.family, self.name);
        for block in self.needed_by(inputs.iter().filter_map(|it| it.chain_name()).collect()) {
            let hook_line = block.hook_line();
            let lines = block.lines.iter().copied();
            let kept = lines.filter(|it| Some(*it) != hook_line && !accepts_redirected(it));
            text += &format!(
                "{} {{\n{}\n}}\n",
                block.title,
                kept.collect::<Vec<_>>().join("\n")
            );
        }

        let ports = Vec::from_iter(inbound_ports.iter().map(u16::to_string)).join(", ");
        text += &format!("set {PREFIX}ports {{\ntype inet_service\nelements = {{ {ports} }}\n}}\n");
        let ours = format!(
            "ct state new ct status dnat meta l4proto tcp ct reply proto-src @{PREFIX}ports"
        );
        for input in inputs {
            let name = input.chain_name()?;
            let (hook, policy) = input.hook_line()?.split_once(';')?;
            let verdict = if policy.contains("drop") {
                "drop"
            } else {
                "accept"
            };
            text += &format!(
                "chain {PREFIX}{name} {{\n{hook}\n{ours} jump {name}\n{ours} {verdict}\n}}\n"
            );
        }
        Some(text + "}\n")
    }
}

fn subscribe() -> nix::Result<OwnedFd> {
    let events = socket::socket(
        AddressFamily::Netlink,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::NetlinkNetFilter,
    )?;
    socket::bind(events.as_raw_fd(), &NetlinkAddr::new(0, NFTABLES_EVENTS))?;
    Ok(events)
}

/// Returns when a table of another program has changed, and no further event is waiting.
fn wait_for_foreign_change(events: &OwnedFd) -> nix::Result<()> {
    let mut buffer = vec![0; 1 << 16];
    let mut flags = MsgFlags::empty();
    loop {
        match socket::recv(events.as_raw_fd(), &mut buffer, flags) {
            Ok(length) if !has_foreign_change(&buffer[..length]) => {}
            // `ENOBUFS` means that events were lost.
            Ok(_) | Err(Errno::ENOBUFS) => flags = MsgFlags::MSG_DONTWAIT,
            Err(Errno::EAGAIN) => return Ok(()),
            Err(Errno::EINTR) => {}
            Err(e) => return Err(e),
        }
    }
}

/// Reads netlink messages. The first attribute of each is the name of its table, except in the
/// message that ends a transaction.
fn has_foreign_change(mut messages: &[u8]) -> bool {
    const NEW_GENERATION: u16 = 0x0a0f;
    /// The headers of netlink, of netfilter and of the attribute come before the name.
    const NAME_OFFSET: usize = 16 + 4 + 4;

    while let Some((&[a, b, c, d, e, f], _)) = messages.split_first_chunk() {
        let length = u32::from_ne_bytes([a, b, c, d]) as usize;
        let Some(name) = messages.get(NAME_OFFSET..length) else {
            return true;
        };
        if u16::from_ne_bytes([e, f]) != NEW_GENERATION && !name.starts_with(TABLE.as_bytes()) {
            return true;
        }
        messages = messages
            .get(length.next_multiple_of(4)..)
            .unwrap_or_default();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(input_rule: &str) -> Option<String> {
        let listing = format!(
            "table inet host {{\n\tflags owner\n\n\
             \tset admitted {{\n\t\ttype ipv4_addr\n\t}}\n\n\
             \tchain input {{\n\t\ttype filter hook input priority filter + 10; policy drop;\n\
             \t\t{input_rule}\n\t\tip saddr @admitted accept\n\t}}\n\n\
             \tchain forward {{\n\t\ttype filter hook forward priority filter; policy drop;\n\
             \t\tjump common\n\t}}\n\n\
             \tchain common {{\n\t\tct status dnat accept\n\t\ttcp dport 22 accept\n\t}}\n}}\n"
        );
        ListedTable::parse_all(&listing)[0].copy(&[15006, 15100])
    }

    #[test]
    fn a_table_that_accepts_redirections_only_when_it_forwards_is_not_copied() {
        assert_eq!(copy("iif lo accept"), None);
    }

    #[test]
    fn a_copy_has_what_the_input_chain_needs_and_keeps_its_policy() {
        let ours =
            "ct state new ct status dnat meta l4proto tcp ct reply proto-src @ikada_mirror_ports";
        let expected = format!(
            "table inet ikada_mirror_host {{\n\
             set admitted {{\ntype ipv4_addr\n}}\n\
             chain input {{\njump common\nip saddr @admitted accept\n}}\n\
             chain common {{\ntcp dport 22 accept\n}}\n\
             set ikada_mirror_ports {{\ntype inet_service\nelements = {{ 15006, 15100 }}\n}}\n\
             chain ikada_mirror_input {{\ntype filter hook input priority filter + 10\n\
             {ours} jump input\n{ours} drop\n}}\n}}\n"
        );

        assert_eq!(copy("jump common"), Some(expected));
    }
}
