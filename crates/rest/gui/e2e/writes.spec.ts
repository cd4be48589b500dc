// Writes that meet another user, a lost response, an expired login or a narrow screen. These tests
// share a node without proxies.

import { expect, type Page, test } from "@playwright/test";
import type { Schemas } from "../src/api/client";
import { editorOf, review, rewrite, rolloutOf, save } from "./editing";
import { logIn } from "./login";
import { admin, Bed, freePort, userToken } from "./node";

const M = "/meshes/shop";

let bed: Bed;
let port: number;
let errors: string[];

const read = async <T>(path: string): Promise<T> => JSON.parse(await admin(port, "GET", path));
const exists = async (path: string) => (await fetch(`http://127.0.0.1:${port}${path}`)).ok;
const open = (page: Page, path: string) => page.goto(`http://127.0.0.1:${port}/gui${path}`);

/** Writes as another user would, and gives the revision. */
async function write(resources: object[], message = ""): Promise<number> {
  return JSON.parse(await admin(port, "POST", "/_batch", { resources, message })).revision;
}

const policy = (type: string, name: string, spec: object) => ({ type, mesh: "shop", name, spec });
const timeout = (name: string, idleTimeout: string) =>
  policy("MeshTimeout", name, { to: [{ targetRef: { kind: "Mesh" }, default: { idleTimeout } }] });
const denial = (name: string) =>
  policy("MeshTrafficPermission", name, {
    rules: [{ default: { deny: [{ spiffeID: { type: "Exact", value: "spiffe://shop/bad" } }] } }],
  });
const dataplane = (name: string, networking: object) => ({
  type: "Dataplane",
  mesh: "shop",
  name,
  labels: { app: name },
  networking: { address: "127.0.0.1", ...networking },
});
const sidecar = (name: string) =>
  dataplane(name, {
    inbound: [{ port: 8080, tags: { "kuma.io/service": name, "kuma.io/protocol": "http" } }],
  });

const dialogOf = (page: Page) => page.getByRole("dialog");
const confirmOf = (page: Page, name: string) =>
  dialogOf(page).getByRole("button", { name, exact: true });
const OUTDATED = "Nothing was saved, because the preview was out of date";

/** The next write reaches the control plane, and its response does not reach the page. */
const loseNextResponse = (page: Page, path: string) =>
  page.route(
    ({ pathname }) => pathname === path,
    async (route) => {
      await route.fetch();
      await route.abort();
    },
    { times: 1 },
  );

async function fillTimeout(page: Page, name: string, value = "2s") {
  await page.getByLabel("Service", { exact: true }).selectOption("web");
  await page.getByLabel("Request timeout").fill(value);
  await page.getByLabel("Name of the policy").fill(name);
}

test.beforeAll(async () => {
  bed = new Bed();
  port = await freePort();
  await bed.node(port, {});
  const mtls = { enabledBackend: "ca", backends: [{ name: "ca", type: "builtin" }] };
  const gateway = dataplane("edge", {
    gateway: { type: "BUILTIN", tags: { "kuma.io/service": "edge" } },
  });
  const listeners = {
    type: "MeshGateway",
    mesh: "shop",
    name: "edge",
    selectors: [{ match: { "kuma.io/service": "edge" } }],
    conf: { listeners: [{ port: 8000, protocol: "HTTP" }] },
  };
  await write([{ type: "Mesh", name: "shop", mtls, meshServices: { mode: "Exclusive" } }]);
  await write([sidecar("web"), sidecar("bad"), gateway, listeners]);
  await expect.poll(() => exists(`${M}/meshservices/web`)).toBe(true);
});
test.afterAll(() => bed.close());

test.beforeEach(({ page }) => {
  errors = [];
  page.on("pageerror", (error) => errors.push(error.message));
  page.on("console", (message) => message.type() === "error" && errors.push(message.text()));
});

// The browser logs each refused request, and these tests cause some.
test.afterEach(() =>
  expect(errors.filter((error) => !error.startsWith("Failed to load resource"))).toEqual([]),
);

