import type { ReactNode } from "react";
import type { Query } from "../../api/client";
import { config } from "../../config";
import { useRateColumns } from "../../map/rateColumns";
import { type Column, Labels, SelectFilter, Time } from "../../ui";
import { useParam } from "../../url";
import { Chips, None, ownLabels } from "../common/names";
import { ResourceList } from "../common/ResourceList";
import { processesOf } from "./machine";
import { ProblemNotices, ProxyStatus } from "./Problems";
import { type Dataplane, proxyProblems, proxyType, servicesOf, sidecarVersion } from "./status";

const STATUSES = [
  ["", "Any status"],
  ["online", "Online"],
  ["degraded", "Degraded"],
  ["offline", "Offline or unhealthy"],
  ["failing", "Failing"],
] as const;

const TYPES = [
  ["", "Any type"],
  ["false", "No gateways"],
  ["builtin", "Builtin gateways"],
  ["delegated", "Delegated gateways"],
  ["zone", "Zone proxies"],
] as const;

interface Props {
  /** Without it, the proxies of all meshes are listed. */
  mesh?: string;
  /** Selects the proxies of a service, a workload or a gateway. */
  query?: Query;
  /** The service whose rates are shown, by its name on the map. */
  service?: string;
  empty: ReactNode;
}

export function ProxyList({ mesh, query, service, empty }: Props) {
  const [[status], [type]] = [useParam("status"), useParam("type")];
  const rates = useRateColumns(mesh, service);
  const columns: Column<Dataplane>[] = [
    { header: "Mesh", cell: (proxy) => proxy.mesh, hidden: mesh !== undefined, sort: "mesh" },
    { header: "Status", cell: (proxy) => <ProxyStatus proxy={proxy} /> },
    ...rates,
    {
      header: "Type",
      cell: (proxy) => <span className="nowrap">{proxyType(proxy)}</span>,
      hidden: rates.length > 0,
    },
    {
      header: "Services",
      cell: (proxy) => <Chips values={servicesOf(proxy)} max={2} />,
      hidden: query !== undefined,
    },
    {
      header: "Labels",
      cell: ({ labels }) => <Labels labels={ownLabels(labels)} max={2} />,
      hidden: query === undefined,
    },
    {
      header: "Address",
      cell: (proxy) => (
        <>
          <code>{proxy.dataplane.networking?.address}</code>
          {processesOf(proxy) && <div className="muted">{processesOf(proxy)}</div>}
        </>
      ),
      sort: "address",
    },
    {
      header: "Certificate expires",
      cell: ({ dataplaneInsight }) => (
        <Time value={dataplaneInsight?.mTLS?.certificateExpirationTime} />
      ),
    },
    {
      header: "Version",
      cell: ({ dataplaneInsight }) => (
        <span className="nowrap">{sidecarVersion(dataplaneInsight) || <None />}</span>
      ),
    },
  ];
  return (
    <ResourceList<Dataplane>
      type="Dataplane"
      mesh={mesh}
      overview
      byZone={config.mode === "global" && !query}
      query={{ status, ...(type === "zone" ? { zoneProxy: true } : { gateway: type }), ...query }}
      columns={columns}
      isFiltered={Boolean(status || type)}
      filters={
        <>
          <SelectFilter label="Status" param="status" options={STATUSES} />
          {!query && <SelectFilter label="Type" param="type" options={TYPES} />}
        </>
      }
      notices={(proxy) => <ProblemNotices problems={proxyProblems(proxy)} />}
      empty={empty}
    />
  );
}
