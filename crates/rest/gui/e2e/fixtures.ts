// What every browser test gets: the shop, and a page on which any console error fails the test.

import { join } from "node:path";
import AxeBuilder from "@axe-core/playwright";
import { test as base, expect, type Page } from "@playwright/test";
import { type Shop, withShop } from "./shop";

export { expect };

/** `make screenshots` sets it to the folder for the pictures. */
const SCREENSHOTS = process.env.IKADA_SCREENSHOTS;

/** The paths that axe has checked so far. */
export const checkedPaths = new Set<string>();

export class Gui {
  private readonly page: Page;
  private readonly api: string;
  private readonly errors: string[] = [];
  private readonly allowed: RegExp[] = [];

  constructor(page: Page, api: string) {
    this.page = page;
    this.api = api;
    page.on("pageerror", (error) => this.errors.push(error.stack ?? error.message));
    page.on(
      "console",
      (message) =>
        message.type() === "error" &&
        this.errors.push(`${message.text()} ${message.location().url}`),
    );
  }

  /** Opens a path of the global's GUI, or of the control plane with this API. */
  async open(path: string, api = this.api) {
    await this.page.goto(`${api}/gui${path}`);
  }

  /**
   * The browser logs each failed request. A test that causes one names it here: the pattern gets
   * the message and then the URL.
   */
  allowError(pattern: RegExp) {
    this.allowed.push(pattern);
  }

  unexpectedErrors(): string[] {
    return this.errors.filter((error) => !this.allowed.some((pattern) => pattern.test(error)));
  }

  private async expectAccessible(name: string, axe: AxeBuilder) {
    const { violations } = await axe.setLegacyMode().analyze();
    const serious = violations.filter(
      ({ impact }) => impact === "serious" || impact === "critical",
    );
    const found = serious.flatMap(({ id, nodes }) =>
      nodes.slice(0, 3).map(({ html, failureSummary }) => `${id}: ${html}\n${failureSummary}`),
    );
    expect.soft(found, `axe on ${name}`).toEqual([]);
  }

  /**
   * Waits until the page has loaded, and runs axe. For `make screenshots` it also saves pictures,
   * and checks the contrast of the dark theme.
   */
  async check(name: string) {
    const { page } = this;
    const axe = () => new AxeBuilder({ page }).options({ resultTypes: ["violations"] });
    await expect(page.getByRole("heading", { level: 1 })).toBeVisible();
    await expect(page.locator(".loading")).toHaveCount(0);
    await this.expectAccessible(name, axe());
    checkedPaths.add(new URL(page.url()).pathname);
    if (!SCREENSHOTS) return;
    for (const colorScheme of ["dark", "light"] as const) {
      await page.emulateMedia({ colorScheme });
      await expect(page.locator("html")).toHaveAttribute("data-theme", colorScheme);
      // Playwright would hide the caret with a style that the Content-Security-Policy forbids.
      await page.screenshot({
        path: join(SCREENSHOTS, `${name}-${colorScheme}.png`),
        caret: "initial",
      });
      if (colorScheme === "dark")
        await this.expectAccessible(`${name} in the dark theme`, axe().withRules("color-contrast"));
    }
  }
}

export const test = base.extend<{ gui: Gui }, { shop: Shop }>({
  // biome-ignore lint/correctness/noEmptyPattern: Playwright reads a fixture's dependencies from this pattern.
  shop: [({}, use) => withShop(use), { scope: "worker", timeout: 600_000 }],
  gui: [
    async ({ page, shop }, use) => {
      // IKADA_GUI_URL is where `make gui-preview` serves the working tree's GUI.
      const gui = new Gui(page, process.env.IKADA_GUI_URL ?? shop.global[0]);
      await use(gui);
      expect(gui.unexpectedErrors(), "errors in the browser's console").toEqual([]);
    },
    { auto: true },
  ],
});
