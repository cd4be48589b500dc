// What an operator does without typing YAML. Each test returns the mesh to the revision at which it
// began.

import type { Page } from "@playwright/test";
import type { Schemas } from "../src/api/client";
import { policyFor, type Service } from "../src/policies/forms/tasks";
import { review, rolloutOf, save } from "./editing";
import { expect, test } from "./fixtures";
import { freePort } from "./node";
import type { Shop } from "./shop";

const M = "/meshes/default";

let revision: number;
test.beforeEach(async ({ shop }) => {
  revision =
    (await shop.api<Schemas["HistoryPage"]>("GET", "/_history?size=1")).items[0]?.revision ?? 0;
});
test.afterEach(async ({ shop }) => {
  await shop.api("POST", "/_rollback", { mesh: "default", revision });
  await expect.poll(() => shop.call("recommendations", "catalog")).toBe(403);
});

/**
 * Sends every call of the shop again and again. The result stops that, and gives the number of
 * calls and those that failed.
 */
function keepCalling(shop: Shop) {
  const [failed, state] = [[] as string[], { sent: 0, isOn: true }];
  const pairs = Object.entries(shop.calls).flatMap(([client, services]) =>
    Object.keys(services).map((service) => [client, service] as const),
  );
  const loops = pairs.map(async ([client, service]) => {
    while (state.isOn) {
      const status = await shop.call(client, service);
      state.sent++;
      // The application of payments itself fails some requests.
      if (status !== 200 && !(status === 500 && service === "payments"))
        failed.push(`${client} to ${service}: ${status}`);
      await new Promise((resolve) => setTimeout(resolve, 300));
    }
  });
  return async () => {
    state.isOn = false;
    await Promise.all(loops);
    return { sent: state.sent, failed };
  };
}

/**
 * Gives the proxy of frontend an outbound to each of some services, and returns a function that
 * calls one.
 */
async function addOutbounds(shop: Shop, services: string[]) {
  const path = `${shop.zones.east}${M}/dataplanes`;
  const [frontend, checkout] = await Promise.all(
    ["frontend-1", "checkout-1"].map((name) =>
      shop.api<Schemas["Dataplane"]>("GET", `${path}/${name}`),
    ),
  );
  const [ports, outbound] = [
    new Map<string, number>(),
    [...(frontend?.networking?.outbound ?? [])],
  ];
  for (const service of services) {
    const { backendRef } =
      checkout?.networking?.outbound?.find(
        (one) => one.backendRef?.labels?.["kuma.io/display-name"] === service,
      ) ?? {};
    ports.set(service, await freePort());
    outbound.push({ port: ports.get(service), backendRef });
  }
  await shop.api("PUT", `${path}/frontend-1`, {
    ...frontend,
    networking: { ...frontend?.networking, outbound },
  });
  const call = async (service: string) =>
    (await fetch(`http://127.0.0.1:${ports.get(service)}/`).catch(() => undefined))?.status;
  return { call, remove: () => shop.api("PUT", `${path}/frontend-1`, frontend) };
}

const confirm = (page: Page, name: string) =>
  page.getByRole("dialog").getByRole("button", { name, exact: true }).click();

