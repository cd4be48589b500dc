//! The names of a type on one stream: 32 bytes each, in order, with the texts shared with the
//! snapshot's resources.

use crate::{resource::Encoded, snapshot::Typed};
use std::{cell::Cell, sync::Arc};

/// The client has the resource.
const KNOWN: u8 = 1;
/// It subscribed to the name.
const SUBSCRIBED: u8 = 2;
/// It must be answered although nothing changed.
const ASKED: u8 = 4;

/// One name.
#[derive(Debug, Clone)]
pub(super) struct Slot {
    pub name: Arc<str>,
    /// Of what the client has.
    version: u64,
    flags: u8,
}

impl Slot {
    fn new(name: Arc<str>) -> Self {
        Slot {
            name,
            version: 0,
            flags: 0,
        }
    }
    /// Version that the client has.
    pub fn known(&self) -> Option<u64> {
        (self.flags & KNOWN != 0).then_some(self.version)
    }
    pub fn set_known(&mut self, version: Option<u64>) {
        match version {
            Some(v) => {
                self.version = v;
                self.flags |= KNOWN;
            }
            None => self.flags &= !KNOWN,
        }
    }
    pub fn is_subscribed(&self) -> bool {
        self.flags & SUBSCRIBED != 0
    }
    pub fn set_subscribed(&mut self, on: bool) {
        self.set(SUBSCRIBED, on);
    }
    pub fn is_asked(&self) -> bool {
        self.flags & ASKED != 0
    }
    pub fn set_asked(&mut self, on: bool) {
        self.set(ASKED, on);
    }
    fn set(&mut self, flag: u8, on: bool) {
        self.flags = if on {
            self.flags | flag
        } else {
            self.flags & !flag
        };
    }
    /// Nobody needs it.
    fn is_idle(&self) -> bool {
        self.flags == 0
    }
    /// Takes the text of an equal name, so that it exists once.
    pub fn share(&mut self, name: &Arc<str>) {
        if !Arc::ptr_eq(&self.name, name) {
            self.name = name.clone();
        }
    }
}

/// Slots in order of name.
#[derive(Debug, Default)]
pub(super) struct Names {
    slots: Vec<Slot>,
    /// Where the last one was found.
    last: Cell<usize>,
}

impl Names {
    /// The names of a response are asked for in order, mostly by the very texts that the slots
    /// have: then no text is compared. Clusters name their endpoints in order too, by texts of
    /// their own.
    fn find(&self, name: &str) -> Result<usize, usize> {
        let near = (self.last.get()..self.last.get() + 2).find(|at| {
            self.slots
                .get(*at)
                .is_some_and(|s| std::ptr::eq(&*s.name, name))
        });
        let near = near.or_else(|| {
            Some(self.last.get() + 1)
                .filter(|at| self.slots.get(*at).is_some_and(|s| *s.name == *name))
        });
        near.map_or_else(|| self.slots.binary_search_by(|s| (*s.name).cmp(name)), Ok)
            .inspect(|at| self.last.set(*at))
    }
    pub fn get(&self, name: &str) -> Option<&Slot> {
        self.slots.get(self.find(name).ok()?)
    }
    pub fn get_mut(&mut self, name: &str) -> Option<&mut Slot> {
        let at = self.find(name).ok()?;
        self.slots.get_mut(at)
    }
    pub fn iter(&self) -> std::slice::Iter<'_, Slot> {
        self.slots.iter()
    }
    pub fn as_mut_slice(&mut self) -> &mut [Slot] {
        &mut self.slots
    }
    pub fn len(&self) -> usize {
        self.slots.len()
    }
    /// Does `with` to the slots of these names; new ones are put in at once, so that many names
    /// cost no more than sorting them.
    pub fn each(
        &mut self,
        names: impl IntoIterator<Item = Arc<str>>,
        mut with: impl FnMut(&mut Slot),
    ) {
        let mut new: Vec<Slot> = Vec::new();
        for name in names {
            match self.find(&name) {
                Ok(at) => {
                    if let Some(slot) = self.slots.get_mut(at) {
                        with(slot);
                    }
                }
                Err(_) => new.push(Slot::new(name)),
            }
        }
        new.sort_by(|a, b| a.name.cmp(&b.name));
        new.dedup_by(|a, b| a.name == b.name);
        new.iter_mut().for_each(&mut with);
        self.add(new);
    }
    /// The client has these resources. Without `any`, only those count that it subscribes to.
    pub fn learn(&mut self, resources: &[Arc<Encoded>], any: bool) {
        let mut new = Vec::new();
        for e in resources {
            match self.get_mut(e.name()) {
                Some(slot) if any || slot.is_subscribed() => slot.set_known(Some(e.version())),
                None if any => new.push(Slot {
                    name: e.name().clone(),
                    version: e.version(),
                    flags: KNOWN,
                }),
                _ => {}
            }
        }
        self.add(new);
    }
    fn add(&mut self, mut new: Vec<Slot>) {
        if !new.is_empty() {
            self.slots.reserve_exact(new.len());
            self.slots.append(&mut new);
            // Two runs: the sort merges them.
            self.slots.sort_by(|a, b| a.name.cmp(&b.name));
        }
    }
    /// Forgets what is not to be kept, and slots that say nothing.
    pub fn retain(&mut self, mut keep: impl FnMut(&Slot) -> bool) {
        let before = self.slots.len();
        self.slots.retain(|s| keep(s) && !s.is_idle());
        if self.slots.len() < before / 2 {
            self.slots.shrink_to_fit();
        }
    }
}

