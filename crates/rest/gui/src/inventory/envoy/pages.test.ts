import { expect, test } from "vitest";
import { clustersOf, dumpEntries } from "./pages";

test("a rejected listener comes first, with Envoy's reason", () => {
  const listeners = [
    { name: "a", active_state: { listener: { name: "a" }, last_updated: "2026-01-01T00:00:00Z" } },
    { name: "b", error_state: { details: "cannot bind", failed_configuration: { name: "b" } } },
  ];
  const routes = [{ route_config: { name: "r" } }, { route_config: { name: "r" } }];
  const entries = dumpEntries({
    configs: [
      { bootstrap: {} },
      { static_route_configs: routes },
      { dynamic_listeners: listeners },
    ],
  });
  expect(entries.map(({ id, state }) => `${id} ${state}`)).toEqual([
    "Listener/b Rejected",
    "Listener/a Active",
    "Route/r Static",
    "Route/r/1 Static",
    "Bootstrap/bootstrap Static",
  ]);
  expect(entries[0]).toMatchObject({ error: "cannot bind", body: { name: "b" } });
});

test("a rejected update appears once, beside the version that still runs", () => {
  const error_state = { details: "bad script", failed_configuration: { name: "a", version: 2 } };
  const dynamic_listeners = [
    { name: "a", active_state: { listener: { name: "a", version: 1 } }, error_state },
    { error_state },
  ];
  expect(dumpEntries({ configs: [{ dynamic_listeners }] })).toMatchObject([
    { name: "a", state: "Rejected", body: { version: 2 } },
    { name: "a", state: "Active", body: { version: 1 }, error: undefined },
  ]);
});

test("routes name the listener that refers to them", () => {
  const filters = [{ typed_config: { rds: { route_config_name: "r" } } }];
  const listener = { name: "a", filter_chains: [{ filters }] };
  const dynamic_listeners = [{ name: "a", active_state: { listener } }];
  const dynamic_route_configs = ["r", "s"].map((name) => ({ route_config: { name } }));
  const entries = dumpEntries({ configs: [{ dynamic_listeners, dynamic_route_configs }] });
  expect(entries.map((entry) => entry.listener)).toEqual([undefined, "a", undefined]);
});

test("an endpoint says why it gets no traffic", () => {
  const host = {
    address: { socket_address: { address: "::1", port_value: 80 } },
    stats: [{ name: "rq_error" }, { name: "rq_total", value: "7" }],
    health_status: { failed_outlier_check: true, eds_health_status: "HEALTHY" },
  };
  const clusters = clustersOf({
    cluster_statuses: [{ name: "ads_cluster" }, { name: "web", host_statuses: [host] }],
  });
  expect(clusters.map(({ name }) => name)).toEqual(["web", "ads_cluster"]);
  expect(clusters[0]?.endpoints[0]).toMatchObject({
    address: "[::1]:80",
    faults: ["Ejected as an outlier"],
    requests: 7,
    errors: 0,
  });
});

test("pages of another form are empty", () => {
  for (const page of [
    null,
    "text",
    [],
    { configs: [1, { dynamic_listeners: 2 }], cluster_statuses: {} },
  ]) {
    expect([dumpEntries(page), clustersOf(page)]).toEqual([[], []]);
  }
});
