import { expect, test } from "vitest";
import { foreignReason, KUBERNETES_UID } from "./ownership";

test("a resource that Kubernetes owns says where to change it", () => {
  const reason = (type: string, labels: Record<string, string>) =>
    foreignReason({ type, name: "a.shop", labels });
  const inShop = { "k8s.kuma.io/namespace": "shop" };
  expect(reason("MeshTimeout", inShop)).toBeUndefined();
  expect(reason("MeshTimeout", { ...inShop, [KUBERNETES_UID]: "1" })).toBe(
    "Kubernetes owns it. Change its object in the namespace shop with kubectl.",
  );
  expect(reason("Dataplane", { ...inShop, [KUBERNETES_UID]: "1" })).toContain(
    "the Pods or the Service",
  );
});
