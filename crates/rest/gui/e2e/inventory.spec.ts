// The pages of meshes, services, proxies, gateways, zones and resources.

import { readFileSync } from "node:fs";
import type { Page } from "@playwright/test";
import { strFromU8, unzipSync } from "fflate";
import { expect, test } from "./fixtures";
import { admin, Bed, freePort } from "./node";

const M = "/meshes/default";

const link = (page: Page, name: string | RegExp) =>
  page.getByRole("main").getByRole("link", { name, exact: true });
const tab = (page: Page, name: string | RegExp) =>
  page.getByRole("navigation", { name: /^Parts of/ }).getByRole("link", { name, exact: true });
const row = (page: Page, table: string, text: string) =>
  page.getByRole("table", { name: table, exact: true }).getByRole("row").filter({ hasText: text });

test("the proxies are sorted, and searched by tag and address", async ({ page, gui }) => {
  await gui.open(`${M}/data-planes`);
  await page.getByRole("button", { name: "Address" }).click();
  await expect(page.getByRole("row").nth(1)).toContainText("127.0.1.");
  await page.getByRole("button", { name: "Address" }).click();
  await expect(page.getByRole("row").nth(1)).toContainText("127.0.2.");
  await page.getByRole("searchbox").fill("tag:kuma.io/protocol=tcp 127.0.2.");
  await expect(page.getByRole("row")).toHaveText([/^Name/, /^postgres-1/]);
});

test("a mesh shows its features and leads to its services", async ({ page, gui }) => {
  await gui.open("/meshes");
  await expect(row(page, "Meshes", "default")).toContainText(/Strict.*Exclusive.*(\d+) of \1/);
  await gui.check("meshes");
  await link(page, "default").click();
  await expect(row(page, "Certificate authorities", "builtin")).toContainText("Yes");
  await gui.check("mesh");

  await link(page, /^Services \d+/).click();
  await expect(row(page, "Mesh Services", "postgres")).toContainText(
    /west.*Available.*1 of 1.*tcp/,
  );
  await gui.check("services");
  await page.getByRole("searchbox").fill("invent");
  await page.getByRole("combobox", { name: "Zone" }).selectOption("west");
  await expect(row(page, "Mesh Services", "Available")).toHaveText([/^inventorywest/]);
  await link(page, "inventory").click();
  // Zone east has an instance with the same tags.
  await expect(row(page, "Dataplanes", "Online")).toHaveCount(1);
  await expect(row(page, "Host names", "inventory.svc.mesh.local")).toBeVisible();
  await gui.check("service");
  await tab(page, "YAML").click();
  await page.getByRole("button", { name: "Kubernetes" }).click();
  await expect(page.getByRole("region", { name: /^YAML of/ })).toContainText(
    "apiVersion: kuma.io/v1alpha1",
  );

  await gui.open(`${M}/services/mesh-multi-zone-services/inventory/overview`);
  await expect(row(page, "MeshServices", "Available")).toHaveCount(2);
  await gui.check("multi-zone-service");
  await gui.open(`${M}/services/mesh-external-services`);
  await link(page, "card-network").click();
  await expect(page.getByText("Directly by each sidecar")).toBeVisible();
  await gui.check("external-service");
  await gui.open(`${M}/workloads`);
  await link(page, "catalog").click();
  await expect(row(page, "Dataplanes", "catalog")).toContainText("Online");
  await gui.check("workload");
});

test("a proxy shows rates, and the policy that each value comes from", async ({ page, gui }) => {
  await gui.open(`${M}/data-planes`);
  await expect(row(page, "Dataplanes", "edge")).toContainText("Builtin gateway");
  await gui.check("proxies");
  await link(page, /^checkout/).click();
  await expect(row(page, "Outbounds", "payments")).toContainText(/in west.*HTTP.*[1-9][\d.]*\/s/);
  await gui.check("proxy");

  await link(page, /^payments:/).click();
  await expect(row(page, "MeshTimeout", "http.requestTimeout").getByRole("link")).toHaveText(
    "payments",
  );
  await expect(row(page, "MeshTimeout", "overrides")).toContainText(/overrides0s.*mesh-timeout/);
  await expect(row(page, "MeshLoadBalancingStrategy", "loadBalancer.type")).toContainText(
    /RoundRobin.*Default/,
  );
  await gui.check("outbound");
  const drawer = page.getByRole("dialog");
  await drawer.getByRole("link", { name: "Traffic" }).click();
  await expect(drawer.getByRole("img", { name: "Responses" })).toBeVisible();
  await gui.check("outbound-traffic");
  await drawer.getByRole("link", { name: "Endpoints" }).click();
  await expect(row(page, "Endpoints", "west")).toContainText("Healthy");
  await drawer.getByRole("link", { name: "Envoy configuration" }).click();
  await expect(drawer.getByRole("region")).toContainText("# Listener outbound:127.0.0.1");
  await page.keyboard.press("Escape");

  await tab(page, "Policies").click();
  await expect(row(page, "Mesh", "mtls.type")).toContainText(/builtin.*Mesh default/);
  await link(page, /^checkout:/).click();
  await expect(
    row(page, "MeshTrafficPermission", "spiffe://default/frontend").getByRole("link"),
  ).toHaveText("checkout");
  await gui.check("inbound");
});

