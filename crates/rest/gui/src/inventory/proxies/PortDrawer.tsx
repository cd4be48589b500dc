import { useMemo } from "react";
import type { ResourceRef } from "../../api/kinds";
import { useCan } from "../../session/permissions";
import { Drawer, Empty, Facts, Loaded, ParamTabs, TextView } from "../../ui";
import { useParam, useSetParams } from "../../url";
import { labelsFact, NamedLink } from "../common/names";
import { EndpointTable, EntryText, NotConnected } from "../envoy/EnvoyViews";
import { useClusters, useDump, useStats } from "../envoy/hooks";
import { statsUnder } from "../envoy/stats";
import { isHttp, TrafficCharts } from "../envoy/Traffic";
import { Effective } from "./Effective";
import { isOutbound, type Port, portTitle, ROLES, trafficPrefixes } from "./ports";

interface Props {
  proxy: ResourceRef;
  port: Port;
}

function PortTraffic({ proxy, port }: Props) {
  return (
    <Loaded query={useStats(proxy)}>
      {({ history }) => (
        <TrafficCharts
          history={history}
          prefixes={trafficPrefixes(port)}
          http={isHttp(port.protocol)}
        />
      )}
    </Loaded>
  );
}

function PortStats({ proxy, port }: Props) {
  return (
    <Loaded query={useStats(proxy)}>
      {({ text }) => <TextView text={statsUnder(text, port.statPrefixes)} label="the stats" />}
    </Loaded>
  );
}

function PortEndpoints({ proxy, port }: Props) {
  return (
    <Loaded query={useClusters(proxy)}>
      {(clusters) => (
        <EndpointTable
          endpoints={clusters
            .filter(({ name }) => port.clusters.includes(name))
            .flatMap(({ endpoints }) => endpoints)}
          showCluster={port.clusters.length > 1}
        />
      )}
    </Loaded>
  );
}

function PortDump({ proxy, port }: Props) {
  const query = useDump(proxy);
  const entries = useMemo(() => {
    const names: Record<string, string[]> = {
      Listener: [port.name],
      Route: port.routeConfigurations,
      Cluster: port.clusters,
      Endpoints: port.clusters,
    };
    const all = query.data?.entries ?? [];
    return all.filter((it) => it.listener === port.name || names[it.type]?.includes(it.name));
  }, [query.data, port]);
  const missing = (
    <Empty title="Envoy does not have this port">
      It may not have received its configuration yet. Check the warnings of the proxy.
    </Empty>
  );
  return (
    <Loaded query={query}>
      {() => (entries.length ? <EntryText entries={entries} /> : missing)}
    </Loaded>
  );
}

const PARTS = { traffic: PortTraffic, endpoints: PortEndpoints, stats: PortStats, envoy: PortDump };

export function PortDrawer({
  proxy,
  port,
  isConnected,
  isUnloaded,
}: Props & { isConnected: boolean; isUnloaded: boolean }) {
  const can = useCan(proxy.mesh ?? undefined);
  const setParams = useSetParams();
  const [part] = useParam("part");
  const Part = Object.entries(PARTS).find(([name]) => name === part)?.[1];
  const unloaded = (
    <Empty title="Envoy has not loaded this service">
      The proxy loads it at the first DNS query or connection.
    </Empty>
  );
  const fromEnvoy = Part && (isUnloaded ? unloaded : <Part proxy={proxy} port={port} />);
  const subtitle = `${ROLES[port.role]} · ${port.protocol.toUpperCase()} · ${port.tls ? "TLS" : "no TLS"} · ${port.address}:${port.port}`;
  return (
    <Drawer
      wide
      title={portTitle(port)}
      subtitle={subtitle}
      onClose={() => setParams({ port: "", part: "", find: "" })}
    >
      {(port.destination || labelsFact(port.tags)) && (
        <Facts
          items={[
            [
              port.destination?.type ?? "",
              port.destination && <NamedLink key="destination" to={port.destination} />,
            ],
            [isOutbound(port) ? "Selects" : "Tags", labelsFact(port.tags)],
          ]}
        />
      )}
      <ParamTabs
        label="Parts of the port"
        param="part"
        tabs={[
          { value: "policies", label: "Effective configuration" },
          { value: "traffic", label: "Traffic", hidden: !can.action("VIEW_STATS") },
          { value: "endpoints", label: "Endpoints", hidden: !can.action("VIEW_CLUSTERS") },
          { value: "stats", label: "Stats", hidden: !can.action("VIEW_STATS") },
          { value: "envoy", label: "Envoy configuration", hidden: !can.action("VIEW_CONFIG_DUMP") },
        ]}
      />
      {!Part ? (
        <Effective proxy={proxy} port={port.name} />
      ) : isConnected ? (
        fromEnvoy
      ) : (
        <NotConnected />
      )}
    </Drawer>
  );
}
