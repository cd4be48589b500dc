import { describe, expect, test } from "vitest";
import { type Event, subjectLink, withCurrent } from "./events";
import { causeText, coverageText, gapsOf, type Rates, reasonsOf, type Top, toneOf } from "./top";

const EMPTY: Top = {
  ...{ time: 0, windowSeconds: 14.6, pending: 0, omitted: 0 },
  ...{ services: [], clients: [], instances: [], zones: [], endpoints: [], silent: [] },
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
      return `${causeText(failure, rates)} ${toneOf(failure, rates)}`;
    });
    expect(looks).toEqual(["Timeout: 50% bad", "Timeout: 2.0% warn", "Timeout: 0.5% neutral"]);
  });

  test("calls that wait for a blocked port are failing, although none has failed yet", () => {
    const failure = { cause: "connectionFailed", rate: 0 } as const;
    const rates = { ...NONE, waiting: 3 };
    expect(causeText(failure, rates)).toBe("Connection failed: 3 waiting");
    expect(toneOf(failure, rates)).toBe("bad");
  });

  test("each cause of a client or an instance is a reason, with the zone that counted it", () => {
    const client = { id: "a", name: "shop", zone: "east" };
    const service = { id: "b", name: "db", zone: "west" };
    const failures = [
      { cause: "timeout", rate: 2 } as const,
      { cause: "application", rate: 1 } as const,
    ];
    const instance = { proxy: "db-1-hash", address: "192.0.2.1:80", service };
    const reasons = reasonsOf({
      ...EMPTY,
      clients: [{ client, service, proxy: "shop-1", rates: { ...NONE, calls: 9, failures } }],
      instances: [
        { ...instance, name: "db-1", rates: { ...NONE, calls: 4, failures: failures.slice(1) } },
        { ...instance, name: "db-2", rates: { ...NONE, calls: 5 } },
      ],
    });
    expect(reasons.map(({ subject, zone, failure }) => [subject, zone, failure.cause])).toEqual([
      ["east/shop → west/db", "east", "timeout"],
      ["east/shop → west/db", "east", "application"],
      ["Instance db-1 of west/db", "west", "application"],
    ]);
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
