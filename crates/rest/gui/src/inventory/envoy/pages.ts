// Reads Envoy's configuration dump and its page of clusters.

import { at, isObject, listOf, textOf } from "../common/describe";

export interface DumpEntry {
  id: string;
  type: string;
  name: string;
  /** Active, Static, Warming, Draining or Rejected. */
  state: string;
  updated?: string;
  /** Why Envoy rejected the latest version. */
  error?: string;
  /** The listener that gets these routes by RDS. */
  listener?: string;
  body: unknown;
}

/**
 * For each list of the dump: the type of its items, their state, and the field that holds the
 * resource.
 */
const LISTS: Record<string, readonly [string, string, string]> = {
  static_listeners: ["Listener", "Static", "listener"],
  dynamic_listeners: ["Listener", "Active", "listener"],
  static_route_configs: ["Route", "Static", "route_config"],
  dynamic_route_configs: ["Route", "Active", "route_config"],
  static_clusters: ["Cluster", "Static", "cluster"],
  dynamic_active_clusters: ["Cluster", "Active", "cluster"],
  dynamic_warming_clusters: ["Cluster", "Warming", "cluster"],
  static_endpoint_configs: ["Endpoints", "Static", "endpoint_config"],
  dynamic_endpoint_configs: ["Endpoints", "Active", "endpoint_config"],
  static_secrets: ["Secret", "Static", "secret"],
  dynamic_active_secrets: ["Secret", "Active", "secret"],
  dynamic_warming_secrets: ["Secret", "Warming", "secret"],
};
export const DUMP_TYPES = ["Listener", "Route", "Cluster", "Endpoints", "Secret", "Bootstrap"];

/** The version of a resource that Envoy runs, and the one that it rejected. */
function entriesOf(
  item: unknown,
  [type, listed, field]: readonly [string, string, string],
): Omit<DumpEntry, "id">[] {
  const entry = (state: string, body: unknown, updated: unknown, error?: string) => {
    const name = textOf(
      at(item, "name") ??
        at(body, "name") ??
        at(body, "cluster_name") ??
        at(listOf(at(body, "virtual_hosts"))[0], "name"),
    );
    return { type, name, state, updated: textOf(updated) || undefined, error, body };
  };
  // A dynamic listener has a version for each state that it is in.
  const state = ["Warming", "Active", "Draining"].find((name) =>
    at(item, `${name.toLowerCase()}_state`),
  );
  const version = state ? at(item, `${state.toLowerCase()}_state`) : item;
  const running = entry(state ?? listed, at(version, field) ?? item, at(version, "last_updated"));
  const failure = at(item, "error_state");
  const error = textOf(at(failure, "details"));
  if (!error) return [running];
  const rejected = entry(
    "Rejected",
    at(failure, "failed_configuration") ?? item,
    at(failure, "last_update_attempt"),
    error,
  );
  return at(version, field) ? [running, rejected] : [rejected];
}

/** The route configurations that a listener refers to. Only the dump has those of `ikada-dp`. */
function routeNames(listener: unknown): string[] {
  return listOf(at(listener, "filter_chains"))
    .flatMap((chain) => listOf(at(chain, "filters")))
    .map((filter) => textOf(at(filter, "typed_config", "rds", "route_config_name")))
    .filter(Boolean);
}

