import * as fc from "fast-check";
import { expect, test, vi } from "vitest";
import { parse } from "yaml";
import { toYaml } from "../../ui/YamlView";
import { CONFLICT, merge } from "./merge";

vi.setConfig({ testTimeout: 120_000 });

const BOTH = /^<{7} your text\n(.*?)^={7}\n(.*?)^>{7} saved meanwhile\n/gms;

/** The resource after the user has chosen one side of every conflict. */
const resolved = (text: string, side: "mine" | "theirs") =>
  parse(text.replace(BOTH, side === "mine" ? "$1" : "$2"));

const route = (...rules: object[]) => toYaml({ spec: { rules } });
const rule = (path: string, backend: string, method?: string) => ({
  matches: [{ path, method }],
  default: { backend },
});

test("a limit stays on its rule when the other user adds a rule above it", () => {
  const base = route(rule("/", "web"));
  const added = route(rule("/api", "api"), rule("/", "web"));
  const limited = route(rule("/", "web", "GET"));

  const both = route(rule("/api", "api"), rule("/", "web", "GET"));
  expect(merge(base, added, limited)).toBe(both);
  expect(merge(base, limited, added)).toBe(both);
});

test.each([
  [
    "deletes the rule that the other limits",
    [rule("/api", "api"), rule("/", "web")],
    [rule("/", "web")],
    [rule("/api", "api", "GET"), rule("/", "web")],
  ],
  [
    "changes what a rule matches, and the other its backend",
    [rule("/", "web")],
    [rule("/api", "web")],
    [rule("/", "canary")],
  ],
  [
    "adds a rule where the other adds one",
    [rule("/", "web")],
    [rule("/a", "a"), rule("/", "web")],
    [rule("/b", "b"), rule("/", "web")],
  ],
  [
    "adds a rule for the path for which the other adds one elsewhere",
    [rule("/", "web")],
    [rule("/a", "a"), rule("/", "web")],
    [rule("/", "web"), rule("/a", "b")],
  ],
  [
    "deletes a rule that the other moves and limits",
    [rule("/a", "a"), rule("/", "web")],
    [rule("/", "web")],
    [rule("/", "web"), rule("/a", "a", "GET")],
  ],
  [
    "reorders the rules, of which the other deletes one",
    [rule("/a", "a"), rule("/b", "b"), rule("/", "web")],
    [rule("/b", "b"), rule("/a", "a"), rule("/", "web")],
    [rule("/a", "a"), rule("/b", "b")],
  ],
])("it is a conflict if one user %s", (_, base, mine, theirs) => {
  const text = merge(route(...base), route(...mine), route(...theirs)) ?? "";

  expect(text).toMatch(CONFLICT);
  expect(resolved(text, "mine")).toEqual(parse(route(...mine)));
  expect(resolved(text, "theirs")).toEqual(parse(route(...theirs)));
});

const permission = (labels: object, ...deny: string[]) => ({
  spec: { targetRef: { kind: "Dataplane", labels }, rules: [{ default: { deny } }] },
});
const legacy = (service: string, conf: object) => ({
  destinations: [{ match: { service } }],
  conf,
});

test.each([
  [
    "the other adds a denial",
    permission({ app: "web" }, "a"),
    permission({ app: "api" }, "a"),
    permission({ app: "web" }, "a", "b"),
  ],
  [
    "the other changes it too",
    permission({ app: "web" }, "a"),
    permission({ app: "api" }, "a"),
    permission({ app: "web", version: "v2" }, "a"),
  ],
  [
    "the other edits that legacy policy",
    legacy("web", { retries: 1 }),
    legacy("api", { retries: 1 }),
    legacy("web", { retries: 2 }),
  ],
])("it is a conflict if one user changes a policy's selector, and %s", (_, base, one, other) => {
  for (const [mine, theirs] of [[one, other] as const, [other, one] as const]) {
    const text = merge(toYaml(base), toYaml(mine), toYaml(theirs)) ?? "";

    expect(resolved(text, "mine")).toEqual(mine);
    expect(resolved(text, "theirs")).toEqual(theirs);
  }
});

test.each([
  [permission({ app: "web" }), permission({ app: "api" })],
  [legacy("web", {}), legacy("api", {})],
])("a new selector merges with a new label of the policy", (base, moved) => {
  const labels = { team: "shop" };

  const text = merge(toYaml(base), toYaml(moved), toYaml({ ...base, labels }));

  expect(parse(text ?? "")).toEqual({ ...moved, labels });
});

test("comments, quotes and the order of fields survive", () => {
  const base = "a: 1\nlist:\n  - name: x\n    weight: 1\nz: {b: c}\n";
  const mine = (weight: number) =>
    `# Why\nz: {b: 'd'}\n\nlist:\n  # The first\n  - name: x\n    weight: ${weight} # low\na: 1\n`;

  expect(merge(base, mine(1), base.replace("weight: 1", "weight: 2"))).toBe(mine(2));
});

test("a conflict marks only its field, also within braces and at the start of an item", () => {
  const text = (weight: number) => `list: [{weight: ${weight}, name: x}]\n`;

  expect(merge(text(1), text(2), text(3))).toBe(
    "list:\n  -\n<<<<<<< your text\n    weight: 2\n=======\n    weight: 3\n" +
      ">>>>>>> saved meanwhile\n    name: x\n",
  );
});

