import { expect, test } from "vitest";
import { policyFor, type Service } from "./tasks";

test("a split uses the tags only between the instances of one service", () => {
  const named = (name: string): Service => ({
    title: name,
    name,
    reference: { kind: "MeshService", name },
    ports: [],
  });
  const [service, values] = [
    named("web"),
    { share: "10", tag: "version=v1", otherTag: "version=v2" },
  ];
  const split = (other: Service) =>
    JSON.stringify(
      policyFor("split", { targetRef: { kind: "Mesh" }, service, other, protocol: "http", values }),
    );
  expect(split(service)).toMatch(/"version":"v1"},"weight":90.*"version":"v2"},"weight":10/);
  expect(split(named("api"))).toMatch(
    /\[{"kind":"MeshService","name":"web","weight":90},{"kind":"MeshService","name":"api","weight":10}]/,
  );
});
