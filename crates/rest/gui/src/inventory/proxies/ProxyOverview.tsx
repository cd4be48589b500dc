import { Lock } from "lucide-react";
import { useMemo } from "react";
import { Link } from "react-router";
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
  Notice,
  Table,
  Time,
} from "../../ui";
import { useParam } from "../../url";
import { metaFacts } from "../common/DetailPage";
import { at, textOf } from "../common/describe";
import { LocalTable } from "../common/LocalTable";
import { Chips, ownLabels, SERVICE, WORKLOAD } from "../common/names";
import { type Stats, useStats } from "../envoy/hooks";
import { recentTraffic, type Traffic, WINDOW } from "../envoy/stats";
import { isHttp, trafficColumns } from "../envoy/Traffic";
import { PortDrawer } from "./PortDrawer";
import {
  isOutbound,
  type Port,
  portText,
  portTitle,
  trafficPrefixes,
  useLoaded,
  usePorts,
} from "./ports";
import { connectionFacts } from "./shared";
import { type Dataplane, isConnected, isHealthy } from "./status";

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
            ["Outgoing traffic", transparent !== undefined && reach],
            ["Loads services", loading],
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
          <Link
            to={`?port=${encodeURIComponent(port.name)}`}
            preventScrollReset
            onClick={(event) => event.stopPropagation()}
          >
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
  ports: readonly Port[];
  stats?: Stats;
  hasStats: boolean;
  /** The listeners that Envoy has, if the proxy loads services at their first use. */
  loaded?: ReadonlySet<string>;
}

function Ports({ proxy, ports, stats, hasStats, loaded }: PortsProps) {
  const [shown, show] = useParam("port");
  const traffic = useMemo(
    () =>
      new Map(
        ports.map((port) => [
          port.name,
          recentTraffic(stats?.history ?? [], trafficPrefixes(port)),
        ]),
      ),
    [ports, stats],
  );
  const outbounds = useMemo(() => {
    // Among many outbounds, those in use come first. The order does not follow the rates, so rows
    // stay where they are.
    const isUsed = (port: Port) =>
      Number(
        trafficPrefixes(port).some((prefix) => stats?.history.at(-1)?.scopes.get(prefix)?.cx_total),
      );
    const all = ports.filter(isOutbound).map((port) => ({
      port,
      used: Number(loaded?.has(port.name) ?? 0) + (isUsed(port) ? 2 : 0),
      title: portTitle(port),
    }));
    return all
      .sort((a, b) => b.used - a.used || a.title.localeCompare(b.title))
      .map(({ port }) => port);
  }, [ports, stats, loaded]);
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
          rows={ports.filter((port) => !isOutbound(port))}
          columns={portColumns(proxy, isGateway ? "Listener" : "Inbound", traffic, hasStats)}
          empty={
            <Empty title={isGateway ? "It has no listeners" : "It has no inbounds"}>
              {noInbounds}
            </Empty>
          }
        />
      </Card>
      <LocalTable
        {...table}
        title={isGateway ? "Backends" : "Outbounds"}
        label="Outbounds"
        rows={outbounds}
        columns={[...portColumns(proxy, "Destination", traffic, hasStats), inEnvoy]}
        searchText={portText}
        searchLabel="Filter by service or zone"
        empty={
          <Empty title={isGateway ? "It has no backends" : "It has no outbounds"}>
            {noOutbounds}
          </Empty>
        }
      />
    </>
  );
}

export function ProxyOverview({ proxy, reference }: { proxy: Dataplane; reference: ResourceRef }) {
  const can = useCan(proxy.mesh);
  const connected = isConnected(proxy.dataplaneInsight);
  const hasStats = connected && can.action("VIEW_STATS");
  const [query, stats] = [
    usePorts(reference, can.action("INSPECT")),
    useStats(reference, hasStats),
  ];
  const firstUse = proxy.dataplaneInsight?.firstUse;
  const isOnFirstUse = Boolean(firstUse?.known);
  const loaded = useLoaded(reference, firstUse?.loaded, hasStats && isOnFirstUse);
  const [shown] = useParam("port");
  const selected = query.data?.ports.find(({ name }) => name === shown);
  const limits = proxy.dataplane.networking?.transparentProxying;
  const outbounds = query.data?.ports.filter(isOutbound).length ?? 0;
  return (
    <>
      {query.data?.error && query.data.error !== proxy.dataplaneInsight?.lastError && (
        <Notice tone="bad" title="Its configuration cannot be generated">
          {query.data.error}
        </Notice>
      )}
      {query.data?.transparent &&
        !isOnFirstUse &&
        outbounds >= MANY_OUTBOUNDS &&
        !limits?.reachableBackends &&
        !limits?.reachableServices?.length && (
          <Notice title={`It can reach ${count(outbounds)} ports of other services`}>
            Each costs memory in Envoy. Start it with <code>--load-services on-first-use</code>, or
            list those that it calls in <code>reachableBackends</code>.
          </Notice>
        )}
      {hasStats && stats.error && (
        <Notice tone="warn" title="The control plane cannot read the statistics of this Envoy">
          {stats.error.message}
        </Notice>
      )}
      <Summary proxy={proxy} transparent={query.data?.transparent} />
      {can.ready && !can.action("INSPECT") ? (
        <Forbidden>
          The inbounds and outbounds of a proxy need the permission to inspect its mesh.
        </Forbidden>
      ) : (
        <Loaded query={query}>
          {({ ports }) => (
            <Ports
              proxy={proxy}
              ports={ports}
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
