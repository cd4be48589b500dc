//! Groups the differences of all proxies. The report's size does not grow with the zone.

use anyhow::{Result, ensure};
use ikada_model::escape::escape;
use serde::Serialize;
use std::{collections::BTreeMap, fmt::Write};

const MAX_GROUPS_PER_TOPIC: usize = 500;
const MAX_PLACES: usize = 100;
const PLACES_IN_TEXT: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum DifferenceTopic {
    Authorities,
    Identities,
    Permissions,
    Clusters,
    Routes,
    Unknown,
    Intended,
}

impl DifferenceTopic {
    fn title(self) -> &'static str {
        match self {
            Self::Authorities => "CAs differ",
            Self::Identities => "Identities and TLS differ",
            Self::Permissions => "Permissions differ",
            Self::Clusters => "Clusters and endpoints differ",
            Self::Routes => "Listeners, routes and host names differ",
            Self::Unknown => "Not compared",
            Self::Intended => "Ikada's defaults, which do not count as differences",
        }
    }
}

/// One difference in one proxy.
#[derive(Debug)]
pub struct ConfigDifference {
    pub topic: DifferenceTopic,
    pub message: String,
    /// Such as `cluster web`.
    pub resource: String,
}

impl ConfigDifference {
    pub fn is_intended(&self) -> bool {
        self.topic == DifferenceTopic::Intended
    }
}

#[derive(Default, Serialize)]
struct DifferenceGroup {
    count: usize,
    /// The first of them.
    places: Vec<String>,
}

#[derive(Default, Serialize)]
pub struct ComparisonReport {
    /// The numbers of proxies.
    same: usize,
    different: usize,
    unknown: usize,
    /// The groups of each topic, by their message.
    topics: BTreeMap<DifferenceTopic, BTreeMap<String, DifferenceGroup>>,
}

impl ComparisonReport {
    pub fn add(&mut self, proxy: &str, differences: Vec<ConfigDifference>) {
        match differences.iter().map(|it| it.topic).min() {
            None | Some(DifferenceTopic::Intended) => self.same += 1,
            Some(DifferenceTopic::Unknown) => self.unknown += 1,
            Some(_) => self.different += 1,
        }
        for difference in differences {
            let place = format!("{proxy}: {}", difference.resource);
            self.add_place(difference.topic, &difference.message, place);
        }
    }

    pub fn add_unknown(&mut self, proxy: &str, reason: &str) {
        self.unknown += 1;
        self.add_place(DifferenceTopic::Unknown, reason, proxy.to_owned());
    }

    fn add_place(&mut self, topic: DifferenceTopic, message: &str, place: String) {
        let groups = self.topics.entry(topic).or_default();
        let has_room = groups.len() < MAX_GROUPS_PER_TOPIC || groups.contains_key(message);
        let message = if has_room {
            message
        } else {
            "others, too many to list"
        };
        let group = groups.entry(message.to_owned()).or_default();
        group.count += 1;
        if group.places.len() < MAX_PLACES {
            group.places.push(place);
        }
    }

    pub fn text(&self) -> String {
        let mut out = String::new();
        for (topic, groups) in &self.topics {
            writeln!(out, "{}:", topic.title()).ok();
            for (message, group) in groups {
                writeln!(out, "  {}", escape(message)).ok();
                if *topic == DifferenceTopic::Intended {
                    continue;
                }
                for place in group.places.iter().take(PLACES_IN_TEXT) {
                    writeln!(out, "    {}", escape(place)).ok();
                }
                if group.count > PLACES_IN_TEXT {
                    let more = group.count - PLACES_IN_TEXT;
                    writeln!(out, "    and {more} more; -o json lists up to {MAX_PLACES}").ok();
                }
            }
            out.push('\n');
        }

        out += &format!(
            "Proxies: {} the same, {} different, {} not compared.\n",
            self.same, self.different, self.unknown
        );
        if self.verdict().is_ok() {
            out += "Next: ikadactl takeover switch\n";
        }
        out
    }

    pub fn verdict(&self) -> Result<()> {
        ensure!(
            self.different == 0,
            "calls may change at the switch: correct or accept each difference before it"
        );
        ensure!(self.unknown == 0, "some proxies were not compared");
        ensure!(
            self.same > 0,
            "no proxy is connected to Kuma, so nothing was compared"
        );
        Ok(())
    }
}
