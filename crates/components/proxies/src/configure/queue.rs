//! The queues of proxies that wait for a generation.

use crate::ProxyId;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    sync::Arc,
    time::Instant,
};

/// Why a proxy waits. The lowest value goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// A change affects it and few others.
    Few,
    /// A change affects it and many others.
    Many,
    /// It has just connected and has no configuration.
    New,
}

/// Each priority leaves one in this many places of a round to the lower ones, so that none starves.
const OTHERS: usize = 4;

/// What may have changed for a proxy since its last generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Changed {
    /// Only the pages of its catalogue with further instances of services that it uses.
    GainedPages,
    /// The pages of its catalogue.
    Pages,
    /// New Dataplanes of its mesh. It loses no request while it lacks them.
    Additions,
    /// Other Dataplanes of its mesh.
    Others,
    /// Anything.
    Anything,
}

/// The waiting proxies, by mesh. Meshes take turns, and a mesh waits while its proxies are being
/// generated, so an expensive mesh delays no other.
#[derive(Default)]
pub(crate) struct Queues {
    meshes: BTreeMap<Arc<str>, Queue>,
    busy: BTreeSet<Arc<str>>,
    /// The mesh that had its turn last.
    last: Option<Arc<str>>,
}

impl Queues {
    /// Queues a proxy with the highest priority of all its reasons.
    pub(crate) fn add(&mut self, id: ProxyId, priority: Priority, what: Changed) {
        self.meshes
            .entry(id.mesh.clone())
            .or_default()
            .add(id, priority, what);
    }

    /// Holds a proxy back until then, whatever its priority.
    pub(crate) fn postpone(&mut self, id: ProxyId, what: Changed, until: Instant) {
        self.meshes
            .entry(id.mesh.clone())
            .or_default()
            .postpone(id, what, until);
    }

    /// Sets whether proxies of a mesh are being generated.
    pub(crate) fn set_busy(&mut self, mesh: &Arc<str>, busy: bool) {
        if busy {
            self.busy.insert(mesh.clone());
        } else {
            self.busy.remove(mesh);
        }
    }

    /// Whether proxies of a mesh are being generated.
    pub(crate) fn is_busy(&self, mesh: &str) -> bool {
        self.busy.contains(mesh)
    }

    /// Marks all meshes as not busy.
    pub(crate) fn all_idle(&mut self) {
        self.busy.clear();
    }

    fn idle(&self) -> impl Iterator<Item = &Queue> {
        self.meshes
            .iter()
            .filter(|(mesh, _)| !self.busy.contains(*mesh))
            .map(|(_, queue)| queue)
    }

    /// When the next postponed proxy of a mesh that is not busy is due.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.idle().filter_map(Queue::due).min()
    }

    /// Whether a large change waits in a mesh that is not busy.
    pub(crate) fn has_many(&self) -> bool {
        self.idle().any(Queue::has_many)
    }

    /// Takes up to `most` proxies, in equal shares from the meshes that are not busy. With `many`,
    /// those of large changes are included.
    pub(crate) fn next(
        &mut self,
        now: Instant,
        most: usize,
        many: bool,
    ) -> Vec<(ProxyId, Changed)> {
        self.meshes.retain(|_, queue| !queue.is_empty());
        let mut turns: Vec<Arc<str>> = self
            .meshes
            .keys()
            .filter(|m| !self.busy.contains(*m))
            .cloned()
            .collect();
        let first = turns.partition_point(|m| self.last.as_ref().is_some_and(|last| m <= last));
        turns.rotate_left(first);
        let mut out = Vec::new();
        while out.len() < most && !turns.is_empty() {
            let share = (most - out.len()).div_ceil(turns.len());
            turns.retain(|mesh| {
                let room = share.min(most - out.len());
                let next = self
                    .meshes
                    .get_mut(mesh)
                    .map(|queue| queue.next(now, room, many))
                    .unwrap_or_default();
                if !next.is_empty() {
                    self.last = Some(mesh.clone());
                }
                let has_more = room > 0 && next.len() == room;
                out.extend(next);
                has_more
            });
        }
        out
    }
}

