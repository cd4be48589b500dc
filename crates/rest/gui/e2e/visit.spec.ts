// Follows every link of the GUI, so a new page is tested as soon as something links to it. The
// other files assert what the pages say.

import { checkedPaths, expect, test } from "./fixtures";

interface Kind {
  path: string;
}

test("every page that is linked opens without an error, and passes axe", async ({
  page,
  gui,
  shop,
}) => {
  const { resources } = await shop.api<{ resources: Kind[] }>("GET", "/_resources");
  const lists = await Promise.all(
    resources.map(({ path }) => shop.api<{ items: { name: string }[] }>("GET", `/${path}`)),
  );
  const [kinds, names] = [
    new Set(resources.map(({ path }) => path)),
    new Set(lists.flatMap(({ items }) => items.map(({ name }) => name))),
  ];
  /** Paths that differ only in a name, a kind, a task or a revision show the same page. */
  const shapeOf = (path: string) =>
    path
      .split("/")
      .slice(2)
      .map((part, index, parts) => {
        if (
          kinds.has(part) &&
          ["policies", "resources", "new", "edit"].includes(parts[index - 1] ?? "")
        )
          return "kind";
        if (parts[index - 1] === "forms") return "task";
        return names.has(decodeURIComponent(part)) || /^\d+$/.test(part) ? "x" : part;
      })
      .join("-");
  /** The history links to policies that earlier tests have deleted. */
  const isDeleted = (path: string) => {
    const name = /\/policies\/[^/]+\/([^/]+)/.exec(path)?.[1];
    return name !== undefined && !names.has(decodeURIComponent(name));
  };
  const checked = new Set([...checkedPaths].map(shapeOf));
  const found = new Map([["", "/gui/"]]);

  let pending = 0;
  page.on("request", (request) => request.url().includes("/_watch") || pending++);
  page.on("requestfinished", (request) => request.url().includes("/_watch") || pending--);
  page.on("requestfailed", (request) => request.url().includes("/_watch") || pending--);
  const isSettled = async () =>
    !(await page.locator('.loading, [data-loading="true"]').count()) && pending === 0;

  await gui.open("/");
  for (const [shape, path] of found) {
    await test.step(path, async () => {
      // This is what a click on a link does, and it saves loading the whole GUI for each page.
      await page.evaluate((path) => {
        history.pushState(null, "", path);
        dispatchEvent(new PopStateEvent("popstate"));
        return new Promise((painted) =>
          requestAnimationFrame(() => requestAnimationFrame(painted)),
        );
      }, path);
      await expect(page.getByRole("heading", { level: 1 })).toBeVisible();
      await expect.poll(isSettled, { intervals: [50, 100, 250] }).toBe(true);
      const failures = page
        .locator("main")
        .locator(
          '[role="alert"]:visible, :text-matches("^(Not found|Page not found|You may not see this)$")',
        );
      expect.soft(await failures.allTextContents(), path).toEqual([]);
      if (!checked.has(shapeOf(new URL(page.url()).pathname)))
        await gui.check(`page-${shape || "overview"}`);
      checked.add(shapeOf(new URL(page.url()).pathname));
      const links = await page
        .locator("a[href]")
        .evaluateAll((all: HTMLAnchorElement[]) => all.map(({ pathname }) => pathname));
      for (const link of links)
        if (link.startsWith("/gui/") && !isDeleted(link) && !found.has(shapeOf(link)))
          found.set(shapeOf(link), link);
    });
  }
  expect([...found.keys()]).toEqual(
    expect.arrayContaining([
      "cluster",
      "zones-x",
      "history",
      "events",
      "meshes-x-top",
      "meshes-x-map",
      "meshes-x-edit-kind-x",
    ]),
  );
});
