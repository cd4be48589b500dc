// What lists and pages show of each kind of service.

import type { Schemas } from "../../api/client";
import { type Column, Labels } from "../../ui";
import { Chips, None, SERVICE } from "../common/names";
import { ReadyProxies, ServiceStatus } from "./Health";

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

const HEALTH: Column<MeshService | TagService>[] = [
  { header: "Status", cell: (service) => <ServiceStatus service={service} /> },
  { header: "Ready proxies", cell: (service) => <ReadyProxies service={service} /> },
];

export const MESH_SERVICE: Column<MeshService>[] = [
  ...HEALTH,
  { header: "Ports", cell: ({ spec }) => ports(spec.ports) },
  { header: "Host name", cell: ({ status }) => hostnames(status) },
  {
    header: "mTLS",
    cell: ({ status }) =>
      status?.tls?.status === "Ready" ? "Ready" : status?.tls?.status ? "Not ready" : <None />,
  },
];

export const MULTI_ZONE_SERVICE: Column<MultiZoneService>[] = [
  {
    header: "Selects",
    cell: ({ spec }) => <Labels labels={spec.selector?.meshService?.matchLabels} max={2} />,
  },
  { header: "Ports", cell: ({ spec }) => ports(spec.ports) },
  { header: "Host name", cell: ({ status }) => hostnames(status) },
];

export const MESH_EXTERNAL_SERVICE: Column<MeshExternalService>[] = [
  {
    header: "Port",
    cell: ({ spec: { match } }) => ports([{ port: match.port, appProtocol: match.protocol }]),
  },
  {
    header: "Endpoints",
    cell: ({ spec }) => (
      <Chips
        values={
          spec.endpoints?.map(({ address, port }) => (port ? `${address}:${port}` : address)) ?? []
        }
        max={3}
      />
    ),
  },
  {
    header: "TLS",
    cell: ({ spec }) => (spec.tls?.enabled ? (spec.tls.verification?.mode ?? "Secured") : "Off"),
  },
  { header: "Host name", cell: ({ status }) => hostnames(status) },
];

export const TAG_SERVICE: Column<TagService>[] = [
  ...HEALTH,
  { header: "Zones", cell: ({ zones }) => <Chips values={zones ?? []} max={3} /> },
  {
    header: "Address",
    cell: ({ addressPort }) => (addressPort ? <code>{addressPort}</code> : <None />),
  },
];

export const EXTERNAL_SERVICE: Column<ExternalService>[] = [
  { header: "Service", cell: ({ tags }) => tags?.[SERVICE] },
  {
    header: "Address",
    sort: "address",
    cell: ({ networking }) => <code>{networking?.address}</code>,
  },
  { header: "Protocol", cell: ({ tags }) => (tags?.["kuma.io/protocol"] ?? "tcp").toUpperCase() },
  { header: "TLS", cell: ({ networking }) => (networking?.tls?.enabled ? "On" : "Off") },
];

/** The kinds that a ServiceInsight is counted from. */
export const COUNTED_FROM = ["Dataplane", "DataplaneInsight", "ExternalService", "Mesh"];
