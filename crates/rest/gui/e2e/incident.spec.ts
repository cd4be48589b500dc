// The tools for an incident: live traffic, a real request, the paths between zones, and events.

import type { Page } from "@playwright/test";
import { review, rewrite } from "./editing";
import { expect, test } from "./fixtures";
import { admin, Bed, freePort } from "./node";

const MESH = "/meshes/default";

const row = (page: Page, table: string, name: string | RegExp) =>
  page.getByRole("table", { name: table }).getByRole("row", { name });
const reasons = (page: Page) => page.getByRole("list", { name: "Why calls fail" });

test("a short timeout is found from the map, with its policy, and a real request confirms it", async ({
  gui,
  page,
  shop,
}) => {
  const name = "hasty";
  const targetRef = {
    kind: "MeshService",
    labels: { "kuma.io/display-name": "inventory", "kuma.io/zone": "west" },
  };
  const spec = {
    targetRef: { kind: "Dataplane", labels: { app: "checkout" } },
    to: [{ targetRef, default: { http: { requestTimeout: "1ms" } } }],
  };
  // The global stores a zone's policy under another name, which the link must find.
  const policy = `${shop.zones.east}${MESH}/meshtimeouts/${name}`;
  const labels = { "kuma.io/origin": "zone" };
  await shop.api("PUT", policy, { type: "MeshTimeout", mesh: "default", name, labels, spec });
  try {
    await gui.open(`${MESH}/map`);
    await expect(page.getByRole("button", { name: /^Ingress.*, in west$/ })).toBeVisible();
    await page.getByRole("button", { name: /^checkout to inventory, .*% errors/ }).click();
    const panel = page.getByRole("region", { name: "checkout → inventory" });
    await expect(reasons(page)).toContainText(`MeshTimeout ${name}`);
    await expect(panel).toContainText(/Timeout: \d+%/);
    await expect(panel).toContainText("The configuration allows this call");
    await expect(panel.locator(".notice.tone-ok")).toHaveCount(0);
    await expect(panel.getByRole("link", { name: /^Ingress of west/ })).toBeVisible();
    await gui.check("map-failing");

    await panel.getByRole("button", { name: "Send a request" }).click();
    await expect(page.getByRole("dialog")).toContainText("This request is real");
    await gui.check("send-question");
    await page.getByRole("dialog").getByRole("button", { name: "Send" }).click();
    const result = panel.getByRole("status").filter({ hasText: "Ended at" });
    await expect(result).toContainText("The call failed");
    await expect(result).toContainText(/Ended atThe client's sidecar/);
    await expect(result).toContainText("This differs from the prediction");
    await expect(result.getByRole("list", { name: "Why the call failed" })).toContainText(
      "Timeout",
    );
    await result.scrollIntoViewIfNeeded();
    await gui.check("send-result");

    await panel.getByRole("link", { name: "Show these calls in the live traffic" }).click();
    await expect(row(page, "Calls by client", /^checkout east inventory west/)).toContainText(
      "Timeout",
    );
    await gui.check("top-focus");
    await reasons(page)
      .getByRole("link", { name: `MeshTimeout ${name}` })
      .first()
      .click();
    await expect(page.getByRole("heading", { level: 1 })).toHaveText(name);
    // An open page would read the policy again after its deletion.
    await page.goto("about:blank");
  } finally {
    await shop.api("DELETE", policy);
  }
  await expect.poll(() => shop.call("checkout", "inventory")).toBe(200);
});

test("the open Overview leads with a new incident, its cause and the change before it", async ({
  gui,
  page,
  shop,
}) => {
  const name = "drill";
  const policy = `${MESH}/meshfaultinjections/${name}`;
  const spec = {
    targetRef: { kind: "Dataplane", labels: { app: "checkout" } },
    rules: [{ default: { http: [{ abort: { httpStatus: 500, percentage: 100 } }] } }],
  };
  const incident = page
    .getByRole("list", { name: "What is broken" })
    .getByRole("listitem")
    .filter({ hasText: "Injected fault" })
    .filter({ hasText: /^checkout east/ });
  await gui.open("/");
  await expect(page.getByRole("list", { name: "Findings" })).toBeVisible();

  await shop.api("PUT", policy, { type: "MeshFaultInjection", mesh: "default", name, spec });
  try {
    await expect(incident).toBeInViewport();
    await expect(incident).toContainText(/[Ss]ince \d\d:\d\d:\d\d/);
    await expect(incident).toContainText(/Revision \d+: MeshFaultInjection drill was created/);
    await gui.check("overview-incident");

    await incident.getByRole("link", { name: "checkout", exact: true }).click();
    await expect(row(page, "Calls by client", /^frontend east checkout/)).toContainText("500: ");
    await expect(page.getByRole("img", { name: "Failed calls/s of checkout" })).toBeVisible();
    await gui.check("top-charts");
    await page.goBack();
    await expect(incident).toBeVisible();
  } finally {
    await shop.api("DELETE", policy);
  }
  await expect(incident).toHaveCount(0);
});

test("live traffic has the calls by service, client, instance and zone", async ({ gui, page }) => {
  await gui.open(`${MESH}/top`);
  await expect(row(page, "Calls by service", /^catalog/)).toContainText("Denied");
  await expect(reasons(page)).toContainText("No permission allows the client");
  await expect(row(page, "Calls by service", /^catalog/)).toContainText(/403: [\d.]+%/);
  await gui.check("top");
  await page.getByRole("link", { name: "By zone" }).click();
  await expect(row(page, "Calls by zone", /^west Sends/)).toContainText("Denied");
  await gui.check("top-zones");

  await page.getByRole("link", { name: "By instance" }).click();
  await page.getByLabel("Service", { exact: true }).fill("frontend");
  await page.keyboard.press("Enter");
  await expect(row(page, "Calls by instance", /-\d/)).toHaveText([/^frontend-1/]);

  gui.allowError(/status of 404.*_top/);
  await gui.open(`${MESH}/top?service=nobody`);
  await expect(page.getByText('the mesh has no service named "nobody"')).toBeVisible();
});

test("a service's proxies have rates, and an ingress has its calls", async ({ gui, page }) => {
  await gui.open(`${MESH}/services/mesh-services?q=payments`);
  await page.getByRole("link", { name: "payments", exact: true }).click();
  await expect(row(page, "Dataplanes", /^payments-1/)).toContainText(/[1-9][\d.]* req\/s/);
  await row(page, "Dataplanes", /^payments-1/).scrollIntoViewIfNeeded();
  await gui.check("service-rates");

  await gui.open(`${MESH}/map`);
  await page.getByRole("button", { name: /^Ingress.*\/s, in west$/ }).click();
  await expect(page.getByRole("region", { name: "Ingress of west" })).toContainText(
    "checkout → payments",
  );
  // The shop's external service is called directly, so no egress is missing.
  await expect(page.getByRole("button", { name: /^payments to card-network/ })).toBeVisible();
  await expect(page.getByRole("button", { name: /^Egress/ })).toHaveCount(0);
  await gui.check("map-ingress");
});

test("the Overview says which zone reaches which", async ({ gui, page }) => {
  await gui.open("/");
  await expect(row(page, "Which zone reaches which", /^east west/)).toContainText("Reached");
  await row(page, "Which zone reaches which", /^east west/).scrollIntoViewIfNeeded();
  await gui.check("overview-paths");
});

test("a preview lists the calls that become unreachable", async ({ gui, page }) => {
  await gui.open(`${MESH}/edit/meshmultizoneservices/inventory`);
  await rewrite(page, (text) => text.replace("display-name: inventory", "display-name: nothing"));
  await review(page);
  await expect(row(page, "Calls that become unreachable", /^catalog/)).toContainText("inventory");
  await gui.check("editor-unreachable");
});

test("answers say that a zone is cut off, and the events say when", async ({ gui, page, shop }) => {
  await shop.command("cut west");
  try {
    await gui.open("/events");
    await page.getByLabel("Kind").selectOption("Zone offline");
    await expect(page).toHaveURL(/kind=zone-offline/);
    await page.reload();
    await expect(row(page, "Events", /west/).first()).toContainText("Zone offline");
    await expect(row(page, "Events", /Revision/)).toHaveCount(0);
    await expect(page.getByText(/Zone "west" has been offline since/)).toBeVisible();
    await page.getByLabel("Kind").selectOption("All kinds");
    await expect(row(page, "Events", /Revision/).first()).toBeVisible();
    await gui.check("events");

    await gui.open(`${MESH}/top`);
    await expect(page.getByRole("list", { name: "What was not read" })).toContainText(
      "Zone west is offline",
    );
    await gui.check("top-cut-zone");

    await gui.open(`${MESH}/map?panel=why&client=catalog&service=inventory`);
    await expect(page.getByText("This may be wrong for zone west")).toBeVisible();
    await gui.check("why-cut-zone");

    await gui.open(`${MESH}/policies/meshmetrics/prometheus`);
    await expect(
      page.getByText("It is unknown whether all proxies have this policy"),
    ).toBeVisible();
  } finally {
    await shop.command("reconnect west");
  }
  await gui.open("/events?zone=west");
  await expect(row(page, "Events", /Zone (on|off)line/).first()).toContainText("Zone online");
});

test.describe("on a zone without a global", () => {
  let bed: Bed;
  test.beforeAll(() => {
    bed = new Bed();
  });
  test.afterAll(() => bed.close());

  test("a reader gets an explanation, but no request and no rates", async ({ gui, page }) => {
    const port = await freePort();
    const url = await bed.reverseProxy("/mesh", port);
    await bed.node(port, {
      apiServer: { authn: { anonymousAccess: "write" } },
      defaults: { resources: [{ type: "Mesh", name: "default" }] },
      access: { type: "static", static: { viewStats: { groups: ["mesh-system:admin"] } } },
    });
    const proxy = (name: string, outbound: object[]) => ({
      ...{ type: "Dataplane", mesh: "default", name },
      networking: {
        address: "127.0.0.2",
        inbound: [{ port: 80, tags: { "kuma.io/service": name } }],
        outbound,
      },
    });
    const resources = [
      proxy("web", [{ port: 10_001, tags: { "kuma.io/service": "db" } }]),
      proxy("db", []),
    ];
    await admin(port, "POST", "/_batch", { resources });
    const why = `${MESH}/map?panel=why&client=web&service=db`;
    const send = page.getByRole("button", { name: "Send a request" });

    await gui.open("/", `http://127.0.0.1:${port}`);
    await expect(page.getByText("This is the control plane of zone default.")).toBeVisible();
    await gui.open(why, `http://127.0.0.1:${port}`);
    await expect(send).toBeVisible();
    await gui.open(`${MESH}/top`, `http://127.0.0.1:${port}`);
    await expect(page.getByText("No call was seen")).toBeVisible();
    await gui.check("top-empty");

    await gui.open(why, url);
    await expect(page.getByText("Route, timeouts and endpoints")).toBeVisible();
    await expect(send).toHaveCount(0);
    await gui.open(`${MESH}/top`, url);
    await expect(page.getByText("You may not see this")).toBeVisible();
  });
});
