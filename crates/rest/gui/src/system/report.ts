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
    !known.some((finding) => finding.id === id && finding.message === message);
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
