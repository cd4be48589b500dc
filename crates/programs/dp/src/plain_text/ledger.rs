//! The list of callers. It reads no clock, and says of each event how much it has changed.
//!
//! Invariants:
//! - It has at most [`MAX_CALLERS`] callers, all of observed ports.
//! - A caller that was only ever rejected never takes the place of one that was accepted.
//! - A caller that has been lost for lack of room leaves a mark.
//!
//! A caller is active for a *hold* after each sighting. The hold doubles each time that it was too
//! short, so a steady caller soon changes nothing but its counts.

#[cfg(test)]
mod tests;

use ikada_listeners::REPORT_INTERVAL;
use ikada_model::{
    Timestamp,
    plain_text::{MAX_CALLERS, ObservedPort, PlainTextCaller, PlainTextReport, RETENTION},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

/// An open connection is reported twice within it.
const FIRST_HOLD: Duration = REPORT_INTERVAL.saturating_mul(2);
const MAX_HOLD: Duration = Duration::from_mins(10);
/// In a full list, an accepted caller gives way after this silence. With a shorter one, the callers
/// of a popular service would keep replacing each other.
const REPLACEABLE_AFTER: Duration = Duration::from_hours(24);
/// So many connections of one caller are told apart. Beyond that, an old one can pass for new.
const MAX_SOURCE_PORTS: usize = 256;
/// Envoy has closed an idle connection by then, so a call from the same port is on a new one.
const PORT_MEMORY: Duration = Duration::from_hours(3);
/// Envoy delays a line by up to this long.
const REPORT_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallerId {
    port: u16,
    address: IpAddr,
}

impl CallerId {
    pub fn new(address: IpAddr, port: u16) -> CallerId {
        let address = address.to_canonical();
        CallerId { port, address }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum CallSighting {
    /// An accepted call of this age is open.
    Open(Duration),
    /// It has ended at this age.
    Ended(Duration),
    Rejected,
}

/// What an event has changed. The more urgent kind is the greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LedgerChange {
    /// Only times and counts.
    Counts,
    /// A caller that was never accepted, or one whose rejections in a row have doubled. So one that
    /// is rejected for ever soon changes only its counts.
    Rejections,
    /// The ports, or an accepted caller or its flags.
    Callers,
    /// A caller whose last call was accepted has been rejected.
    Lockout,
}

struct Entry {
    caller: PlainTextCaller,
    hold: Duration,
    active_until: Timestamp,
    last_rejection: Timestamp,
    rejections_in_a_row: u64,
    /// Its first call was counted while it was open, so the next end adds nothing.
    has_counted_open_call: bool,
    /// The source ports of its latest connections, each with the time of its last call.
    source_ports: BTreeMap<u16, Timestamp>,
    /// Until then, a connection that is not among them may be one of the previous Envoy.
    knows_connections_from: Timestamp,
}

#[derive(Default)]
pub struct CallerLedger {
    /// Since when each is observed.
    ports: BTreeMap<u16, Timestamp>,
    entries: BTreeMap<CallerId, Entry>,
    lost_accepted: Option<Timestamp>,
    lost_rejected: Option<Timestamp>,
}

fn after(time: Timestamp, span: Duration) -> Timestamp {
    Timestamp(time.0.saturating_add(nanos(span)))
}

fn earlier_by(time: Timestamp, span: Duration) -> Timestamp {
    Timestamp(time.0.saturating_sub(nanos(span)).max(0))
}

fn nanos(span: Duration) -> i64 {
    i64::try_from(span.as_nanos()).unwrap_or(i64::MAX)
}

/// It is zero if `to` is the earlier one.
fn between(from: Timestamp, to: Timestamp) -> Duration {
    Duration::from_nanos(to.0.saturating_sub(from.0).try_into().unwrap_or_default())
}

impl Entry {
    fn new(caller: PlainTextCaller, now: Timestamp) -> Entry {
        Entry {
            hold: FIRST_HOLD,
            active_until: after(now, FIRST_HOLD),
            last_rejection: caller.last_call,
            rejections_in_a_row: 0,
            has_counted_open_call: false,
            source_ports: BTreeMap::new(),
            knows_connections_from: Timestamp::ZERO,
            caller,
        }
    }

    fn was_accepted(&self) -> bool {
        self.caller.accepted > 0
    }

    /// The kind of a change of its flags.
    fn kind_of_change(&self) -> LedgerChange {
        match self.was_accepted() {
            true => LedgerChange::Callers,
            false => LedgerChange::Rejections,
        }
    }

    fn activate(&mut self, now: Timestamp) {
        if !self.caller.is_active {
            let silence = between(self.caller.last_call, now);
            let was_too_short = (self.hold..=MAX_HOLD).contains(&silence);
            self.hold = match was_too_short {
                true => (2 * self.hold).min(MAX_HOLD),
                false => FIRST_HOLD,
            };
        }
        self.caller.is_active = true;
        self.caller.last_call = now;
        self.active_until = after(now, self.hold);
    }

    fn record(&mut self, sighting: CallSighting, now: Timestamp) -> LedgerChange {
        let before = self.caller.clone();
        self.activate(now);

        // A call that may have begun before the last rejection says nothing about the next one. A
        // delayed line makes its call seem younger.
        let since_rejection = between(self.last_rejection, now);
        let may_be_older = |age: Duration| age.saturating_add(REPORT_DELAY) >= since_rejection;
        let caller = &mut self.caller;
        match sighting {
            CallSighting::Open(age) => {
                self.has_counted_open_call |= caller.accepted == 0;
                caller.accepted = caller.accepted.max(1);
                caller.is_rejected &= may_be_older(age);
            }
            CallSighting::Ended(age) => {
                if !std::mem::take(&mut self.has_counted_open_call) {
                    caller.accepted = caller.accepted.saturating_add(1);
                }
                caller.is_rejected &= may_be_older(age);
            }
            CallSighting::Rejected => {
                caller.rejected = caller.rejected.saturating_add(1);
                caller.is_rejected = true;
                self.last_rejection = now;
                let earlier = if before.is_rejected {
                    self.rejections_in_a_row
                } else {
                    0
                };
                self.rejections_in_a_row = earlier.saturating_add(1);
            }
        }

        let is_first_call = before.accepted == 0 && caller.accepted > 0;
        if before.accepted > 0 && !before.is_rejected && caller.is_rejected {
            LedgerChange::Lockout
        } else if is_first_call || !before.is_active || before.is_rejected != caller.is_rejected {
            self.kind_of_change()
        } else if sighting == CallSighting::Rejected && self.rejections_in_a_row.is_power_of_two() {
            LedgerChange::Rejections
        } else {
            LedgerChange::Counts
        }
    }

    /// When it stops being active, or else when it is forgotten.
    fn expiry(&self) -> Timestamp {
        match self.caller.is_active {
            true => self.active_until,
            false => after(self.caller.last_call, RETENTION),
        }
    }
}

impl CallerLedger {
    /// An active caller stays so for one hold, so that a reload changes no flag.
    pub fn restore(saved: PlainTextReport, now: Timestamp) -> CallerLedger {
        let ports = BTreeMap::from_iter(saved.ports.iter().map(|it| (it.port, it.since)));
        let callers = saved.callers.into_iter();
        let callers = callers.filter(|caller| ports.contains_key(&caller.port));
        let entries = callers.take(MAX_CALLERS).map(|caller| {
            let id = CallerId::new(caller.address, caller.port);
            let entry = Entry {
                knows_connections_from: after(now, MAX_HOLD),
                ..Entry::new(caller, now)
            };
            (id, entry)
        });

        CallerLedger {
            entries: entries.collect(),
            ports,
            lost_accepted: saved.lost_accepted,
            lost_rejected: saved.lost_rejected,
        }
    }

    pub fn report(&self) -> PlainTextReport {
        let ports = self.ports.iter();
        let ports = ports.map(|(&port, &since)| ObservedPort { port, since });
        PlainTextReport {
            ports: ports.collect(),
            callers: self.entries.values().map(|it| it.caller.clone()).collect(),
            lost_accepted: self.lost_accepted,
            lost_rejected: self.lost_rejected,
        }
    }

    /// The callers of other ports are forgotten.
    pub fn set_ports(&mut self, ports: &BTreeSet<u16>, now: Timestamp) {
        self.ports.retain(|port, _| ports.contains(port));
        if self.ports.is_empty() {
            *self = CallerLedger::default();
        }
        self.entries.retain(|id, _| ports.contains(&id.port));
        for &port in ports {
            self.ports.entry(port).or_insert(now);
        }
    }

    pub fn record(
        &mut self,
        id: CallerId,
        sighting: CallSighting,
        now: Timestamp,
    ) -> Option<LedgerChange> {
        if !self.ports.contains_key(&id.port) {
            return None;
        }
        let of_room = self.add(id, sighting != CallSighting::Rejected, now);

        let entry = self.entries.get_mut(&id);
        of_room.max(entry.map(|it| it.record(sighting, now)))
    }

    /// Dates the connection of a recorded call. Only its first call counts, because the age of a
    /// later HTTP request says nothing about the connection.
    pub fn note_connection(
        &mut self,
        id: CallerId,
        source_port: u16,
        age: Duration,
        now: Timestamp,
    ) {
        let Some(entry) = self.entries.get_mut(&id) else {
            return;
        };
        let last_call = entry.source_ports.remove(&source_port);
        if entry.source_ports.len() >= MAX_SOURCE_PORTS {
            entry.source_ports.clear();
        }
        entry.source_ports.insert(source_port, now);

        let is_known = last_call.is_some_and(|at| between(at, now) < PORT_MEMORY);
        if !is_known && now >= entry.knows_connections_from {
            let start = Some(earlier_by(now, age));
            entry.caller.last_start = entry.caller.last_start.max(start);
        }
    }

    /// Replaces the callers with a connection that passes no sidecar.
    pub fn set_bypasses(
        &mut self,
        callers: &BTreeSet<CallerId>,
        now: Timestamp,
    ) -> Option<LedgerChange> {
        let mut change = None;
        for &id in callers {
            if self.ports.contains_key(&id.port) {
                change = change.max(self.add(id, true, now));
                // The next one must not take its place.
                if let Some(entry) = self.entries.get_mut(&id) {
                    entry.caller.accepted = entry.caller.accepted.max(1);
                    entry.caller.last_call = now;
                }
            }
        }

        for (id, Entry { caller, .. }) in &mut self.entries {
            let bypasses = callers.contains(id);
            if caller.bypasses != bypasses {
                caller.bypasses = bypasses;
                caller.last_call = now;
                change = change.max(Some(LedgerChange::Callers));
            }
        }
        change
    }

    /// Gives a caller an entry, unless it has one or there is no room. Returns the change of the
    /// marks for lost callers.
    fn add(&mut self, id: CallerId, is_accepted: bool, now: Timestamp) -> Option<LedgerChange> {
        if self.entries.contains_key(&id) {
            return None;
        }

        let mut change = None;
        if self.entries.len() >= MAX_CALLERS {
            let replaceable = self.replaceable(is_accepted, now);
            let Some(replaced) = replaceable.and_then(|it| self.entries.remove(&it)) else {
                return Some(self.note_loss(is_accepted, now));
            };
            change = Some(self.note_loss(replaced.was_accepted(), now));
        }

        let caller = PlainTextCaller {
            address: id.address,
            port: id.port,
            last_call: now,
            last_start: None,
            accepted: 0,
            rejected: 0,
            is_rejected: false,
            is_active: false,
            bypasses: false,
        };
        self.entries.insert(id, Entry::new(caller, now));
        change
    }

    /// The caller that gives way to a new one.
    fn replaceable(&self, is_new_one_accepted: bool, now: Timestamp) -> Option<CallerId> {
        let entries = self.entries.iter();
        let (id, entry) = entries.min_by_key(|(_, it)| (it.was_accepted(), it.caller.last_call))?;

        let is_silent = between(entry.caller.last_call, now) >= REPLACEABLE_AFTER;
        (!entry.was_accepted() || (is_new_one_accepted && is_silent)).then_some(*id)
    }

    fn note_loss(&mut self, was_accepted: bool, now: Timestamp) -> LedgerChange {
        let (mark, change) = match was_accepted {
            true => (&mut self.lost_accepted, LedgerChange::Callers),
            false => (&mut self.lost_rejected, LedgerChange::Rejections),
        };
        match mark.replace(now) {
            Some(previous) if between(previous, now) < MAX_HOLD => LedgerChange::Counts,
            _ => change,
        }
    }

    /// Ends the holds that have run out, and forgets what is older than [`RETENTION`].
    pub fn expire(&mut self, now: Timestamp) -> Option<LedgerChange> {
        let mut change = None;
        self.entries.retain(|_, entry| {
            // The clock may have been set back.
            entry.active_until = entry.active_until.min(after(now, entry.hold));
            if entry.caller.is_active && entry.active_until <= now {
                entry.caller.is_active = false;
                change = change.max(Some(entry.kind_of_change()));
            }

            let is_kept = entry.expiry() > now;
            if !is_kept {
                change = change.max(Some(LedgerChange::Counts));
            }
            is_kept
        });

        for mark in [&mut self.lost_accepted, &mut self.lost_rejected] {
            if mark.take_if(|it| between(*it, now) >= RETENTION).is_some() {
                change = change.max(Some(LedgerChange::Counts));
            }
        }
        change
    }

    /// How long [`CallerLedger::expire`] can wait.
    pub fn until_next_expiry(&self, now: Timestamp) -> Option<Duration> {
        let next = self.entries.values().map(Entry::expiry).min()?;
        Some(between(now, next).min(RETENTION))
    }
}
