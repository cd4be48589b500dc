import { useMemo } from "react";
import { type ResourceRef, resourcePath } from "../../api/kinds";
import { count } from "../../format";
import { useJson } from "../../live/hooks";
import { useCan } from "../../session/permissions";
import {
  Badge,
  Card,
  type Column,
  Drawer,
  Empty,
  Facts,
  Labels,
  Loaded,
  Notice,
  TableCard,
} from "../../ui";
import { useParam } from "../../url";
import { DetailPage, metaFacts, useRouteResource, yamlTab } from "../common/DetailPage";
import { LocalTable } from "../common/LocalTable";
import { labelsFact, ownLabels, SERVICE } from "../common/names";
import { clusterText, EndpointTable, envoyTabs, healthyEndpoints } from "../envoy/EnvoyViews";
import { useClusters, useStats } from "../envoy/hooks";
import { type Cluster, isSystemCluster } from "../envoy/pages";
import { recentTraffic } from "../envoy/stats";
import { TrafficCharts, trafficColumns } from "../envoy/Traffic";
import { OfflineNotice, ProblemNotices, StateBadge } from "../proxies/Problems";
import { BundleButton, connectionFacts, connectionsTab } from "../proxies/shared";
import { insightProblems, isConnected } from "../proxies/status";
import {
  closedText,
  insightOf,
  isOfOtherZone,
  socket,
  specOf,
  useZoneProxyState,
  type ZoneProxy,
  type ZoneProxyType,
} from "./zoneProxy";

/** The listener and the destinations of a zone proxy, with their rates. */
function ZoneTraffic({ proxy, listener }: { proxy: ResourceRef; listener: string }) {
  const [clusters, { data: stats }] = [useClusters(proxy), useStats(proxy)];
  const [shown, show] = useParam("show");
  const destinations = useMemo(
    () => clusters.data?.filter(({ name }) => !isSystemCluster(name)) ?? [],
    [clusters.data],
  );
  const selected = destinations.find(({ name }) => name === shown);
  const history = stats?.history ?? [];
  const prefixes = ({ statName }: Cluster) => [`cluster.${statName}.`];
  const hasRequests = (cluster: Cluster) =>
    prefixes(cluster).some((prefix) => history.at(-1)?.scopes.get(prefix)?.rq_2xx !== undefined);
  const columns: Column<Cluster>[] = [
    { header: "Cluster", cell: ({ name }) => <code>{name}</code> },
    healthyEndpoints,
    ...trafficColumns<Cluster>(
      (cluster) => recentTraffic(history, prefixes(cluster)),
      hasRequests,
      proxy.type === "ZoneIngress",
    ),
  ];
  // With unified names the listener's statistics are not named by its address. Its connections are
  // then those of its destinations.
  const own = `listener.${listener.replaceAll(":", "_")}.`;
  const ofListener = history.at(-1)?.scopes.has(own) ? [own] : destinations.flatMap(prefixes);
  const listenerColumns = trafficColumns<string>(
    () => {
      const [connections, data] = [
        recentTraffic(history, ofListener),
        recentTraffic(history, destinations.flatMap(prefixes)),
      ];
      return connections && data && { ...connections, received: data.received, sent: data.sent };
    },
    () => false,
    true,
  );
  return (
    <Loaded query={clusters}>
      {() => (
        <>
          <TableCard
            title="Listener"
            rows={[listener]}
            rowKey={String}
            columns={[
              { header: "Address", cell: (text) => <code>{text}</code> },
              ...listenerColumns,
            ]}
          />
          <LocalTable
            title="Destinations"
            label="Destinations"
            rows={destinations}
            columns={columns}
            rowKey={({ name }) => name}
            selected={shown}
            onSelect={({ name }) => show(name)}
            searchText={clusterText}
            searchLabel="Filter by name or address"
            empty={
              <Empty title="It has no destinations">
                A zone proxy serves only the meshes that have mTLS.
              </Empty>
            }
          />
          {selected && (
            <Drawer wide title={selected.name} onClose={() => show()}>
              <EndpointTable endpoints={selected.endpoints} />
              <TrafficCharts
                history={history}
                prefixes={prefixes(selected)}
                http={hasRequests(selected)}
              />
            </Drawer>
          )}
        </>
      )}
    </Loaded>
  );
}

