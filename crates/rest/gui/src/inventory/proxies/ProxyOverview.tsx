import { Lock } from "lucide-react";
import { useMemo } from "react";
import { Link, useSearchParams } from "react-router";
import type { ResourceRef } from "../../api/kinds";
import { count } from "../../format";
import { listLink } from "../../links";
import { useCan } from "../../session/permissions";
import {
  Badge,
  Card,
  type Column,
  Empty,
  Facts,
  Forbidden,
  Labels,
  Loaded,
  NO_MATCH,
  Notice,
  Pager,
  SearchBox,
  Table,
  Time,
} from "../../ui";
import { type ListParams, useListParams, useParam } from "../../url";
import { metaFacts } from "../common/DetailPage";
import { at, textOf } from "../common/describe";
import { Chips, ownLabels, SERVICE, WORKLOAD } from "../common/names";
import { type Stats, useStats } from "../envoy/hooks";
import { recentTraffic, type Traffic, WINDOW } from "../envoy/stats";
import { isHttp, trafficColumns } from "../envoy/Traffic";
import { processesOf } from "./machine";
import { PortDrawer } from "./PortDrawer";
import { isOutbound, type Port, portTitle, trafficPrefixes, useLoaded, usePorts } from "./ports";
import { SharedMachine } from "./SharedMachine";
import { connectionFacts } from "./shared";
import { type Dataplane, isConnected, isHealthy } from "./status";
import { portsInUse } from "./usage";

/**
 * From this many outbounds on, a transparent proxy without a list of reachable services gets a
 * hint.
 */
const MANY_OUTBOUNDS = 100;

function Summary({ proxy, transparent }: { proxy: Dataplane; transparent?: boolean }) {
  const [networking, certificate] = [proxy.dataplane.networking, proxy.dataplaneInsight?.mTLS];
  const [workload, firstUse] = [proxy.labels?.[WORKLOAD], proxy.dataplaneInsight?.firstUse];
  const loading = firstUse?.reason
    ? `All at once, because ${firstUse.reason}`
    : firstUse && `On first use: ${count(firstUse.loaded)} of ${count(firstUse.known)} so far`;
  const reach = transparent
    ? "Transparent proxy"
    : networking?.gateway?.type === "BUILTIN"
      ? "By its routes"
      : "Only to its listed outbounds";
  return (
    <div className="inv-cards">
      <Card title="Proxy">
        <Facts
          items={[
            ["Address", <code key="address">{networking?.address}</code>],
            [
              "Advertised as",
              networking?.advertisedAddress && (
                <code key="advertised">{networking.advertisedAddress}</code>
              ),
            ],
            [
              "Workload",
              workload && (
                <Link
                  key="workload"
                  to={`${listLink("Workload", proxy.mesh)}?q=${encodeURIComponent(workload)}`}
                >
                  {workload}
                </Link>
              ),
            ],
            ["Processes", processesOf(proxy)],
            ["Outgoing traffic", transparent !== undefined && reach],
            ["Loads services", loading],
            ["Catalogue", firstUse?.noCatalogue && `Not used, because ${firstUse.noCatalogue}`],
            [
              "Gateway tags",
              networking?.gateway && <Labels key="tags" labels={networking.gateway.tags} />,
            ],
            ...metaFacts({ ...proxy, creationTime: undefined, modificationTime: undefined }).filter(
              ([name]) => name !== "Labels",
            ),
            ["Labels", <Labels key="labels" labels={ownLabels(proxy.labels)} />],
          ]}
        />
      </Card>
      <Card title="Connection">
        <Facts items={connectionFacts(proxy.dataplaneInsight)} />
      </Card>
      <Card title="Certificate">
        {certificate?.certificateExpirationTime ? (
          <Facts
            items={[
              ["Expires", <Time key="expires" value={certificate.certificateExpirationTime} />],
              ["Issued", <Time key="issued" value={certificate.lastCertificateRegeneration} />],
              ["Issued by", certificate.issuedBackend],
              ["SPIFFE ID", textOf(at(certificate, "spiffeId"))],
              ["Trusts", <Chips key="trusts" values={certificate.supportedBackends ?? []} />],
              ["Issued so far", certificate.certificateRegenerations],
            ]}
          />
        ) : (
          <p className="muted">
            It has none. A connected proxy gets one when its mesh has mTLS, or when a MeshIdentity
            selects it.
          </p>
        )}
      </Card>
    </div>
  );
}

