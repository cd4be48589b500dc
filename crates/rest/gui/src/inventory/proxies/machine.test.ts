import { expect, test } from "vitest";
import { isOnMachineOf, machineLabel, portsOf, processesOf } from "./machine";
import type { Dataplane } from "./status";

const PROVEN = { "ikada.io/instances": "by-address", "address.ikada.io/192.0.2.7": "proven" };

const proxy = (labels: Record<string, string>, address = "192.0.2.7"): Dataplane => ({
  type: "DataplaneOverview",
  name: "web",
  labels,
  dataplane: { networking: { address, inbound: [{ port: 49151 }] } },
});

test("a machine has the proxies of its zone whose own address is proven to be its", () => {
  const own = proxy(PROVEN);

  expect(isOnMachineOf(own, proxy(PROVEN))).toBe(true);
  for (const other of [
    proxy({ ...PROVEN, "address.ikada.io/192.0.2.7": "unproven" }),
    proxy({ ...PROVEN, "kuma.io/zone": "west" }),
    proxy({ ...PROVEN, "kuma.io/env": "kubernetes" }),
    proxy(PROVEN, "192.0.2.8"),
  ])
    expect(isOnMachineOf(own, other)).toBe(false);
  expect(isOnMachineOf(proxy({}), proxy({}))).toBe(false);
});

test("the label of an IPv6 address has no colon", () => {
  const label = "address.ikada.io/2001-db8--0";

  expect(machineLabel(proxy({ ...PROVEN, [label]: "proven" }, "2001:db8::"))).toBe(label);
});

test("the report of a sidecar is bounded, and may have any form", () => {
  const reporting = (dynamicMetadata: unknown) =>
    processesOf(Object.assign(proxy({}), { dataplaneInsight: { metadata: { dynamicMetadata } } }));

  expect(reporting({ "ikada.processes": "user batch" })).toBe("user batch");
  expect(reporting({ "ikada.processes": "x".repeat(5000) })).toHaveLength(201);
  expect(reporting({ "ikada.processes": {} })).toBe("");
  expect(reporting(7)).toBe("");
});

test("a service that only calls has no port", () => {
  expect(portsOf(proxy({}))).toEqual([]);
});
