// The words for an incident. The control plane finds its cause, and the GUI never derives one.

import type { Schemas } from "../api/client";
import type { Write } from "../policies/recent";
import type { Tone } from "../ui";

export type Incident = Schemas["Incident"];
export type IncidentCause = Schemas["IncidentCause"];
export type ServiceRef = Schemas["ServiceRef"];

/** Each name must fit on a card of the map. */
const CAUSES: Record<IncidentCause, string> = {
  denied: "Denied",
  timeout: "Timeout",
  "circuit-breaker": "Circuit breaker",
  "rate-limit": "Rate limit",
  "fault-injection": "Injected fault",
  "no-route": "No route",
  "application-errors": "Application errors",
  "application-hangs": "Application hangs",
  "application-closes": "Application closes",
  "application-down": "Application down",
  "no-instance": "No instance",
  "proxy-unreachable": "Proxy unreachable",
  "proxy-missing": "Proxy missing",
  "wrong-address": "Wrong address",
  "tunnel-missing": "Tunnel missing",
  "tunnel-broken": "Tunnel broken",
  "large-packets-lost": "Large packets lost",
  "zone-drained": "Zone drained",
  "zone-unreachable": "Zone unreachable",
  "wrong-clock": "Wrong clock",
  "certificate-rejected": "Certificate rejected",
  "unknown-name": "Unknown name",
  "unknown-port": "Unknown port",
  "proxy-rejects": "Rejected by a proxy",
  "health-check": "Health check fails",
  unknown: "Cause unknown",
};

export const causeName = (cause: IncidentCause) => CAUSES[cause] ?? CAUSES.unknown;

export const incidentTone = ({ severity }: Incident): Tone =>
  severity === "critical" ? "bad" : "warn";

/** Keeps the control plane's order within each severity. */
export const criticalFirst = (incidents: readonly Incident[]) =>
  incidents.toSorted(
    (a, b) => Number(b.severity === "critical") - Number(a.severity === "critical"),
  );

/** A host name that DNS did not resolve is listed like a service, but has no page. */
export const isUnresolved = ({ id }: ServiceRef) => id.startsWith("unresolved/");

const KINDS: Partial<Record<ServiceRef["kind"], string>> = {
  gateway: "gateway",
  multiZone: "multi-zone",
  external: "external",
};

/** What tells a service from others of the same name. */
export function qualifierOf(service: ServiceRef): string {
  if (isUnresolved(service)) return "unresolved name";
  return [service.zone, KINDS[service.kind]].filter(Boolean).join(" ");
}

const HOPS: Record<Schemas["HopRole"], string> = {
  clientSidecar: "The client's sidecar",
  egress: "The egress",
  ingress: "The ingress",
  serverSidecar: "The server's sidecar",
  application: "The application",
};

export function hopText({ role, name, zone, address }: Schemas["Hop"]): string {
  const proxy = name && (role === "application" ? `behind ${name}` : name);
  return [HOPS[role], proxy, zone && `in ${zone}`, address && `at ${address}`]
    .filter(Boolean)
    .join(" ");
}

/** The title of an incident that has no service. An offline or drained zone is not its ingress. */
export function placeText({ cause, places: [place] }: Pick<Incident, "cause" | "places">) {
  if (!place) return undefined;
  const isOfZone = !place.name && (cause === "unknown" || cause === "zone-drained");
  return isOfZone && place.zone ? `Zone ${place.zone}` : hopText(place);
}

/** A policy from another control plane is stored under its name with a hash. */
const HASH = /-[a-z0-9]{16}(\.[^.]+)?$/;

/**
 * The last write before an incident of a policy that it names. `writes` has the newest first.
 */
export function lastPolicyWrite(
  writes: readonly Write[],
  { policies, since }: Pick<Incident, "policies" | "since">,
) {
  const isNamed = ({ entry }: Write) =>
    policies.some(
      ({ type, name }) =>
        type === entry.type && [entry.name, entry.name.replace(HASH, "")].includes(name),
    );
  return writes.find((write) => isNamed(write) && Date.parse(write.entry.time) <= since);
}
