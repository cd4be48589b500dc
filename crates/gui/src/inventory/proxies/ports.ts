import type { Schemas } from "../../api/client";
import type { ResourceRef } from "../../api/kinds";
import { useGet } from "../../live/hooks";

export type Port = Schemas["ProxyPort"];

export const isOutbound = ({ role }: Port) => role === "outbound" || role === "gatewayBackend";

export const ROLES: Record<Port["role"], string> = {
  inbound: "Inbound",
  zoneIngress: "Zone ingress listener",
  zoneEgress: "Zone egress listener",
  gatewayListener: "Gateway listener",
  outbound: "Outbound",
  gatewayBackend: "Backend",
};

/** The service and the port by which people know it. */
export function portTitle(port: Port): string {
  const number = isOutbound(port) ? port.destinationPort : port.port;
  return (port.service || ROLES[port.role]) + (number ? `:${number}` : "");
}

export const portText = (port: Port) =>
  `${portTitle(port)} ${port.name} ${port.destination?.zone ?? ""} ${Object.values(port.tags).join(" ")}`.toLowerCase();

/** Traffic is measured at the listener, where it includes what the proxy answers itself. A gateway's backend has only a cluster. */
export const trafficPrefixes = (port: Port) => port.statPrefixes.filter((prefix) => port.role === "gatewayBackend" || !prefix.startsWith("cluster."));

export function usePorts({ mesh, name }: ResourceRef, enabled: boolean) {
  const path = { mesh: mesh ?? "", name };
  return useGet("/meshes/{mesh}/dataplanes/{name}/_ports", { path }, { watch: ["*"], mesh: path.mesh, enabled });
}
