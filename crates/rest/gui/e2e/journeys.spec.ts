// What an operator does, from start to end, with real traffic.

import { review, rewrite, rolloutOf, save } from "./editing";
import { expect, test } from "./fixtures";

const ALLOW_RECOMMENDATIONS = `          - spiffeID:
              type: Exact
              value: spiffe://default/recommendations
`;

test("a denied call is explained, allowed in the editor, rolled out and rolled back", async ({
  page,
  gui,
  shop,
}) => {
  const status = () => shop.call("recommendations", "catalog");
  expect(await status()).toBe(403);

  await gui.open("/meshes/default/map");
  await page.getByRole("button", { name: /^recommendations to catalog, denied/ }).click();
  const why = page.getByRole("region", { name: "recommendations → catalog" });
  await expect(why).toContainText("No permission allows the client");
  await expect(why).toContainText("spiffe://default/recommendations");
  await why.getByRole("link", { name: "Edit catalog" }).click();

  await rewrite(page, (text) => text + ALLOW_RECOMMENDATIONS);
  await page.getByLabel("Message for the history").fill("Let recommendations read the catalog");
  await review(page);
  const permissions = page
    .getByRole("table", { name: "Calls whose permission changes" })
    .getByRole("row");
  await expect(permissions).toHaveText([/Client/, /recommendations.*catalog.*Denied.*Allowed/]);
  await expect(
    page.getByRole("heading", { name: /^The configuration of 1 of \d+ proxies changes$/ }),
  ).toBeVisible();
  await gui.check("editor");
  expect(await status(), "a preview changes nothing").toBe(403);

  await save(page);
  await expect(rolloutOf(page)).toHaveText("Rolled out: 1 proxy has acknowledged it");
  await expect(page.getByRole("table", { name: "Rollout by zone" }).getByRole("row")).toHaveText([
    /Zone/,
    "eastStored10",
    "westStored00",
  ]);
  await expect(page.getByText("Let recommendations read the catalog")).toBeVisible();
  // Connections that were open before the change drain first.
  await expect.poll(status).toBe(200);
  await gui.check("rollout");

  await page.getByRole("button", { name: "Undo" }).click();
  await expect(permissions).toHaveText([/Client/, /recommendations.*catalog.*Allowed.*Denied/]);
  await gui.check("rollback");
  await page.getByRole("dialog").getByRole("button", { name: "Roll back" }).click();
  await expect(page.getByText(/^rollback to revision \d+/)).toBeVisible();
  await expect(rolloutOf(page)).toHaveText("Rolled out: 1 proxy has acknowledged it");
  await expect.poll(status).toBe(403);
});

test("a cut zone appears, keeps its traffic, and gets a change when it returns", async ({
  page,
  gui,
  shop,
}) => {
  await gui.open("/");
  const west = page.getByRole("table", { name: "Zones" }).getByRole("row", { name: /^west/ });
  await expect(west).toContainText("Online");

  await shop.command("cut west");
  await expect(west).toContainText("Offline");
  expect(await shop.call("checkout", "inventory")).toBe(200);
  await page.getByRole("link", { name: "Proxies", exact: true }).click();
  await expect(page.getByText("This page shows the last report of west")).toBeVisible();

  await gui.open("/meshes/default/new/meshretries");
  await rewrite(page, (text) =>
    text.replace("name: ", "name: while-cut").replace("my-app", "payments"),
  );
  await review(page);
  await save(page);
  await expect(page.getByRole("row", { name: /^west/ })).toContainText("It is offline");
  await expect(rolloutOf(page)).toHaveText("Waiting for 1 zone");
  await gui.check("rollout-cut-zone");

  await shop.command("reconnect west");
  await expect(rolloutOf(page)).toHaveText("Rolled out: 1 proxy has acknowledged it");
  await shop.api("DELETE", "/meshes/default/meshretries/while-cut");
});
