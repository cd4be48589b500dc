import { expect, test } from "vitest";
import {
  describeBackends,
  describeClient,
  describeRequest,
  fieldPath,
  shortDuration,
} from "./describe";

test("a match reads as a sentence", () => {
  const match = {
    method: "POST",
    path: { type: "PathPrefix", value: "/api" },
    headers: [{ name: "x-beta", type: "Present" }],
  };
  expect(describeRequest(match)).toBe(
    "method is POST and path starts with /api and header x-beta is present",
  );
  expect(describeRequest({})).toBe("any request");
  expect(describeClient({ spiffeID: { type: "Prefix", value: "spiffe://shop" } })).toBe(
    "SPIFFE ID starts with spiffe://shop",
  );
  expect(describeClient({ plainTextFrom: "10.1.0.0/28" })).toBe("plain text from 10.1.0.0/28");
  // Leaving out a condition would make a permission look wider than it is.
  expect(
    describeClient({ spiffeID: { type: "Exact", value: "spiffe://shop/web" }, method: "GET" }),
  ).toBeUndefined();
});

test("backends share the traffic by weight", () => {
  const byLabels = {
    kind: "MeshService",
    labels: { "kuma.io/display-name": "web", "kuma.io/zone": "west" },
    port: 80,
    weight: 3,
  };
  expect(
    describeBackends([
      byLabels,
      { kind: "MeshServiceSubset", name: "web", tags: { version: "v2" } },
    ]),
  ).toEqual([
    { kind: "MeshService", text: "web:80 (kuma.io/zone=west)", share: 0.75 },
    { kind: "MeshServiceSubset", text: "web (version=v2)", share: 0.25 },
  ]);
});

test("paths and durations are shortened", () => {
  expect(["/http/backOff", "/appendMatch/10", "/a~1b"].map(fieldPath)).toEqual([
    "http.backOff",
    "appendMatch[10]",
    "a/b",
  ]);
  expect(["1h0m0s", "30m0s", "1h10m0s", "1m30s", "0s", "10s"].map(shortDuration)).toEqual([
    "1h",
    "30m",
    "1h10m",
    "1m30s",
    "0s",
    "10s",
  ]);
});
