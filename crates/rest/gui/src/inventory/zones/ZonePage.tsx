import { useMemo } from "react";
import { useGet } from "../../live/hooks";
import { useCan } from "../../session/permissions";
import { Card, Empty, Facts, Notice, TextView, Time } from "../../ui";
import { toYaml } from "../../ui/YamlView";
import { DetailPage, metaFacts, useRouteResource, yamlTab } from "../common/DetailPage";
import { ZONE } from "../common/names";
import { Connections, type Stream } from "../proxies/Connections";
import { ProblemNotices, StateBadge } from "../proxies/Problems";
import { ProxyList } from "../proxies/ProxyList";
import { isConnected } from "../proxies/status";
import { lastStream, setting, settingsOf, type Zone, zoneProblems, zoneState } from "./status";
import { zoneProxyTabs } from "./ZoneProxiesPage";
import { ZONE_COLUMNS } from "./ZonesPage";

const AUTHENTICATION: Record<string, string> = {
  dpToken: "Dataplane tokens",
  serviceAccountToken: "Service account tokens",
  none: "None",
};

function Overview({ zone }: { zone: Zone }) {
  const [last, sync] = [lastStream(zone), zone.zoneInsight?.sync];
  const authentication = setting(zone, "dpServer", "authn", "dpProxy", "type");
  const column = (header: string) =>
    [header, ZONE_COLUMNS.find((one) => one.header === header)?.cell(zone)] as const;
  return (
    <>
      <div className="inv-cards">
        <Card title="Zone">
          <Facts
            items={[
              column("Control plane"),
              column("Environment"),
              ["Store", setting(zone, "store", "type")],
              ["Proxies authenticate with", AUTHENTICATION[authentication] ?? authentication],
              ["Former name", sync?.formerName],
              ...metaFacts(zone),
            ]}
          />
        </Card>
        <Card title="Connection to the global">
          <Facts
            items={[
              column("Sync"),
              ["Behind since", sync?.behindSince && <Time key="behind" value={sync.behindSince} />],
              column("Last connected"),
              ["Zone token", last && (last.authTokenProvided ? "Provided" : "Not provided")],
              ["Node of the zone", last?.zoneInstanceId],
              ["Node of the global", last?.globalInstanceId],
              ["Cluster id", sync?.cluster && <code key="cluster">{sync.cluster}</code>],
            ]}
          />
        </Card>
      </div>
      {useCan().type("read", "Dataplane") && (
        <>
          <h2>Proxies</h2>
          <ProxyList
            query={{ [`filter[labels.${ZONE}]`]: zone.name }}
            empty={<Empty title="The zone has no proxies">Enroll a service in this zone.</Empty>}
          />
        </>
      )}
    </>
  );
}

function Settings({ zone }: { zone: Zone }) {
  const text = useMemo(() => settingsOf(zone) !== undefined && toYaml(settingsOf(zone)), [zone]);
  if (!text)
    return (
      <Empty title="The zone has reported no settings">It reports them when it connects.</Empty>
    );
  return <TextView text={text} label="the settings" filename={`${zone.name}-settings.yaml`} />;
}

function streamsOf({ zoneInsight }: Zone): Stream[] {
  return (zoneInsight?.subscriptions ?? []).map(
    ({ id, connectTime, disconnectTime, globalInstanceId, version, status }) => ({
      id,
      connectTime,
      disconnectTime,
      node: globalInstanceId,
      version: version?.kumaCp?.version,
      updated: status?.lastUpdateTime,
      total: status?.total,
      byType: status?.stat ?? {},
    }),
  );
}

function StateNotice({ zone }: { zone: Zone }) {
  const last = lastStream(zone);
  if (zone.zone.enabled === false) {
    return (
      <Notice title="The zone is disabled">
        Other zones do not call it. Set <code>enabled: true</code> in its Zone to change that.
      </Notice>
    );
  }
  return (
    last &&
    !isConnected(zone.zoneInsight) && (
      <Notice tone="bad" title="The zone is offline">
        It disconnected <Time value={last.disconnectTime} />. It keeps serving its proxies, but gets
        no changes, and this page shows its last state.
      </Notice>
    )
  );
}

export function ZonePage() {
  const resource = useRouteResource("Zone");
  const can = useCan();
  const query = useGet(
    "/zones/{name}/_overview",
    { path: { name: resource.name } },
    { watch: ["Zone", "ZoneInsight"] },
  );
  return (
    <DetailPage resource={resource} query={query} list="Zones">
      {(zone) => ({
        badges: <StateBadge state={zoneState(zone)} />,
        notices: (
          <>
            <StateNotice zone={zone} />
            <ProblemNotices problems={zoneProblems(zone)} />
          </>
        ),
        tabs: [
          { path: "", label: "Overview", content: <Overview zone={zone} /> },
          ...zoneProxyTabs((type) => !can.type("read", type), zone.name),
          {
            path: "subscriptions",
            label: "Connections",
            content: <Connections protocol="KDS" streams={streamsOf(zone)} />,
          },
          { path: "config", label: "Settings", content: <Settings zone={zone} /> },
          { ...yamlTab(resource), path: "yaml" },
        ],
      })}
    </DetailPage>
  );
}
