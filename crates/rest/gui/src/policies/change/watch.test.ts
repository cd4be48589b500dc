import { afterEach, expect, test, vi } from "vitest";
import { writeWatched } from "./watch";

afterEach(() => vi.unstubAllGlobals());

test("a watched write with an unknown outcome is no conflict", async () => {
  const state = { state: "writeFailed", status: 504, summary: "the write may still take effect" };
  vi.stubGlobal(
    "fetch",
    async () => new Response(`event: state\ndata: ${JSON.stringify(state)}\n\n`),
  );

  const written = writeWatched({ batch: {}, seconds: 30 }, () => {}, new AbortController().signal);

  await expect(written).rejects.toMatchObject({ status: 504 });
});
