// The pages of policies, the editor and the history. Each test removes what it has created.

import type { Kind } from "../src/api/kinds";
import { startingText } from "../src/policies/editor/examples";
import type { Schema } from "../src/policies/editor/schema";
import { check } from "../src/policies/editor/validate";
import { editorOf, review, rewrite, rolloutOf, save } from "./editing";
import { expect, test } from "./fixtures";

const M = "/meshes/default";

const timeout = (name: string, idleTimeout: string, connectionTimeout = "1s") => ({
  type: "MeshTimeout",
  mesh: "default",
  name,
  spec: {
    targetRef: { kind: "Dataplane", labels: { app: "frontend" } },
    to: [
      {
        targetRef: { kind: "Mesh" },
        default: { connectionTimeout, http: { requestTimeout: "9s" }, idleTimeout },
      },
    ],
  },
});

test("the policies say what they affect, and which have no effect", async ({ page, gui }) => {
  await gui.open(`${M}/policies`);
  const kinds = page.getByRole("navigation", { name: "Kinds of policies" });
  await expect(kinds.getByRole("link", { name: "MeshTrafficPermission 7" })).toBeVisible();
  await expect(kinds.getByRole("link", { name: "TrafficRoute" })).toHaveCount(0);
  await expect(page.getByRole("table", { name: "Policies without effect" })).toContainText(
    "no Dataplane has the labels app=search",
  );
  await gui.check("policies");

  await kinds.getByRole("link", { name: "MeshTrace" }).click();
  await expect(page.getByText("This mesh has no MeshTrace")).toBeVisible();
  await gui.check("policy-list-empty");

  await kinds.getByRole("link", { name: "MeshTimeout" }).click();
  await expect(page.getByRole("row", { name: /^payments/ })).toContainText(
    /Dataplane app=checkout.*To MeshService payments.*In effect/,
  );
  await gui.check("policy-list");

  await page.getByRole("link", { name: "payments", exact: true }).click();
  await expect(page.getByRole("table", { name: "Affected proxies" })).toContainText("checkout-1");
  await gui.check("policy");

  await page
    .getByRole("navigation", { name: "Views of the policy" })
    .getByRole("link", { name: "History" })
    .click();
  await page.getByRole("cell", { name: "Give up on a payment sooner" }).click();
  await expect(page.getByRole("deletion")).toHaveText(/requestTimeout: 10s/);
  await expect(page.getByRole("insertion")).toHaveText(/requestTimeout: 5s/);

  await gui.open("/history?type=MeshGateway");
  await expect(page.getByRole("row")).toHaveText([/Revision/, /Open the shop to customers/]);
  await page.getByRole("combobox", { name: "Type" }).selectOption("");
  await expect(page.getByRole("cell", { name: "Limit the rate of searches" })).toBeVisible();
  await gui.check("history");
});

