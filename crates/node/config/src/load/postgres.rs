//! Says what replaces each of Kuma's Postgres settings.

/// What replaces each Postgres setting. The first whose name begins the setting's counts, in any
/// case of the letters: `DB_NAME` and `dbName` are one.
pub(super) const POSTGRES: &[(&str, &str)] = &[
    (
        "host",
        "raft.dataDir for the state of this node, raft.advertise and raft.join.addresses to find \
         the others",
    ),
    (
        "port",
        "raft.listen, the port of the members of the cluster (5690)",
    ),
    (
        "user",
        "mutual TLS between the members of the cluster; a new one joins with a token \
         (raft.join.token)",
    ),
    (
        "password",
        "mutual TLS between the members of the cluster; a new one joins with a token \
         (raft.join.token)",
    ),
    (
        "dbName",
        "raft.dataDir and the id of the cluster that is kept in it",
    ),
    ("driverName", "nothing: there is no driver"),
    (
        "connectionTimeout",
        "raft.electionMin and raft.electionMax, which raft.profile sets (how long a silent leader \
         is waited for)",
    ),
    (
        "maxConnectionIdleTime",
        "raft.heartbeat, which raft.profile sets; connections between members are permanent",
    ),
    (
        "maxConnectionLifetime",
        "raft.heartbeat, which raft.profile sets; connections between members are permanent",
    ),
    (
        "healthCheckInterval",
        "raft.heartbeat, which raft.profile sets",
    ),
    (
        "minOpenConnections",
        "raft.proposalDeadline, which limits how long a write waits; there is no pool, only one \
         connection per peer",
    ),
    (
        "maxOpenConnections",
        "raft.proposalDeadline, which limits how long a write waits; there is no pool, only one \
         connection per peer",
    ),
    (
        "maxIdleConnections",
        "raft.proposalDeadline, which limits how long a write waits; there is no pool, only one \
         connection per peer",
    ),
    (
        "maxListQueryElements",
        "nothing: lists are read from memory",
    ),
    (
        "tls",
        "mutual TLS between the members of the cluster, whose CA the first one makes",
    ),
    (
        "tolerateNewerDBVersions",
        "the format of the data directory: nodes of two versions work together, and newer data is \
         refused by an older one",
    ),
    (
        "readReplica",
        "every node reads from its own memory (header Ikada-Read); raft.learner makes one that \
         only reads",
    ),
];

pub(super) fn postgres_warning(origin: &str, key: &str) -> String {
    let begins = |k: &str| {
        key.get(..k.len())
            .is_some_and(|start| start.eq_ignore_ascii_case(k))
    };
    let replacement = POSTGRES
        .iter()
        .find(|(k, _)| begins(k))
        .map_or("nothing", |(_, r)| r);
    format!(
        "{origin} has no effect: Ikada does not use Postgres. Use instead: {replacement} \
         (docs/operate/tuning.md)"
    )
}

/// `CONNECTION_TIMEOUT` → `connectionTimeout`.
pub(super) fn camel(env: &str) -> String {
    let mut out = String::new();
    for (i, word) in env.split('_').enumerate() {
        let lower = word.to_ascii_lowercase();
        if i == 0 {
            out.push_str(&lower);
        } else {
            let mut c = lower.chars();
            out.extend(c.next().map(|f| f.to_ascii_uppercase()));
            out.push_str(c.as_str());
        }
    }
    out
}
