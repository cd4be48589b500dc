import { expect, test, vi } from "vitest";
import { diffRows } from "../change/lines";
import { nextCheck, progressOf } from "../change/progress";
import { optionsAt } from "./assist";
import { valuesAt } from "./known";
import { merge } from "./merge";
import { positionAt } from "./position";
import type { Schema } from "./schema";
import { check, withVerdict } from "./validate";

vi.setConfig({ testTimeout: 120_000 });

const mapping = (properties: Record<string, Schema>, required?: string[]): Schema => ({
  type: "object",
  additionalProperties: false,
  properties,
  required,
});
const targetRef = mapping(
  { kind: { type: "string", enum: ["Mesh", "Dataplane"] }, name: { type: "string" } },
  ["kind"],
);
const conf = mapping({
  idleTimeout: { type: "string", pattern: "^\\d+s$", examples: ["5s"] },
  retries: { type: "integer", minimum: 0 },
});
const spec = mapping({
  targetRef,
  to: { type: "array", items: mapping({ targetRef, default: conf }, ["targetRef"]) },
});
const schema = mapping({
  type: { type: "string" },
  name: { type: "string" },
  labels: { type: "object", additionalProperties: { type: "string" } },
  kri: { type: "string", readOnly: true },
  spec,
});
const identity = { type: "T", name: "a" };

/** A seeded generator of numbers below a limit. */
function generator() {
  let state = Number(process.env.IKADA_SEED ?? 0) % 2 ** 31;
  return (limit: number) => {
    state = (Math.imul(state, 1103515245) + 12345) >>> 0;
    return (state >>> 8) % limit;
  };
}

test.each([
  ["|", ["type", "name", "labels", "spec"]],
  ["type: T\n|\nspec: {}", ["name", "labels"]],
  ["spec:\n  |", ["targetRef", "to"]],
  ["spec:\n  to:\n  - |", ["targetRef", "default"]],
  [
    "spec:\n  to:\n    - targetRef:\n        kind: Mesh\n\n      # a comment\n      |\n    - default: {}",
    ["default"],
  ],
  ["spec:\n  to:\n  - default: {}\n  - default:\n      retries: 1\n      |", ["idleTimeout"]],
  ["spec:\n  to:\n  - targetRef:\n      kind: |", ["Mesh", "Dataplane"]],
  ["spec:\n  to: [{targetRef: {kind: Mesh}, default: {|", ["idleTimeout", "retries"]],
  ['spec:\n  targetRef: {name: "a, {b", kind: |}', ["Mesh", "Dataplane"]],
  ["constructor:\n  |", []],
])("completes %j", (text, labels) => {
  const options = optionsAt(schema, positionAt(text.replace("|", ""), text.indexOf("|")));
  expect(options.map(({ label }) => label)).toEqual(labels);
});

test.each([
  ["spec: {targetRef: {kind: Mash}}", "Mash", "It must be one of Mesh, Dataplane."],
  ["spec: {targetRef: {name: x}}", "targetRef", "It is required."],
  ["spec: {targetRef: {kind: Mesh, name: 7}}", "7", "It must be a string. Put it in quotes."],
  [
    "spec: {to: [{targetRef: {kind: Mesh}, default: {idleTimout: 1s}}]}",
    "idleTimout",
    "There is no such field. Did you mean idleTimeout?",
  ],
  [
    "spec: {to: [{targetRef: {kind: Mesh}, default: {idleTimeout: soon}}]}",
    "soon",
    "It must be a value such as 5s.",
  ],
  [
    "spec: {to: [{targetRef: {kind: Mesh}, default: {retries: -1}}]}",
    "-1",
    "It must be at least 0.",
  ],
])("marks the mistake in %j", (body, marked, message) => {
  const text = `type: T\nname: a\n${body}`;
  expect(
    check(text, schema, identity).problems.map((one) => [
      text.slice(one.from, one.to),
      one.message,
    ]),
  ).toEqual([[marked, message]]);
});

test.each([
  "type: T\nname: b",
  "type: T\nname: a\n---\ntype: T",
  "- a",
  "",
  "a: &a [*a]",
  "a: *b",
  "name: a\nname: a",
  merge("a: 1", "a: 2", "a: 3") ?? "",
])("does not send %j", (text) => {
  const { resource, problems } = check(text, schema, identity);
  expect([resource, problems[0]?.severity]).toEqual([undefined, "error"]);
});

test.each([
  'labels:\n  a: "open\n  b: c\nspec: {}\n',
  'labels:\n  a: "open\n  b: "c"\nspec: {}\n',
  'labels:\n  a: "open\n    b: "c"\nspec: {}\n',
  "labels:\n  a: ['open]\nspec: {}\n",
])("an unclosed quote is reported where it opens in %j", (text) => {
  expect(check(text, schema, identity).problems).toMatchObject([
    { from: text.indexOf("open") - 1, message: "This quote is not closed." },
  ]);
});

test.each(["version", "example.com/version"])("a number as the label %s is one error", (label) => {
  const text = `type: T\nname: a\nlabels:\n  ${label}: 2\n`;
  const reason = `labels.${label} in body must be of type string: "number"`;
  const verdict = { errors: [{ field: "resources[0]", reason }], warnings: [] };

  expect(withVerdict(check(text, schema, identity), verdict)).toMatchObject([
    { from: text.indexOf("2"), severity: "error", message: expect.stringContaining("in quotes") },
  ]);
});

