import { accessSync, constants } from "node:fs";
import { delimiter, join } from "node:path";
import { defineConfig } from "@playwright/test";

function isProgram(path: string): boolean {
  try {
    accessSync(path, constants.X_OK);
    return true;
  } catch {
    return false;
  }
}

/** tests/runner/prerequisites.py looks for the same programs. */
function chromium(): string {
  const folders = (process.env.PATH ?? "").split(delimiter);
  const onPath = ["chromium", "chromium-browser", "google-chrome"].flatMap((name) =>
    folders.map((folder) => join(folder, name)),
  );
  const found = process.env.IKADA_CHROMIUM || onPath.find(isProgram);
  if (!found)
    throw new Error("Chromium is missing. Install it, or set IKADA_CHROMIUM to its path.");
  return found;
}

export default defineConfig({
  testDir: "e2e",
  testIgnore: process.env.KUMA_DIR ? [] : ["kuma.spec.ts"],
  // All tests share one mesh, and some change it.
  workers: 1,
  forbidOnly: !!process.env.CI,
  // A starved node answers 503, and any error in the console fails a test. The summary of the run
  // names every test that was retried.
  retries: process.env.CI ? 1 : 0,
  reporter: [["list"], ["./e2e/retries.ts"]],
  // The deadlines only end a test that hangs. They are far beyond what a busy machine needs.
  timeout: 600_000,
  expect: { timeout: 60_000 },
  use: {
    launchOptions: { executablePath: chromium(), args: ["--disable-gpu"] },
    viewport: { width: 1440, height: 900 },
    locale: "en-US",
    contextOptions: { reducedMotion: "reduce" },
    actionTimeout: 60_000,
    screenshot: "only-on-failure",
  },
});
