// What lists and pages show of each kind of service.

import type { Schemas } from "../../api/client";
import { type Column, Labels, Status } from "../../ui";
import { Share } from "../common/counts";
import { Chips, None, SERVICE } from "../common/names";
import type { State } from "../proxies/status";

export type MeshService = Schemas["MeshService"];
export type MultiZoneService = Schemas["MeshMultiZoneService"];
export type MeshExternalService = Schemas["MeshExternalService"];
export type TagService = Schemas["ServiceInsight"];
export type ExternalService = Schemas["ExternalService"];

const ports = (all: readonly { port: number; appProtocol?: string }[] = []) => (
  <Chips values={all.map(({ port, appProtocol }) => `${port}/${appProtocol ?? "tcp"}`)} max={3} />
);

const hostnames = (status?: { addresses?: { hostname?: string }[] }) => (
  <Chips values={status?.addresses?.flatMap(({ hostname }) => hostname ?? []) ?? []} max={1} />
);

export const availability = ({ spec }: MeshService): State =>
  spec.state === "Available" ? { text: "Available", tone: "ok" } : { text: "Unavailable", tone: "bad" };

const TAG_STATES: Record<string, State> = {
  online: { text: "Online", tone: "ok" },
  partially_degraded: { text: "Degraded", tone: "warn" },
  offline: { text: "Offline", tone: "bad" },
};
export const tagServiceState = ({ status = "" }: TagService): State => TAG_STATES[status] ?? { text: "No proxies", tone: "neutral" };

const state = ({ tone, text }: State) => <Status tone={tone}>{text}</Status>;

export const MESH_SERVICE: Column<MeshService>[] = [
  { header: "Status", cell: (service) => state(availability(service)) },
  { header: "Healthy proxies", cell: ({ status }) => <Share good={status?.dataplaneProxies?.healthy} total={status?.dataplaneProxies?.total} /> },
  { header: "Ports", cell: ({ spec }) => ports(spec.ports) },
  { header: "Host name", cell: ({ status }) => hostnames(status) },
  { header: "mTLS", cell: ({ status }) => (status?.tls?.status === "Ready" ? "Ready" : status?.tls?.status ? "Not ready" : <None />) },
];

export const MULTI_ZONE_SERVICE: Column<MultiZoneService>[] = [
  { header: "Selects", cell: ({ spec }) => <Labels labels={spec.selector?.meshService?.matchLabels} max={2} /> },
  { header: "Ports", cell: ({ spec }) => ports(spec.ports) },
  { header: "Host name", cell: ({ status }) => hostnames(status) },
];

export const MESH_EXTERNAL_SERVICE: Column<MeshExternalService>[] = [
  { header: "Port", cell: ({ spec: { match } }) => ports([{ port: match.port, appProtocol: match.protocol }]) },
  {
    header: "Endpoints",
    cell: ({ spec }) => <Chips values={spec.endpoints?.map(({ address, port }) => (port ? `${address}:${port}` : address)) ?? []} max={3} />,
  },
  { header: "TLS", cell: ({ spec }) => (spec.tls?.enabled ? (spec.tls.verification?.mode ?? "Secured") : "Off") },
  { header: "Host name", cell: ({ status }) => hostnames(status) },
];

export const TAG_SERVICE: Column<TagService>[] = [
  { header: "Status", cell: (service) => state(tagServiceState(service)) },
  { header: "Online proxies", cell: ({ dataplanes }) => <Share good={dataplanes.online} total={dataplanes.total} /> },
  { header: "Zones", cell: ({ zones }) => <Chips values={zones ?? []} max={3} /> },
  { header: "Address", cell: ({ addressPort }) => (addressPort ? <code>{addressPort}</code> : <None />) },
];

export const EXTERNAL_SERVICE: Column<ExternalService>[] = [
  { header: "Service", cell: ({ tags }) => tags?.[SERVICE] },
  { header: "Address", cell: ({ networking }) => <code>{networking?.address}</code> },
  { header: "Protocol", cell: ({ tags }) => (tags?.["kuma.io/protocol"] ?? "tcp").toUpperCase() },
  { header: "TLS", cell: ({ networking }) => (networking?.tls?.enabled ? "On" : "Off") },
];

/** The kinds that a ServiceInsight is counted from. */
export const COUNTED_FROM = ["Dataplane", "DataplaneInsight", "ExternalService", "Mesh"];