test("Envoy's pages can be searched and downloaded", async ({ page, gui }) => {
  await gui.open(`${M}/data-planes`);
  await link(page, /^checkout/).click();
  await tab(page, "Envoy configuration").click();
  await expect(row(page, "Envoy resources", "Bootstrap")).toBeVisible();
  await page.getByRole("searchbox").fill("spiffe://default/frontend");
  await expect(row(page, "Envoy resources", "Active")).toHaveText([/of inbound:.*Route/]);
  await page.getByRole("searchbox").clear();
  await expect(row(page, "Envoy resources", "Bootstrap")).toBeVisible();
  await gui.check("envoy-dump");
  await tab(page, "Stats").click();
  await page.getByRole("button", { name: "Rates" }).click();
  await page.getByRole("searchbox", { name: "Search in the rates" }).fill("rq_total");
  await expect(page.getByRole("region", { name: "the rates" })).toContainText(
    /payments.*rq_total: [\d.]+\/s/,
  );
  await gui.check("envoy-stats");
  await tab(page, "Clusters").click();
  await expect(row(page, "Envoy clusters", "payments")).toContainText("1 of 1");
  await gui.check("envoy-clusters");
  await tab(page, "Connections").click();
  await row(page, "xDS connections", "Open").click();
  await expect(row(page, "Responses by type", "Listeners")).toContainText(/[1-9]/);
  await gui.check("xds-connections");
  await page.keyboard.press("Escape");

  const [download] = await Promise.all([
    page.waitForEvent("download"),
    page.getByRole("button", { name: "Download bundle" }).click(),
  ]);
  const files = unzipSync(readFileSync(await download.path()));
  expect(Object.keys(files)).not.toContain("missing.txt");
  expect(strFromU8(files["stats.txt"] ?? new Uint8Array())).toContain("server.uptime");
});

test("a configuration that Envoy rejects appears with its cause", async ({ page, gui, shop }) => {
  const path = `${M}/meshproxypatches/broken-lua`;
  const lua = {
    "@type": "type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua",
    defaultSourceCode: { inlineString: "this is no Lua" },
  };
  const httpFilter = {
    operation: "AddFirst",
    value: JSON.stringify({ name: "envoy.filters.http.lua", typedConfig: lua }),
    match: { origin: "inbound" },
  };
  const spec = {
    targetRef: { kind: "Dataplane", labels: { app: "recommendations" } },
    default: { appendModifications: [{ httpFilter }] },
  };
  await gui.open(`${M}/data-planes?status=failing`);
  await expect(page.getByText("Nothing matches")).toBeVisible();
  await shop.api("PUT", path, {
    type: "MeshProxyPatch",
    mesh: "default",
    name: "broken-lua",
    spec,
  });
  try {
    await link(page, /^recommendations/).click({ timeout: 180_000 });
    await expect(
      page.locator(".notice").filter({ hasText: "Configuration not applied" }),
    ).toContainText("script load error");
    await tab(page, "Envoy configuration").click();
    await expect(row(page, "Envoy resources", "Rejected")).toContainText(
      /inbound:.*script load error/,
    );
    await gui.check("rejected");
    await gui.open(`${M}/services/mesh-services`);
    await expect(row(page, "Mesh Services", "recommendations")).toContainText("Degraded");
    await gui.open(`${M}/policies/meshproxypatches/broken-lua`);
    await expect(
      page.locator(".notice").filter({ hasText: "Proxies may lack this policy" }),
    ).toContainText("script load error");
    await expect(page.getByText("In effect")).toHaveCount(0);
    await gui.open(`${M}/data-planes?status=failing`);
    await expect(row(page, "Dataplanes", "recommendations")).toContainText(
      /Failing.*Configuration not applied/,
    );
  } finally {
    await shop.api("DELETE", path);
  }
  await expect(page.getByText("Configuration not applied")).toHaveCount(0, { timeout: 180_000 });
});

test("a gateway shows its routes and its proxy", async ({ page, gui }) => {
  await gui.open(`${M}/gateways/delegated`);
  await expect(page.getByText("This mesh has no delegated gateways")).toBeVisible();
  await tab(page, "Builtin").click();
  await link(page, "edge").click();
  await expect(row(page, "Routes", "storefront")).toContainText(
    /path starts with \/.*frontend:\d+/,
  );
  await gui.check("gateway");
  await tab(page, "Proxies").click();
  await link(page, /^edge/).click();
  await expect(row(page, "Outbounds", "frontend")).toContainText(/[1-9][\d.]*\/s/);
  await gui.check("gateway-proxy");
});