test("a new policy is completed, checked, guarded, saved and deleted", async ({
  page,
  gui,
  shop,
}) => {
  gui.allowError(/status of (400|412).*\/_preview$/);
  await gui.open(`${M}/policies/meshretries`);
  await page.getByRole("link", { name: "New MeshRetry" }).click();
  const problems = page.getByRole("list", { name: "Problems" });
  await expect(problems).toContainText("Give the resource a name.");
  await rewrite(page, (text) => text.replace("name: ", "name: mesh-retry-all-default"));
  await expect(problems).toContainText("This name is taken.");

  await rewrite(page, (text) =>
    text
      .replace("mesh-retry-all-default", "typed")
      .replace("numRetries", "numRetrys")
      .replace("5s", "-5s")
      .trimEnd(),
  );
  await expect(problems).toContainText("Did you mean numRetries?");
  await expect(problems).toContainText("must not be negative");
  await expect(page.getByRole("button", { name: "Review impact" })).toBeDisabled();
  await page.keyboard.press("Enter");
  await page.keyboard.type("back");
  await expect(page.getByRole("listbox").getByRole("option")).toHaveText([
    "backOff",
    "rateLimitedBackOff",
  ]);
  await gui.check("editor-completion");
  await page.getByRole("option", { name: "backOff", exact: true }).click();
  await page.getByRole("option", { name: "baseInterval" }).click();
  await page.getByRole("option", { name: "5s" }).click();
  await expect(editorOf(page).locator(".cm-line").last()).toHaveText(/^ {12}baseInterval: 5s$/);
  await editorOf(page).getByText("perTryTimeout").hover();
  await expect(page.locator(".policy-help")).toContainText("such as 5s");
  await rewrite(page, (text) => text.replace("numRetrys", "numRetries").replace("-5s", "5s"));
  await expect(problems).toContainText(/Warning on line 5.*no Dataplane has the labels app=my-app/);
  await editorOf(page).getByText("app: my-app").click();
  await page.keyboard.press("End");
  for (const _ of "my-app") await page.keyboard.press("Backspace");
  await page.keyboard.type("fro");
  await page.getByRole("option", { name: "frontend" }).click();
  await page.getByLabel("Message for the history").fill("Retry more");

  await page.getByRole("link", { name: "Close" }).click();
  await page
    .getByRole("dialog", { name: "Discard your changes?" })
    .getByRole("button", { name: "Cancel" })
    .click();
  page.once("dialog", (question) => question.accept());
  await page.reload();
  await expect(editorOf(page)).toContainText("baseInterval: 5s");
  await expect(page.getByLabel("Message for the history")).toHaveValue("Retry more");

  await review(page);
  await save(page);
  await expect(rolloutOf(page)).toHaveText("Rolled out: 1 proxy has acknowledged it");
  expect(await shop.api("GET", `${M}/meshretries/typed`)).toMatchObject({
    spec: { to: [{ default: { http: { backOff: { baseInterval: "5s" } } } }] },
  });

  // The policy's page reads it once more when it learns of the deletion.
  gui.allowError(/status of 404.*\/meshretries\/typed/);
  await page.getByRole("link", { name: "typed" }).click();
  await page.getByRole("button", { name: "Delete" }).click();
  await expect(page.getByRole("dialog")).toContainText("frontend-1");
  await page.getByRole("dialog").getByRole("button", { name: "Delete" }).click();
  await expect(page.getByRole("heading", { name: "Deleted MeshRetry typed" })).toBeVisible();
  await expect(shop.api("GET", `${M}/meshretries/typed`)).rejects.toThrow("404");
});

test("a change by somebody else is merged with unsaved text", async ({ page, gui, shop }) => {
  const path = `${M}/meshtimeouts/shared`;
  gui.allowError(/status of 412/);
  await shop.api("PUT", path, timeout("shared", "11s"));
  await gui.open(`${M}/edit/meshtimeouts/shared`);
  await expect(editorOf(page)).toContainText("idleTimeout: 11s");
  await shop.api("PUT", path, timeout("shared", "12s"));
  await expect(editorOf(page)).toContainText("idleTimeout: 12s");

  await rewrite(page, (text) => text.replace("12s", "13s"));
  await review(page);
  // The other write comes after the editor has sent its own, so only the control plane can notice.
  await page.route(
    "**/_batch?previewId=*",
    async (route) => {
      await expect(
        page.locator(".policy-code"),
        "nothing can be typed during a save",
      ).toHaveAttribute("inert");
      await shop.api("PUT", path, timeout("shared", "12s", "7s"));
      await route.continue();
    },
    { times: 1 },
  );
  await save(page);
  await expect(page.getByRole("group", { name: "Their change" }).getByRole("insertion")).toHaveText(
    /connectionTimeout: 7s/,
  );
  await gui.check("editor-conflict");
  await page.getByRole("button", { name: "Merge into my text" }).click();
  await review(page);
  await save(page);
  await expect(rolloutOf(page)).toContainText("Rolled out");
  expect(await shop.api("GET", path)).toMatchObject(timeout("shared", "13s", "7s"));
  await shop.api("DELETE", path);
});