test("a change of an anchored value does not reach its alias", () => {
  const merged = merge("a: {n: 1}", "a: &same {n: 1}\nb: *same", "a: {n: 2}");

  expect(parse(merged ?? "")).toEqual({ a: { n: 2 }, b: { n: 1 } });
});

test("their strings stay strings for kumactl", () => {
  expect(merge("a: 1\n", "a: 2\n", 'a: 1\nb: "on"\n')).toBe('a: 2\nb: "on"\n');
});

test.each(['a: "open', "", merge("a: 1", "a: 2", "a: 3") ?? ""])("%j is not merged", (mine) => {
  expect(merge("a: 1", mine, "a: 4")).toBeUndefined();
});

/** A rule whose history the test knows by `id`, which is not in the text. */
interface Rule {
  id: string;
  path: string;
  method?: string;
  timeout?: string;
  retries?: string;
}

const FIELDS = ["path", "method", "timeout", "retries"] as const;

const textOf = (rules: Rule[]) =>
  route(
    ...rules.map(({ path, method, timeout, retries }) => ({
      matches: [{ path, method }],
      default: { timeout, retries },
    })),
  );

const edits = fc.array(
  fc.record({
    action: fc.constantFrom("add", "delete", "swap", ...FIELDS, "timeout", "retries"),
    place: fc.nat(),
  }),
  { minLength: 1, maxLength: 3 },
);
type Edits = typeof edits extends fc.Arbitrary<infer T> ? T : never;

function edited(base: Rule[], all: Edits, author: string): Rule[] {
  const rules = structuredClone(base);
  for (const [count, { action, place }] of all.entries()) {
    const value = `${author}-${count}`;
    const index = place % rules.length;
    const target = rules[index];
    if (action === "add") rules.splice(place % (rules.length + 1), 0, { id: value, path: value });
    else if (action === "delete") rules.splice(index, 1);
    else if (action === "swap") rules.splice(index, 0, ...rules.splice(index + 1, 1));
    else if (target) target[action] = value;
  }
  return rules;
}

/** The rules with both users' changes, in any order. It is undefined if the changes collide. */
function combined(base: Rule[], mine: Rule[], theirs: Rule[]): Rule[] | undefined {
  const rules = [...mine, ...theirs].filter(({ id }) => !base.some((old) => old.id === id));
  for (const old of base) {
    const sides = [mine, theirs].map((side) => side.find(({ id }) => id === old.id));
    const changes = sides.flatMap((now) =>
      FIELDS.flatMap((field) => (now && now[field] !== old[field] ? [[field, now[field]]] : [])),
    );
    const isDeleted = sides.includes(undefined);
    const fields = Object.fromEntries(changes);
    if (Object.keys(fields).length < changes.length || (isDeleted && changes.length)) return;
    if (!isDeleted) rules.push({ ...old, ...fields });
  }
  return rules;
}

const rulesOf = (resource: { spec: { rules: object[] } }) =>
  resource.spec.rules.map((one) => JSON.stringify(one, Object.keys(ORDER)));
const ORDER = { matches: 0, path: 0, method: 0, default: 0, timeout: 0, retries: 0 };

test("a merge never loses or moves a change", () => {
  const outcomes = { merged: 0, conflicts: 0 };
  const holds = (size: number, own: Edits, other: Edits) => {
    const base = Array.from({ length: size }, (_, n) => ({ id: `${n}`, path: `/${n}` }));
    const mine = edited(base, own, "mine");
    const theirs = edited(base, other, "theirs");
    const text = merge(textOf(base), `# A note\n\n${textOf(mine)}`, textOf(theirs)) ?? "";

    expect(text).toContain("# A note");
    for (const [side, rules] of [["mine", mine] as const, ["theirs", theirs] as const]) {
      // Choosing a side brings each of its values, on the rule that its author gave it.
      const chosen = resolved(text, side).spec.rules ?? [];
      for (const { path, ...fields } of rules) {
        const values = [path, fields.method, fields.timeout, fields.retries];
        const written = values.filter((value) => value?.startsWith(side));
        const has = (one: object) =>
          [path, ...written].every((value) => JSON.stringify(one).includes(`"${value}"`));
        expect(!written.length || chosen.some(has), text).toBe(true);
      }
    }
    if (CONFLICT.test(text)) return void outcomes.conflicts++;

    outcomes.merged++;
    const expected = combined(base, mine, theirs) ?? [];
    const lines = rulesOf(parse(textOf(expected)));
    const got = rulesOf(parse(text));
    expect(got.toSorted()).toEqual(lines.toSorted());

    // Two rules are in the order in which a user who has changed that order has put them.
    const order = got.map((line) => expected[lines.indexOf(line)]?.id);
    for (const [index, first] of order.entries()) {
      for (const second of order.slice(index + 1)) {
        const isReversed = (rules: Rule[]) => {
          const place = (wanted?: string) => rules.findIndex(({ id }) => id === wanted);
          return place(second) >= 0 && place(second) < place(first);
        };
        const objections = [mine, theirs].filter(isReversed).length;
        expect(objections, text).toBeLessThanOrEqual(isReversed(base) ? 1 : 0);
      }
    }
  };

  const seed = Number(process.env.IKADA_SEED ?? 0) % 2 ** 31;
  fc.assert(fc.property(fc.integer({ min: 1, max: 6 }), edits, edits, holds), {
    seed,
    numRuns: 400,
  });

  expect(outcomes.merged).toBeGreaterThan(50);
  expect(outcomes.conflicts).toBeGreaterThan(50);
});