/// The text of a name: the snapshot's, if it has one.
pub(super) fn text(typed: Option<&Typed>, name: &str) -> Arc<str> {
    typed
        .and_then(|t| t.get(name))
        .map_or_else(|| name.into(), |e| e.name().clone())
}

/// A slot beside a resource of the target, in order of name. Either may be missing.
pub(super) enum Pair<'s, 't> {
    /// Nothing of this name is in the target.
    Slot(&'s mut Slot),
    /// Nothing is noted of this name.
    New(&'t Arc<Encoded>),
    /// Both.
    Both(&'s mut Slot, &'t Arc<Encoded>),
}

/// Walks slots and target side by side.
pub(super) fn walk<'s, 't>(
    slots: &'s mut [Slot],
    target: &'t [Arc<Encoded>],
    mut with: impl FnMut(Pair<'s, 't>),
) {
    let mut slots = slots.iter_mut().peekable();
    let mut target = target.iter().peekable();
    loop {
        let order = match (slots.peek(), target.peek()) {
            (None, None) => return,
            (Some(_), None) => std::cmp::Ordering::Less,
            (None, Some(_)) => std::cmp::Ordering::Greater,
            (Some(s), Some(e)) if Arc::ptr_eq(&s.name, e.name()) => std::cmp::Ordering::Equal,
            (Some(s), Some(e)) => s.name.cmp(e.name()),
        };
        let slot = if order.is_le() { slots.next() } else { None };
        let resource = if order.is_ge() { target.next() } else { None };
        match (slot, resource) {
            (Some(s), None) => with(Pair::Slot(s)),
            (None, Some(e)) => with(Pair::New(e)),
            (Some(s), Some(e)) => with(Pair::Both(s, e)),
            (None, None) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    #[test]
    fn a_name_costs_32_bytes() {
        assert_eq!(std::mem::size_of::<Slot>(), 32);
        assert!(std::mem::size_of::<super::super::state::TypeState>() <= 256);
    }

    proptest! {
        #[test]
        fn as_a_map(steps in prop::collection::vec((prop::collection::vec("[a-c]{0,3}", 0..6), 0..4u8), 0..20)) {
            let mut names = Names::default();
            let mut model: BTreeMap<String, u8> = BTreeMap::new();
            for (list, what) in steps {
                match what {
                    0 => names.retain(|s| !list.iter().any(|n| **n == *s.name)),
                    1 => names.each(list.iter().map(|n| n.as_str().into()), |s| s.set_known(Some(7))),
                    2 => names.each(list.iter().map(|n| n.as_str().into()), |s| s.set_subscribed(true)),
                    _ => names.each(list.iter().map(|n| n.as_str().into()), |s| s.set_asked(true)),
                }
                for n in list {
                    match what {
                        0 => { model.remove(&n); }
                        w => *model.entry(n).or_default() |= [0, KNOWN, SUBSCRIBED, ASKED][usize::from(w)],
                    }
                }
                let flags: BTreeMap<String, u8> = names.iter().map(|s| (s.name.to_string(), s.flags)).collect();
                prop_assert_eq!(&flags, &model);
                prop_assert!(names.slots.windows(2).all(|w| w[0].name < w[1].name));
                prop_assert!(model.keys().all(|n| names.get(n).is_some()));
            }
        }
    }
}
