import { expect, test } from "vitest";
import { lastCallText, outcomeOf, type PlainTextCall, shortList } from "./callers";

const SCAN: PlainTextCall = {
  ...{ service: "db", proxy: "db-1", zone: "default", port: 5432, address: "192.0.2.9" },
  ...{ workloads: [], outcome: "rejected", secondsAgo: 0, wasRejected: true, bypasses: false },
  ...{ accepted: 0, rejected: 3 },
};

test("a rejection is a fault only for a caller that has reached the application", () => {
  expect(outcomeOf(SCAN).tone).toBe("neutral");
  expect(outcomeOf({ ...SCAN, accepted: 1 }).tone).toBe("bad");
  expect(outcomeOf({ ...SCAN, bypasses: true })).toEqual({
    tone: "bad",
    text: "Rejected when it reconnects",
  });
});

test("an open connection has no time of a last call", () => {
  const calls = [SCAN, { ...SCAN, secondsAgo: 7200 }, { ...SCAN, bypasses: true }];
  expect(calls.map(lastCallText)).toEqual(["now", "2 h ago", "connected, past the sidecar"]);
});

test("a list names each once, and counts the rest only if it has them all", () => {
  expect(shortList(["a", "a", "b"])).toBe("a, b");
  expect(shortList(["a", "b", "c", "d", "d"])).toBe("a, b, c and 1 more");
  expect(shortList(["a", "b", "c", "d"], false)).toBe("a, b, c, …");
});
