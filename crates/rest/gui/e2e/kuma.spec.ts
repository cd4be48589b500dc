// A global with a zone that runs stock Kuma. It needs KUMA_DIR, so it belongs to the suite `kuma`.

import { expect, test } from "@playwright/test";
import { admin, Bed, freePort, kill } from "./node";

let bed: Bed;
test.beforeAll(() => {
  bed = new Bed();
});
test.afterAll(() => bed.close());

test("a Kuma zone appears with its proxies, which are marked as old when it is gone", async ({
  page,
}) => {
  const errors: string[] = [];
  page.on("pageerror", (error) => errors.push(error.message));
  const [port, kumaPort] = [await freePort(), await freePort()];
  const zone = await bed.kumaZone(kumaPort, "north", await bed.global(port));
  await admin(port, "POST", "/_batch", { resources: [{ type: "Mesh", name: "shop" }] });
  const networking = {
    address: "127.0.0.2",
    inbound: [{ port: 80, tags: { "kuma.io/service": "cart" } }],
  };
  const dataplane = { type: "Dataplane", mesh: "shop", name: "cart", networking };
  await expect(() => admin(kumaPort, "PUT", "/meshes/shop/dataplanes/cart", dataplane)).toPass();
  const gui = `http://127.0.0.1:${port}/gui`;

  await page.goto(`${gui}/`);
  await expect(page.getByRole("list", { name: "Findings" })).toContainText(
    'Zone "north": it was not checked',
  );
  await page.goto(`${gui}/zones`);
  await expect(page.getByRole("row", { name: /^north / })).toContainText(/Online.*Kuma \d/);
  await page.goto(`${gui}/meshes/shop/data-planes`);
  await page.getByRole("link", { name: "cart", exact: true }).click();
  await expect(page.getByText("The proxy has never connected")).toBeVisible();
  await page.goto(`${gui}/meshes`);
  const mesh = page.getByRole("row", { name: /^shop / });
  await expect(mesh.getByText("0 of 1", { exact: true })).toBeVisible();

  await kill(zone);
  await expect(mesh).toContainText("0 of 1 at last report");
  expect(errors).toEqual([]);
});
