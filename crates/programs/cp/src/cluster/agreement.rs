//! Keeps a node in line with the settings of the other members.
//!
//! Each node publishes its shared settings in its instance record. A member's record counts until
//! the member is removed, also while it is down: a restart of the strictest node must not open the
//! others.

use super::{
    identity::Identity,
    instances::{self, Record},
};
use arc_swap::ArcSwap;
use ikada_api::auth::AnonymousAccess;
use ikada_config::{
    Config,
    shared::{self, GLOBAL_ADDRESS, SharedValues},
};
use ikada_model::Mode;
use ikada_raft::RaftStore;
use ikada_send_sync::SendSync;
use ikada_world::{Replicator, World};
use ikada_zone_state::zones::GlobalAccess;
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::sync::broadcast::error::RecvError;
use tokio_util::sync::CancellationToken;

/// How often the membership and the files with the global's CA and token are read again.
const REFRESH: Duration = Duration::from_secs(1);

/// A member of the cluster with what it has published.
#[derive(Clone, PartialEq)]
pub struct Member {
    /// Its node id.
    pub id: u64,
    /// Its id and name, for people.
    pub label: String,
    /// `None` until a process of this version or a later one has run on it.
    pub record: Option<Record>,
}

type Listener = Box<dyn Fn(&Config) + Send>;

#[derive(Default)]
struct State {
    /// What the current configuration was computed from.
    inputs: Option<(Vec<Member>, Identity, bool)>,
    differences: Vec<String>,
    /// The quota that this node would have alone.
    own_quota: Option<u64>,
    listeners: Vec<Listener>,
}

/// The configuration that applies on this node.
#[derive(SendSync)]
pub struct Agreement {
    store: Arc<RaftStore>,
    own: Arc<Config>,
    /// This node's record, without the parts that come from files.
    record: Record,
    current: ArcSwap<Config>,
    /// Every proxy asks for these once a minute, so they are not read from the records each time.
    client_urls: ArcSwap<BTreeSet<String>>,
    state: Mutex<State>,
}

/// Takes each part of the access to the global from the first member that has it. A token goes only
/// to addresses for which it was configured.
fn inherited(own: &[String], others: &[&Record]) -> GlobalAccess {
    let mut found = GlobalAccess::default();
    for other in others.iter().map(|record| &record.global_access) {
        let dialled = if own.is_empty() {
            &found.addresses
        } else {
            own
        };
        if !dialled.is_empty()
            && !other.addresses.is_empty()
            && !other
                .addresses
                .iter()
                .any(|address| dialled.contains(address))
        {
            continue;
        }
        if dialled.is_empty() {
            found.addresses.clone_from(&other.addresses);
        }
        for (part, theirs) in [
            (&mut found.ca_pem, &other.ca_pem),
            (&mut found.token, &other.token),
        ] {
            if part.is_empty() {
                part.clone_from(theirs);
            }
        }
    }
    let mut dialling = others
        .iter()
        .map(|record| &record.global_access)
        .filter(|other| !other.addresses.is_empty());
    found.skip_verify = !found.addresses.is_empty() && dialling.all(|other| other.skip_verify);
    found
}

/// One line for each setting in which the members differ.
fn differences(members: &[Member]) -> Vec<String> {
    let mut by_key: BTreeMap<&str, BTreeMap<String, Vec<&str>>> = BTreeMap::new();
    for (member, record) in members
        .iter()
        .filter_map(|member| Some((member, member.record.as_ref()?)))
    {
        let mut add = |key, value: String| {
            by_key
                .entry(key)
                .or_default()
                .entry(value)
                .or_default()
                .push(&member.label)
        };
        add("mode", format!("{:?}", record.identity.mode_name()));
        if let Identity::Zone { name } = &record.identity {
            add("multizone.zone.name", format!("{name:?}"));
        }
        record
            .settings
            .iter()
            .for_each(|(key, value)| add(key, value.to_string()));
    }
    let line = |(key, values): (&str, BTreeMap<String, Vec<&str>>)| {
        let effect = match key {
            "mode" | "multizone.zone.name" => {
                "a node with a new value does not serve until all members have it"
            }
            GLOBAL_ADDRESS => "a node without an address uses that of the others",
            _ if shared::is_enforced(key) => "the stricter value applies on all nodes",
            _ => "each node uses its own value",
        };
        let values: Vec<String> = values
            .iter()
            .map(|(value, nodes)| format!("{value} on {}", nodes.join(", ")))
            .collect();
        format!(
            "the setting {key} differs between nodes: {}; {effect}",
            values.join(" and ")
        )
    };
    by_key
        .into_iter()
        .filter(|(_, values)| values.len() > 1)
        .map(line)
        .collect()
}

impl Agreement {
    /// Starts with this node's own configuration.
    pub fn new(store: Arc<RaftStore>, own: Arc<Config>, instance: String) -> Arc<Agreement> {
        let cluster = store.cluster_id().to_string();
        let identity = Identity::of(&own);
        let client_url = super::enrollment::client_url(&own);
        let record = Record {
            instance,
            cluster,
            identity,
            settings: own.shared_values(),
            global_access: GlobalAccess::default(),
            client_url,
            store_quota: None,
            setup: instances::Setup::of(&own),
            knows_join_stages: true,
        };
        Arc::new(Agreement {
            store,
            current: ArcSwap::new(own.clone()),
            client_urls: ArcSwap::from_pointee(record.client_url.iter().cloned().collect()),
            own,
            record,
            state: Mutex::default(),
        })
    }

