import { expect, test } from "vitest";
import type { Schemas } from "../../api/client";
import { findingsOf, isKnownEmpty } from "./findings";

function unknownParts(fields: Partial<Schemas["Impact"]>) {
  const findings = findingsOf({
    checked: 1,
    evaluated: 1,
    proxies: [],
    changes: [],
    permissions: [],
    permissionsOutcome: "unchanged",
    incomplete: [],
    unreachable: { calls: [], incomplete: [] },
    ...fields,
  });
  return Object.entries(findings).flatMap(([name, part]) => (isKnownEmpty(part) ? [] : [name]));
}

test("an empty list means none only if everything was examined", () => {
  const incomplete = ["The time ran out."];

  expect(unknownParts({})).toEqual([]);
  expect(unknownParts({ incomplete })).toEqual(["proxies", "permissions"]);
  expect(unknownParts({ permissionsOutcome: "unknown" })).toEqual(["permissions"]);
  expect(unknownParts({ unreachable: { calls: [], incomplete } })).toEqual(["lost"]);
  expect(unknownParts({ unreachable: undefined })).toEqual(["lost"]);
});
