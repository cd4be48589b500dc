// The Overview, Cluster and Configuration pages, and the search.

import { expect, test } from "./fixtures";

test("a killed node and a cut zone appear by themselves", async ({ page, gui, shop }) => {
  const row = (table: string, name: string) =>
    page.getByRole("table", { name: table }).getByRole("row", { name });
  const findings = page.getByRole("list", { name: "Findings" });
  await gui.open("/");
  await expect(row("Zones", "west")).toContainText("Online");
  await expect(page.getByRole("link", { name: /^Nodes/ })).toContainText("Healthy");
  await expect(
    page.getByRole("list", { name: "Recent changes" }).getByRole("listitem").first(),
  ).toContainText(/Created|Updated|Deleted/);
  await expect(row("Services with problems", "catalog")).toContainText(
    "calls from recommendations: denied",
  );
  await gui.check("overview");
  const warning = findings.getByRole("listitem").filter({ hasText: "MeshRateLimit search" });
  await warning.getByRole("button", { name: /^Dismiss/ }).click();
  await expect(warning).toHaveCount(0);
  await page.getByRole("button", { name: "Show 1 dismissed warning" }).click();
  await expect(warning).toHaveCount(1);

  await page.getByRole("link", { name: "Cluster", exact: true }).click();
  await expect(
    page.getByRole("table", { name: "Members" }).getByText("Reachable", { exact: true }),
  ).toHaveCount(3);
  await expect(row("Disks and backups", "global-3")).toContainText(/iB free/);
  await expect(row("KDS connections", "west")).toContainText("Online");
  await expect(
    page
      .getByRole("table", { name: "Latest changes" })
      .or(page.getByText("No recent change has affected")),
  ).toBeVisible();
  await gui.check("cluster");

  // A read that is under way fails if it depends on the killed node.
  gui.allowError(/status of (503|409)/);
  try {
    await shop.command("kill global-3");
    await expect(row("Members", "global-3")).toContainText("Unreachable");
    await shop.command("cut west");
    await expect(row("KDS connections", "west")).toContainText("Offline");
    await gui.check("cluster-degraded");

    await page.getByRole("link", { name: "Overview", exact: true }).click();
    await expect(findings).toContainText("global-3");
    await expect(findings).toContainText("Zone west");
    await gui.check("overview-degraded");
  } finally {
    await shop.command("start global-3");
    await shop.command("reconnect west");
  }
  await expect(page.getByRole("link", { name: /^Nodes/ })).toContainText("Healthy");
  await expect(row("Zones", "west")).toContainText("Online");
  await expect(row("Zones", "east")).toContainText("Online");
  await expect(findings.getByText("Zone west")).toHaveCount(0);
});

test("the keyboard alone finds a page, a setting and a policy", async ({ page, gui }) => {
  await gui.open("/");
  await expect(page.getByRole("heading", { level: 1 })).toHaveText("Overview");
  await page.keyboard.press("/");
  await page.keyboard.type("configur");
  await page.keyboard.press("Enter");
  await page.getByRole("searchbox").fill("apiServer.gui");
  await expect(page).toHaveURL(/configuration\?q=apiServer\.gui$/);
  await expect(page.getByRole("row", { name: /gui\. ?basePath/ })).toContainText("/gui");
  await gui.check("configuration");

  await page.keyboard.press("Control+k");
  await page.keyboard.type("permission catalog");
  await expect(page.getByRole("listbox").getByRole("option")).toHaveText([
    /catalog.*MeshTrafficPermission/,
  ]);
  await gui.check("search");
  await page.keyboard.press("Enter");
  await expect(page).toHaveURL(/meshes\/default\/policies\/meshtrafficpermissions\/catalog/);
});

test("the search finds by zone and by host name, and says when it waits", async ({ page, gui }) => {
  const results = page.getByRole("listbox").getByRole("option");
  const box = page.getByRole("combobox", { name: "Search resources and pages" });
  let release = () => {};
  const isReleased = new Promise<void>((resolve) => {
    release = resolve;
  });
  await page.route("**/_search?*", (route) => isReleased.then(() => route.continue()));
  await gui.open("/");
  await page.getByRole("button", { name: "Search" }).click();

  await box.fill("dataplane zone:west payments");
  await expect(page.getByText("Searching…")).toBeVisible();
  release();
  await expect(results).toHaveText([/^payments.*west.*Dataplane/]);

  await box.fill("catalog.svc.");
  await expect(results).toHaveText([/^catalog.*MeshService/]);
});