    /// The id of this process.
    pub fn instance(&self) -> &str {
        &self.record.instance
    }

    /// The configuration that applies now.
    pub fn current(&self) -> Arc<Config> {
        self.current.load_full()
    }

    /// The id of the Raft cluster.
    pub fn cluster_id(&self) -> &str {
        &self.record.cluster
    }

    /// Calls `listener` now, and whenever the configuration that applies may have changed.
    pub fn follow(&self, listener: impl Fn(&Config) + Send + 'static) {
        let mut state = self.state.lock();
        listener(&self.current());
        state.listeners.push(Box::new(listener));
    }

    /// One line for each setting in which the members differ.
    pub fn differences(&self) -> Vec<String> {
        self.state.lock().differences.clone()
    }

    /// The current members with their records in this world.
    pub fn members(&self, world: &World) -> Vec<Member> {
        let member = |member: ikada_raft::Member| {
            // A backup brings the records of another cluster, whose node ids are used again.
            let record = Record::read(world, member.id)
                .filter(|record| record.cluster == self.record.cluster);
            let label = if member.name.is_empty() {
                format!("node {}", member.id)
            } else {
                format!("node {} ({})", member.id, member.name)
            };
            Member {
                id: member.id,
                label,
                record,
            }
        };
        self.store
            .status()
            .members
            .into_iter()
            .map(|status| member(status.member))
            .collect()
    }

    /// The URLs at which proxies or zones reach the members.
    pub fn client_urls(&self) -> Vec<String> {
        self.client_urls.load().iter().cloned().collect()
    }

    /// Whether no member runs 0.6.0.
    pub fn all_know_join_stages(&self) -> bool {
        let state = self.state.lock();
        state.inputs.as_ref().is_some_and(|(members, ..)| {
            let mut records = members.iter().filter_map(|member| member.record.as_ref());
            records.all(|record| record.knows_join_stages)
        })
    }

    /// Whether this is the id of the latest process of a member.
    pub fn is_current_instance(&self, instance: &str) -> bool {
        let world = self.store.world();
        self.members(&world).iter().any(|member| {
            super::instances::instance(&world, member.id).as_deref() == Some(instance)
        })
    }

    /// Whether the cluster has the record of this process.
    pub fn is_published(&self) -> bool {
        Record::read(&self.store.world(), self.store.node_id())
            .is_some_and(|record| record.instance == self.record.instance)
    }

    /// Every member holds the whole store, so the lowest quota applies.
    fn apply_quota(&self, own: Option<u64>, members: &[Member]) {
        let lowest = members
            .iter()
            .filter_map(|member| Some((member.record.as_ref()?.store_quota?, &*member.label)))
            .chain(own.map(|bytes| (bytes, "this node")))
            .min();

        let quota = self.store.quota();
        if let Some((bytes, set_by)) = lowest
            && quota.limit() != Some(bytes)
        {
            tracing::info!(bytes, set_by, "the store has a new quota");
        }
        quota.set_limit(lowest.map(|(bytes, _)| bytes));
    }

    /// Applies what the members have published by now.
    pub fn refresh(&self) {
        let mut state = self.state.lock();
        let world = self.store.world();
        let node = self.store.node_id();
        let mut members = self.members(&world);
        members
            .iter_mut()
            .filter(|member| member.id == node)
            .for_each(|member| member.record = Some(self.record.clone()));
        state.own_quota = self.own.store_quota.or_else(super::default_quota::current);
        self.apply_quota(state.own_quota, &members);
        let is_joining = self.own.raft.join.is_some() && !instances::has_run(&world, node);
        let inputs = (
            members,
            Identity::of_cluster(&world, &self.record.identity, node),
            is_joining,
        );
        if state.inputs.as_ref() == Some(&inputs) {
            return;
        }
        let (members, identity, _) = &inputs;
        let records = members.iter().filter_map(|member| member.record.as_ref());
        let urls = records
            .chain([&self.record])
            .filter_map(|record| record.client_url.clone());
        self.client_urls.store(Arc::new(urls.collect()));
        let others: Vec<&Record> = members
            .iter()
            .filter(|member| member.id != node)
            .filter_map(|member| member.record.as_ref())
            // A node that does not belong to this zone or global does not serve, and has no say.
            .filter(|record| record.identity == *identity)
            .collect();
        let mut config = self.own.strictest(
            &others
                .iter()
                .map(|record| &record.settings)
                .collect::<Vec<&SharedValues>>(),
        );
        // Until such a node serves, its API must not write under another name or mode than the
        // cluster has.
        match identity {
            Identity::Global => config.mode = Mode::Global,
            Identity::Zone { name } => {
                config.zone.clone_from(name);
                if config.mode == Mode::Global {
                    config.mode = Mode::Zone { federated: false };
                }
                config.inherit(inherited(&self.own.multizone.dialing.addresses, &others));
            }
        }
        // A node that is still catching up does not know yet what the others require.
        if is_joining {
            config.api.anonymous_access = AnonymousAccess::None;
        }
        let config = Arc::new(config);
        self.current.store(config.clone());
        state
            .listeners
            .iter()
            .for_each(|listener| listener(&config));
        let found = differences(members);
        let known: BTreeSet<&String> = state.differences.iter().collect();
        found
            .iter()
            .filter(|line| !known.contains(line))
            .for_each(|line| tracing::warn!("{line}"));
        state.differences = found;
        state.inputs = Some(inputs);
    }

