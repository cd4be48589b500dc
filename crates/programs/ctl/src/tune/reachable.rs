//! Proposes lists of reachable services from the calls that Envoys have counted.

use super::{bounded_table, settings::Settings, span, survey::Workload};
use crate::base::{
    client::{Client, encode, item},
    fields::without_read_only_fields,
    output::{self, size},
    progress::Step,
};
use anyhow::{Result, ensure};
use ikada_api_types::reachable::{
    ConfigSize, ObservedWorkload, ReachableLists, ReachableProposals, ReachableRequest,
};
use ikada_model::Kind;
use serde::Serialize;
use serde_json::json;
use std::{cmp::Reverse, fmt::Write, time::Duration};

/// Envoy's resident memory for one service, that is a listener, a cluster and an endpoint.
/// Policies add to it, as the access log of `make bench-envoy` does.
const BYTES_PER_SERVICE: u64 = 162 << 10;
/// A request gets no further workload once it has this many names of Dataplanes and clusters.
const NAMES_PER_REQUEST: usize = 2000;
/// The most proxies that one line names.
const NAMED: usize = 3;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// Absent if the setting cannot be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    auto_reachable_services: Option<bool>,
    /// The largest saving comes first.
    workloads: Vec<Entry>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Entry {
    mesh: String,
    zone: String,
    workload: String,
    dataplanes: Vec<String>,
    /// Whether some of the Dataplanes come from files on their machines.
    from_files: bool,
    /// The number of its proxies that load services at their first use. A list saves no memory in
    /// their Envoys.
    on_first_use: usize,
    not_asked: Vec<SkippedProxy>,
    /// The shortest and the longest uptime of the Envoys that were asked.
    observed_seconds: Option<[u64; 2]>,
    proposal: Option<Proposal>,
    /// Why there is no proposal.
    #[serde(skip_serializing_if = "Option::is_none")]
    withheld: Option<String>,
}

#[derive(Serialize)]
struct SkippedProxy {
    dataplane: String,
    reason: String,
}

/// The sizes are those of the proxy with the largest configuration.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Proposal {
    transparent_proxying: ReachableLists,
    before: ConfigSize,
    before_is_estimate: bool,
    after: ConfigSize,
    estimated_memory_saving_bytes: u64,
}

impl Proposal {
    /// One figure without and with the lists.
    fn compared(&self, figure: impl Fn(ConfigSize) -> String) -> String {
        let about = if self.before_is_estimate { "~" } else { "" };
        format!("{about}{} -> {}", figure(self.before), figure(self.after))
    }
}

impl Entry {
    fn new(workload: &Workload, min_observed: Duration, is_partial: bool) -> Entry {
        let proxies = || workload.proxies.iter().filter(|proxy| proxy.is_transparent);
        let uptimes =
            || proxies().filter_map(|proxy| Some(proxy.reading.as_ref().ok()?.uptime_seconds));
        let not_asked = proxies().filter_map(|proxy| {
            Some(SkippedProxy {
                dataplane: proxy.name.clone(),
                reason: proxy.reading.as_ref().err()?.to_string(),
            })
        });
        let mut entry = Entry {
            mesh: workload.mesh.clone(),
            zone: workload.zone.clone(),
            workload: workload.name.clone(),
            dataplanes: proxies().map(|proxy| proxy.name.clone()).collect(),
            from_files: proxies().any(|proxy| proxy.has_own_file),
            on_first_use: proxies().filter(|proxy| proxy.loads_on_first_use).count(),
            not_asked: not_asked.collect(),
            observed_seconds: uptimes().min().zip(uptimes().max()).map(<[u64; 2]>::from),
            proposal: None,
            withheld: None,
        };
        entry.withheld = match entry.observed_seconds {
            None => Some(entry.missing()),
            _ if !entry.not_asked.is_empty() && !is_partial => Some(format!(
                "{} `tune reachable --partial` proposes a list anyway.",
                entry.missing()
            )),
            Some([_, longest]) if longest < min_observed.as_secs() => Some(format!(
                "Its Envoys have observed for only {}, and --min-observed is {}.",
                span(longest),
                span(min_observed.as_secs())
            )),
            _ => None,
        };
        entry
    }

    fn missing(&self) -> String {
        let proxies = self.not_asked.iter();
        let names = proxies.map(|proxy| format!("{} ({})", proxy.dataplane, proxy.reason));
        format!(
            "These proxies could not be asked: {}.",
            output::first_names(names, NAMED)
        )
    }

    /// The proposal, unless it would leave the configuration as it is.
    fn change(&self) -> Option<&Proposal> {
        self.proposal
            .as_ref()
            .filter(|proposal| proposal.after.listeners < proposal.before.listeners)
    }