test("a merge leaves each change on its rule, or shows a conflict", async ({ page }) => {
  const rule = (value: string, method?: string) => ({
    matches: [{ method, path: { type: "PathPrefix", value } }],
    default: {},
  });
  const route = (...rules: object[]) =>
    policy("MeshHTTPRoute", "front", {
      to: [{ targetRef: { kind: "MeshService", name: "web" }, rules }],
    });
  const mergeWith = async (theirs: object) => {
    await write([theirs]);
    await page.getByRole("button", { name: "Merge into my text" }).click();
  };
  await write([route(rule("/"))]);

  await open(page, `${M}/edit/meshhttproutes/front`);
  const added = `        # The API\n        - ${JSON.stringify(rule("/api"))}\n`;
  await rewrite(page, (text) => text.replace("rules:\n", `rules:\n${added}`));
  await mergeWith(route(rule("/", "GET")));
  await expect(editorOf(page)).toContainText("# The API");
  await review(page);
  await save(page);
  await expect(rolloutOf(page)).toBeVisible();
  const both = route(rule("/api"), rule("/", "GET"));
  expect(await read(`${M}/meshhttproutes/front`)).toMatchObject(JSON.parse(JSON.stringify(both)));

  await open(page, `${M}/edit/meshhttproutes/front`);
  await rewrite(page, (text) => text.replace(/ {8}- matches:.*?(?= {8}- matches:)/s, ""));
  await mergeWith(route(rule("/api", "POST"), rule("/", "GET")));
  await expect(page.getByRole("list", { name: "Problems" })).toContainText("Both sides changed");
  await expect(page.getByRole("button", { name: "Review impact" })).toBeDisabled();
});

test("a rollback does not delete a denial that its preview did not show", async ({ page }) => {
  const revision = await write([timeout("before-rollback", "1s")]);
  await open(page, `${M}/history/${revision}`);
  await page.getByRole("button", { name: "Roll back the mesh" }).click();
  await expect(dialogOf(page)).toContainText("1 resource would be deleted");

  await write([denial("late")]);
  await confirmOf(page, "Roll back").click();
  await expect(dialogOf(page)).toContainText(OUTDATED);
  await expect(dialogOf(page)).toContainText(/2 resources would be deleted.*Permission: late/);
  expect(await exists(`${M}/meshtrafficpermissions/late`)).toBe(true);

  await confirmOf(page, "Roll back").click();
  await expect(page.getByRole("heading", { name: /^Deleted .* late$/ })).toBeVisible();
  await open(page, `${M}/history/${revision}`);
  await expect(page.getByText(/has reverted this change$/)).toBeVisible();
  await expect(rolloutOf(page)).toHaveCount(0);

  const restored = await write([timeout("before-rollback", "1s")]);
  await expect(page.getByText(`Revision ${restored} came after that`)).toBeVisible();
});

test("a preview says when another policy has changed", async ({ page }) => {
  await write([timeout("previewed", "1s")]);
  await open(page, `${M}/policies/meshtimeouts/previewed`);
  await expect(page.getByRole("banner")).toContainText("Live");
  await page.getByRole("button", { name: "Delete" }).click();
  await expect(confirmOf(page, "Delete")).toBeEnabled();
  await expect(confirmOf(page, "Preview again")).toHaveCount(0);

  await write([timeout("beside-previewed", "2s")]);
  await confirmOf(page, "Preview again").click();

  await expect(confirmOf(page, "Preview again")).toHaveCount(0);
  await expect(confirmOf(page, "Delete")).toBeEnabled();
});

