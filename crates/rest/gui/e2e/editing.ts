// Steps that the tests of the editor and the journeys share.

import type { Page } from "@playwright/test";
import { expect } from "./fixtures";

export const editorOf = (page: Page) => page.getByRole("textbox", { name: "YAML of the resource" });

/**
 * Replaces the whole text at once, as a paste does. The text must be short enough that all its
 * lines are rendered.
 */
export async function rewrite(page: Page, change: (text: string) => string) {
  await editorOf(page).click();
  const text = (await editorOf(page).locator(".cm-line").allTextContents()).join("\n");
  expect(change(text)).not.toBe(text);
  await page.keyboard.press("ControlOrMeta+a");
  await page.keyboard.insertText(change(text));
}

export const review = (page: Page) => page.getByRole("button", { name: "Review impact" }).click();
export const save = (page: Page) => page.getByRole("button", { name: "Save", exact: true }).click();

/** The sentence that sums up a rollout. */
export const rolloutOf = (page: Page) =>
  page
    .locator("section", { has: page.getByRole("heading", { name: "Rollout" }) })
    .getByRole("status");
