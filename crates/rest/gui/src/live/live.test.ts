import { QueryClient, QueryObserver } from "@tanstack/react-query";
import { afterEach, beforeEach, expect, test, vi } from "vitest";
import { eventParser } from "./events";
import { affects, Refresher } from "./refresher";

beforeEach(() => void vi.useFakeTimers());
afterEach(() => void vi.useRealTimers());

/** An open list whose read takes this long, and gives the time at which it began. */
function openList(latency: number) {
  const client = new QueryClient();
  const read = vi.fn(
    () => new Promise<number>((resolve) => setTimeout(resolve, latency, Date.now())),
  );
  const observer = new QueryObserver(client, {
    queryKey: ["list"],
    queryFn: read,
    meta: { watch: ["Dataplane"], mesh: "shop" },
  });
  const close = observer.subscribe(() => {});
  const refresher = new Refresher(client.getQueryCache());
  return {
    read,
    close,
    shown: () => observer.getCurrentResult().data,
    change: (mesh = "shop") => refresher.changed([{ type: "Dataplane", mesh }]),
  };
}

test("events are the same wherever the stream is cut", () => {
  const text =
    'event: synced\ndata: {"revision":7}\n\n: alive\nid: 7\n\nevent: status\ndata: {"quorum":false}\n\n';
  for (let cut = 0; cut <= text.length; cut++) {
    expect([text.slice(0, cut), text.slice(cut)].flatMap(eventParser())).toEqual([
      { name: "synced", data: { revision: 7 } },
      { name: "status", data: { quorum: false } },
    ]);
  }
});

test("a change affects the reads of its kind and mesh", () => {
  expect(affects({ watch: ["Mesh"], mesh: "shop" }, { type: "Mesh", mesh: null })).toBe(true);
  expect(affects({ watch: ["*"] }, { type: "MeshRetry", mesh: "shop" })).toBe(true);
  expect(affects({ watch: ["*"] }, { type: "DataplaneInsight", mesh: "shop" })).toBe(false);
  expect(affects({}, { type: "Mesh" })).toBe(false);
});

test("a list is read again only after a change of its own, and only while it is open", async () => {
  const list = openList(10);
  list.change("other");
  await vi.advanceTimersByTimeAsync(600_000);
  expect(list.read).toHaveBeenCalledTimes(1);
  list.change();
  await vi.advanceTimersByTimeAsync(20);
  expect(list.read).toHaveBeenCalledTimes(2);
  list.close();
  list.change();
  await vi.advanceTimersByTimeAsync(20_000);
  expect(list.read).toHaveBeenCalledTimes(2);
});

test.each([
  [10, 20],
  [2000, 12],
])("a busy mesh causes few reads of %i ms, and the last change is shown", async (latency, most) => {
  const list = openList(latency);
  let last = 0;
  for (let n = 0; n < 240; n++) {
    list.change();
    last = Date.now();
    await vi.advanceTimersByTimeAsync(500);
  }
  expect(list.read.mock.calls.length).toBeLessThanOrEqual(most);
  await vi.advanceTimersByTimeAsync(40_000);
  expect(list.shown()).toBeGreaterThanOrEqual(last);
});