    fn configuration_saving(&self) -> u64 {
        self.change()
            .map_or(0, |proposal| {
                proposal.before.bytes.saturating_sub(proposal.after.bytes)
            })
            .saturating_mul(self.dataplanes.len() as u64)
    }

    /// The number of its Envoys that have every service, used or not.
    fn loading_all(&self) -> u64 {
        (self.dataplanes.len() - self.on_first_use) as u64
    }

    fn memory_saving(&self) -> u64 {
        self.change()
            .map_or(0, |proposal| proposal.estimated_memory_saving_bytes)
            .saturating_mul(self.loading_all())
    }

    fn observed(&self) -> String {
        match self.observed_seconds.map(|range| range.map(span)) {
            Some([shortest, longest]) if shortest != longest => format!("{shortest} to {longest}"),
            Some([_, longest]) => longest,
            None => "-".to_owned(),
        }
    }

    fn title(&self) -> String {
        let zone = if self.zone.is_empty() {
            String::new()
        } else {
            format!(", zone {}", self.zone)
        };
        format!("{} (mesh {}{zone})", self.workload, self.mesh)
    }

    fn row(&self) -> Vec<String> {
        let asked = format!(
            "{}/{}",
            self.dataplanes.len() - self.not_asked.len(),
            self.dataplanes.len()
        );
        let figures = match self.change() {
            Some(proposal) => [
                proposal.compared(|config| config.clusters.to_string()),
                proposal.compared(|config| size(config.bytes)),
                if self.loading_all() == 0 {
                    "nothing (on first use)".to_owned()
                } else {
                    size(proposal.estimated_memory_saving_bytes)
                },
            ],
            None => [
                "-",
                "-",
                if self.withheld.is_some() {
                    "no proposal"
                } else {
                    "nothing"
                },
            ]
            .map(str::to_owned),
        };
        [
            self.mesh.clone(),
            self.zone.clone(),
            self.workload.clone(),
            asked,
            self.observed(),
        ]
        .into_iter()
        .chain(figures)
        .collect()
    }

    /// What the reader must know before applying the proposal.
    fn cautions(&self) -> Vec<String> {
        let missing = (!self.not_asked.is_empty())
            .then(|| format!("{} Their calls are missing from the list.", self.missing()));
        let files = "Put the list into the file that the proxy is started with. Otherwise that \
                     file replaces it when the proxy reconnects.";
        missing
            .into_iter()
            .chain(self.from_files.then(|| files.to_owned()))
            .collect()
    }
}

impl Report {
    /// Asks the control plane which outbounds lead to the clusters that each workload has called.
    pub async fn new(
        client: &Client,
        workloads: &[Workload],
        min_observed: Duration,
        is_partial: bool,
        settings: Option<&Settings>,
    ) -> Result<Report> {
        let workloads: Vec<&Workload> = workloads
            .iter()
            .filter(|workload| workload.is_transparent())
            .collect();
        let mut entries: Vec<Entry> = workloads
            .iter()
            .map(|workload| Entry::new(workload, min_observed, is_partial))
            .collect();
        let pending: Vec<usize> = (0..entries.len())
            .filter(|at| entries[*at].withheld.is_none())
            .collect();
        let mut done = 0;
        let step = Step::counted("Computing lists", pending.len());
        while let Some(first) = pending.get(done) {
            let mesh = &workloads[*first].mesh;
            let mut request = ReachableRequest::default();
            let mut names = 0;
            for at in pending[done..]
                .iter()
                .take_while(|at| workloads[**at].mesh == *mesh)
            {
                let dataplanes = entries[*at].dataplanes.clone();
                let clusters = Vec::from_iter(workloads[*at].clusters.iter().cloned());
                names += dataplanes.len() + clusters.len();
                request.workloads.push(ObservedWorkload {
                    dataplanes,
                    clusters,
                });
                if names >= NAMES_PER_REQUEST {
                    break;
                }
            }
            let answer: ReachableProposals = client
                .post(&format!("/meshes/{}/_reachable", encode(mesh)), &request)
                .await?
                .ok()?
                .decode()?;
            ensure!(
                (1..=request.workloads.len()).contains(&answer.items.len()),
                "the control plane's answer does not fit the request"
            );
            for item in answer.items {
                let entry = &mut entries[pending[done]];
                let unused = if entry.loading_all() == 0 {
                    0
                } else {
                    item.before.clusters.saturating_sub(item.after.clusters)
                };
                let estimated_memory_saving_bytes = unused.saturating_mul(BYTES_PER_SERVICE);
                let proposal = Proposal {
                    transparent_proxying: item.lists,
                    before: item.before,
                    before_is_estimate: item.before_is_estimate,
                    after: item.after,
                    estimated_memory_saving_bytes,
                };
                entry.proposal = item.error.is_none().then_some(proposal);
                entry.withheld = item.error;
                done += 1;
            }
            step.set(done, pending.len());
        }
        entries.sort_by_key(|entry| Reverse(entry.memory_saving()));
        Ok(Report {
            auto_reachable_services: settings.map(|settings| settings.auto_reachable_services),
            workloads: entries,
        })
    }

