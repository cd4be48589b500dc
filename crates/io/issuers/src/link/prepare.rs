//! Renews the intermediate of a zone, or tries out the new CA of a rotation.

use super::{Link, Node, SHORTEST_POLL, write};
use crate::{
    IssueError,
    chain::CLOCK_SKEW,
    client::{Client, NewIntermediate},
};
use ikada_ca::external::Intermediate;
use ikada_model::{Mode, now};
use std::{
    sync::atomic::Ordering,
    time::{Duration, SystemTime},
};

/// An intermediate begins up to [`CLOCK_SKEW`] ahead, and then waits as long again. A longer wait
/// means that the clock has stepped back.
const LONGEST_WAIT: Duration = CLOCK_SKEW.saturating_mul(2);

fn time_left(intermediate: &Intermediate, now: SystemTime) -> Duration {
    let end = intermediate.expires.system_time();
    end.duration_since(now).unwrap_or_default()
}

/// When a new intermediate takes over. A proxy whose clock is behind rejects it in its first
/// minutes, unless the CA has backdated it, which cert-manager does not. The one that it renews
/// goes on meanwhile, as long as both can spare that time.
fn first_use(new: &NewIntermediate, renewed: Option<&Intermediate>, now: SystemTime) -> SystemTime {
    let spare = renewed.map_or(Duration::ZERO, |old| {
        (time_left(old, now) / 2).min(time_left(&new.record, now) / 4)
    });
    (new.not_before + CLOCK_SKEW)
        .min(now + spare)
        .max(new.not_before)
}

impl Link {
    /// Returns how long a new intermediate still has to wait, if one does.
    pub(super) async fn prepare(
        &self,
        node: &Node,
        client: &Client,
        leads: bool,
        pending: &mut Option<(NewIntermediate, SystemTime)>,
    ) -> Result<Option<Duration>, IssueError> {
        let external = &self.external;
        let world = node.store.world();
        let root = external.usable_root(&world);
        let Some(root) = root.filter(|_| node.mode != Mode::Global) else {
            return Ok(None);
        };
        // The CA signs under its next root already.
        let roots = external.roots(&world);
        if roots.is_some_and(|roots| roots.receipt().is_some()) {
            return Ok(None);
        }
        let fits =
            |one: &Intermediate| one.root == root && one.configuration == external.configuration();
        let stored = external.intermediate(&world).filter(fits);
        let is_idle = external.is_idle(&world);
        drop(world);
        let Some(lifetime) = external.backend.intermediate() else {
            if is_idle && !self.is_proven() {
                client.trial_leaf(external, Some(&root)).await?;
                self.is_proven.store(true, Ordering::Relaxed);
                node.changed.notify_one();
            }
            return Ok(None);
        };
        if !leads || stored.as_ref().is_some_and(|one| !one.is_due(now())) {
            *pending = None;
            return Ok(None);
        }
        pending.take_if(|(new, _)| !fits(&new.record) || new.record.expires <= now());
        pending.take_if(|(_, begins)| *begins > SystemTime::now() + LONGEST_WAIT);
        let (new, begins) = match pending {
            Some(waiting) => waiting,
            None => {
                let new = client.intermediate(external, &node.zone, &root, lifetime);
                let new = new.await?;
                // The CA cannot give it more than its own life, and asking again would only use
                // that up.
                if time_left(&new.record, SystemTime::now()) < SHORTEST_POLL {
                    return Err(IssueError::Unusable(
                        "the intermediate that the CA has signed expires at once".to_owned(),
                    ));
                }
                let begins = first_use(&new, stored.as_ref(), SystemTime::now());
                pending.insert((new, begins))
            }
        };
        if let Ok(wait) = begins.duration_since(SystemTime::now()) {
            return Ok(Some(wait));
        }
        let op = external.store_intermediate(&node.store.world(), &new.record);
        write(node, op).await?;
        tracing::info!(
            mesh = external.mesh(),
            ca = external.name(),
            expires = %new.record.expires,
            "the zone has a new intermediate CA"
        );
        *pending = None;
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{chain::CaChain, testing::Authority};

    #[test]
    fn a_renewed_intermediate_waits_for_slow_clocks_while_the_old_one_lasts() {
        let seconds = Duration::from_secs;
        let now = SystemTime::UNIX_EPOCH + seconds(1_000_000);
        let ending_in = |left| Intermediate {
            chain: String::new(),
            key: String::new(),
            root: String::new(),
            configuration: String::new(),
            signed: now.into(),
            expires: (now + seconds(left)).into(),
        };
        let wait = |not_before, old_left: Option<u64>| {
            let new = NewIntermediate {
                record: ending_in(86_400),
                not_before,
                signer: CaChain::parse(&Authority::root("root", |_| ()).chain).unwrap(),
            };
            let begins = first_use(&new, old_left.map(ending_in).as_ref(), now);
            begins.duration_since(now).unwrap_or_default().as_secs()
        };
        assert_eq!(wait(now, Some(43_200)), 300);
        assert_eq!(wait(now - seconds(300), Some(43_200)), 0);
        assert_eq!(wait(now, Some(100)), 50);
        assert_eq!(wait(now, None), 0);
        assert_eq!(wait(now + seconds(15), None), 15);
    }
}