function portColumns(
  proxy: Dataplane,
  header: string,
  traffic: ReadonlyMap<string, Traffic | undefined>,
  hasStats: boolean,
  linkTo: (port: Port) => string,
): Column<Port>[] {
  const isUnready = ({ role, port }: Port) =>
    role === "inbound" &&
    proxy.dataplane.networking?.inbound?.some((one) => one.port === port && !isHealthy(one));
  const subset = (port: Port) =>
    Object.fromEntries(
      Object.entries(isOutbound(port) ? port.tags : {}).filter(([key]) => key !== SERVICE),
    );
  const columns: Column<Port>[] = [
    {
      header,
      cell: (port) => (
        <span className="row inv-port">
          <Link to={linkTo(port)} preventScrollReset onClick={(event) => event.stopPropagation()}>
            {portTitle(port)}
          </Link>
          {port.destination?.zone && <span className="muted">in {port.destination.zone}</span>}
          {Object.keys(subset(port)).length > 0 && <Labels labels={subset(port)} max={2} />}
          {isUnready(port) && <Badge tone="warn">Not ready</Badge>}
        </span>
      ),
    },
    {
      header: "Protocol",
      cell: ({ protocol, tls }) => (
        <span className="inv-protocol">
          {protocol.toUpperCase()}
          {tls && <Lock role="img" aria-hidden={false} aria-label="with TLS" />}
        </span>
      ),
    },
    { header: "Listens on", cell: ({ address, port }) => <code>{`${address}:${port}`}</code> },
  ];
  const rates = trafficColumns<Port>(
    ({ name }) => traffic.get(name),
    ({ protocol }) => isHttp(protocol),
  );
  return hasStats ? [...columns, ...rates] : columns;
}

interface PortsProps {
  proxy: Dataplane;
  inbounds: readonly Port[];
  /** The page that `list` describes. */
  outbounds: ReturnType<typeof usePorts>;
  list: ListParams;
  stats?: Stats;
  hasStats: boolean;
  /** The listeners that Envoy has, if the proxy loads services at their first use. */
  loaded?: ReadonlySet<string>;
}

function Ports({ proxy, inbounds, outbounds, list, stats, hasStats, loaded }: PortsProps) {
  const [shown, show] = useParam("port");
  const [params] = useSearchParams();
  const linkTo = ({ name }: Port) =>
    `?${new URLSearchParams({ ...Object.fromEntries(params), port: name })}`;
  const traffic = useMemo(
    () =>
      new Map(
        [...inbounds, ...(outbounds.data?.ports ?? [])].map((port) => [
          port.name,
          recentTraffic(stats?.history ?? [], trafficPrefixes(port)),
        ]),
      ),
    [inbounds, outbounds.data, stats],
  );
  const total = outbounds.data?.total ?? 0;
  const inEnvoy: Column<Port> = {
    header: "In Envoy",
    hidden: !loaded,
    cell: ({ name }) =>
      loaded?.has(name) ? (
        <Badge tone="ok">Loaded</Badge>
      ) : (
        <span className="muted">Not loaded</span>
      ),
  };
  const isGateway = proxy.dataplane.networking?.gateway?.type === "BUILTIN";
  const table = {
    rowKey: ({ name }: Port) => name,
    selected: shown,
    onSelect: ({ name }: Port) => show(name),
  };
  const noInbounds = isGateway
    ? "No MeshGateway selects this proxy. Create one whose selector has its gateway tags."
    : "It only makes calls.";
  const noOutbounds = isGateway
    ? "Create a MeshHTTPRoute or MeshTCPRoute that targets its MeshGateway."
    : "List them in networking.outbound of the Dataplane, or use a transparent proxy.";
  return (
    <>
      <Card
        flush
        title={isGateway ? "Listeners" : "Inbounds"}
        description={
          hasStats &&
          `Rates of the last ${WINDOW / 1000} seconds, read from Envoy while this page is open.`
        }
      >
        <Table
          {...table}
          label="Inbounds"
          rows={inbounds}
          columns={portColumns(
            proxy,
            isGateway ? "Listener" : "Inbound",
            traffic,
            hasStats,
            linkTo,
          )}
          empty={
            <Empty title={isGateway ? "It has no listeners" : "It has no inbounds"}>
              {noInbounds}
            </Empty>
          }
        />
      </Card>
      <Card
        flush
        title={isGateway ? "Backends" : "Outbounds"}
        actions={<SearchBox label="Filter by service or zone" />}
      >
        <Loaded query={outbounds}>
          {({ ports }) => (
            <Table
              {...table}
              label="Outbounds"
              rows={ports}
              columns={[...portColumns(proxy, "Destination", traffic, hasStats, linkTo), inEnvoy]}
              empty={
                list.search || total ? (
                  NO_MATCH
                ) : (
                  <Empty title={isGateway ? "It has no backends" : "It has no outbounds"}>
                    {noOutbounds}
                  </Empty>
                )
              }
            />
          )}
        </Loaded>
        <Pager list={list} total={total} />
      </Card>
    </>
  );
}

