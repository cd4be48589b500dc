import { useGet } from "../../live/hooks";
import { useCan } from "../../session/permissions";
import { Badge } from "../../ui";
import { DetailPage, EffectNotices, useRouteResource, yamlTab } from "../common/DetailPage";
import { envoyTabs } from "../envoy/EnvoyViews";
import { OfflineNotice, ProblemNotices, ProxyBadge } from "./Problems";
import { ProxyOverview } from "./ProxyOverview";
import { ProxyPolicies } from "./ProxyPolicies";
import { Suspects } from "./Suspects";
import { BundleButton, connectionsTab } from "./shared";
import { isConnected, proxyProblems, proxyType } from "./status";

export function ProxyPage() {
  const resource = useRouteResource("Dataplane");
  const { mesh = "", name } = resource;
  const can = useCan(mesh);
  const query = useGet(
    "/meshes/{mesh}/dataplanes/{name}/_overview",
    { path: { mesh, name } },
    { watch: ["Dataplane", "DataplaneInsight"], mesh },
  );
  return (
    <DetailPage resource={resource} query={query} list="Proxies">
      {(proxy) => ({
        badges: (
          <>
            <ProxyBadge proxy={proxy} />
            <Badge>{proxyType(proxy)}</Badge>
          </>
        ),
        actions: <BundleButton proxy={resource} />,
        notices: (
          <>
            <OfflineNotice insight={proxy.dataplaneInsight} />
            <ProblemNotices problems={proxyProblems(proxy)} />
            {proxy.dataplaneInsight?.lastError && isConnected(proxy.dataplaneInsight) && (
              <Suspects mesh={mesh} insight={proxy.dataplaneInsight} />
            )}
            <EffectNotices resource={resource} />
          </>
        ),
        tabs: [
          {
            path: "",
            label: "Overview",
            content: <ProxyOverview key={name} proxy={proxy} reference={resource} />,
          },
          {
            path: "policies",
            label: "Policies",
            hidden: !can.action("INSPECT"),
            content: <ProxyPolicies key={name} proxy={resource} />,
          },
          ...envoyTabs(resource, isConnected(proxy.dataplaneInsight), can),
          connectionsTab(proxy.dataplaneInsight),
          yamlTab(resource),
        ],
      })}
    </DetailPage>
  );
}
