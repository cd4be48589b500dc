import { expect, test } from "vitest";
import { bareToken, expiryOf } from "./token";

test("a pasted token loses its quotes, and says when it expires", () => {
  const token = `e30.${btoa('{"exp":1700000000}').replaceAll("=", "")}.c2ln`;
  expect([` "${token}"\n`, `'Bearer ${token}'`].map(bareToken)).toEqual([token, token]);
  expect(
    [token, "", "a.b.c", `a.${btoa("null")}.c`].map((text) => expiryOf(text)?.getTime()),
  ).toEqual([1.7e12, undefined, undefined, undefined]);
});
