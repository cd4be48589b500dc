//! What a program can read: kinds, fields and the operations of a log entry. Raft members and KDS
//! peers announce these to each other by name.
//!
//! This build's announcement follows from the registry of kinds, the table of own fields and
//! [`Operation`]. A program that announces nothing reads what Kuma does.

use crate::{
    command::{Expect, Op, Put},
    world::World,
};
use ikada_model::{
    Json, Key, Kind,
    own_fields::{self, OwnField},
};
use serde_json::Value;
use std::{
    collections::BTreeSet,
    fmt, iter,
    sync::{Arc, LazyLock},
};

/// The most names of an announcement, and the most bytes of one. A name beyond them counts as not
/// announced.
const MAX_NAMES: usize = 512;
const MAX_NAME_BYTES: usize = 80;

/// What Kuma 2.14 reads, and the members of a stored cluster of format 1 or 2. These lists never
/// change.
const KINDS_OF_FORMAT_2: &str = "\
    Mesh Dataplane DataplaneInsight MeshInsight ServiceInsight Zone ZoneInsight ZoneIngress \
     ZoneIngressInsight ZoneEgress ZoneEgressInsight Secret GlobalSecret ExternalService \
     MeshGateway HostnameGenerator MeshService MeshExternalService MeshMultiZoneService \
     MeshIdentity MeshTrust MeshOpenTelemetryBackend MeshZoneAddress Workload MeshHTTPRoute \
     MeshTCPRoute MeshTLS MeshLoadBalancingStrategy MeshPassthrough MeshAccessLog MeshTrace \
     MeshFaultInjection MeshRateLimit MeshTimeout MeshTrafficPermission MeshHealthCheck \
     MeshCircuitBreaker MeshRetry MeshMetric MeshProxyPatch CircuitBreaker FaultInjection \
     HealthCheck ProxyTemplate RateLimit Retry Timeout TrafficLog TrafficPermission TrafficRoute \
     TrafficTrace VirtualOutbound MeshGatewayRoute Config";
const OPERATIONS_OF_FORMAT_2: &str = "op:Put op:Delete op:Require op:Status op:ExpectAny \
                                      op:ExpectAbsent op:ExpectExists op:ExpectVersion";

/// Only 0.6.0 reads these names. During an upgrade it would turn features off without them, or
/// reject writes.
const NAMES_FOR_LAST_RELEASE: [&str; 3] = [
    "kds:Projection",
    "history:EvictionByWriter",
    "Mesh.v3Semantics",
];

macro_rules! operations {
    ($($name:ident),*) => {
        /// An operation or a precondition of a log entry. The names of the variants are announced,
        /// so they never change.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[allow(missing_docs)]
        pub enum Operation { $($name),* }
        const OPERATIONS: &[Operation] = &[$(Operation::$name),*];
    };
}

operations!(
    Put,
    Delete,
    Require,
    Status,
    ExpectAny,
    ExpectAbsent,
    ExpectExists,
    ExpectVersion
);

impl Operation {
    /// The patterns have no wildcard, so a new operation, precondition or part of one does not
    /// compile until it is announced.
    fn of(op: &Op) -> [Operation; 2] {
        let (operation, expect) = match op {
            Op::Put(Put {
                key: _,
                labels: _,
                spec: _,
                status: _,
                owner: _,
                expect,
                times: _,
            }) => (Operation::Put, *expect),
            Op::Delete { key: _, expect } => (Operation::Delete, *expect),
            Op::Require { key: _, expect } => (Operation::Require, *expect),
            Op::Status { key: _, status: _ } => (Operation::Status, Expect::Any),
        };
        let precondition = match expect {
            Expect::Any => Operation::ExpectAny,
            Expect::Absent => Operation::ExpectAbsent,
            Expect::Exists => Operation::ExpectExists,
            Expect::Version(_) => Operation::ExpectVersion,
        };
        [operation, precondition]
    }
}

/// One thing that this build reads, and another may not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Capability {
    /// A node exits when its log names a kind that it lacks.
    Kind(Kind),
    /// A node ignores a field that it lacks.
    Field(&'static OwnField),
    /// A node exits when its log has an operation that it lacks.
    Operation(Operation),
    /// A node without it answers the injection webhook only at the path that has no key.
    InjectionKey,
    /// All else that this build expects of another Ikada. A node without it cannot join, and its
    /// cluster cannot sync. While it is a member, meshes and policies cannot be written.
    Baseline,
}

impl Capability {
    /// All that this build has.
    pub fn all() -> impl Iterator<Item = Capability> {
        let fields = own_fields::ALL.iter().map(Capability::Field);
        let operations = OPERATIONS.iter().copied().map(Capability::Operation);
        Kind::all()
            .map(Capability::Kind)
            .chain(fields)
            .chain(operations)
            .chain([Capability::InjectionKey, Capability::Baseline])
    }