function Overview({ proxy, reference }: { proxy: ZoneProxy; reference: ResourceRef }) {
  const can = useCan();
  const closed = closedText(proxy, useZoneProxyState("ZoneIngress")(proxy));
  const { address, port, advertisedAddress, advertisedPort } = specOf(proxy).networking ?? {};
  const [listener = "", advertised] = [
    socket(address, port),
    socket(advertisedAddress, advertisedPort),
  ];
  return (
    <>
      <div className="inv-cards">
        <Card title="Proxy">
          <Facts
            items={[
              ["Address", listener && <code key="address">{listener}</code>],
              [
                "Advertised address",
                closed ?? (advertised && <code key="advertised">{advertised}</code>),
              ],
              ...metaFacts(proxy).filter(([name]) => name !== "Labels"),
              ["Labels", labelsFact(ownLabels(proxy.labels))],
            ]}
          />
        </Card>
        {!isOfOtherZone(proxy) && (
          <Card title="Connection">
            <Facts items={connectionFacts(insightOf(proxy))} />
          </Card>
        )}
      </div>
      {isConnected(insightOf(proxy)) && can.action("VIEW_STATS") && can.action("VIEW_CLUSTERS") && (
        <ZoneTraffic proxy={reference} listener={listener} />
      )}
    </>
  );
}

type Offer = NonNullable<ReturnType<typeof specOf>["availableServices"]>[number];

const offerText = (offer: Offer) => JSON.stringify(offer).toLowerCase();

const OFFER_COLUMNS: Column<Offer>[] = [
  {
    header: "Service",
    cell: ({ tags, externalService }) =>
      `${tags?.[SERVICE]}${externalService ? " (external)" : ""}`,
  },
  { header: "Mesh", cell: ({ mesh }) => mesh },
  {
    header: "Tags",
    cell: ({ tags: { [SERVICE]: _, ...tags } = {} }) => <Labels labels={tags} max={4} />,
  },
  { header: "Instances", numeric: true, cell: ({ instances = 0 }) => count(instances) },
];

function ZoneProxyPage({ type }: { type: ZoneProxyType }) {
  const resource = useRouteResource(type);
  const zoneProxyState = useZoneProxyState(type);
  const can = useCan();
  const query = useJson<ZoneProxy>(`${resourcePath(resource)}/_overview`, undefined, {
    watch: [type, `${type}Insight`],
  });
  return (
    <DetailPage resource={resource} query={query} list="Zone proxies">
      {(proxy) => {
        const [insight, offers, isRemote] = [
          insightOf(proxy),
          specOf(proxy).availableServices ?? [],
          isOfOtherZone(proxy),
        ];
        const services = (
          <LocalTable
            label="Offered services"
            rows={offers}
            columns={OFFER_COLUMNS}
            searchText={offerText}
            searchLabel="Filter by service, mesh or tag"
            empty={
              <Empty title="It offers no services by tag">
                MeshServices are not listed here. Other zones learn of them from the global.
              </Empty>
            }
          />
        );
        return {
          badges: (
            <>
              <StateBadge state={zoneProxyState(proxy)} />
              <Badge>{type === "ZoneIngress" ? "Zone ingress" : "Zone egress"}</Badge>
            </>
          ),
          actions: !isRemote && <BundleButton proxy={resource} />,
          notices: isRemote ? (
            <Notice>Its own zone and the global know its state and can read its Envoy.</Notice>
          ) : (
            <>
              <OfflineNotice insight={insight} />
              <ProblemNotices problems={insightProblems(insight)} />
            </>
          ),
          tabs: [
            {
              path: "",
              label: "Overview",
              content: <Overview proxy={proxy} reference={resource} />,
            },
            {
              path: "services",
              label: "Services",
              count: offers.length,
              hidden: !offers.length,
              content: services,
            },
            ...(isRemote
              ? []
              : [...envoyTabs(resource, isConnected(insight), can), connectionsTab(insight)]),
            yamlTab(resource),
          ],
        };
      }}
    </DetailPage>
  );
}

export const ZoneIngressPage = () => <ZoneProxyPage type="ZoneIngress" />;
export const ZoneEgressPage = () => <ZoneProxyPage type="ZoneEgress" />;
