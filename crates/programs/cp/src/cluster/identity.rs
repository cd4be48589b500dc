//! Whether a cluster is a global or a zone, and which zone. This is replicated state: one node's
//! configuration file cannot change it.
//!
//! It changes when all members are configured with the new value. Until then a node with that value
//! takes part in Raft and does not serve.

use super::{agreement::Member, instances};
use ikada_config::Config;
use ikada_model::{Json, Key, Kind, Labels, Mode};
use ikada_world::{Expect, Op, Put, World};
use ikada_zone_state::{rename, zones::Peer};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The settings `mode` and `multizone.zone.name`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "mode", rename_all = "camelCase")]
pub enum Identity {
    /// A global.
    Global,
    /// A zone.
    Zone {
        /// Its name.
        name: String,
    },
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Stored {
    identity: Identity,
    /// The former name, until all resources have the new one.
    renamed_from: Option<String>,
}

/// What a node has to do before it serves.
#[derive(Debug, PartialEq)]
pub enum Step {
    /// Nothing: it has the cluster's identity.
    Serve,
    /// It must not serve, for this reason.
    Wait(String),
    /// It proposes this command, and looks again.
    Propose(Vec<Op>),
}

fn key() -> Key {
    Key::new(Kind::Config, "", "ikada-cluster-identity")
}

impl Stored {
    fn read(world: &World) -> Option<Stored> {
        serde_json::from_str(world.get(&key())?.spec.text()).ok()
    }

    fn write(&self, world: &World) -> Op {
        let expect = world
            .get(&key())
            .map_or(Expect::Absent, |r| Expect::Version(r.version));
        Op::Put(Put {
            expect,
            ..Put::new(
                key(),
                Labels::new(),
                Json::from_value(&serde_json::to_value(self).unwrap_or_default()),
            )
        })
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Identity::Global => f.write_str("a global"),
            Identity::Zone { name } => write!(f, "zone {name:?}"),
        }
    }
}

impl Identity {
    /// What a configuration asks for.
    pub fn of(config: &Config) -> Identity {
        if config.mode == Mode::Global {
            Identity::Global
        } else {
            Identity::Zone {
                name: config.zone.clone(),
            }
        }
    }

