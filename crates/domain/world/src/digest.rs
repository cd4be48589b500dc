//! A number that is the same on all nodes which have applied the same entries by the same rules.
//!
//! It is kept up with every change and costs nothing to read. It does not look into specs: an entry
//! has the same bytes everywhere, what may differ is what became of it.

use crate::command::CommandId;
use ikada_model::{Resource, kri::fnv1a64};

/// The sum over everything in a world: the order in which it came there does not matter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Digest(pub u64);

/// Spreads the bits, so that sums of similar things differ (the finalizer of SplitMix64).
pub(crate) fn mixed(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

fn of_resource(is_status: bool, r: &Resource) -> u64 {
    let name = fnv1a64(&[r.kind().name(), ";", &r.key.mesh, ";", &r.key.name]);
    let size = (r.spec.text().len() as u64) << 32 | r.status.text().len() as u64;
    mixed(mixed(name ^ u64::from(is_status)).wrapping_add(r.version)).wrapping_add(mixed(size))
}

fn of_outcome(id: &CommandId, index: u64) -> u64 {
    let (a, b) = id.split_at(8);
    let half = |bytes: &[u8]| bytes.iter().fold(0, |n: u64, b| n << 8 | u64::from(*b));
    mixed(mixed(half(a)).wrapping_add(half(b)) ^ index)
}

impl Digest {
    pub(crate) fn take_in(&mut self, is_status: bool, r: &Resource) {
        self.0 = self.0.wrapping_add(of_resource(is_status, r));
    }
    pub(crate) fn leave_out(&mut self, is_status: bool, r: &Resource) {
        self.0 = self.0.wrapping_sub(of_resource(is_status, r));
    }
    pub(crate) fn remember(&mut self, id: &CommandId, index: u64) {
        self.0 = self.0.wrapping_add(of_outcome(id, index));
    }
    pub(crate) fn forget(&mut self, id: &CommandId, index: u64) {
        self.0 = self.0.wrapping_sub(of_outcome(id, index));
    }
}

#[cfg(test)]
mod tests {
    use crate::{Command, EntryMeta, Expect, Op, Put, World, record::ResourceRecordV1};
    use ikada_model::{Json, Key, Kind, Timestamp};
    use serde_json::json;

    /// A fixed history with everything that commands can do.
    fn history() -> impl Iterator<Item = (EntryMeta, Command)> {
        (1u64..=3000).map(|n| {
            let x = n.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 40;
            let kind = [
                Kind::MeshTimeout,
                Kind::Dataplane,
                Kind::DataplaneInsight,
                Kind::MeshService,
            ][(x % 4) as usize];
            let key = Key::new(kind, "m", &format!("n{}", x % 97));
            let put = |expect| Put {
                expect,
                ..Put::new(
                    key.clone(),
                    Default::default(),
                    Json::from_value(&json!({ "n": n })),
                )
            };
            let ops = match x % 11 {
                0 | 1 => vec![Op::Delete {
                    key: key.clone(),
                    expect: Expect::Any,
                }],
                2 | 3 => vec![Op::Status {
                    key: key.clone(),
                    status: Json::from_value(&json!({ "s": n })),
                }],
                4 => vec![Op::Put(put(Expect::Any)), Op::Put(put(Expect::Absent))],
                5 => vec![Op::Put(Put {
                    owner: Some(Key::new(Kind::MeshTimeout, "m", "n1")),
                    ..put(Expect::Any)
                })],
                _ => vec![Op::Put(put(Expect::Any))],
            };
            // Some commands come twice.
            let id = u128::from(if n % 13 == 0 { n - 1 } else { n }).to_be_bytes();
            (
                EntryMeta {
                    index: n,
                    time: Timestamp::from_millis(n),
                },
                Command { id, ops },
            )
        })
    }

    /// When this fails, the rules of [`World::advance`] have changed: nodes of the old and of the
    /// new version would differ in one cluster, without a word. A new rule has to wait until every
    /// member knows it: raise the data format, and go by the lowest one in the membership.
    #[test]
    fn the_rules_are_those_of_all_released_versions() {
        let mut world = World::empty();
        for (entry, command) in history() {
            world.advance(entry, &command).1.ok();
        }
        assert_eq!(
            (world.len(), world.digest(), crate::REMEMBERED_OUTCOMES),
            (406, 2_227_027_623_034_002_780, 262_144)
        );
    }

    #[test]
    fn it_is_that_of_what_is_there() {
        let mut world = World::empty();
        for (entry, command) in history() {
            world.advance(entry, &command).1.ok();
            if entry.index % 250 == 0 {
                let mut read = World::empty();
                world.iter().for_each(|(s, r)| {
                    read.restore_resource(&ResourceRecordV1::new(s, r)).unwrap()
                });
                world
                    .outcome_records()
                    .for_each(|o| read.restore_outcome(&o).unwrap());
                assert_eq!(read.digest(), world.digest());
            }
        }
    }
}
