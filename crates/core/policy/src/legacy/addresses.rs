//! The virtual IPs of legacy services and of their host names.
//!
//! The leader stores them as one table per mesh (see [`derived`]), in Configs of Kuma's format. The
//! first has Kuma's name, and is the only one in the data of Kuma and of earlier releases. The
//! others count only while it is marked as continued, a mark that those drop when they write.

use crate::derived::{self, Item};
use ikada_model::{Json, Key, Kind, Resource, Tags, labels::TAG_SERVICE};
use ikada_world::{Op, World};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    sync::Arc,
};

/// The bytes of the first record: a little less than one commit. It holds any table that an earlier
/// release could store, so members of that release, and a rollback to it, keep every address.
const FIRST_RECORD_BYTES: usize = 1976 << 10;

/// The key of a service's entry begins with this.
pub const SERVICE: &str = "0:";
/// The key of an entry for the host of an ExternalService begins with this.
pub const HOST: &str = "1:";
/// The key of an entry for any other host name begins with this.
pub const NAME: &str = "2:";
/// The key of an entry without an address begins with this. Several meshes claim its host name, and
/// the origin of its port is the one that has it.
pub const CONTESTED: &str = "3:";

/// The stored entries, by key.
pub type Entries = BTreeMap<String, Entry>;

/// One address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Entry {
    /// The virtual IP, or the host itself if that is an IP address.
    pub address: String,
    /// Where its ports lead.
    pub outbounds: Vec<Port>,
}

/// One port of an address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Port {
    /// 0 for a service that has only `dnsServer.serviceVipPort`.
    pub port: u32,
    /// The tags of the instances.
    pub tag_set: Tags,
    /// The resource that asked for it.
    pub origin: String,
}

/// An entry as proxies use it.
pub struct Address {
    /// What clients connect to.
    pub ip: IpAddr,
    /// False for the real address of an ExternalService.
    pub is_virtual: bool,
    /// The DNS names that resolve to it.
    pub names: Vec<String>,
    /// The tags of each outbound, by port.
    pub ports: BTreeMap<u32, Arc<Tags>>,
}

fn record_name(mesh: &str, number: usize) -> String {
    if number == 0 {
        format!("kuma-{mesh}-dns-vips")
    } else {
        format!("ikada-vips-{number}-{mesh}")
    }
}

/// The mesh whose table a Config with this name belongs to.
pub fn mesh_of(name: &str) -> Option<&str> {
    match name.strip_prefix("ikada-vips-") {
        Some(rest) => Some(rest.split_once('-')?.1),
        None => name.strip_prefix("kuma-")?.strip_suffix("-dns-vips"),
    }
}

/// Whether this is the first record of a table that has more.
pub fn is_continued(config: &Resource) -> bool {
    config.spec.value()["continued"] == true
}

/// The records of a mesh's table. `find` looks up a Config by its name.
pub fn records<'w>(
    mesh: &str,
    find: impl Fn(&str) -> Option<&'w Arc<Resource>>,
) -> Vec<&'w Arc<Resource>> {
    let Some(first) = find(&record_name(mesh, 0)) else {
        return Vec::new();
    };
    let others = (1..)
        .take_while(|_| is_continued(first))
        .map_while(|number| find(&record_name(mesh, number)));
    [first].into_iter().chain(others).collect()
}

/// The stored table of a mesh.
#[derive(Default)]
pub struct Table {
    /// Its entries.
    pub entries: Entries,
    /// The number of the record that has each entry.
    record_of: HashMap<String, usize>,
}

impl Table {
    /// Reads it from a world.
    pub fn of(world: &World, mesh: &str) -> Table {
        let mut table = Table::default();
        for (number, record) in records(mesh, |name| world.find(Kind::Config, "", name))
            .into_iter()
            .enumerate()
        {
            let entries = entries(record);
            table
                .record_of
                .extend(entries.keys().map(|key| (key.clone(), number)));
            table.entries.extend(entries);
        }
        table
    }

    /// The operations that store these entries in its place.
    pub fn replace(&self, world: &World, mesh: &str, entries: &Entries) -> Vec<Op> {
        let items = entries.iter().map(|(key, entry)| {
            let value = format!(
                "{}:{}",
                json!(key),
                serde_json::to_string(entry).unwrap_or_default()
            );
            // The record has this text inside of a JSON string.
            let bytes = value.len()
                + 1
                + value
                    .bytes()
                    .filter(|byte| matches!(byte, b'"' | b'\\'))
                    .count();
            Item {
                value,
                bytes,
                record: self.record_of.get(key).copied(),
            }
        });
        let mut records = derived::distribute(items.collect(), FIRST_RECORD_BYTES);
        // The same entries give the same text, whichever came last.
        records.iter_mut().for_each(|items| items.sort_unstable());
        let spec = |(number, items): (usize, &Vec<String>)| {
            let mut spec = json!({"config": format!("{{{}}}", items.join(","))});
            if number == 0 && records.len() > 1 {
                spec["continued"] = true.into();
            }
            Json::from_value(&spec)
        };
        let specs: Vec<Json> = records.iter().enumerate().map(spec).collect();
        derived::write_records(
            world,
            mesh,
            |number| Key::new(Kind::Config, "", &record_name(mesh, number)),
            &specs,
        )
    }
}

/// The entries of one record. It has none if it cannot be read.
pub fn entries(config: &Resource) -> Entries {
    config.spec.value()["config"]
        .as_str()
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default()
}

/// The DNS names of the entry with this key. `domain` is `dnsServer.domain`.
pub fn names(key: &str, domain: &str) -> Vec<String> {
    let mut names = match key.split_at_checked(SERVICE.len()) {
        Some((SERVICE, name)) => vec![
            format!("{name}.{domain}"),
            format!("{}.{domain}", name.replace('_', ".")),
        ],
        Some((HOST | NAME, name)) if name.parse::<IpAddr>().is_err() => vec![name.to_owned()],
        _ => Vec::new(),
    };
    names.dedup();
    names
}

/// The addresses of a table's entries, with `dnsServer.domain` and `dnsServer.serviceVipPort`.
pub fn addresses(entries: Entries, domain: &str, service_port: u32) -> Vec<Address> {
    let address = |(key, entry): (String, Entry)| {
        let (kind, name) = key.split_at_checked(SERVICE.len())?;
        let names = names(&key, domain);
        let is_virtual = !names.is_empty();
        let usual = match kind {
            SERVICE => Some(Tags::from([(TAG_SERVICE.to_owned(), name.to_owned())])),
            HOST if is_virtual => entry.outbounds.first().map(|first| first.tag_set.clone()),
            _ => None,
        };
        let mut ports: BTreeMap<u32, Arc<Tags>> = usual
            .map(|tags| (service_port, Arc::new(tags)))
            .into_iter()
            .collect();
        ports.extend(
            entry
                .outbounds
                .into_iter()
                .filter(|port| port.port != 0)
                .map(|port| (port.port, Arc::new(port.tag_set))),
        );
        Some(Address {
            ip: entry.address.parse().ok()?,
            is_virtual,
            names,
            ports,
        })
    };
    entries.into_iter().filter_map(address).collect()
}

/// The services that an entry leads to.
pub fn services<'a>(key: &'a str, entry: &'a Entry) -> impl Iterator<Item = &'a str> {
    key.strip_prefix(SERVICE).into_iter().chain(
        entry
            .outbounds
            .iter()
            .filter_map(|port| Some(port.tag_set.get(TAG_SERVICE)?.as_str())),
    )
}
