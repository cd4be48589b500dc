// What a global shows of its zones, also when one is offline.

import { expect, test } from "./fixtures";
import { logIn } from "./login";
import { admin, Bed, freePort, kill, userToken } from "./node";

const MESH = "/meshes/default";

test("every figure of an offline zone is marked as old", async ({ gui, page, shop }) => {
  const row = (name: RegExp) => page.getByRole("row", { name });
  await gui.open(`${MESH}/workloads`);
  await expect(row(/^edge /).locator(".tone-ok")).toHaveText(["1 of 1", "1 of 1"]);

  await shop.command("cut west");
  try {
    await expect(row(/^payments /).locator(".tone-neutral")).toHaveText([
      "1 of 1 at last report",
      "1 of 1 at last report",
    ]);
    await expect(row(/^edge /).locator(".tone-ok")).toHaveText(["1 of 1", "1 of 1"]);

    await gui.open("/meshes");
    await expect(row(/^default /)).toContainText("9 of 9 at last report");
    await expect(page.getByText("Zone west is offline")).toBeVisible();

    await gui.open(`${MESH}/overview`);
    await expect(page.getByRole("link", { name: /^Proxies 9/ })).toContainText(
      "Online at last report",
    );
    await expect(page.getByRole("table", { name: "Versions" }).locator(".tone-ok")).toHaveCount(0);
    await gui.check("mesh-cut-zone");

    await gui.open("/");
    await expect(page.getByRole("table", { name: "Meshes" })).toContainText(
      "9 of 9 at last report",
    );

    await gui.open(`${MESH}/map?show=declared&node=service/west/payments`);
    const panel = page.getByRole("region", { name: "payments" });
    await expect(panel).toContainText("1 of 1 proxy online at last report");
    await panel.getByRole("link", { name: /^postgres.*zone offline/ }).click();
    await expect(page.getByText("zone is offline, so its calls are not measured")).toBeVisible();
    await expect(page.getByText("no call was seen")).toHaveCount(0);
    await gui.check("map-cut-zone");

    await gui.open("/meshes");
  } finally {
    await shop.command("reconnect west");
  }
  await expect(row(/^default /).getByText("9 of 9", { exact: true })).toHaveClass(/tone-ok/);
});

test.describe("on a global of its own", () => {
  let bed: Bed;
  test.beforeAll(() => {
    bed = new Bed();
  });
  test.afterAll(() => bed.close());

  test("the Overview has the zones' own findings", async ({ gui, page }) => {
    const port = await freePort();
    const backup = { interval: "0s" };
    const globalAddress = await bed.global(port, { backup });
    await bed.node(await freePort(), {
      backup,
      multizone: { zone: { name: "west", globalAddress, kds: { tlsSkipVerify: true } } },
    });
    const backups = page.getByRole("listitem").filter({ hasText: "--ignore backups" });

    await gui.open("/", `http://127.0.0.1:${port}`);
    await expect(backups).toHaveCount(2);

    await backups
      .filter({ hasText: "In west" })
      .getByRole("button", { name: /^Dismiss/ })
      .click();
    await expect(backups).toHaveCount(1);
  });

  test("a role for one mesh sees its proxies, and that their zone is offline", async ({
    gui,
    page,
  }) => {
    const port = await freePort();
    const globalAddress = await bed.global(port, { access: { rbac: { restrictReads: true } } });
    const ports = { api: await freePort(), proxies: await freePort() };
    const zone = await bed.node(ports.api, {
      dpServer: { port: ports.proxies },
      multizone: { zone: { name: "east", globalAddress, kds: { tlsSkipVerify: true } } },
    });
    const rules = [{ mesh: "shop", access: ["READ", "VIEW_STATS"] }];
    const subjects = [{ type: "Group", name: "shop" }];
    const resources = [
      { type: "Mesh", name: "shop" },
      { type: "Mesh", name: "finance" },
      { type: "AccessRole", name: "shop", rules },
      { type: "AccessRoleBinding", name: "shop", subjects, roles: ["shop"] },
    ];
    await admin(port, "POST", "/_batch", { resources });
    await expect(() => bed.sidecar(ports, "shop", "cart")).toPass();
    const open = (path: string) => gui.open(path, `http://127.0.0.1:${port}`);
    const meshes = page.getByRole("table", { name: "Meshes" });

    await open("/login");
    await logIn(page, await userToken(port, "sam", "shop"));
    await expect(meshes.getByRole("link", { name: "1 of 1", exact: true })).toBeVisible();
    await expect(page.locator("body")).not.toContainText("finance");
    await open("/meshes/shop/map");
    await expect(page.getByRole("link", { name: "Live from 1 proxy" })).toBeVisible();
    await open("/meshes/shop/data-planes");
    await expect(page.getByRole("row", { name: /^cart / })).toContainText("Online");

    await kill(zone);
    await expect(page.getByText("This page shows the last report of east")).toBeVisible();
    await expect(page.getByRole("row", { name: /^cart / })).toContainText("Unknown");
    await open("/");
    await expect(meshes).toContainText("1 of 1 at last report");
  });
});
