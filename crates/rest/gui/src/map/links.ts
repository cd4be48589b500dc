import { queryString, type Schemas } from "../api/client";
import { meshLink, resourceLink } from "../links";

/** The map of a mesh. With a service, it shows that service with its callers and callees. */
export const mapLink = (mesh: string, only?: { service: string; zone?: string }) =>
  meshLink(mesh, "map") + queryString({ focus: only?.service, focusZone: only?.zone });

/** The page of a node's service, if it has one. */
export function serviceLink(mesh: string, node: Schemas["MapNode"]): string | undefined {
  if (node.resource) return resourceLink(node.resource);
  if (node.kind === "passthrough" || node.remote) return undefined;
  return resourceLink({ type: "ServiceInsight", mesh, name: node.name });
}
