import { useQuery } from "@tanstack/react-query";
import { getJson, type Schemas } from "../../api/client";
import { type ResourceRef, resourcePath } from "../../api/kinds";
import type { operations } from "../../api/schema";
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

/**
 * Traffic is measured at the listener, where it includes what the proxy answers itself. A gateway's
 * backend has only a cluster.
 */
export const trafficPrefixes = (port: Port) =>
  port.statPrefixes.filter(
    (prefix) => port.role === "gatewayBackend" || !prefix.startsWith("cluster."),
  );

/**
 * Reads from Envoy which listeners it has. A new `count` in the proxy's insight repeats the read.
 */
export function useLoaded(
  proxy: ResourceRef,
  count: number | undefined,
  enabled: boolean,
): ReadonlySet<string> | undefined {
  const path = `${resourcePath(proxy)}/_loaded`;
  const { data, error } = useQuery({
    queryKey: ["loaded", path, count],
    queryFn: async ({ signal }) =>
      new Set((await getJson<Schemas["LoadedListeners"]>(path, undefined, signal)).listeners),
    placeholderData: (earlier, query) => (query?.queryKey[1] === path ? earlier : undefined),
    refetchInterval: 15_000,
    enabled,
  });
  return enabled && !error ? data : undefined;
}

type PortQuery = NonNullable<operations["getProxyPorts"]["parameters"]["query"]>;

/** The control plane generates each port that it lists, so a query for outbounds needs a `size`. */
export function usePorts({ mesh, name }: ResourceRef, query: PortQuery, enabled = true) {
  const path = { mesh: mesh ?? "", name };
  return useGet(
    "/meshes/{mesh}/dataplanes/{name}/_ports",
    { path, query },
    { watch: ["*"], mesh: path.mesh, enabled, keepPrevious: query.size !== undefined },
  );
}
