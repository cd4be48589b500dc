import type { Sample } from "../envoy/stats";

/** The names go into a URL, which a reverse proxy may limit to 8 KiB. */
const MAX_NAMES = 50;

const isOutboundListener = (name: string) => /^(outbound:(?!passthrough)|kri_)/.test(name);

/** A listener's statistics are named after its address, unless it has a unified name. */
function portName(scope: string): string {
  const [, host, port] = /^([\d.]+|\[.*\])_(\d+)$/.exec(scope) ?? [];
  return host ? `outbound:${host.replaceAll("_", ":")}:${port}` : scope;
}

/**
 * The names of the outbounds that have had a connection, and of those that Envoy has loaded. They
 * do not follow the rates, so rows stay where they are. A gateway's backends are clusters.
 */
export function portsInUse(
  sample: Sample | undefined,
  loaded: Iterable<string> | undefined,
  isGateway: boolean,
): string[] {
  const prefix = isGateway ? "cluster." : "listener.";
  const connected = [...(sample?.scopes ?? [])]
    .filter(([scope, metrics]) => scope.startsWith(prefix) && metrics.cx_total)
    .map(([scope]) => portName(scope.slice(prefix.length, -1)))
    .filter((name) => isGateway || (isOutboundListener(name) && !name.includes(".worker_")));
  const names = new Set([...connected, ...[...(loaded ?? [])].filter(isOutboundListener)]);
  return [...names].slice(0, MAX_NAMES).sort();
}