    /// Follows the records of the members until `stop`.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut changes = self.store.subscribe();
        let mut tick = std::pin::pin!(crate::ticks::next(REFRESH));
        self.refresh();
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                () = &mut tick => tick.set(crate::ticks::next(REFRESH)),
                changed = changes.recv() => match changed {
                    Ok(set) if !set.policy.iter().filter_map(|change| change.key()).any(instances::is_cluster_record) => continue,
                    Err(RecvError::Closed) => break,
                    _ => {}
                },
            }
            self.refresh();
        }
        // Listeners hold parts of the node, which holds this.
        self.state.lock().listeners.clear();
    }

    /// Keeps this node's record up to date until `stop`. Call it when the node has caught up. The
    /// token of a zone can be renewed without a restart.
    pub async fn publish(self: Arc<Self>, stop: CancellationToken) {
        let node = self.store.node_id();
        let mut record = self.record.clone();
        let publishing = async {
            loop {
                // A file that cannot be read is reported by the KDS client. The others keep what
                // they have.
                match self.own.multizone.dialing.configured(ikada_fs::read_text) {
                    _ if self.own.mode == Mode::Global => {}
                    Ok(access) => record.global_access = access,
                    Err(_) => record
                        .global_access
                        .addresses
                        .clone_from(&self.own.multizone.dialing.addresses),
                }
                record.store_quota = self.state.lock().own_quota;
                let world = self.store.world();
                if Record::read(&world, node).as_ref() != Some(&record) {
                    let ops = [record.write(node)]
                        .into_iter()
                        .chain(Identity::record_if_missing(&world, &record.identity, node))
                        .collect();
                    if let Err(error) = self.store.propose_ops(ops).await {
                        tracing::debug!(
                            %error,
                            "this control plane instance is not registered yet"
                        );
                    }
                }
                crate::ticks::next(REFRESH).await;
            }
        };
        stop.run_until_cancelled(publishing).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn record(settings: &[(&str, serde_json::Value)], global_access: GlobalAccess) -> Record {
        let settings = settings
            .iter()
            .map(|(key, value)| ((*key).to_owned(), value.clone()))
            .collect();
        Record {
            instance: String::new(),
            cluster: String::new(),
            identity: Identity::Zone {
                name: "west".to_owned(),
            },
            settings,
            global_access,
            client_url: None,
            store_quota: None,
            setup: instances::Setup::default(),
            knows_join_stages: true,
        }
    }

    #[test]
    fn a_difference_names_the_setting_the_nodes_and_what_applies() {
        let member = |id, auth: &str, cidr: &str| {
            let settings = [
                ("dpServer.authn.dpProxy.type", json!(auth)),
                ("dnsServer.CIDR", json!(cidr)),
                ("dnsServer.domain", json!("mesh")),
            ];
            Member {
                id,
                label: format!("node {id}"),
                record: Some(record(&settings, GlobalAccess::default())),
            }
        };
        let earlier_version = Member {
            id: 4,
            label: "node 4".to_owned(),
            record: None,
        };
        assert_eq!(
            differences(&[
                member(1, "dpToken", "a"),
                member(2, "none", "a"),
                member(3, "dpToken", "b"),
                earlier_version
            ]),
            [
                r#"the setting dnsServer.CIDR differs between nodes: "a" on node 1, node 2 and "b" on node 3; each node uses its own value"#,
                r#"the setting dpServer.authn.dpProxy.type differs between nodes: "dpToken" on node 1, node 3 and "none" on node 2; the stricter value applies on all nodes"#,
            ]
        );
    }

    #[test]
    fn a_token_is_inherited_only_for_the_global_that_it_was_configured_for() {
        let access = |address: &str, skip_verify| {
            record(
                &[],
                GlobalAccess {
                    addresses: vec![address.to_owned()],
                    ca_pem: String::new(),
                    token: format!("of {address}"),
                    skip_verify,
                },
            )
        };
        let a = access("a", true);
        let b = access("b", false);
        let all = inherited(&[], &[&a, &b]);
        assert_eq!(
            (all.addresses, all.token, all.skip_verify),
            (vec!["a".to_owned()], "of a".to_owned(), false)
        );
        assert!(inherited(&[], &[&a]).skip_verify);
        assert_eq!(inherited(&["b".to_owned()], &[&a, &b]).token, "of b");
        assert!(inherited(&["c".to_owned()], &[&a, &b]) == GlobalAccess::default());
    }
}
