import { expect, test } from "vitest";
import type { Schemas } from "../../api/client";
import { linksFor } from "./links";
import { serviceState } from "./status";

test("a service is green only if it is healthy in all of its zones", () => {
  const zone = (state: Schemas["HealthState"]) => ({
    name: "web",
    zone: "z",
    proxies: 1,
    ready: 1,
    hasClients: false,
    health: { state, reason: "" },
  });
  const text = (...states: Schemas["HealthState"][]) =>
    serviceState(states.map(zone), false, "Not known").text;
  expect([text("healthy", "healthy"), text("healthy", "failing"), text("failing")]).toEqual([
    "Available",
    "Degraded",
    "Down",
  ]);
  expect([text("healthy", "unknown"), text()]).toEqual(["Unknown", "Not known"]);
});

test("a link gets the escaped names of its service", () => {
  const items = [
    "Traces=https://t.example/?s={service}&z={zone}&x={other}",
    "Script=javascript:alert(1)",
  ];
  const links = linksFor(items, { service: "a&b", mesh: "m", zone: "east", namespace: "" });
  expect(links).toEqual([{ title: "Traces", url: "https://t.example/?s=a%26b&z=east&x={other}" }]);
});
