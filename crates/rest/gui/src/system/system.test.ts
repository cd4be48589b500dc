import { expect, test } from "vitest";
import type { Incident } from "../incident/incidents";
import { globalLinkOf, linkOf } from "./kds";
import {
  type Finding,
  findingsOf,
  isUnsettled,
  type Report,
  withoutIncidentFindings,
  withZones,
} from "./report";
import { flatten } from "./settings";
import { subjectResource } from "./subject";

test("a finding names its resource", () => {
  expect(subjectResource('MeshRetry "web" in mesh "shop"')).toEqual({
    type: "MeshRetry",
    name: "web",
    mesh: "shop",
  });
  expect(subjectResource('zone "east"')).toEqual({ type: "Zone", name: "east" });
  expect(subjectResource("cluster")).toBeUndefined();
});

test("settings become rows", () => {
  expect(
    flatten({ a: { on: false, list: ["x", { y: 1 }], none: {}, unset: null }, n: 0 }).map(
      ({ key, value }) => `${key}=${value}`,
    ),
  ).toEqual(["a.on=false", 'a.list=x, {"y":1}', "a.none=", "a.unset=", "n=0"]);
});

test("a zone is online while any stream is open, unless changes are held", () => {
  const [open, closed] = [{ connectTime: "1" }, { connectTime: "2", disconnectTime: "3" }];
  expect(linkOf("east").state).toBe("Never connected");
  expect(linkOf("east", { subscriptions: [closed] })).toMatchObject({
    state: "Offline",
    since: "3",
  });
  expect(linkOf("east", { subscriptions: [open, closed] })).toMatchObject({
    state: "Online",
    since: "1",
  });
  expect(linkOf("east", { subscriptions: [closed] }, false).state).toBe("Disabled");
  const held = { count: 2, reason: "restored", examples: [] };
  expect(linkOf("east", { subscriptions: [open], sync: { held } }).state).toBe("Changes held");
  expect(
    linkOf("east", { subscriptions: [open], sync: { heldByPeer: { ...held, frozen: true } } })
      .state,
  ).toBe("Frozen");
});

test("a global's report gains the findings of its zones, without repeating its own", () => {
  const report = (...findings: Finding[]): Report => ({
    status: "warning",
    time: "",
    stale: false,
    checks: findings.map((one) => ({
      topic: one.topic,
      status: one.severity,
      findings: [one],
      omitted: 0,
    })),
  });
  const finding = (
    topic: Finding["topic"],
    severity: Finding["severity"] = "warning",
  ): Finding => ({
    ...{ id: topic, topic, severity, subject: "x", message: "m", fix: "" },
  });
  const synced = { ...finding("policies"), message: 'm (it is "x" in zone "west")' };
  const own = report(finding("backups"), synced);
  const west = report(finding("backups"), finding("policies"), finding("disks", "critical"));
  const { status, checks } = withZones(own, [{ zone: "west", report: west }]);
  expect(status).toBe("critical");
  expect(checks.flatMap(({ findings }) => findings).map(({ id, zone }) => [id, zone])).toEqual([
    ["backups", undefined],
    ["backups", "west"],
    ["policies", undefined],
    ["disks", "west"],
  ]);
});

const reportOf = (...topics: Finding["topic"][]): Report => ({
  ...{ status: "warning", time: "", stale: false },
  checks: topics.map((topic) => ({
    topic,
    status: "warning",
    findings: [{ id: "id", topic, severity: "warning", subject: "x", message: "m", fix: "" }],
    omitted: 0,
  })),
});

test("a finding that several topics repeat is listed once", () => {
  expect(findingsOf(reportOf("zones", "proxies", "policies"))).toHaveLength(1);
});

test("a zone is checked as often as its global while it has findings about proxies", () => {
  expect(isUnsettled(reportOf("backups", "proxies"))).toBe(true);
  expect(isUnsettled(reportOf("backups"))).toBe(false);
});

test("a finding about calls is dropped only if incidents are shown in its place", () => {
  const findings = ["calls-failing", "ingress-unreachable", "proxy-offline"].map(
    (id) => ({ id, message: `About ${id}. Evidence.` }) as Finding,
  );
  const ids = (incidents: Incident[]) =>
    withoutIncidentFindings({
      ...{ status: "critical", time: "", stale: false, incidents },
      checks: [{ topic: "proxies", status: "critical", findings, omitted: 0 }],
    }).checks.flatMap((check) => check.findings.map(({ id }) => id));

  expect(ids([{ summary: "About ingress-unreachable." } as Incident])).toEqual(["proxy-offline"]);
  expect(ids([])).toHaveLength(3);
});

test("a zone's link to its global is online only while a stream is open", () => {
  const link = (state: "member" | "waiting", stream: object) =>
    globalLinkOf({ name: "west", state, zoneInsight: { subscriptions: [stream] } } as never).state;
  const connectTime = "2026-01-01T00:00:00Z";
  expect(link("member", { connectTime })).toBe("Online");
  expect(link("member", { connectTime, disconnectTime: connectTime })).toBe("Offline");
  expect(link("waiting", {})).toBe("Not joined");
});