test("a mesh goes from allowing all to least privilege, and no legitimate request fails", async ({
  page,
  gui,
  shop,
}) => {
  const { items } = await shop.api<{ items: Schemas["ResourceId"][] }>(
    "GET",
    `${M}/meshtrafficpermissions`,
  );
  const rules = [
    { default: { allow: [{ spiffeID: { type: "Prefix", value: "spiffe://default" } }] } },
  ];
  const resources = [
    { type: "MeshTrafficPermission", mesh: "default", name: "allow-all", spec: { rules } },
  ];
  await shop.api("POST", "/_batch", {
    resources,
    delete: items.map(({ type, mesh, name }) => ({ type, mesh, name })),
  });
  await expect.poll(() => shop.call("recommendations", "catalog")).toBe(200);
  const frontend = await addOutbounds(shop, ["inventory", "payments"]);
  const stop = keepCalling(shop);
  try {
    await gui.open(`${M}/overview`);
    await page.getByRole("link", { name: "Permissions", exact: true }).click();
    const steps = page.getByRole("list", { name: "Steps" });
    const calls = page.getByRole("table", { name: "Observed calls" });
    await expect(steps).toContainText("9 of 9 proxies answered");
    await expect(calls.getByRole("row", { name: /^checkout payments / })).toContainText("Allowed");
    await gui.check("permissions");
    const keep = page.getByLabel("Keep allow-all");
    await keep.check();
    await keep.uncheck();
    await steps.getByRole("button", { name: "Run in shadow" }).click();
    await expect(page.getByRole("dialog")).toContainText("No proxy's configuration changes");
    await confirm(page, "Run in shadow");
    await expect(steps).toContainText("No call that was seen would have been denied");

    // A rare call comes while the proposal is in shadow.
    await expect.poll(() => frontend.call("inventory")).toBe(200);
    await steps.getByRole("button", { name: "Read again" }).click();
    await expect(calls.getByRole("row", { name: /^frontend inventory / })).toContainText(
      "Would be denied",
    );
    await gui.check("permissions-shadow");
    await steps.getByRole("button", { name: "Update the proposal" }).click();
    await confirm(page, "Run in shadow");
    await expect(steps).toContainText("No call that was seen would have been denied");

    // What was kept is still known after a reload, and the enforcement can be rolled back.
    await keep.check();
    await steps.getByRole("button", { name: "Enforce" }).click();
    await page.getByLabel("I accept these risks").check();
    await confirm(page, "Enforce");
    await expect(steps).toContainText("still allow every client");
    await page.reload();
    await expect(page.getByRole("button", { name: "Stop keeping allow-all" })).toBeVisible();
    await expect(steps.getByRole("button", { name: "Enforce" })).toHaveCount(0);
    await expect(rolloutOf(page)).toContainText("Rolled out");
    await gui.check("permissions-kept");
    await steps.getByRole("button", { name: "Roll back" }).click();
    await confirm(page, "Roll back");

    await steps.getByRole("button", { name: "Enforce" }).click();
    await expect(page.getByRole("dialog")).toContainText(
      /Every call that was seen and is allowed stays allowed.*calls would no longer get through/,
    );
    await expect(page.getByRole("dialog").getByRole("button", { name: "Enforce" })).toBeDisabled();
    await gui.check("permissions-enforce");
    await page.getByLabel("I accept these risks").check();
    await confirm(page, "Enforce");
    await expect(steps).toContainText("denies the calls that no permission allows");
    await expect(rolloutOf(page)).toContainText("Rolled out");
    await expect
      .poll(() => frontend.call("payments"), "the call that was never made is denied")
      .toBe(403);
    expect(await frontend.call("inventory")).toBe(200);
    await gui.check("permissions-enforced");

    await steps.getByRole("button", { name: "Roll back" }).click();
    await confirm(page, "Roll back");
    await expect(page.getByRole("link", { name: "allow-all" })).toBeVisible();
    await expect.poll(() => frontend.call("payments")).toBe(200);
    const { sent, failed } = await stop();
    expect(failed, `failures of ${sent} requests`).toEqual([]);
    expect(sent).toBeGreaterThan(20);
  } finally {
    await stop();
    await frontend.remove();
  }
});

test("a denied line of the map is allowed with two clicks", async ({ page, gui, shop }) => {
  await gui.open(`${M}/map`);
  await page.getByRole("button", { name: /^recommendations to catalog, denied/ }).click();
  await page.getByRole("button", { name: "Allow this call" }).click();
  await expect(
    page.getByRole("table", { name: "Calls whose permission changes" }).getByRole("row"),
  ).toHaveText([/Client/, /recommendations.*catalog.*Denied.*Allowed/]);
  await expect(page.getByRole("table", { name: "Calls whose permission changes" })).toBeInViewport({
    ratio: 0.9,
  });
  await gui.check("map-allow");
  await confirm(page, "Allow");
  await expect(rolloutOf(page)).toContainText("Rolled out");
  await expect.poll(() => shop.call("recommendations", "catalog")).toBe(200);
  expect(await shop.call("frontend", "catalog")).toBe(200);
});

test("a call that a denial blocks is not offered to be allowed", async ({ page, gui, shop }) => {
  const deny = [{ spiffeID: { type: "Exact", value: "spiffe://default/recommendations" } }];
  const spec = {
    targetRef: { kind: "Dataplane", labels: { app: "catalog" } },
    rules: [{ default: { deny } }],
  };
  const resources = [{ type: "MeshTrafficPermission", mesh: "default", name: "never", spec }];
  await shop.api("POST", "/_batch", { resources });

  await gui.open(`${M}/map`);
  await page.getByRole("button", { name: /^recommendations to catalog, denied/ }).click();

  const refusal = page.getByText("Another permission denies the client");
  await expect(refusal.locator("code")).toHaveText("ikadactl why");
  await expect(page.getByRole("button", { name: "Allow this call" })).toHaveCount(0);
});

async function fill(page: Page, task: string, fields: Record<string, string>) {
  await page.getByRole("link", { name: "Policies", exact: true }).first().click();
  await page.getByRole("link", { name: "New policy" }).click();
  await page.getByRole("link", { name: task }).click();
  for (const [label, value] of Object.entries(fields)) {
    const field = page.getByLabel(label, { exact: true });
    await ((await field.evaluate(({ tagName }) => tagName)) === "SELECT"
      ? field.selectOption(value)
      : field.fill(value));
  }
  await review(page);
}