export function ProxyOverview({ proxy, reference }: { proxy: Dataplane; reference: ResourceRef }) {
  const can = useCan(proxy.mesh);
  const connected = isConnected(proxy.dataplaneInsight);
  const hasStats = connected && can.action("VIEW_STATS");
  const stats = useStats(reference, hasStats);
  const firstUse = proxy.dataplaneInsight?.firstUse;
  const isOnFirstUse = Boolean(firstUse?.known);
  const loaded = useLoaded(reference, firstUse?.loaded, hasStats && isOnFirstUse);

  const mayInspect = can.action("INSPECT");
  const list = useListParams();
  const isGateway = proxy.dataplane.networking?.gateway?.type === "BUILTIN";
  const inbounds = usePorts(reference, { direction: "inbound" }, mayInspect);
  const outbounds = usePorts(
    reference,
    {
      direction: "outbound",
      search: list.search,
      first: portsInUse(stats.data?.history.at(-1), loaded, isGateway),
      size: list.size,
      offset: list.query.offset,
    },
    mayInspect,
  );

  // A link can name a port that is on another page.
  const [shown] = useParam("port");
  const listed = [inbounds, outbounds]
    .flatMap(({ data }) => data?.ports ?? [])
    .find(({ name }) => name === shown);
  const named = usePorts(reference, { name: shown }, mayInspect && !!shown && !listed);
  const selected = listed ?? named.data?.ports[0];

  const limits = proxy.dataplane.networking?.transparentProxying;
  const reachable = list.search ? 0 : (outbounds.data?.total ?? 0);
  const error = inbounds.data?.error ?? outbounds.data?.error;
  return (
    <>
      {error && error !== proxy.dataplaneInsight?.lastError && (
        <Notice tone="bad" title="Its configuration cannot be generated">
          {error}
        </Notice>
      )}
      {inbounds.data?.transparent &&
        !isOnFirstUse &&
        reachable >= MANY_OUTBOUNDS &&
        !limits?.reachableBackends &&
        !limits?.reachableServices?.length && (
          <Notice title={`It can reach ${count(reachable)} ports of other services`}>
            Each costs memory in Envoy. Start it with <code>--load-services on-first-use</code>, or
            list those that it calls in <code>reachableBackends</code>.
          </Notice>
        )}
      {hasStats && stats.error && (
        <Notice tone="warn" title="The control plane cannot read the statistics of this Envoy">
          {stats.error.message}
        </Notice>
      )}
      <Summary proxy={proxy} transparent={inbounds.data?.transparent} />
      <SharedMachine proxy={proxy} />
      {can.ready && !mayInspect ? (
        <Forbidden>
          The inbounds and outbounds of a proxy need the permission to inspect its mesh.
        </Forbidden>
      ) : (
        <Loaded query={inbounds}>
          {({ ports }) => (
            <Ports
              proxy={proxy}
              inbounds={ports}
              outbounds={outbounds}
              list={list}
              stats={stats.error ? undefined : stats.data}
              hasStats={hasStats}
              loaded={loaded}
            />
          )}
        </Loaded>
      )}
      {selected && (
        <PortDrawer
          proxy={reference}
          port={selected}
          isConnected={connected}
          isUnloaded={selected.role === "outbound" && loaded?.has(selected.name) === false}
        />
      )}
    </>
  );
}
