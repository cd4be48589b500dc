// Pages recover by themselves when their node, its quorum or their stream returns.

import { expect, type Page, test } from "@playwright/test";
import { admin, Bed, freePort, kill } from "./node";

const link = (page: Page, name: string) =>
  page.getByRole("navigation", { name: "Main" }).getByRole("link", { name, exact: true });

let bed: Bed;
test.beforeEach(() => {
  bed = new Bed();
});
test.afterEach(() => bed.close());

test("a page that is first opened while the node is down loads when it returns", async ({
  page,
}) => {
  const port = await freePort();
  const node = await bed.node(port, {});
  await page.goto(`http://127.0.0.1:${port}/gui/`);
  await expect(page.getByRole("heading", { name: "Checks" })).toBeVisible();

  await kill(node);
  await link(page, "Cluster").click();
  await expect(page.getByRole("heading", { level: 1 })).toHaveText("Waiting for the control plane");

  await bed.restart(node);
  await expect(page.getByRole("table", { name: "Members" })).toContainText("Reachable");
});

test("the warning about a lost quorum is listed once, and goes when it returns", async ({
  page,
}) => {
  const port = await freePort();
  await bed.node(port, {});
  const { token, addresses } = JSON.parse(
    await admin(port, "POST", "/cluster/join-tokens", { voter: false }),
  );
  const second = await bed.node(await freePort(), {
    raft: { name: "second", join: { token, addresses } },
  });
  const { items } = JSON.parse(await admin(port, "GET", "/cluster/members"));
  await expect(() =>
    admin(port, "POST", `/cluster/members/${items[1].id}:promote`, { force: true }),
  ).toPass();
  const warning = page.getByRole("listitem").filter({ hasText: "it has no quorum or is behind" });
  await page.goto(`http://127.0.0.1:${port}/gui/`);
  await expect(page.getByRole("list", { name: "Findings" })).toBeVisible();

  await kill(second);
  await expect(warning).toHaveCount(1);

  await bed.restart(second);
  await expect(page.getByRole("banner")).toContainText("Live");
  await expect(warning).toHaveCount(0);
});

test("behind a reverse proxy that buffers the watch, a page says so and still follows", async ({
  page,
}) => {
  const port = await freePort();
  const url = await bed.reverseProxy("/mesh", port, { buffers: true });
  await bed.node(port, { apiServer: { authn: { anonymousAccess: "read" } } });
  await page.goto(`${url}/gui/meshes`);
  await expect(page.getByText("a reverse proxy may buffer")).toBeVisible();

  await admin(port, "POST", "/_batch", { resources: [{ type: "Mesh", name: "later" }] });

  await expect(page.getByRole("table", { name: "Meshes" })).toContainText("later");
  await expect(page.getByRole("banner")).toContainText("Stale");
});