    /// Its name in announcements.
    fn name(self) -> String {
        match self {
            Capability::Kind(kind) => kind.name().to_owned(),
            Capability::Field(field) => format!("{}.{}", field.kind, field.id),
            Capability::Operation(operation) => format!("op:{operation:?}"),
            Capability::InjectionKey => "kubernetes:InjectionKey".to_owned(),
            // This is the newest name that 0.6.0 announces.
            Capability::Baseline => "xds:LastResorts".to_owned(),
        }
    }

    /// The kind that it is, or is a field of. Every Mesh needs the baseline.
    pub fn kind(self) -> Option<Kind> {
        match self {
            Capability::Kind(kind) => Some(kind),
            Capability::Field(field) => Some(field.kind),
            Capability::Baseline => Some(Kind::Mesh),
            Capability::Operation(_) | Capability::InjectionKey => None,
        }
    }

    /// Whether a node needs it to decode an operation. A spec is only text at that point.
    pub fn decodes(self, op: &Op) -> bool {
        match self {
            Capability::Kind(kind) => {
                op.key().kind == kind
                    || matches!(op, Op::Put(Put { owner: Some(owner), .. }) if owner.kind == kind)
            }
            Capability::Operation(operation) => Operation::of(op).contains(&operation),
            Capability::Field(_) | Capability::InjectionKey | Capability::Baseline => false,
        }
    }

    /// Whether a node needs it to act on a resource.
    fn reads(self, kind: Kind, spec: &Json) -> bool {
        match self {
            Capability::Kind(needed) => needed == kind,
            Capability::Field(field) => field.kind == kind && field.is_set(&spec.parsed()),
            Capability::Operation(_) | Capability::InjectionKey | Capability::Baseline => false,
        }
    }

    /// A stored resource that needs it.
    pub fn first_use(self, world: &World) -> Option<&Key> {
        let kind = self.kind()?;
        world
            .list(kind)
            .find(|r| self == Capability::Baseline || self.reads(kind, &r.spec))
            .map(|r| &r.key)
    }

    /// Whether a snapshot still needs it for resources that are gone: the history or the outcome of
    /// a rejected command names them.
    pub fn is_remembered(self, world: &World) -> bool {
        let Capability::Kind(kind) = self else {
            return self == Capability::Baseline;
        };
        world.versions().edits().any(|edit| edit.key.kind == kind)
            || world.outcomes.values().any(|known| {
                known
                    .outcome()
                    .is_err_and(|rejection| rejection.key.kind == kind)
            })
    }
}

impl fmt::Display for Capability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Capability::Kind(kind) => write!(f, "the kind {kind}"),
            Capability::Field(field) => write!(f, "{} of a {}", field.name, field.kind),
            Capability::Operation(operation) => write!(f, "the log operation {operation:?}"),
            Capability::InjectionKey => f.write_str("the key of the injection webhook"),
            Capability::Baseline => f.write_str("the protocols of Ikada 0.5.0 and later"),
        }
    }
}

/// What one program reads. The default is this build. Cloning is O(1).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Capabilities {
    /// Includes names that only a newer build knows, so that all builds record an announcement
    /// alike.
    names: Arc<BTreeSet<String>>,
    missing: Arc<[Capability]>,
}

impl Default for Capabilities {
    fn default() -> Self {
        static OWN: LazyLock<Capabilities> = LazyLock::new(|| {
            let names = Capability::all().map(Capability::name);
            Capabilities::of(
                names
                    .chain(NAMES_FOR_LAST_RELEASE.map(str::to_owned))
                    .collect(),
            )
        });
        OWN.clone()
    }
}

impl Capabilities {
    fn of(names: BTreeSet<String>) -> Capabilities {
        Capabilities {
            missing: Capability::all()
                .filter(|capability| !names.contains(&capability.name()))
                .collect(),
            names: Arc::new(names),
        }
    }

    /// Reads an announcement. An empty one is `None`.
    pub fn announced(names: impl IntoIterator<Item = impl AsRef<str>>) -> Option<Capabilities> {
        let names = names
            .into_iter()
            .take(MAX_NAMES)
            .filter(|name| name.as_ref().len() <= MAX_NAME_BYTES);
        Some(
            names
                .map(|name| name.as_ref().to_owned())
                .collect::<BTreeSet<_>>(),
        )
        .filter(|names| !names.is_empty())
        .map(Capabilities::of)
    }

    /// [`Capabilities::announced`] for a JSON array.
    pub fn from_json(names: &Value) -> Option<Capabilities> {
        Capabilities::announced(names.as_array()?.iter().filter_map(Value::as_str))
    }