    pub fn has_changes(&self) -> bool {
        self.workloads.iter().any(|entry| entry.change().is_some())
    }

    /// The table, the total, and the reasons for missing proposals, each with at most `limit` rows.
    pub fn summary(&self, limit: usize) -> String {
        if self.workloads.is_empty() {
            return "None of these proxies is transparent. A proxy with explicit outbounds needs \
                    no list.\n"
                .to_owned();
        }
        let header = [
            "MESH",
            "ZONE",
            "WORKLOAD",
            "ASKED",
            "OBSERVED",
            "CLUSTERS",
            "CONFIGURATION",
            "SAVES PER ENVOY",
        ];
        let mut out = bounded_table(
            &header,
            self.workloads.iter().map(Entry::row).collect(),
            limit,
        ) + "\n";
        let withheld: Vec<(&Entry, &String)> = self
            .workloads
            .iter()
            .filter_map(|entry| Some((entry, entry.withheld.as_ref()?)))
            .collect();
        for (entry, reason) in withheld.iter().take(limit) {
            writeln!(out, "No proposal for {}. {reason}", entry.title()).ok();
        }
        if withheld.len() > limit {
            writeln!(
                out,
                "There is no proposal for {} more workloads.",
                withheld.len() - limit
            )
            .ok();
        }
        if self.has_changes() {
            let total = |of_workload: fn(&Entry) -> u64| {
                size(
                    self.workloads
                        .iter()
                        .map(of_workload)
                        .fold(0, u64::saturating_add),
                )
            };
            let bytes = total(Entry::configuration_saving);
            let memory = total(Entry::memory_saving);
            writeln!(
                out,
                "In all, the lists save about {bytes} of configuration and about {memory} of \
                 Envoy's memory."
            )
            .ok();
            out +=
                "A list lacks any service that the workload has not called in the observed time.\n";
            if self.workloads.iter().any(|entry| entry.memory_saving() > 0) {
                out += "`ikada-dp run --load-services on-first-use` saves that memory without a \
                        list.\n";
            }
        }
        if self.auto_reachable_services == Some(false) {
            out += "To derive the lists from MeshTrafficPermissions instead, set \
                    experimental.autoReachableServices.\n";
        }
        out
    }

    /// The fields to put into each workload's Dataplanes.
    pub fn changes(&self) -> Result<String> {
        let mut out = String::new();
        for (entry, proposal) in self
            .workloads
            .iter()
            .filter_map(|entry| Some((entry, entry.change()?)))
        {
            writeln!(
                out,
                "\n# {}, observed for {}",
                entry.title(),
                entry.observed()
            )?;
            entry
                .cautions()
                .iter()
                .try_for_each(|caution| writeln!(out, "# {caution}"))?;
            out += &output::yaml(
                &json!({"networking": {"transparentProxying": proposal.transparent_proxying}}),
            )?;
        }
        Ok(out)
    }

    /// Prints the Dataplanes as they are stored now, with their lists. All that is not YAML goes to
    /// standard error.
    pub async fn print_dataplanes(&self, client: &Client) -> Result<()> {
        let mut text = String::new();
        let total = self
            .workloads
            .iter()
            .filter(|entry| entry.change().is_some())
            .map(|entry| entry.dataplanes.len())
            .sum();
        let step = Step::counted("Reading Dataplanes", total);

        for entry in &self.workloads {
            entry.withheld.iter().for_each(|reason| {
                output::warn(&format!("No proposal for {}. {reason}", entry.title()))
            });
            let Some(proposal) = entry.change() else {
                continue;
            };
            entry
                .cautions()
                .iter()
                .for_each(|caution| output::warn(&format!("{}: {caution}", entry.title())));
            for name in &entry.dataplanes {
                let answer = client
                    .get(&item(Kind::Dataplane, &entry.mesh, name))
                    .await?;
                step.advance(1);
                // Applying it would bring back a Dataplane that has left since.
                if !answer.is_absent() {
                    let mut dataplane = without_read_only_fields(answer.ok()?.json()?);
                    proposal.transparent_proxying.write_to(&mut dataplane);
                    write!(
                        text,
                        "---\n# Observed for {}\n{}",
                        entry.observed(),
                        output::resource_yaml(&dataplane)?
                    )?;
                }
            }
        }
        if text.is_empty() {
            output::note(format_args!("There is nothing to change.\n"));
        }
        output::write(text.as_bytes())
    }
}
