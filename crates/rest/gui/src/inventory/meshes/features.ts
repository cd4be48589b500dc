// What a mesh has turned on. Each feature can come from the Mesh or from policies.

import type { Schemas } from "../../api/client";

export type Mesh = Schemas["Mesh"];
export type MeshInsight = Schemas["MeshInsight"];

export const totalOf = (insight: MeshInsight | undefined, ...types: string[]) =>
  types.reduce((sum, type) => sum + (insight?.resources?.[type]?.total ?? 0), 0);

export const policyTotal = (insight?: MeshInsight) =>
  Object.values(insight?.policies ?? {}).reduce((sum, { total = 0 }) => sum + total, 0);

/**
 * A mesh that uses both MeshServices and tags has most services in both forms, so the larger number
 * counts.
 */
export const serviceTotal = (insight?: MeshInsight) =>
  Math.max(totalOf(insight, "MeshService"), insight?.services?.internal ?? 0) +
  totalOf(insight, "MeshExternalService", "MeshMultiZoneService", "ExternalService");

export const enabledCa = ({ mtls }: Mesh) =>
  mtls?.backends?.find(({ name }) => name && name === mtls.enabledBackend);

/** "Strict", "Permissive", "MeshIdentity", or undefined without mTLS. */
export function mtlsMode(mesh: Mesh, insight?: MeshInsight): string | undefined {
  const ca = enabledCa(mesh);
  if (ca) return ca.mode === "PERMISSIVE" ? "Permissive" : "Strict";
  return totalOf(insight, "MeshIdentity") ? "MeshIdentity" : undefined;
}