for (const [button, verb] of [
  ["Undo", "Roll back"],
  ["Delete", "Delete"],
] as const) {
  test(`${button} does not act on a change that came after its preview`, async ({ page }) => {
    const name = button.toLowerCase();
    await write([timeout(name, "1s")]);
    const revision = await write([timeout(name, "2s")]);
    const path = button === "Undo" ? `history/${revision}` : `policies/meshtimeouts/${name}`;
    await open(page, `${M}/${path}`);
    await page.getByRole("button", { name: button }).click();
    await expect(confirmOf(page, verb)).toBeEnabled();

    await write([timeout(name, "3s")]);
    await confirmOf(page, verb).click();

    await expect(dialogOf(page)).toContainText(OUTDATED);
    await expect(dialogOf(page)).toContainText("idleTimeout: 3s");
    expect(await read(`${M}/meshtimeouts/${name}`)).toMatchObject(timeout(name, "3s"));
  });
}

test("the deletion of a mesh names what is in it", async ({ page }) => {
  await write([
    { type: "Mesh", name: "old" },
    { ...timeout("inside", "1s"), mesh: "old" },
  ]);

  await open(page, "/meshes/old/overview?action=delete");

  await expect(dialogOf(page)).toContainText(/would be deleted.*MeshTimeout: .*inside/);
});

test("a write that would void a denial is rejected in plain words", async ({ page }) => {
  await write([denial("guarded")]);
  await open(page, "/edit/meshes/shop");

  await rewrite(page, (text) => text.replace(/^mtls:\n( .*\n?)+/m, ""));

  const problems = page.getByRole("list", { name: "Problems" });
  await expect(problems).toContainText(/Error.*mTLS/);
  await expect(problems).not.toContainText("`");
  await expect(page.getByRole("button", { name: "Review impact" })).toBeDisabled();
  await admin(port, "DELETE", `${M}/meshtrafficpermissions/guarded`);
});

test("a repeated Save recognises its own write", async ({ page }) => {
  const saveTwice = async (name: string) => {
    await review(page);
    await loseNextResponse(page, "/_batch");
    await save(page);
    await expect(page.getByText("It is not known whether the change was saved")).toBeVisible();
    const { items } = await read<Schemas["HistoryPage"]>(`/_history?name=${name}`);

    await save(page);
    await expect(page.getByRole("heading", { level: 1 })).toHaveText(
      `Revision ${items[0]?.revision}`,
    );
  };

  await open(page, `${M}/forms/timeout`);
  await fillTimeout(page, "lost");
  await saveTwice("lost");

  await open(page, `${M}/edit/meshtimeouts/lost`);
  await rewrite(page, (text) => `# Sooner\n${text.replace("2s", "1s")}`);
  await saveTwice("lost");
});

test("a double click writes once", async ({ page }) => {
  const writes: string[] = [];
  page.on("request", (request) => {
    if (request.url().includes("/_batch")) writes.push(request.url());
  });
  await write([timeout("clicked", "1s")]);
  await open(page, `${M}/policies/meshtimeouts/clicked?action=delete`);
  await expect(confirmOf(page, "Delete")).toBeEnabled();

  // Both clicks come before the page can render again.
  await confirmOf(page, "Delete").evaluate((button: HTMLElement) => {
    button.click();
    button.click();
  });

  await expect(page.getByRole("heading", { name: "Deleted MeshTimeout clicked" })).toBeVisible();
  expect(writes).toHaveLength(1);
});

test("the form for a timeout checks the duration, and leaves gateways out", async ({ page }) => {
  await open(page, `${M}/forms/timeout`);
  await expect(page.getByText("It does not cover the calls of a builtin gateway")).toBeVisible();

  await fillTimeout(page, "sidecars", "1..s");
  await expect(page.locator("input:invalid")).toHaveValue("1..s");
  await fillTimeout(page, "sidecars", "1.5s");
  await review(page);
  await save(page);

  await page.getByRole("link", { name: "sidecars" }).click();
  const proxies = page.getByRole("table", { name: "Affected proxies" });
  await expect(proxies.getByRole("link")).toHaveText(["bad", "web"]);
});

