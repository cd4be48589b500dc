//! Asks `ikadactl top` and `ikadactl check` on the global for the causes of incidents.

use super::{Observer, commands};
use crate::facts::{
    DiagnosisCommand, DiagnosisReport, HealthCommand, MeshEvent, ReportedIncident, ToolDiagnosis,
};
use anyhow::{Context, Result};
use serde::Deserialize;
use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    process::Stdio,
    sync::{Arc, PoisonError},
    time::Duration,
};
use tokio::time::{sleep, timeout};

const ASK_INTERVAL: Duration = Duration::from_secs(2);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Deserialize)]
struct CheckIncidents {
    #[serde(default)]
    incidents: Vec<ReportedIncident>,
}

fn parse_report(tool: DiagnosisCommand, printed: &[u8]) -> serde_json::Result<DiagnosisReport> {
    if tool == DiagnosisCommand::Top {
        return serde_json::from_slice(printed);
    }
    let CheckIncidents { incidents } = serde_json::from_slice(printed)?;
    Ok(DiagnosisReport {
        incidents,
        ..DiagnosisReport::default()
    })
}

impl Observer {
    /// Records each answer, and saves what the tool printed.
    pub(super) async fn keep_diagnosing(self: Arc<Self>, tool: DiagnosisCommand) {
        loop {
            let pause = sleep(ASK_INTERVAL);
            let folder = self
                .answer_folder
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .clone();
            match self.diagnose(tool, &folder).await {
                Ok(diagnosis) => self.shared.recorder.note(MeshEvent::Diagnosis(diagnosis)),
                Err(error) => {
                    let at = self.shared.recorder.seconds();
                    println!("{at:6.1} s  {tool} failed: {error:#}");
                    self.shared
                        .odd_answer(format!("at {at:.1} s, {tool} failed: {error:#}"));
                }
            }
            pause.await;
        }
    }

    async fn diagnose(&self, tool: DiagnosisCommand, folder: &Path) -> Result<ToolDiagnosis> {
        let arguments = match tool {
            DiagnosisCommand::Top => &["top", "--limit=100", "--output=json"],
            DiagnosisCommand::Check => commands::arguments(HealthCommand::Check),
        };
        let mut command = (self.options.ikadactl)(self.shared.topology.main.hosts.start, arguments);
        command.stdin(Stdio::null()).kill_on_drop(true);

        let began = self.shared.recorder.seconds();
        let output = timeout(ANSWER_TIMEOUT, command.output())
            .await
            .context("no answer")??;
        fs::create_dir_all(folder)?;
        fs::write(
            folder.join(format!("{began:06.1}-{tool}.json")),
            &output.stdout,
        )?;

        let report = parse_report(tool, &output.stdout)
            .with_context(|| String::from_utf8_lossy(&output.stderr).trim().to_owned())?;
        let mut findings = BTreeSet::new();
        // A check that succeeds says OK, whatever it prints.
        if tool == DiagnosisCommand::Check && !output.status.success() {
            let found = commands::new_findings(&output, &self.standing)?;
            findings.extend(found.iter().map(commands::CheckFinding::key));
        }
        Ok(ToolDiagnosis {
            tool,
            began,
            findings,
            report,
        })
    }
}