test("the rollout names a proxy that rejects a change, and the mesh is rolled back", async ({
  page,
  gui,
  shop,
}) => {
  // Envoy cannot bind a listener to the port of the API.
  const address = {
    socketAddress: { address: "127.0.0.1", portValue: Number(new URL(shop.global[0]).port) },
  };
  const listener = {
    operation: "Add",
    value: JSON.stringify({ name: "taken", address, filterChains: [{}] }),
  };
  const spec = {
    targetRef: { kind: "Dataplane", labels: { app: "postgres" } },
    default: { appendModifications: [{ listener }] },
  };
  const resources = [
    { type: "MeshProxyPatch", mesh: "default", name: "taken", spec },
    timeout("beside", "11s"),
  ];
  const { revision } = await shop.api<{ revision: number }>("POST", "/_batch", {
    resources,
    message: "Add a listener",
  });
  await gui.open(`${M}/history/${revision}`);
  await expect(rolloutOf(page)).toContainText("1 proxy cannot use this change");
  await expect(page.getByRole("row", { name: /postgres-1/ })).toContainText(
    /west-1 in west.*Rejected by Envoy.*Address already in use/s,
  );
  await gui.check("rollout-rejected");
  await gui.open(`${M}/data-planes?q=postgres`);
  await page.getByRole("link", { name: "postgres-1" }).click();
  await expect(page.getByText(/^Envoy rejected the Listener taken/)).toBeVisible();
  await gui.check("proxy-rejected");
  await page.getByRole("link", { name: `Revision ${revision}` }).click();

  await page.getByRole("button", { name: "Roll back the mesh" }).click();
  await expect(page.getByRole("dialog")).toContainText("2 resources");
  await page.getByRole("dialog").getByRole("button", { name: "Roll back" }).click();
  await expect(page.getByRole("heading", { name: "Deleted MeshProxyPatch taken" })).toBeVisible();
  await expect(rolloutOf(page)).toContainText("Rolled out");
});

test("the global explains why a zone's policy is read-only", async ({ page, gui, shop }) => {
  const path = `${shop.zones.east}${M}/meshtimeouts/own`;
  await shop.api("PUT", path, { ...timeout("own", "11s"), labels: { "kuma.io/origin": "zone" } });
  await gui.open(`${M}/policies/meshtimeouts`);
  await page
    .getByRole("row", { name: "Zone east" })
    .getByRole("link", { name: "own", exact: true })
    .click();
  await page.getByRole("link", { name: "Read-only" }).click();
  await expect(editorOf(page)).toHaveAttribute("aria-readonly", "true");
  await expect(
    page.getByText("It comes from zone east. Change it on that zone's control plane."),
  ).toBeVisible();
  await expect(page.getByRole("button", { name: "Review impact" })).toHaveCount(0);
  await page.goto("about:blank");
  await shop.api("DELETE", path);
});

test("the control plane and the editor's checks accept the example of every kind of policy", async ({
  shop,
}) => {
  const { resources: kinds } = await shop.api<{ resources: Kind[] }>("GET", "/_resources");
  const resources = [];
  for (const { name: type, path, scope } of kinds.filter(
    ({ name, policy }) => policy?.isTargetRef || ["Mesh", "MeshExternalService"].includes(name),
  )) {
    const [schema, mesh] = [
      await shop.api<Schema>("GET", `/_schemas/${path}`),
      scope === "Mesh" ? "default" : undefined,
    ];
    const { resource, problems } = check(
      startingText({ type, mesh, schema }).replace("name: ", "name: example"),
      schema,
      { type, mesh },
    );
    expect(problems, type).toEqual([]);
    resources.push(resource);
  }
  const { items } = await shop.api<{ items: unknown[] }>("POST", "/_batch", {
    resources,
    dryRun: true,
  });
  expect(items).toHaveLength(20);
});
