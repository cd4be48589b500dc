// The services among which a form lets the user choose, and how a policy names them and their
// proxies.

import { useQuery } from "@tanstack/react-query";
import { getJson, type List, type Resource, type Schemas } from "../../api/client";
import { listAll, listPath } from "../../api/kinds";
import { config } from "../../config";
import { useMesh } from "../../inventory/common/counts";
import { at, listOf, textOf } from "../../inventory/common/describe";
import {
  displayName,
  NAMESPACE,
  namespaceOf,
  WORKLOAD,
  ZONE,
  zoneOf,
} from "../../inventory/common/names";
import { useLive } from "../../live/hooks";
import { useCan } from "../../session/permissions";
import { ONCE } from "../change/write";
import type { TargetRef } from "../summary";
import type { Port, Service } from "./tasks";

const NOTES = {
  MeshService: "",
  MeshMultiZoneService: "multi-zone",
  MeshExternalService: "external",
};

/** The choice that stands for a service's resource. */
export function titleOf(service: Resource): string {
  const zone =
    config.mode === "global" || service.labels?.["kuma.io/origin"] === "global"
      ? zoneOf(service)
      : "";
  const notes = [namespaceOf(service), zone, NOTES[service.type as keyof typeof NOTES]].filter(
    Boolean,
  );
  return displayName(service) + (notes.length ? ` (${notes.join(", ")})` : "");
}

/**
 * A resource that passes between zones changes its name, and one from Kubernetes has a namespace,
 * so labels name those.
 */
function referenceTo(service: Resource): TargetRef {
  const [name, namespace] = [displayName(service), namespaceOf(service)];
  if (config.mode !== "global" && name === service.name) return { kind: service.type, name };
  const zone = service.type === "MeshService" && zoneOf(service);
  return {
    kind: service.type,
    labels: {
      "kuma.io/display-name": name,
      ...(namespace && { [NAMESPACE]: namespace }),
      ...(zone && { [ZONE]: zone }),
    },
  };
}

function ofResource(service: Resource): Service {
  const match = at(service.spec, "match") as { port: number; protocol?: string } | undefined;
  const ports = match
    ? [{ port: match.port, appProtocol: match.protocol }]
    : (listOf(at(service.spec, "ports")) as Port[]);
  const tags = at(service.spec, "selector", "dataplaneTags") as Record<string, string> | undefined;
  const zone = config.mode === "global" && zoneOf(service);
  const own = service.type === "MeshService" && {
    proxies: { meshService: service.name },
    selector: tags && { kind: "MeshSubset", tags: { ...tags, ...(zone && { [ZONE]: zone }) } },
  };
  return {
    title: titleOf(service),
    name: displayName(service),
    reference: referenceTo(service),
    ports,
    ...own,
  };
}

export function useServices(mesh: string) {
  const [can, { data, isPending }] = [useCan(mesh), useMesh(mesh)];
  const mode = data?.meshServices?.mode ?? "Disabled";
  const read = async (signal: AbortSignal) => {
    const list = <T>(type: string, isUsed = true, query = {}) =>
      isUsed && can.type("read", type) ? listAll<T>(type, mesh, query, signal) : [];
    const [tagged, ...resources] = await Promise.all([
      list<Schemas["ServiceInsight"]>("ServiceInsight", mode !== "Exclusive", { type: "internal" }),
      ...Object.keys(NOTES).map((type) => list<Resource>(type)),
    ]);
    const byTag = tagged.map(({ name }): Service => {
      const reference = { kind: "MeshService", name };
      return {
        title: name,
        name,
        reference,
        ports: [],
        proxies: { service: name },
        selector: reference,
      };
    });
    const all = new Map(
      [...byTag, ...resources.flat().map(ofResource)].map((service) => [service.title, service]),
    );
    return [...all.values()].sort((a, b) =>
      a.title.localeCompare(b.title, "en", { numeric: true }),
    );
  };
  return useLive(["services", mesh, mode], read, { enabled: can.ready && !isPending });
}

/** The labels by which people name a workload, in the order in which they are tried. */
const NAMING = [WORKLOAD, "app.kubernetes.io/name", "app"];

/**
 * Finds a reference that selects exactly the proxies of a service, and the protocol of their
 * inbound.
 */
async function inspectProxies(
  mesh: string,
  { name, proxies, selector }: Service,
  signal: AbortSignal,
) {
  const list = (query: object) =>
    getJson<List<Schemas["DataplaneOverview"]>>(
      `${listPath("Dataplane", mesh)}/_overview`,
      { size: 1, ...query },
      signal,
    );
  const {
    items: [first],
    total,
  } = await list({ ...proxies });
  const inbound = first?.dataplane.networking?.inbound?.find(
    ({ tags }) => tags?.["kuma.io/service"] === name,
  );
  const protocol = textOf(at(inbound, "protocol")) || inbound?.tags?.["kuma.io/protocol"];
  const found = {
    protocol: first && (protocol ?? "tcp"),
    inbounds: first?.dataplane.networking?.inbound?.length ?? 0,
  };
  const own = first?.labels ?? {};
  const scopes = [[NAMESPACE], [NAMESPACE, ZONE]];
  for (const keys of NAMING.filter((key) => own[key]).flatMap((key) =>
    scopes.map((scope) => [key, ...scope]),
  )) {
    const labels = Object.fromEntries(keys.flatMap((key) => (own[key] ? [[key, own[key]]] : [])));
    const filters = Object.fromEntries(
      Object.entries(labels).map(([key, value]) => [`filter[labels.${key}]`, value]),
    );
    const [all, ofService] = await Promise.all([list(filters), list({ ...filters, ...proxies })]);
    if (all.total === total && ofService.total === total)
      return { targetRef: { kind: "Dataplane", labels }, ...found };
  }
  return { targetRef: selector, ...found };
}

export function useProxies(mesh: string, service?: Service) {
  return useQuery({
    queryKey: ["proxies-of", mesh, service?.title],
    queryFn: ({ signal }) =>
      service?.proxies
        ? inspectProxies(mesh, service, signal)
        : { targetRef: undefined, protocol: undefined, inbounds: 0 },
    ...ONCE,
  });
}