test("each form writes a policy that has its effect", async ({ page, gui, shop }) => {
  const answer = async () => (await fetch(shop.calls.frontend?.checkout ?? "")).text();
  const forms: [string, Record<string, string>, () => Promise<unknown>, unknown][] = [
    [
      "Allow a call",
      { Client: "recommendations", Service: "catalog" },
      () => shop.call("recommendations", "catalog"),
      200,
    ],
    [
      "Retry failed calls",
      { Client: "checkout (east)", Service: "payments (west)", Retries: "7" },
      async () =>
        (await shop.api<Schemas["Why"]>("GET", `${M}/_why?client=checkout&service=payments`))
          .calls[0]?.route?.retries,
      7,
    ],
    [
      "Set a timeout",
      { Service: "card-network (external)", "Request timeout": "1ms" },
      () => shop.call("payments", "card-network"),
      504,
    ],
    [
      "Split traffic",
      {
        Client: "frontend (east)",
        Service: "checkout (east)",
        "Send a share to": "catalog (east)",
        "Share in percent": "50",
      },
      answer,
      "catalog\n",
    ],
    [
      "Limit the rate",
      { Service: "catalog (east)", "Requests to each instance": "1", "In each": "Hour" },
      () => shop.call("frontend", "catalog"),
      429,
    ],
  ];
  await gui.open(`${M}/policies`);
  for (const [task, fields, observe, expected] of forms) {
    await fill(page, task, fields);
    await expect(
      page.getByRole("heading", { name: /^The configuration of 1 of \d+ proxies changes$/ }),
    ).toBeVisible();
    await expect(page.getByRole("region", { name: "YAML" })).toContainText("spec:");
    await gui.check(`form-${task.toLowerCase().replaceAll(" ", "-")}`);
    await save(page);
    await expect(rolloutOf(page)).toContainText("Rolled out");
    await expect.poll(observe, { message: task, intervals: [200] }).toBe(expected);
  }

  await gui.open(`${M}/services/mesh-services?q=catalog`);
  await page.getByRole("link", { name: "catalog", exact: true }).click();
  await expect(page.getByRole("table", { name: "MeshTrafficPermission" })).toContainText(
    /default\/frontend.*default\/recommendations|default\/recommendations.*default\/frontend/,
  );
  await gui.check("service-callers");
  await page
    .getByRole("navigation", { name: "Parts of catalog" })
    .getByRole("link", { name: "Policies" })
    .click();
  await expect(page.getByRole("table", { name: "Policies of its proxies" })).toContainText(
    "catalog-rate-limit",
  );
  await expect(page.getByRole("table", { name: "Policies of its clients" })).toContainText(
    "Every service",
  );
  await gui.check("service-policies");
});

test("the control plane accepts the policy of each form for every protocol and kind of service", async ({
  shop,
}) => {
  const values = {
    timeout: "5s",
    idle: "1h",
    retries: "3",
    perTry: "1s",
    share: "10",
    rate: "9",
    interval: "1m",
    tag: "v=1",
    otherTag: "v=2",
  };
  const reference = { kind: "MeshService", name: "web" };
  const byTag: Service = { title: "web", name: "web", reference, ports: [] };
  const port = { port: 80, name: "http" };
  const cases = [
    { targetRef: reference, service: byTag, values },
    {
      targetRef: { kind: "MeshSubset", tags: { v: "1" } },
      service: { ...byTag, ports: [port, { port: 81 }] },
      port,
      values,
    },
    {
      targetRef: { kind: "Dataplane", labels: { app: "web" } },
      service: { ...byTag, ports: [port] },
      values: { ...values, retryOn: "errors" },
    },
  ];
  const policies = (["timeout", "retry", "split", "rate-limit"] as const).flatMap((task) =>
    ["http", "grpc", "tcp"].flatMap((protocol) =>
      cases.map((one) => policyFor(task, { ...one, protocol })),
    ),
  );
  const resources = policies.map((policy, index) => ({
    ...policy,
    mesh: "default",
    name: `form-${index}`,
  }));
  const { items } = await shop.api<Schemas["BatchResult"]>("POST", "/_batch", {
    resources,
    dryRun: true,
  });
  expect(items).toHaveLength(36);
  expect(JSON.stringify(items)).not.toMatch(/unknown field/i);
});

test("a watched timeout that makes calls fail is rolled back", async ({ page, gui, shop }) => {
  const stop = keepCalling(shop);
  try {
    await gui.open(`${M}/policies`);
    await fill(page, "Set a timeout", {
      Client: "frontend (east)",
      Service: "checkout (east)",
      "Request timeout": "1ms",
    });
    await page.getByLabel("After saving").selectOption("30");
    await save(page);
    // The control plane measures before it writes, and then waits for the proxies.
    await expect(page.getByText(/has reverted this change$/)).toBeVisible({
      timeout: 300_000,
    });
    await expect(
      page
        .getByRole("table", { name: "Watched calls" })
        .getByRole("row", { name: /^frontend checkout/ }),
    ).toContainText("More fail");
    await gui.check("watch");

    await page.reload();
    await expect(page.getByText(/has reverted this change$/)).toBeVisible();
    await gui.open(page.url().replace(/^.*\/gui/, ""), shop.global[1]);
    await expect(page.getByText(/was undone, because the failed calls/)).toBeVisible();
    await expect(rolloutOf(page)).toHaveCount(0);
    await page.getByRole("link", { name: /^Show revision/ }).click();
    await expect(
      page.getByRole("heading", { name: "Deleted MeshTimeout frontend-to-checkout-timeout" }),
    ).toBeVisible();
    await expect.poll(() => shop.call("frontend", "checkout")).toBe(200);
  } finally {
    await stop();
  }
});
