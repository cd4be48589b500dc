// Steps of the login that several tests share.

import type { Page } from "@playwright/test";

export async function logIn(page: Page, token: string) {
  await page.getByLabel("User token").fill(token);
  await page.getByRole("button", { name: "Log in with the token" }).click();
}

export async function logInAtProvider(page: Page, login: string) {
  await page.getByRole("link", { name: "Log in with single sign-on" }).click();
  await page.locator("[name=login]").fill(login);
  await page.locator("[name=password]").fill("any");
  await page.getByRole("button", { name: "Sign-in" }).click();
  await page.getByRole("button", { name: "Continue" }).click();
}

export async function chooseLogOut(page: Page) {
  await page.getByRole("button", { name: /^Account of/ }).click();
  await page.getByRole("button", { name: "Log out", exact: true }).click();
}