    /// The frozen set of Kuma, and of any other program that announces nothing.
    pub fn of_kuma() -> Capabilities {
        let names = [KINDS_OF_FORMAT_2, OPERATIONS_OF_FORMAT_2]
            .into_iter()
            .flat_map(|list| list.split(' '));
        Capabilities::of(names.map(str::to_owned).collect())
    }

    /// The announcement.
    pub fn names(&self) -> Vec<String> {
        self.names.iter().cloned().collect()
    }

    /// What this build has and that program lacks.
    pub fn missing(&self) -> &[Capability] {
        &self.missing
    }

    /// Whether the program has a capability.
    pub fn has(&self, capability: Capability) -> bool {
        !self.missing.contains(&capability)
    }

    /// The same set without these.
    pub fn without(&self, capabilities: impl IntoIterator<Item = Capability>) -> Capabilities {
        let removed: BTreeSet<String> = capabilities.into_iter().map(Capability::name).collect();
        if removed.is_empty() {
            self.clone()
        } else {
            Capabilities::of(self.names.difference(&removed).cloned().collect())
        }
    }

    /// The fields of a kind that the program lacks.
    pub fn missing_fields(&self, kind: Kind) -> impl Iterator<Item = &'static OwnField> {
        self.missing
            .iter()
            .filter_map(move |capability| match capability {
                Capability::Field(field) if field.kind == kind => Some(*field),
                _ => None,
            })
    }
}

