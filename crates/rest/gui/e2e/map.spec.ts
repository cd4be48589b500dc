import type { Page } from "@playwright/test";
import type { Schemas } from "../src/api/client";
import { expect, test } from "./fixtures";
import { admin, Bed, freePort } from "./node";

const MAP = "/meshes/default/map";

const button = (page: Page, name: RegExp) => page.getByRole("button", { name });

test("the map shows the shop's calls from real Envoys, and explains them", async ({
  gui,
  page,
  shop,
}) => {
  await gui.open(MAP);
  await expect(page.getByRole("link", { name: "Live from 9 proxies" })).toBeVisible();
  // On a busy machine, the shop's own traffic is too light to show an error soon.
  const showsErrors = async () => {
    await Promise.all([
      shop.call("catalog", "inventory"),
      ...[1, 2, 3].map(() => shop.call("checkout", "payments")),
    ]);
    return button(page, /^Service payments, .*% errors.*, in west$/).isVisible();
  };
  await expect.poll(showsErrors).toBe(true);
  for (const name of [
    /^gateway edge, .* req\/s.*, in east$/,
    /^edge to frontend, .* req\/s/,
    /^checkout to payments, /,
    /^payments to postgres, .*B\/s/,
    /^payments to card-network, .* req\/s/,
    /^catalog to inventory, .* req\/s/,
    /^multi-zone inventory/,
  ]) {
    await expect(button(page, name)).toBeVisible();
  }
  await expect(button(page, /^multi-zone /)).toHaveCount(1);
  await gui.check("map");

  await button(page, /^recommendations to catalog, denied/).click();
  const panel = page.getByRole("region", { name: "recommendations → catalog" });
  await expect(panel).toContainText("No permission allows the client");
  await expect(panel).toContainText("spiffe://default/recommendations");
  await expect(panel.getByRole("link", { name: "Edit catalog" })).toHaveAttribute(
    "href",
    /\/edit\/meshtrafficpermissions\/catalog$/,
  );
  await expect(panel.getByRole("img", { name: "Requests per second" })).toBeVisible();
  await gui.check("map-denied");

  await page.keyboard.press("Escape");
  await button(page, /^edge to frontend/).press("Enter");
  await expect(page.getByRole("region", { name: "edge → frontend" })).toContainText(
    "MeshTrafficPermission frontend allows the client",
  );

  await button(page, /^Service checkout/).click();
  await page.getByRole("link", { name: "Focus" }).click();
  await page.reload();
  await expect(
    page.getByRole("region", { name: "checkout" }).getByRole("link", { name: /^payments west/ }),
  ).toBeVisible();
  await expect(button(page, /^Service /)).toHaveCount(4);
  await gui.check("map-service");
});

test("the tables have the same calls, and the form explains any pair", async ({ gui, page }) => {
  await gui.open(`${MAP}?view=calls`);
  await expect(
    page.getByRole("row", { name: /recommendations west catalog east denied Denied/ }),
  ).toBeVisible();
  await expect(
    page.getByRole("row", { name: /payments west card-network healthy Allowed .* m?s/ }),
  ).toBeVisible();
  await page.getByRole("link", { name: "Explain a call" }).click();
  await page.getByLabel("Client", { exact: true }).fill("frontend");
  await page.getByLabel("Destination", { exact: true }).fill("payments");
  await page.keyboard.press("Enter");
  await expect(page.getByRole("region", { name: "Explain a call" })).toContainText(
    "The client has no listener for the service",
  );
  await gui.check("map-table");
});

test("Back returns to the fields and the verdict of the earlier call", async ({ gui, page }) => {
  const panel = page.getByRole("region", { name: "Explain a call" });
  const client = page.getByLabel("Client", { exact: true });
  await gui.open(`${MAP}?panel=why&client=frontend&service=catalog`);
  await expect(panel).toContainText("allows the client");
  await client.fill("recommendations");
  await page.getByLabel("Path", { exact: true }).fill("/denied");
  await page.keyboard.press("Enter");
  await expect(panel).toContainText("No permission allows the client");

  await page.goBack();

  await expect(client).toHaveValue("frontend");
  await expect(page.getByLabel("Path", { exact: true })).toHaveValue("");
  await expect(panel).not.toContainText("No permission allows the client");
});

test("beside a panel on a small screen, the selected card is whole and legible", async ({
  gui,
  page,
}) => {
  await page.setViewportSize({ width: 1280, height: 800 });
  await gui.open(MAP);
  for (const name of [/^Service payments, .*in west$/, /^gateway edge/]) {
    const card = button(page, name);
    await card.click();
    await expect(card).toHaveAttribute("aria-pressed", "true");
    await expect(card).toBeInViewport({ ratio: 0.99 });
    const scale = (card: HTMLElement) => card.getBoundingClientRect().width / card.offsetWidth;
    expect(await card.evaluate(scale)).toBeGreaterThan(0.74);
    await gui.check("map-small");
    await page.keyboard.press("Escape");
  }
});

test("a zone maps its own calls, and leaves the verdicts of other zones open", async ({ shop }) => {
  const calls = async () => {
    const { edges } = await shop.api<Schemas["ServiceMap"]>(
      "GET",
      `${shop.zones.east}/meshes/default/_service-map?service=checkout`,
    );
    return edges.map(({ from, to, state, verdict }) => `${from} ${to} ${state} ${verdict}`).sort();
  };
  await expect
    .poll(calls)
    .toEqual([
      "service/east/checkout service/west/inventory active unknown",
      "service/east/checkout service/west/payments active unknown",
      "service/east/frontend service/east/checkout active allowed",
    ]);
});

test.describe("on a node without traffic", () => {
  let bed: Bed;
  test.beforeAll(() => {
    bed = new Bed();
  });
  test.afterAll(() => bed.close());

  test("an empty mesh says what to do, and a large one opens group by group", async ({
    gui,
    page,
  }) => {
    const port = await freePort();
    await bed.node(port, { defaults: { resources: [{ type: "Mesh", name: "default" }] } });
    await gui.open(MAP, `http://127.0.0.1:${port}`);
    await expect(page.getByText("This mesh has no services yet")).toBeVisible();
    await gui.check("map-empty");

    const name = (i: number) => `${["billing", "search", "shop", "users"][i % 4]}-${i % 120}`;
    const resources = Array.from({ length: 120 }, (_, i) => {
      const outbound = [1, 6].map((step) => ({
        port: 10_000 + step,
        tags: { "kuma.io/service": name(i + step) },
      }));
      const networking = {
        address: "127.0.0.2",
        inbound: [{ port: 80, tags: { "kuma.io/service": name(i) } }],
        outbound,
      };
      return { type: "Dataplane", mesh: "default", name: name(i), networking };
    });
    await admin(port, "POST", "/_batch", { resources });
    await expect(button(page, /^Group /)).toHaveCount(4);
    await gui.check("map-groups");
    await button(page, /^Group search-\*, 30 of 30 unhealthy, in default$/).click();
    await button(page, /^Service search-5, offline.*, in default$/).click();
    await page.getByRole("link", { name: "Focus" }).click();
    await expect(button(page, /^search-5 to shop-6, declared/)).toBeVisible();
    await expect(button(page, /^Service /)).toHaveCount(5);
  });
});
