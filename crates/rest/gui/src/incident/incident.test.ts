import { describe, expect, test } from "vitest";
import type { Write } from "../policies/recent";
import { type Event, subjectLink, withCurrent } from "./events";
import { seriesOf, writesSince } from "./history";
import { lastPolicyWrite, placeText, qualifierOf } from "./incidents";
import {
  coverageText,
  failureText,
  gapsOf,
  type Rates,
  statusTexts,
  type Top,
  toneOf,
} from "./top";

const EMPTY: Top = {
  ...{ time: 0, windowSeconds: 14.6, pending: 0, omitted: 0, incidents: [], history: [] },
  ...{ services: [], clients: [], instances: [], zones: [], endpoints: [], silent: [] },
  omittedMachines: 0,
  omittedPlainText: 0,
  provisional: false,
};

const NONE: Rates = { calls: 0, failed: 0, retries: 0, waiting: 0, failures: [] };

const zone = (name: string, coverage: object = {}, remote = false): Top["zones"][number] => ({
  coverage: {
    ...{ name, connected: true, proxies: 2, online: 2, sampled: 2, read: 2 },
    ...{ failed: 0, truncated: 0, ...coverage },
  },
  remote,
  sent: NONE,
  received: NONE,
});

describe("top", () => {
  test("a cause has its share of the calls, and the tone of the map", () => {
    const rates = { ...NONE, calls: 200 };
    const looks = [100, 4, 1].map((rate) => {
      const failure = { cause: "timeout", rate } as const;
      return `${failureText(failure, rates)} ${toneOf(failure, rates)}`;
    });
    expect(looks).toEqual(["Timeout: 50% bad", "Timeout: 2.0% warn", "Timeout: 0.5% neutral"]);
  });

  test("calls that wait for a blocked port are failing, although none has failed yet", () => {
    const failure = { cause: "connectionFailed", rate: 0 } as const;
    const rates = { ...NONE, waiting: 3 };
    expect(failureText(failure, rates)).toBe("Connection failed: 3 waiting");
    expect(toneOf(failure, rates)).toBe("bad");
  });

  test("a symptom replaces the cause, unless it is of a later version", () => {
    const rates = { ...NONE, calls: 4 };
    const failure = { cause: "timeout", rate: 2 } as const;
    expect(failureText({ ...failure, symptom: "unanswered" }, rates)).toBe("Unanswered: 50%");
    expect(failureText({ ...failure, symptom: "other" }, rates)).toBe("Timeout: 50%");
  });

  test("a status has its share of all calls, including the unanswered ones", () => {
    const statuses = { 200: 2, 404: 0, 503: 5 };
    expect(statusTexts({ ...NONE, calls: 10, statuses })).toEqual(["503: 50%", "200: 20%"]);
  });

  test("services of one name differ by their zone or kind", () => {
    const web = { id: "", name: "web", zone: "", kind: "service" } as const;
    expect(qualifierOf({ ...web, zone: "east" })).toBe("east");
    expect(qualifierOf({ ...web, kind: "multiZone" })).toBe("multi-zone");
    expect(qualifierOf({ ...web, id: "unresolved//web" })).toBe("unresolved name");
  });

  test("zones and proxies that were not read are named", () => {
    const top = {
      ...EMPTY,
      zones: [
        zone("east"),
        zone("west", { connected: false, read: 0 }),
        zone("north", { connected: false, proxies: 0, read: 0 }, true),
      ],
      silent: [
        { proxy: { type: "Dataplane", name: "web-1" }, zone: "east", reason: "it is offline" },
      ],
    };
    expect(gapsOf(top)).toEqual([
      "Zone west is offline, so the calls of its 2 proxies are missing.",
      "Zone north has instances that only the global and that zone can read.",
      "Dataplane web-1 in zone east: it is offline",
    ]);
    expect(coverageText(top)).toBe("2 of 4 proxies, over the last 15 s");
    expect(coverageText(EMPTY)).toBe("No statistics");
    expect(coverageText({ ...EMPTY, pending: 1 })).toBe("Measuring");
  });
});

describe("history", () => {
  const writes = [30, 20, 10].map(
    (revision): Write => ({
      entry: {
        revision,
        time: new Date(revision * 1000).toISOString(),
        type: "MeshRetry",
        name: "web",
        change: "updated",
        source: "api",
      },
      others: 0,
    }),
  );

  const lastChange = (name: string, since: number) =>
    lastPolicyWrite(writes, { since, policies: [{ type: "MeshRetry", name }] })?.entry.revision;

  test("a change made during an incident is not the last one before it", () => {
    expect(lastChange("web", 25_000)).toBe(20);
    expect(lastChange("web", 5000)).toBeUndefined();
  });

  test("the change of a policy that the incident does not name is left out", () => {
    expect(lastChange("api", 25_000)).toBeUndefined();
  });

  test("the charts list only the revisions since their first point", () => {
    expect(writesSince(writes, 15_000).map(({ entry }) => entry.revision)).toEqual([30, 20]);
  });

  test("what was not measured is a gap in a chart", () => {
    const series = seriesOf([
      { time: 0, calls: 5, failed: 0, p99: 3 },
      { time: 5000, calls: 5, failed: 5 },
      { time: 300_000, calls: 4, failed: 0, p99: 2 },
    ]);
    expect(series.failed).toEqual([0, 5, null, 0]);
    expect(series.p99).toEqual([3, null, null, 2]);
  });
});

describe("events", () => {
  const event = (kind: Event["kind"], rest: Partial<Event>): Event => ({
    ...{ id: "1", kind, time: "", lastTime: "", count: 1, message: "" },
    ...rest,
  });
  const resource = { type: "ZoneIngress", name: "edge" };

  test("a proxy is searched by its name in its zone, and a deleted one has no link", () => {
    expect(subjectLink(event("proxy-rejected", { resource, zone: "west" }))).toBe(
      "/zone-proxies/ingresses?q=edge+zone%3Awest",
    );
    expect(subjectLink(event("zone-proxy-deleted", { resource }))).toBeUndefined();
    expect(subjectLink(event("leader-changed", {}))).toBeUndefined();
  });

  test("a failover leads to its service on the map", () => {
    const service = { type: "MeshMultiZoneService", mesh: "shop", name: "web" };
    expect(subjectLink(event("failover-began", { resource: service, zone: "east" }))).toBe(
      "/meshes/shop/map?focus=web",
    );
  });

  test("a revision leads to its changes", () => {
    const policy = { type: "MeshRetry", mesh: "shop", name: "web" };
    expect(subjectLink(event("revision", { resource: policy, revision: 7 }))).toBe(
      "/meshes/shop/history/7",
    );
  });

  test("a filter shows a value of the URL that it does not offer", () => {
    const options = [["", "Any time"]] as const;
    expect(withCurrent(options, "")).toEqual(options);
    expect(withCurrent(options, "3h")).toEqual([...options, ["3h", "3h"]]);
  });
});

test("an offline zone is not listed under its ingress", () => {
  const places = [{ role: "ingress", zone: "west" } as const];
  expect(placeText({ cause: "unknown", places })).toBe("Zone west");
  expect(placeText({ cause: "proxy-missing", places })).toBe("The ingress in west");
});