/// The waiting proxies of one mesh, each once.
#[derive(Default)]
struct Queue {
    waiting: HashMap<ProxyId, (Priority, Changed)>,
    /// One line for each priority, in the order of arrival. An entry is skipped if its proxy was
    /// promoted or taken.
    lines: [VecDeque<ProxyId>; 3],
    /// The proxies that are postponed because they got a snapshot just now.
    later: BTreeSet<(Instant, ProxyId, Changed)>,
}

impl Queue {
    /// Queues a proxy with the highest priority of all its reasons.
    fn add(&mut self, id: ProxyId, priority: Priority, what: Changed) {
        if let Some(known) = self.waiting.get_mut(&id) {
            known.1 = known.1.max(what);
            if known.0 <= priority {
                return;
            }
            known.0 = priority;
        } else {
            self.waiting.insert(id.clone(), (priority, what));
        }
        self.line(priority).push_back(id);
    }

    /// Holds a proxy back until then, whatever its priority.
    fn postpone(&mut self, id: ProxyId, what: Changed, until: Instant) {
        let what = self
            .waiting
            .remove(&id)
            .map_or(what, |(_, known)| known.max(what));
        self.later.insert((until, id, what));
    }

    /// When the next postponed proxy is due.
    fn due(&self) -> Option<Instant> {
        self.later.first().map(|(at, _, _)| *at)
    }

    fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.later.is_empty()
    }

    fn line(&mut self, priority: Priority) -> &mut VecDeque<ProxyId> {
        match priority {
            Priority::Few => &mut self.lines[0],
            Priority::Many => &mut self.lines[1],
            Priority::New => &mut self.lines[2],
        }
    }

    fn take(&mut self, priority: Priority, most: usize, out: &mut Vec<(ProxyId, Changed)>) {
        let end = out.len() + most;
        while out.len() < end {
            let Some(id) = self.line(priority).pop_front() else {
                return;
            };
            // It has been taken from another line already.
            if let Some((_, what)) = self
                .waiting
                .get(&id)
                .copied()
                .filter(|(of, _)| *of == priority)
            {
                self.waiting.remove(&id);
                out.push((id, what));
            }
        }
    }

    /// Takes up to `most` proxies. With `many`, those of large changes are included.
    fn next(&mut self, now: Instant, most: usize, many: bool) -> Vec<(ProxyId, Changed)> {
        while let Some((at, _, _)) = self.later.first()
            && *at <= now
            && let Some((_, id, what)) = self.later.pop_first()
        {
            self.add(id, Priority::Few, what);
        }

        let all = [Priority::Few, Priority::Many, Priority::New];
        let lines = all
            .into_iter()
            .filter(|line| many || *line != Priority::Many);
        let mut out = Vec::new();
        for priority in lines.clone() {
            let room = most - out.len();
            self.take(priority, room - room / OTHERS, &mut out);
        }
        for priority in lines {
            self.take(priority, most - out.len(), &mut out);
        }
        out
    }

    /// Whether a large change waits.
    fn has_many(&self) -> bool {
        self.lines[1].iter().any(|id| {
            self.waiting
                .get(id)
                .is_some_and(|(priority, _)| *priority == Priority::Many)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn id(name: &str) -> ProxyId {
        ProxyId::dataplane("m", name)
    }
    fn names(ids: &[(ProxyId, Changed)]) -> Vec<&str> {
        ids.iter().map(|(i, _)| &*i.name).collect()
    }

    #[test]
    fn meshes_take_turns_and_a_busy_one_waits() {
        let mut queues = Queues::default();
        let now = Instant::now();
        let id = |mesh: &str, n: usize| ProxyId::dataplane(mesh, n.to_string());
        (0..100).for_each(|n| queues.add(id("a", n), Priority::Many, Changed::Anything));
        (0..3).for_each(|n| queues.add(id("b", n), Priority::Few, Changed::Anything));
        let meshes = |round: Vec<(ProxyId, Changed)>| {
            ["a", "b"].map(|mesh| round.iter().filter(|(id, _)| &*id.mesh == mesh).count())
        };
        assert_eq!(meshes(queues.next(now, 4, true)), [2, 2]);
        queues.set_busy(&"a".into(), true);
        assert!(!queues.has_many());
        assert_eq!(meshes(queues.next(now, 4, true)), [0, 1]);
        queues.postpone(id("a", 0), Changed::Anything, now);
        assert_eq!(
            (meshes(queues.next(now, 4, true)), queues.due()),
            ([0, 0], None)
        );
        queues.set_busy(&"a".into(), false);
        assert!(queues.has_many() && queues.due() == Some(now));
        assert_eq!(meshes(queues.next(now, 200, true)), [99, 0]);
        assert!(queues.next(now, 4, true).is_empty() && queues.meshes.is_empty());
    }

    #[test]
    fn each_once_and_as_early_as_it_has_to() {
        let mut queue = Queue::default();
        let now = Instant::now();
        for n in ["a", "b", "c", "d"] {
            queue.add(id(n), Priority::Many, Changed::Others);
        }
        queue.add(id("n"), Priority::New, Changed::Others);
        queue.add(id("c"), Priority::Few, Changed::Others);
        queue.add(id("c"), Priority::Many, Changed::Others);
        queue.add(id("n"), Priority::New, Changed::Others);
        assert_eq!(names(&queue.next(now, 3, true)), ["c", "a", "b"]);
        assert_eq!(names(&queue.next(now, 9, false)), ["n"]);
        assert!(queue.has_many());
        assert_eq!(names(&queue.next(now, 9, true)), ["d"]);
        assert!(queue.waiting.is_empty() && queue.later.is_empty() && !queue.has_many());
    }

    #[test]
    fn what_may_have_changed_is_the_most_of_all_reasons() {
        let mut queue = Queue::default();
        let now = Instant::now();
        queue.add(id("a"), Priority::Few, Changed::Others);
        queue.add(id("b"), Priority::Few, Changed::Others);
        queue.add(id("b"), Priority::Many, Changed::Anything);
        queue.add(id("c"), Priority::Many, Changed::Anything);
        queue.add(id("c"), Priority::Few, Changed::Others);
        let expected = [
            ("a", Changed::Others),
            ("b", Changed::Anything),
            ("c", Changed::Anything),
        ];
        assert_eq!(
            queue.next(now, 9, true),
            expected.map(|(name, what)| (id(name), what))
        );
        queue.add(id("a"), Priority::Few, Changed::Others);
        queue.next(now, 9, true);
        queue.postpone(id("a"), Changed::Others, now);
        assert_eq!(queue.next(now, 9, true), [(id("a"), Changed::Others)]);
        queue.add(id("a"), Priority::Few, Changed::Anything);
        queue.postpone(id("a"), Changed::Others, now);
        assert_eq!(queue.next(now, 9, true), [(id("a"), Changed::Anything)]);
    }

    #[test]
    fn a_large_change_goes_before_new_proxies_and_leaves_them_room() {
        let mut queue = Queue::default();
        let now = Instant::now();
        for n in 0..10 {
            queue.add(id(&format!("new{n}")), Priority::New, Changed::Others);
            queue.add(id(&format!("old{n}")), Priority::Many, Changed::Others);
        }
        let first = queue.next(now, 8, true);
        assert_eq!(
            first
                .iter()
                .filter(|(i, _)| i.name.starts_with("new"))
                .count(),
            2
        );
        assert_eq!(first.len(), 8);
    }

    #[test]
    fn small_changes_leave_room_too() {
        let mut queue = Queue::default();
        let now = Instant::now();
        for n in 0..20 {
            queue.add(id(&format!("few{n}")), Priority::Few, Changed::Others);
        }
        assert_eq!(queue.next(now, 8, true).len(), 8);
        queue.add(id("new"), Priority::New, Changed::Others);
        let next = queue.next(now, 8, true);
        assert_eq!(
            (
                next.len(),
                next.iter().filter(|(i, _)| &*i.name == "new").count()
            ),
            (8, 1)
        );
    }

    #[test]
    fn postponed_ones_come_back() {
        let mut queue = Queue::default();
        let now = Instant::now();
        let at = now + Duration::from_secs(1);
        queue.add(id("a"), Priority::Few, Changed::Others);
        queue.postpone(id("a"), Changed::Others, at);
        assert!(queue.waiting.is_empty() && queue.later.len() == 1);
        assert_eq!((queue.next(now, 9, true).len(), queue.due()), (0, Some(at)));
        assert_eq!(names(&queue.next(at, 9, true)), ["a"]);
        assert!(queue.waiting.is_empty());
        assert_eq!(queue.due(), None);
    }
}
