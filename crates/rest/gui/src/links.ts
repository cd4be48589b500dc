// The URLs of the GUI, below its base path. They follow those of Kuma's GUI where it has the page.

import { kindByName, type ResourceRef } from "./api/kinds";

const encode = encodeURIComponent;

/** `meshLink("default", "data-planes", name)` encodes each part. */
export const meshLink = (mesh: string, ...parts: string[]) =>
  `/meshes/${[mesh, ...parts].map(encode).join("/")}`;

/** The kinds that have pages of their own. */
const SECTIONS: Record<string, string> = {
  Mesh: "meshes",
  Zone: "zones",
  ZoneIngress: "zone-proxies/ingresses",
  ZoneEgress: "zone-proxies/egresses",
  Dataplane: "data-planes",
  ServiceInsight: "services/internal",
  ExternalService: "services/external",
  MeshService: "services/mesh-services",
  MeshMultiZoneService: "services/mesh-multi-zone-services",
  MeshExternalService: "services/mesh-external-services",
  Workload: "workloads",
  MeshGateway: "gateways/builtin",
};

/** The page that lists a kind. */
export function listLink(type: string, mesh?: string | null): string {
  const kind = kindByName(type);
  const section =
    SECTIONS[type] ?? `${kind?.policy ? "policies" : "resources"}/${kind?.path ?? encode(type)}`;
  return mesh && kind?.scope !== "Global" ? `${meshLink(mesh)}/${section}` : `/${section}`;
}

/** The page of any resource. A `kuma.io/service` has the type ServiceInsight. */
export const resourceLink = ({ type, mesh, name }: ResourceRef) =>
  `${listLink(type, mesh)}/${encode(name)}`;