test("zones, their ingresses and the other resources can be browsed", async ({ page, gui }) => {
  await gui.open("/zones");
  await expect(row(page, "Zones", "east")).toContainText(/Online.*Universal.*Ikada/);
  await gui.check("zones");
  await link(page, "west").click();
  await expect(row(page, "Dataplanes", "postgres")).toBeVisible();
  await gui.check("zone");
  await tab(page, "Settings").click();
  await page.getByRole("searchbox", { name: "Search in the settings" }).fill("environment");
  await expect(page.getByRole("region", { name: "the settings" })).toContainText(
    "environment: universal",
  );
  await tab(page, "Ingresses").click();
  await expect(page.getByRole("row", { name: /ingress/ })).toContainText("Online");
  await link(page, /ingress/).click();
  await expect(row(page, "Destinations", "payments")).toContainText(/1 of 1.*open/);
  await gui.check("zone-ingress");

  await gui.open(`${M}/resources`);
  await expect(link(page, "MeshGateway 1")).toBeVisible();
  await gui.check("resources");
  await gui.open("/hostname-generators");
  await row(page, "Hostname Generators", ".mzsvc.mesh.local")
    .first()
    .getByRole("cell")
    .last()
    .click();
  await expect(page.getByRole("dialog")).toContainText("type: HostnameGenerator");
  await gui.check("hostname-generators");
});

test("a standalone zone says what to do while it is empty, and shows services that have only tags", async ({
  page,
  gui,
}) => {
  const [bed, port] = [new Bed(), await freePort()];
  const open = (path: string) => gui.open(path, `http://127.0.0.1:${port}`);
  try {
    await bed.node(port, { defaults: { resources: [{ type: "Mesh", name: "default" }] } });
    await open(`${M}/overview`);
    await expect(page.getByText("mTLS is off")).toBeVisible();
    await gui.check("mesh-empty");
    await link(page, /^Proxies/).click();
    await expect(page.getByText("ikadactl enroll web")).toBeVisible();
    await gui.check("proxies-empty");

    const dataplane = (name: string, networking: object) => ({
      type: "Dataplane",
      mesh: "default",
      name,
      networking: { address: "192.0.2.1", ...networking },
    });
    const inbound = (service: string) => [
      { port: 80, tags: { "kuma.io/service": service, "kuma.io/protocol": "http" } },
    ];
    const outbound = Array.from({ length: 120 }, (_, n) => ({
      port: 10_000 + n,
      tags: { "kuma.io/service": `service-${n}` },
    }));
    const resources = [
      dataplane("web-1", { inbound: inbound("web"), outbound }),
      dataplane("web-admin-1", { inbound: inbound("web-admin") }),
      dataplane("kong-1", { gateway: { type: "DELEGATED", tags: { "kuma.io/service": "kong" } } }),
      {
        type: "ExternalService",
        mesh: "default",
        name: "bank",
        tags: { "kuma.io/service": "bank" },
        networking: { address: "192.0.2.9:443" },
      },
    ];
    await admin(port, "POST", "/_batch", { resources });
    await link(page, "web-1").click();
    await expect(page.getByText("The proxy has never connected")).toBeVisible();
    await expect(page.getByText("1–50 of 120")).toBeVisible();
    await gui.check("proxy-offline");
    await page.getByRole("button", { name: "Next page" }).click();
    await expect(link(page, "service-50")).toBeVisible();
    await expect(page.getByText("51–100 of 120")).toBeVisible();
    await page.getByRole("searchbox").fill("service-119");
    await link(page, "service-119").click();
    await expect(row(page, "MeshTimeout", "connectionTimeout")).toContainText("5s");
    await expect(page.getByText("1–1 of 1")).toBeVisible();
    await open(`${M}/data-planes/web-1?port=outbound:127.0.0.1:10118`);
    await expect(page.getByRole("dialog")).toContainText("service-118");

    await open(`${M}/services`);
    await expect(row(page, "Services", "web-admin")).toContainText(/Down.*web-admin.mesh:80/);
    await gui.check("tag-services");
    await link(page, "web").click();
    await expect(row(page, "Dataplanes", "Never connected")).toHaveText([/^web-1/]);
    await gui.check("tag-service");
    await open(`${M}/services/external/bank`);
    await expect(page.getByText("192.0.2.9:443")).toBeVisible();
    await open(`${M}/gateways/delegated`);
    await link(page, "kong").click();
    await expect(row(page, "Dataplanes", "kong-1")).toBeVisible();
    await expect(page.getByRole("heading", { name: /^Delegated gateway$/ })).toBeVisible();
    await gui.check("delegated-gateway");
  } finally {
    await page.close();
    await bed.close();
  }
});