/** The resources of a dump. Those that Envoy rejected come first. */
export function dumpEntries(dump: unknown): DumpEntry[] {
  const found: Omit<DumpEntry, "id">[] = [];
  for (const section of listOf(at(dump, "configs")).filter(isObject)) {
    if (section.bootstrap)
      found.push({
        type: "Bootstrap",
        name: "bootstrap",
        state: "Static",
        body: section.bootstrap,
      });
    for (const [list, kind] of Object.entries(LISTS)) {
      for (const entry of listOf(section[list]).flatMap((item) => entriesOf(item, kind))) {
        // Envoy lists a rejected listener twice.
        if (
          !entry.error ||
          !found.some(({ name, error }) => name === entry.name && error === entry.error)
        )
          found.push(entry);
      }
    }
  }
  const rank = ({ type, error }: Omit<DumpEntry, "id">) => (error ? -1 : DUMP_TYPES.indexOf(type));
  found.sort((a, b) => rank(a) - rank(b) || (a.name < b.name ? -1 : Number(a.name > b.name)));
  const listeners = new Map<string, string>();
  for (const { name, body } of found) {
    for (const routes of routeNames(body)) listeners.set(routes, name);
  }
  const seen = new Map<string, number>();
  return found.map((entry) => {
    const id = `${entry.type}/${entry.name}`;
    const earlier = seen.get(id) ?? 0;
    seen.set(id, earlier + 1);
    const listener = entry.type === "Route" ? listeners.get(entry.name) : undefined;
    return { ...entry, listener, id: earlier ? `${id}/${earlier}` : id };
  });
}

export interface Endpoint {
  cluster: string;
  address: string;
  zone: string;
  priority: number;
  weight: number;
  /** Why it gets no traffic. It is empty if the endpoint is healthy. */
  faults: string[];
  open: number;
  requests: number;
  errors: number;
  failedConnections: number;
}

export interface Cluster {
  name: string;
  /** Its name in statistics. */
  statName: string;
  endpoints: Endpoint[];
}

const FAULTS: Record<string, string> = {
  failed_active_health_check: "Failed its health check",
  failed_outlier_check: "Ejected as an outlier",
  failed_active_degraded_check: "Degraded",
  pending_dynamic_removal: "Being removed",
  pending_active_hc: "Not yet checked",
  excluded_via_immediate_hc_fail: "Failed its health check",
  active_hc_timeout: "Its health check timed out",
};

function endpointOf(cluster: string, host: unknown): Endpoint {
  const stat = (name: string) => {
    const found = listOf(at(host, "stats")).find((one) => at(one, "name") === name);
    return Number(at(found, "value") ?? 0);
  };
  const [ip, port] = ["address", "port_value"].map((field) =>
    textOf(at(host, "address", "socket_address", field)),
  );
  const reported = textOf(at(host, "health_status", "eds_health_status"));
  const faults = Object.entries(FAULTS).flatMap(([flag, text]) =>
    at(host, "health_status", flag) ? [text] : [],
  );
  if (!["", "HEALTHY", "UNKNOWN"].includes(reported))
    faults.push(`Reported as ${reported.toLowerCase()}`);
  return {
    cluster,
    address: ip
      ? `${ip.includes(":") ? `[${ip}]` : ip}:${port}`
      : textOf(at(host, "address", "pipe", "path")),
    zone: textOf(at(host, "locality", "zone")),
    priority: Number(at(host, "priority") ?? 0),
    weight: Number(at(host, "weight") ?? 1),
    faults: [...new Set(faults)],
    open: stat("cx_active"),
    requests: stat("rq_total"),
    errors: stat("rq_error"),
    failedConnections: stat("cx_connect_fail"),
  };
}

/** The clusters of `/clusters?format=json`, by name. */
export function clustersOf(page: unknown): Cluster[] {
  const clusters = listOf(at(page, "cluster_statuses")).map((status) => {
    const name = textOf(at(status, "name"));
    const statName = (textOf(at(status, "observability_name")) || name).replaceAll(":", "_");
    return {
      name,
      statName,
      endpoints: listOf(at(status, "host_statuses")).map((host) => endpointOf(name, host)),
    };
  });
  return clusters.sort(
    (a, b) =>
      Number(isSystemCluster(a.name)) - Number(isSystemCluster(b.name)) ||
      a.name.localeCompare(b.name),
  );
}

/** Whether a cluster serves the proxy itself, and not the traffic of the mesh. */
export const isSystemCluster = (name: string) =>
  /^(ads_cluster$|access_log_sink$|system_|_?kuma[:_])/.test(name);
