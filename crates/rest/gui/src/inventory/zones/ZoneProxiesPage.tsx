import { useCan } from "../../session/permissions";
import { type Column, Empty } from "../../ui";
import { None, ZONE } from "../common/names";
import { ResourceList } from "../common/ResourceList";
import { TabbedPage } from "../common/TabbedPage";
import { ProblemNotices, StateWithProblems } from "../proxies/Problems";
import { ProxyList } from "../proxies/ProxyList";
import { insightProblems, sidecarVersion } from "../proxies/status";
import {
  closedText,
  insightOf,
  socket,
  specOf,
  useZoneProxyState,
  type ZoneProxy,
  type ZoneProxyType,
} from "./zoneProxy";

const address = (text?: string) => (text ? <code>{text}</code> : <None />);

function ZoneProxyList({ type, zone }: { type: ZoneProxyType; zone?: string }) {
  const zoneProxyState = useZoneProxyState(type);
  const isIngress = type === "ZoneIngress";
  const advertised: Column<ZoneProxy> = {
    header: "Advertised address",
    cell: (proxy) => {
      const { networking } = specOf(proxy);
      const advertised = socket(networking?.advertisedAddress, networking?.advertisedPort);
      return closedText(proxy, zoneProxyState(proxy)) ?? address(advertised);
    },
  };
  const columns: Column<ZoneProxy>[] = [
    {
      header: "Status",
      cell: (proxy) => (
        <StateWithProblems
          state={zoneProxyState(proxy)}
          problems={insightProblems(insightOf(proxy))}
        />
      ),
    },
    {
      header: "Address",
      sort: "address",
      cell: (proxy) =>
        address(socket(specOf(proxy).networking?.address, specOf(proxy).networking?.port)),
    },
    ...(isIngress ? [advertised] : []),
    { header: "Version", cell: (proxy) => sidecarVersion(insightOf(proxy)) || <None /> },
  ];
  const empty = (
    <Empty
      title={isIngress ? "There is no zone ingress" : "There is no zone egress"}
      command={isIngress ? "ikadactl enroll --ingress" : undefined}
    >
      {isIngress
        ? "Start one in each zone whose services other zones call."
        : "Start one to send the calls to other zones and to external services through one place."}
    </Empty>
  );
  return (
    <ResourceList
      type={type}
      overview
      byZone={!zone}
      query={zone ? { [`filter[labels.${ZONE}]`]: zone } : undefined}
      columns={columns}
      notices={(proxy) => <ProblemNotices problems={insightProblems(insightOf(proxy))} />}
      empty={empty}
    />
  );
}

export const zoneProxyTabs = (hidden: (type: string) => boolean, zone?: string) => [
  {
    path: "ingresses",
    label: "Ingresses",
    hidden: hidden("ZoneIngress"),
    content: <ZoneProxyList type="ZoneIngress" zone={zone} />,
  },
  {
    path: "egresses",
    label: "Egresses",
    hidden: hidden("ZoneEgress"),
    content: <ZoneProxyList type="ZoneEgress" zone={zone} />,
  },
];

export function ZoneProxiesPage() {
  const can = useCan();
  const hidden = (type: string) => can.ready && !can.type("read", type);
  const noDataplanes = (
    <Empty title="No Dataplane is a zone proxy">
      A Dataplane with networking.listeners is the ingress or egress of one mesh.
    </Empty>
  );
  const tabs = [
    ...zoneProxyTabs(hidden),
    {
      path: "dataplanes",
      label: "Of one mesh",
      hidden: hidden("Dataplane"),
      content: <ProxyList query={{ zoneProxy: true }} empty={noDataplanes} />,
    },
  ];
  return <TabbedPage title="Zone proxies" base="/zone-proxies" tabs={tabs} />;
}