/// A write that a member of the cluster cannot read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{member} runs a release that does not know {capability}: upgrade or remove it (`ikadactl \
     cluster members` shows the versions)"
)]
pub struct Unreadable {
    /// The member's id, name and address.
    pub member: String,
    /// What it lacks.
    pub capability: String,
}

/// The members of a cluster that lack something, by name. The default is a cluster that runs only
/// this build. Cloning is O(1).
#[derive(Clone, Debug, Default)]
pub struct MemberCapabilities(Arc<[(String, Capabilities)]>);

impl FromIterator<(String, Capabilities)> for MemberCapabilities {
    fn from_iter<I: IntoIterator<Item = (String, Capabilities)>>(members: I) -> Self {
        MemberCapabilities(
            members
                .into_iter()
                .filter(|(_, capabilities)| !capabilities.missing.is_empty())
                .collect(),
        )
    }
}

impl MemberCapabilities {
    /// Each member with each capability that it lacks.
    pub fn missing(&self) -> impl Iterator<Item = (&str, Capability)> {
        self.0.iter().flat_map(|(member, capabilities)| {
            iter::repeat(member.as_str()).zip(capabilities.missing.iter().copied())
        })
    }

    /// A member that lacks a capability.
    pub fn lacking(&self, capability: Capability) -> Option<&str> {
        self.missing()
            .find(|(_, missing)| *missing == capability)
            .map(|(member, _)| member)
    }

    /// What all members read.
    pub fn common(&self) -> Capabilities {
        Capabilities::default().without(self.missing().map(|(_, capability)| capability))
    }

    fn find(&self, is_needed: impl Fn(Capability) -> bool) -> Result<(), Unreadable> {
        let found = self
            .missing()
            .find(|(_, capability)| is_needed(*capability));
        found.map_or(Ok(()), |(member, capability)| {
            Err(Unreadable {
                member: member.to_owned(),
                capability: capability.to_string(),
            })
        })
    }

    /// Checks that every member can read a resource. A spec that is stored already passes, so that
    /// its status and labels can still change.
    pub fn check_spec(&self, world: &World, key: &Key, spec: &Json) -> Result<(), Unreadable> {
        self.find(|capability| match capability {
            Capability::Kind(kind) => kind == key.kind,
            Capability::Baseline => {
                key.kind == Kind::Mesh || key.kind.descriptor().policy.is_some()
            }
            _ => introduces(capability, world, key, spec),
        })
    }

    /// Checks that every member can read a command.
    pub fn check(&self, world: &World, ops: &[Op]) -> Result<(), Unreadable> {
        let is_introduced = |capability, op: &Op| {
            matches!(
                op,
                Op::Put(put) if introduces(capability, world, &put.key, &put.spec)
            )
        };
        self.find(|capability| {
            ops.iter()
                .any(|op| capability.decodes(op) || is_introduced(capability, op))
        })
    }
}

fn introduces(capability: Capability, world: &World, key: &Key, spec: &Json) -> bool {
    capability.reads(key.kind, spec) && world.get(key).is_none_or(|stored| stored.spec != *spec)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, EntryMeta};
    use ikada_model::Labels;
    use serde_json::json;

    fn put(kind: Kind, spec: Value) -> Op {
        Op::Put(Put::new(
            Key::new(kind, "", "a"),
            Labels::new(),
            Json::from_value(&spec),
        ))
    }

    fn applied(world: &World, op: Op) -> World {
        let index = world.index() + 1;
        world
            .apply(
                EntryMeta {
                    index,
                    time: Default::default(),
                },
                &Command {
                    id: u128::from(index).to_be_bytes(),
                    ops: vec![op],
                },
            )
            .0
    }

    #[test]
    fn this_build_announces_all_that_kuma_reads_and_the_last_release_expects() {
        let own = Capabilities::default();

        assert_eq!(own.missing(), []);
        assert_eq!(
            own.names.len(),
            Capability::all().count() + NAMES_FOR_LAST_RELEASE.len()
        );
        assert_eq!(
            Capabilities::announced(own.names()),
            Some(own.clone()),
            "the announcement is within its limits"
        );
        assert!(Capabilities::of_kuma().names.is_subset(&own.names));
        for name in [
            "kds:Projection",
            "history:EvictionByWriter",
            "Mesh.v3Semantics",
            "xds:LastResorts",
        ] {
            assert!(own.names.contains(name), "{name}");
        }
    }

    #[test]
    fn a_member_without_the_baseline_stops_only_the_admission_of_meshes_and_policies() {
        let old = Capabilities::default().without([Capability::Baseline]);
        let members = MemberCapabilities::from_iter([("old".to_owned(), old)]);
        let world = World::empty();

        for (kind, is_admitted) in [
            (Kind::Mesh, false),
            (Kind::MeshTrafficPermission, false),
            (Kind::Dataplane, true),
            (Kind::Secret, true),
        ] {
            let checked = members.check_spec(&world, &Key::new(kind, "", "a"), &Json::default());
            assert_eq!(checked.is_ok(), is_admitted, "{kind}");
        }
        // The record of the members' capabilities must be able to follow an upgrade.
        assert_eq!(
            members.check(&world, &[put(Kind::Config, json!({}))]),
            Ok(())
        );
    }

    #[test]
    fn an_announcement_is_bounded() {
        assert_eq!(
            Capabilities::announced(["x".repeat(MAX_NAME_BYTES + 1)]),
            None
        );
        let flood = Capabilities::announced(
            (0..100_000)
                .map(|n| n.to_string())
                .chain(["Mesh".to_owned()]),
        )
        .unwrap();
        assert_eq!(
            (flood.names.len(), flood.has(Capability::Kind(Kind::Mesh))),
            (MAX_NAMES, false)
        );
    }

    #[test]
    fn a_command_is_rejected_for_a_kind_a_field_or_an_operation() {
        let old = Capabilities::of_kuma().without([Capability::Operation(Operation::Require)]);
        let members = MemberCapabilities::from_iter([
            ("new".to_owned(), Capabilities::default()),
            ("old".to_owned(), old.clone()),
        ]);
        assert_eq!(members.common().missing(), old.missing());
        let check = |world: &World, op: Op| {
            members
                .check(world, &[put(Kind::Mesh, json!({})), op])
                .map_err(|e| format!("{}: {}", e.member, e.capability))
        };
        let empty = World::empty();
        let role = Key::new(Kind::AccessRole, "", "a");
        let web_sockets = put(Kind::Mesh, json!({"networking": {"webSockets": true}}));
        let owned = Op::Put(Put {
            owner: Some(role.clone()),
            ..Put::new(
                Key::new(Kind::Zone, "", "a"),
                Labels::new(),
                Json::default(),
            )
        });
        for (op, expected) in [
            (
                Op::Delete {
                    key: role,
                    expect: Expect::Any,
                },
                "old: the kind AccessRole",
            ),
            (owned, "old: the kind AccessRole"),
            (web_sockets.clone(), "old: networking.webSockets of a Mesh"),
            (
                Op::Require {
                    key: Key::new(Kind::Mesh, "", "a"),
                    expect: Expect::Any,
                },
                "old: the log operation Require",
            ),
        ] {
            assert_eq!(check(&empty, op), Err(expected.to_owned()));
        }
        assert_eq!(
            check(&applied(&empty, web_sockets.clone()), web_sockets),
            Ok(())
        );
    }

    #[test]
    fn a_rejected_command_leaves_its_kind_in_the_state() {
        let role = Capability::Kind(Kind::AccessRole);
        let key = Key::new(Kind::AccessRole, "", "a");
        let world = applied(
            &World::empty(),
            Op::Delete {
                key,
                expect: Expect::Exists,
            },
        );
        assert_eq!(
            (
                role.first_use(&world),
                role.is_remembered(&world),
                role.is_remembered(&World::empty())
            ),
            (None, true, false)
        );
    }
}