test("a form keeps its values when the login expires", async ({ page }) => {
  const token = await userToken(port, "ann", "mesh-system:admin");
  const { jti } = JSON.parse(Buffer.from(token.split(".")[1] ?? "", "base64url").toString());
  await open(page, `/login?next=${M}/forms/timeout`);
  await logIn(page, token);
  await fillTimeout(page, "kept", "7s");
  await page.getByLabel("After saving").selectOption("30");

  await write([{ type: "GlobalSecret", name: "user-token-revocations", data: btoa(jti) }]);
  await expect(page.getByText("Your session has ended")).toBeVisible();
  await logIn(page, await userToken(port, "ann", "mesh-system:admin"));

  await expect(page.getByLabel("Request timeout")).toHaveValue("7s");
  await expect(page.getByLabel("Name of the policy")).toHaveValue("kept");
  await expect(page.getByLabel("After saving")).toHaveValue("30");

  await page.getByRole("link", { name: "New policy" }).click();
  await page.getByRole("link", { name: "Set a timeout" }).click();
  await expect(page.getByLabel("Name of the policy")).toHaveValue("");
});

test("a revision's page does not claim what the control plane has not said", async ({ page }) => {
  await open(page, "/history/999999");
  await expect(page.getByText("There is no revision 999999")).toBeVisible();
  await expect(rolloutOf(page)).toHaveCount(0);

  await write([{ type: "Mesh", name: "plain", labels: { "ikada.io/defaults": "kuma" } }]);
  await write([{ ...sidecar("web"), mesh: "plain" }]);
  const revision = await write([{ ...denial("void"), mesh: "plain" }]);
  await open(page, `/history/${revision}`);
  await expect(rolloutOf(page)).toContainText(/^Stored, but not enforced.*have no mTLS.*web/);
});

test("a policy that Kubernetes owns cannot be edited or deleted", async ({ page }) => {
  await write([timeout("owned", "1s")]);
  // Only the watch of a cluster can store this label, so the test adds it to the response.
  await page.route(
    ({ pathname }) => pathname === `${M}/meshtimeouts/owned`,
    async (route) => {
      const stored = await (await route.fetch()).json();
      const labels = { ...stored.labels, "ikada.io/kubernetes-uid": "1" };
      await route.fulfill({ json: { ...stored, labels } });
    },
  );

  await open(page, `${M}/policies/meshtimeouts/owned?action=delete`);
  await expect(page.getByText("Kubernetes owns it.")).toBeVisible();
  await expect(page.getByRole("button", { name: "Delete" })).toHaveCount(0);
  await page.getByRole("link", { name: "Read-only" }).click();
  await expect(editorOf(page)).toHaveAttribute("aria-readonly", "true");
});

test("the pages fit a narrow screen", async ({ page }) => {
  const overflow = () => page.evaluate(() => document.documentElement.scrollWidth - innerWidth);
  const message = `https://example.com/${"a".repeat(300)}`;
  const revision = await write([timeout("narrow", "1s")], message);
  await page.setViewportSize({ width: 390, height: 800 });

  await open(page, `${M}/history/${revision}`);
  await expect(page.getByText(message)).toBeInViewport({ ratio: 1 });
  expect(await overflow()).toBeLessThanOrEqual(0);

  await open(page, `${M}/policies/meshtimeouts`);
  await expect(page.getByRole("columnheader", { name: "Name" })).toBeInViewport();
  expect(await overflow()).toBeLessThanOrEqual(0);

  await open(page, `${M}/edit/meshtimeouts/narrow`);
  await rewrite(page, (text) => text.replace("1s", "2s").replace("labels:", "labels:\n  v: 2"));
  await expect(page.getByRole("list", { name: "Problems" }).getByRole("listitem")).toHaveCount(1);
  await rewrite(page, (text) => text.replace("\n  v: 2", ""));
  await expect(page.getByRole("insertion")).toBeVisible();
  const hidden = (panel: Element) => panel.scrollHeight - panel.clientHeight;
  expect(await page.locator(".policy-panel").evaluate(hidden)).toBe(0);
});