    /// The value of the setting `mode`.
    pub fn mode_name(&self) -> &'static str {
        if *self == Identity::Global {
            "global"
        } else {
            "zone"
        }
    }

    /// What the cluster is. For a new cluster that is `own`.
    pub fn of_cluster(world: &World, own: &Identity, node: u64) -> Identity {
        Stored::read(world).map_or_else(
            || Identity::inferred(world, own, node),
            |stored| stored.identity,
        )
    }

    /// Earlier versions did not store the identity. A zone has its own Zone and no other, and a
    /// global has a record of each zone that has synced.
    fn inferred(world: &World, own: &Identity, node: u64) -> Identity {
        let zones: Vec<&str> = world.list(Kind::Zone).map(|zone| zone.name()).collect();
        let has_zones = zones
            .iter()
            .any(|zone| world.get(&Peer::key(Some(zone))).is_some());
        let has_had_proxies = world
            .find(Kind::GlobalSecret, "", ikada_ca::ENVOY_ADMIN_CA)
            .is_some();
        let has_run = instances::has_run(world, node);
        match (zones.as_slice(), own) {
            _ if has_zones => Identity::Global,
            // A global that was a zone before looks like one until a zone connects.
            (_, Identity::Global) if has_run => Identity::Global,
            ([name], _) if has_had_proxies => Identity::Zone {
                name: (*name).to_owned(),
            },
            _ if !has_run
                && !has_had_proxies
                && world
                    .find(Kind::GlobalSecret, "", "zone-token-signing-key-1")
                    .is_some() =>
            {
                Identity::Global
            }
            _ => own.clone(),
        }
    }

    /// Stores the cluster's identity, if this is the first node that can.
    pub fn record_if_missing(world: &World, own: &Identity, node: u64) -> Option<Op> {
        Stored::read(world).is_none().then(|| {
            Stored {
                identity: Identity::inferred(world, own, node),
                renamed_from: None,
            }
            .write(world)
        })
    }

    /// The next step of node `node`, which is configured with this identity.
    pub fn step(&self, world: &World, node: u64, members: &[Member]) -> Step {
        let cluster = Identity::of_cluster(world, self, node);
        let renamed_from = Stored::read(world).and_then(|stored| stored.renamed_from);
        if let (Some(former), Identity::Zone { name }) = (&renamed_from, &cluster) {
            let ops = rename::next_command(world, Some(former), name);
            let done = Stored {
                identity: cluster.clone(),
                renamed_from: None,
            };
            return Step::Propose(if ops.is_empty() {
                vec![done.write(world)]
            } else {
                ops
            });
        }
        if cluster == *self {
            return Step::Serve;
        }
        let disagree = |member: &&Member| {
            member
                .record
                .as_ref()
                .is_none_or(|record| record.identity != *self)
        };
        let others: Vec<&str> = members
            .iter()
            .filter(disagree)
            .map(|member| member.label.as_str())
            .collect();
        if !others.is_empty() || members.is_empty() {
            return Step::Wait(format!(
                "this node is configured as {self}, but its cluster is {cluster}. Correct mode \
                 and multizone.zone.name on this node. To change the whole cluster instead, \
                 restart every member with the new values; still missing: {}",
                others.join(", ")
            ));
        }
        let mut renamed_from = None;
        if let (Identity::Zone { name: former }, Identity::Zone { name }) = (cluster, self) {
            if let Some(why) = rename::obstacle(world, &former, name) {
                return Step::Wait(why);
            }
            renamed_from = Some(former);
        }
        // A member may restart with the former value at this moment.
        let unchanged = members
            .iter()
            .filter_map(|member| instances::require_unchanged(world, member.id));
        Step::Propose(
            unchanged
                .chain([Stored {
                    identity: self.clone(),
                    renamed_from,
                }
                .write(world)])
                .collect(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::instances::Record;
    use ikada_model::{Timestamp, labels};
    use ikada_world::{Command, EntryMeta};

    fn zone(name: &str) -> Identity {
        Identity::Zone {
            name: name.to_owned(),
        }
    }

    fn apply(world: &mut World, ops: Vec<Op>) {
        let index = world.index() + 1;
        world
            .advance(
                EntryMeta {
                    index,
                    time: Timestamp(1),
                },
                &Command {
                    id: u128::from(index).to_be_bytes(),
                    ops,
                },
            )
            .1
            .unwrap();
    }

    fn put(kind: Kind, mesh: &str, name: &str, all: &[(&str, &str)]) -> Op {
        Op::Put(Put::new(
            Key::new(kind, mesh, name),
            all.iter()
                .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
                .collect(),
            Json::default(),
        ))
    }

    fn members(identities: &[Option<Identity>]) -> Vec<Member> {
        let record = |identity| Record {
            instance: String::new(),
            cluster: String::new(),
            identity,
            settings: Default::default(),
            global_access: Default::default(),
            client_url: None,
            store_quota: None,
            setup: Default::default(),
            knows_join_stages: true,
        };
        (1..)
            .zip(identities)
            .map(|(id, identity)| Member {
                id,
                label: format!("node {id}"),
                record: identity.clone().map(record),
            })
            .collect()
    }

    /// The state of the zone `default` as an earlier version leaves it.
    fn earlier_zone() -> World {
        let mut world = World::empty();
        let policy = put(
            Kind::MeshTimeout,
            "m",
            "own",
            &[(labels::ORIGIN, "zone"), (labels::ZONE, "default")],
        );
        apply(
            &mut world,
            vec![
                put(Kind::Zone, "", "default", &[]),
                put(Kind::GlobalSecret, "", "envoy-admin-ca", &[]),
                policy,
            ],
        );
        world
    }

    #[test]
    fn a_zone_is_renamed_only_when_every_member_has_the_new_name() {
        let mut world = earlier_zone();
        let west = Some(zone("west"));
        for third in [Some(zone("default")), Some(zone("east")), None] {
            let step = zone("west").step(&world, 1, &members(&[west.clone(), west.clone(), third]));
            assert!(
                matches!(&step, Step::Wait(why) if why.ends_with("still missing: node 3")),
                "{step:?}"
            );
        }
        assert_eq!(
            zone("default").step(&world, 3, &members(&[west.clone(), west.clone(), None])),
            Step::Serve
        );

        let all = members(&[west.clone(), west.clone(), west]);
        let mut commands = 0;
        while let Step::Propose(ops) = zone("west").step(&world, 1, &all) {
            apply(&mut world, ops);
            commands += 1;
        }
        assert_eq!(
            (commands, zone("west").step(&world, 1, &all)),
            (3, Step::Serve)
        );
        assert_eq!(
            world.find(Kind::MeshTimeout, "m", "own").unwrap().zone(),
            "west"
        );
        assert!(matches!(
            zone("default").step(
                &world,
                3,
                &members(&[Some(zone("west")), Some(zone("default"))])
            ),
            Step::Wait(_)
        ));
    }

    #[test]
    fn a_node_with_the_wrong_mode_does_not_serve_in_a_cluster_of_an_earlier_version() {
        let waits = |own: Identity, world: &World| {
            matches!(
                own.step(world, 2, &members(&[None, Some(own.clone())])),
                Step::Wait(_)
            )
        };
        let mut global = World::empty();
        assert!(
            !waits(zone("default"), &global) && !waits(Identity::Global, &global),
            "a new cluster is what its first node says"
        );
        apply(
            &mut global,
            vec![
                put(Kind::Zone, "", "west", &[]),
                Peer::default().write(&World::empty(), Some("west")),
            ],
        );
        assert!(
            waits(zone("default"), &global)
                && waits(zone("west"), &global)
                && !waits(Identity::Global, &global)
        );
        assert!(waits(Identity::Global, &earlier_zone()));
    }
}
