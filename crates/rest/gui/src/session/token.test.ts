import { expect, test } from "vitest";
import { bareToken } from "./token";

test("a pasted token loses its quotes and its scheme", () => {
  const token = "e30.e30.c2ln";
  expect([` "${token}"\n`, `'Bearer ${token}'`].map(bareToken)).toEqual([token, token]);
});
