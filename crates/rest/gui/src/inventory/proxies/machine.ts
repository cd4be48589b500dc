// The machine of a proxy is its zone and its proven address, as in `ikadactl inspect machines`.

import { at } from "../common/describe";
import { zoneOf } from "../common/names";
import type { Dataplane } from "./status";

/** The port of the inbound of a service that only calls. */
const PLACEHOLDER_PORT = 49151;
const MAX_PROCESSES_LENGTH = 200;

const addressOf = (proxy: Dataplane) => proxy.dataplane.networking?.address ?? "";

/** The label that proves the proxy's address. Without it, or for a Pod, the machine is unknown. */
export function machineLabel(proxy: Dataplane): string | undefined {
  const labels = proxy.labels ?? {};
  const name = `address.ikada.io/${addressOf(proxy).replaceAll(":", "-").replace(/-$/, "-0")}`;
  const isProven = labels[name] === "proven" && labels["ikada.io/instances"] === "by-address";
  return isProven && labels["kuma.io/env"] !== "kubernetes" ? name : undefined;
}

/** Other zones use the same private addresses, and a floating address can be on two machines. */
export const isOnMachineOf = (proxy: Dataplane, other: Dataplane) =>
  machineLabel(proxy) !== undefined &&
  machineLabel(other) === machineLabel(proxy) &&
  zoneOf(other) === zoneOf(proxy);

/** Its units, users and containers, as its sidecar reports them. */
export function processesOf({ dataplaneInsight }: Dataplane): string {
  const text = at(dataplaneInsight, "metadata", "dynamicMetadata", "ikada.processes");
  if (typeof text !== "string") return "";
  return text.length > MAX_PROCESSES_LENGTH ? `${text.slice(0, MAX_PROCESSES_LENGTH)}…` : text;
}

export const portsOf = ({ dataplane }: Dataplane): number[] =>
  (dataplane.networking?.inbound ?? []).flatMap(({ port }) =>
    port && port !== PLACEHOLDER_PORT ? [port] : [],
  );
