//! The proxies that use the catalogues of one mesh, and which of them wait for a push.

use super::usage::{ServiceHash, Turn};
use crate::{Proxy, ProxyId};
use ikada_envoy::catalogue::{Changes, Edition, Effect};
use ikada_first_use::catalogue::{EVERY_SERVICE, Table};
use ikada_world::World;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

type StreamId = u64;

struct Member {
    proxy: Arc<Proxy>,
    edition: Arc<Edition>,
    services: Arc<[ServiceHash]>,
    /// The value of [`Members::version`] at its last turn.
    version: u64,
    /// The pages in which services that it uses have gained instances since it got them.
    gained_pages: BTreeSet<Arc<str>>,
}

/// Waiting streams. They are taken in a circle, so one that returns at once starves no other.
#[derive(Default)]
struct Line {
    streams: BTreeSet<StreamId>,
    last: StreamId,
}

impl Line {
    fn pop(&mut self) -> Option<StreamId> {
        let next = self.streams.range(self.last + 1..).next();
        self.last = *next.or(self.streams.first())?;
        self.streams.take(&self.last)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PushUrgency {
    Prompt,
    /// The proxy gets only the pages with further instances of services that it uses. It keeps
    /// waiting for the others.
    Instances,
    /// It only lacks further instances, or changes of services that it does not use.
    Deferrable,
}

impl PushUrgency {
    /// The most urgent one is first.
    pub(super) const ALL: [PushUrgency; 3] = [Self::Prompt, Self::Instances, Self::Deferrable];
}

/// A batch that has begun.
struct Batch {
    next: StreamId,
    /// A member with this version does not need it.
    version: u64,
}

#[derive(Default)]
pub(super) struct Members {
    all: BTreeMap<StreamId, Member>,
    users: BTreeSet<(ServiceHash, StreamId)>,
    /// Counts the changes of the catalogues.
    version: u64,
    /// The value of `version` after the last change of anything but destinations.
    general_version: u64,
    /// The users of changed services. They do not wait behind a change that affects everybody.
    pressing: Line,
    /// The users of services that have only gained further instances. In a storm, all are.
    gaining: Line,
    /// Those that have [`Member::gained_pages`].
    lacking_instances: Line,
    many: Line,
    batch: Option<Batch>,
}

impl Members {
    /// Records the turn of a proxy, which brings it all changes so far.
    pub(super) fn serve(&mut self, proxy: &Proxy, edition: Arc<Edition>, turn: &Turn) {
        let Some(proxy) = proxy.me.upgrade() else {
            return;
        };
        let stream = proxy.stream_id;
        let known = self.all.get(&stream);
        if known.is_none_or(|known| known.services != turn.services) {
            self.remove(stream);
            self.users
                .extend(turn.services.iter().map(|service| (*service, stream)));
        }
        let member = Member {
            proxy,
            edition,
            services: turn.services.clone(),
            version: self.version,
            gained_pages: BTreeSet::new(),
        };
        self.all.insert(stream, member);
        self.stop_waiting(stream);
    }

    /// Takes the names of the pages with further instances for a proxy. It is `None` if those may
    /// not fit the other pages that it has.
    pub(super) fn take_gained_pages(&mut self, proxy: &Proxy) -> Option<BTreeSet<Arc<str>>> {
        let member = self.all.get_mut(&proxy.stream_id)?;
        self.lacking_instances.streams.remove(&proxy.stream_id);
        (member.version >= self.general_version).then(|| std::mem::take(&mut member.gained_pages))
    }

    pub(super) fn remove(&mut self, stream: StreamId) {
        if let Some(member) = self.all.remove(&stream) {
            for service in member.services.iter() {
                self.users.remove(&(*service, stream));
            }
            self.stop_waiting(stream);
        }
    }

    fn stop_waiting(&mut self, stream: StreamId) {
        self.pressing.streams.remove(&stream);
        self.gaining.streams.remove(&stream);
        self.lacking_instances.streams.remove(&stream);
        self.many.streams.remove(&stream);
    }

    pub(super) fn count(&self) -> usize {
        self.all.len()
    }

    pub(super) fn edition_of(&self, proxy: &Proxy) -> Option<Arc<Edition>> {
        Some(self.all.get(&proxy.stream_id)?.edition.clone())
    }

    fn users_of<'s>(&self, services: impl IntoIterator<Item = &'s String>) -> BTreeSet<StreamId> {
        let mut services = services.into_iter().peekable();
        let any = services.peek().map(|_| ServiceHash::ANY);
        let hashes = services.map(|name| ServiceHash::of(name)).chain(any);
        hashes
            .flat_map(|hash| self.users.range((hash, 0)..=(hash, StreamId::MAX)))
            .map(|(_, stream)| *stream)
            .collect()
    }

    /// Lines up the users of the services that have only gained further instances.
    fn note_gains(&mut self, edition: &Arc<Edition>, changes: &Changes) {
        for service in changes.services.difference(&changes.pressing) {
            let page: Arc<str> = Table::Destinations.page_of(service).into();
            for stream in self.users_of([service]) {
                if let Some(member) = self.all.get_mut(&stream)
                    && Arc::ptr_eq(&member.edition, edition)
                    && member.proxy.has_pages()
                {
                    member.gained_pages.insert(page.clone());
                    self.lacking_instances.streams.insert(stream);
                }
            }
        }
    }

    /// Lines up the proxies that must get these changes at once, and returns them. Of those that
    /// wait already, it returns only the ones with a change of their policies, so that a storm of
    /// registrations leaves one record with each.
    pub(super) fn affect(
        &mut self,
        edition: &Arc<Edition>,
        changes: &Changes,
        world: &World,
    ) -> Vec<Arc<Proxy>> {
        self.version += 1;
        if changes.has_addresses || changes.has_policies || changes.has_effects() {
            self.general_version = self.version;
        }
        self.note_gains(edition, changes);

        let users = self.users_of(&changes.services);
        let pressed = self.users_of(&changes.pressing);
        let for_all = changes
            .services
            .contains(EVERY_SERVICE)
            .then_some(Effect::Pages);
        let has_effects = changes.has_effects();
        let candidates: Vec<&Member> = if for_all.is_some() || has_effects || changes.has_addresses
        {
            self.all.values().collect()
        } else {
            users
                .iter()
                .filter_map(|stream| self.all.get(stream))
                .collect()
        };
        let mut affected = Vec::new();
        for member in candidates
            .into_iter()
            .filter(|member| Arc::ptr_eq(&member.edition, edition))
        {
            let proxy = &member.proxy;
            let own = has_effects.then(|| changes.effect_on(world, world.get(&proxy.id.key())?));
            let effect = own.flatten().or(for_all);
            let is_general = effect.is_some() || changes.has_addresses;
            if !is_general && !users.contains(&proxy.stream_id) {
                continue;
            }
            if effect == Some(Effect::Generation) {
                proxy.outdate();
            }
            let line = if pressed.contains(&proxy.stream_id) {
                &mut self.pressing
            } else if is_general {
                &mut self.many
            } else {
                &mut self.gaining
            };
            let is_news = effect.is_some() || !line.streams.contains(&proxy.stream_id);
            if is_news && proxy.depends_on_catalogue() {
                line.streams.insert(proxy.stream_id);
                affected.push(proxy.clone());
            }
        }
        affected
    }

    /// Lines up all proxies of an edition for a generation, and returns them.
    pub(super) fn outdate(&mut self, edition: &Arc<Edition>) -> Vec<Arc<Proxy>> {
        self.version += 1;
        self.general_version = self.version;
        let members = self
            .all
            .values()
            .filter(|member| Arc::ptr_eq(&member.edition, edition));
        let proxies: Vec<_> = members.map(|member| member.proxy.clone()).collect();
        for proxy in &proxies {
            proxy.outdate();
            self.many.streams.insert(proxy.stream_id);
        }
        proxies
    }

    pub(super) fn begin_batch(&mut self) {
        self.batch = Some(Batch {
            next: 0,
            version: self.version,
        });
    }

    pub(super) fn is_in_batch(&self) -> bool {
        self.batch.is_some()
    }

    pub(super) fn are_waiting(&self, urgency: PushUrgency) -> bool {
        match urgency {
            PushUrgency::Prompt => {
                !self.pressing.streams.is_empty() || !self.many.streams.is_empty()
            }
            PushUrgency::Instances => !self.lacking_instances.streams.is_empty(),
            PushUrgency::Deferrable => self.is_in_batch() || !self.gaining.streams.is_empty(),
        }
    }

    fn pop_batch(&mut self) -> Option<StreamId> {
        let batch = self.batch.take()?;
        let mut rest = self.all.range(batch.next..);
        let (stream, _) =
            rest.find(|(_, member)| member.version < batch.version && member.proxy.has_pages())?;
        self.batch = Some(Batch {
            next: stream + 1,
            ..batch
        });
        Some(*stream)
    }

    /// Takes about `count` waiting proxies. The two sources of an urgency get equal shares.
    pub(super) fn take(&mut self, urgency: PushUrgency, count: usize) -> Vec<ProxyId> {
        let mut taken = Vec::new();
        while taken.len() < count && self.are_waiting(urgency) {
            let streams = match urgency {
                PushUrgency::Prompt => [self.pressing.pop(), self.many.pop()],
                PushUrgency::Instances => [self.lacking_instances.pop(), None],
                PushUrgency::Deferrable => [self.gaining.pop(), self.pop_batch()],
            };
            let members = streams
                .iter()
                .flatten()
                .filter_map(|stream| self.all.get(stream));
            taken.extend(members.map(|member| member.proxy.id.clone()));
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_that_returns_at_once_waits_for_the_others() {
        let mut line = Line::default();
        line.streams.extend([1, 2, 3]);
        let taken = [(); 5].map(|()| {
            line.streams.insert(1);
            line.pop().unwrap()
        });
        assert_eq!(taken, [1, 2, 3, 1, 1]);
    }
}
