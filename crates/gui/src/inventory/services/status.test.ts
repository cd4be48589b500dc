import { expect, test } from "vitest";
import type { Schemas } from "../../api/client";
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
  const text = (...states: Schemas["HealthState"][]) => serviceState(states.map(zone), false, "Not known").text;
  expect([text("healthy", "healthy"), text("healthy", "failing"), text("failing")]).toEqual(["Available", "Degraded", "Down"]);
  expect([text("healthy", "unknown"), text()]).toEqual(["Unknown", "Not known"]);
});