test("the control plane's findings are placed, and its acceptance overrules the schema", () => {
  const text =
    "type: T\nname: a\nspec:\n  to:\n  - targetRef: {kind: Other}\n    default: {idleTimeout: 0s}\n";
  const shown = (errors: { field: string; reason: string }[], warnings: string[]) =>
    withVerdict(check(text, schema, identity), { errors, warnings }).map(
      ({ from, to, severity }) => `${severity} ${text.slice(from, to)}`,
    );
  expect(
    shown([{ field: "resources[0]: spec.to[0].default.idleTimeout", reason: "is zero" }], []),
  ).toEqual(["error Other", "error 0s"]);
  expect(shown([], ["spec.to: names nothing"])).toEqual(["warning to", "warning Other"]);
  expect(shown([], ["it has no effect: its `to` items name no service"])[0]).toBe("warning to");
  expect(shown([], ["it may drop spec.to[0].default.idleTimeout."])).toContain("warning 0s");
});

test.each([
  ["spec:\n  to:\n  - targetRef:\n      kind: MeshService\n      name: |", ["web"]],
  ["spec:\n  to:\n  - targetRef:\n      name: |\n      kind: MeshExternalService", ["bank"]],
  ["spec:\n  targetRef: {kind: Dataplane, labels: {|", ["app"]],
  ["spec:\n  targetRef:\n    kind: Dataplane\n    labels:\n      app: |", ["shop", "till"]],
  [
    "spec:\n  x:\n    backendRefs:\n    - kind: MeshService\n    - kind: MeshExternalService\n      labels:\n        team: |",
    ["money"],
  ],
  ["spec:\n  targetRef: {kind: MeshSubset, tags: {version: |", ["v1"]],
  ["spec:\n  allow:\n  - spiffeID:\n      value: |", ["spiffe://m/web"]],
  ["name: |", []],
])("completes what the mesh has in %j", async (text, expected) => {
  const proxy = (app: string) => ({
    name: app,
    labels: { app },
    tags: [{ "kuma.io/service": "web", version: "v1" }],
  });
  const all: Record<
    string,
    { name: string; labels: Record<string, string>; tags: Record<string, string>[] }[]
  > = {
    MeshService: [{ name: "web", labels: {}, tags: [] }],
    MeshExternalService: [{ name: "bank", labels: { team: "money" }, tags: [] }],
    Dataplane: [proxy("till"), proxy("shop")],
  };
  const known = { mesh: "m", of: async (type: string) => all[type] ?? [] };
  expect(await valuesAt(known, text.replace("|", ""), text.indexOf("|"))).toEqual(expected);
});

test("no text makes the checks or the completion throw", () => {
  const next = generator();
  const pieces = [
    "\n",
    "  ",
    "- ",
    ": ",
    "{",
    "}",
    "[",
    "]",
    ", ",
    '"',
    "#",
    "spec",
    "to",
    "type: T\nname: a\n",
    "&a ",
    "*a",
    "__proto__",
    "\t",
    "? ",
    "!!set ",
  ];
  for (let round = 0; round < 400; round++) {
    const text = Array.from({ length: next(20) }, () => pieces[next(pieces.length)]).join("");
    optionsAt(schema, positionAt(text, next(text.length + 1)));
    for (const { from, to } of check(text, schema, identity).problems)
      expect(from >= 0 && from <= to, text).toBe(true);
  }
});

test("a diff has both texts", () => {
  const next = generator();
  const old = Array.from({ length: 12 }, (_, index) => `line ${index}`);
  for (let round = 0; round < 300; round++) {
    const changed = old.flatMap(
      (line, index) => [[], [`new ${index}`], [line, `new ${index}`]][next(12)] ?? [line],
    );
    const rows = diffRows(old.join("\n"), changed.join("\n"), Infinity);
    const without = (sign: string) =>
      rows.flatMap((row) => (row.sign === sign || row.sign === "gap" ? [] : [row.text]));
    expect([without("+"), without("-")]).toEqual([old, changed]);
  }
});

test("a diff shows the lines around a change at either end", () => {
  const signs = (before: string, after: string) =>
    diffRows([...before].join("\n"), [...after].join("\n"), 1).map(({ sign }) => sign);
  expect(signs("abcdef", "abcdefg")).toEqual(["gap", " ", "+"]);
  expect(signs("abcdef", "zabcdef")).toEqual(["+", " ", "gap"]);
});

test("a denial is not rolled out while a selected proxy does not enforce it", () => {
  const rollout = { acknowledged: 2, pending: 0, proxies: [], warnings: ["no mTLS: web"] };

  expect(progressOf({ ...rollout, enforcement: "impossible" })).toEqual({
    tone: "bad",
    title: "Stored, but not enforced by every proxy",
    isFinal: false,
  });
  expect(progressOf({ ...rollout, enforcement: "confirmed" }).tone).toBe("warn");
});

test("a rollout with a lasting warning is checked rarely, and a complete one not at all", () => {
  const complete = { acknowledged: 2, pending: 0, proxies: [] };
  const hour = 3_600_000;

  expect(nextCheck({ ...complete, pending: 1 }, hour)).toBe(3000);
  expect(nextCheck({ ...complete, warnings: ["a stock sidecar"] }, hour)).toBe(30_000);
  expect(nextCheck({ ...complete, enforcement: "impossible" }, hour)).toBe(30_000);
  expect(nextCheck(complete, hour)).toBe(false);
});

test("a rollout is complete only when every zone has reported", () => {
  const title = (state: "applied" | "unreachable" | "unsupported") =>
    progressOf({
      acknowledged: 2,
      pending: 0,
      proxies: [],
      zones: [{ name: "west", state, acknowledged: 0, pending: 0 }],
    }).title;
  expect([title("applied"), title("unreachable"), title("unsupported")]).toEqual([
    "Rolled out: 2 proxies have acknowledged it",
    "Waiting for 1 zone",
    "Rolled out as far as is known: 1 zone does not report",
  ]);
});
