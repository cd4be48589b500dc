// The checks of a global, together with those that its zones have run on themselves.

import type { Schemas } from "../api/client";

type Check = Schemas["Check"];

/** It has a zone if that zone has reported it. */
export type Finding = Schemas["Finding"] & { zone?: string };

export type Report = Omit<Schemas["CheckReport"], "checks"> & {
  checks: (Omit<Check, "findings"> & { findings: Finding[] })[];
};

/** A global checks these topics for its zones too, from what they sync. */
const SHARED: readonly Check["topic"][] = ["zones", "proxies", "policies"];
const VOLATILE: readonly Check["topic"][] = ["quorum", "zones", "proxies"];
/** A global ends a message with the name that a synced resource has in its zone. */
const ORIGIN = / \(it is "[^"]*" in zone "[^"]*"\)$/;
const SEVERITIES = ["ok", "warning", "critical"] as const;

const worse = (a: Check["status"], b: Check["status"]) =>
  SEVERITIES.indexOf(a) < SEVERITIES.indexOf(b) ? b : a;

/** A finding that the global has made itself is listed once. */
export function withZones(own: Report, zones: readonly { zone: string; report: Report }[]): Report {
  const checks = new Map(own.checks.map((check) => [check.topic, check]));
  const known = own.checks.flatMap(({ topic, findings }) =>
    SHARED.includes(topic) ? findings : [],
  );
  const isNew = ({ id, message }: Finding) =>
    !known.some((finding) => finding.id === id && finding.message.replace(ORIGIN, "") === message);
  for (const { zone, report } of zones) {
    for (const { topic, status, findings, omitted } of report.checks) {
      const before = checks.get(topic);
      const added = findings.filter(isNew).map((finding) => ({ ...finding, zone }));
      checks.set(topic, {
        topic,
        status: worse(before?.status ?? "ok", status),
        findings: [...(before?.findings ?? []), ...added],
        omitted: (before?.omitted ?? 0) + omitted,
      });
    }
  }
  const all = [...checks.values()];
  return { ...own, checks: all, status: all.map(({ status }) => status).reduce(worse, own.status) };
}

export const findingKey = ({ zone, subject, message }: Finding) =>
  JSON.stringify([zone, subject, message]);

/** Each finding once. A node without a quorum says so under several topics. */
export function findingsOf(report?: Report): Finding[] {
  const all = report?.checks.flatMap(({ findings }) => findings) ?? [];
  return [...new Map(all.map((finding) => [findingKey(finding), finding])).values()];
}

/** Whether a report has findings that can end at any moment, as those about calls and proxies do. */
export const isUnsettled = (report?: Report) =>
  !!report?.incidents?.length ||
  !!report?.checks.some(
    ({ topic, status }) => status === "critical" || (status !== "ok" && VOLATILE.includes(topic)),
  );

const INCIDENT_FINDINGS = ["calls-failing", "calls-rejected", "calls-unknown", "proxy-clock"];

/** Drops the findings that repeat the report's incidents. Their topics keep their status. */
export function withoutIncidentFindings(report: Report): Report {
  const { incidents = [] } = report;
  if (!incidents.length) return report;
  const isRepeated = ({ id, message }: Finding) =>
    INCIDENT_FINDINGS.includes(id) || incidents.some(({ summary }) => message.startsWith(summary));
  const checks = report.checks.map((check) => ({
    ...check,
    findings: check.findings.filter((finding) => !isRepeated(finding)),
  }));
  return { ...report, checks };
}
