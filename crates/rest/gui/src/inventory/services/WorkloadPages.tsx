import type { Schemas } from "../../api/client";
import { config } from "../../config";
import { useGet } from "../../live/hooks";
import { Card, type Column, Empty, Facts, Page, Time } from "../../ui";
import { usePathParam } from "../../url";
import { ReportedShare } from "../common/counts";
import { DetailPage, metaFacts, useRouteResource, yamlTab } from "../common/DetailPage";
import { displayName, WORKLOAD, ZONE, zoneOf } from "../common/names";
import { ResourceList } from "../common/ResourceList";
import { ProxyList } from "../proxies/ProxyList";

type Workload = Schemas["Workload"];

const share = (header: string, field: "connected" | "healthy"): Column<Workload> => ({
  header,
  cell: (workload) => (
    <ReportedShare
      mesh={workload.mesh}
      zone={zoneOf(workload)}
      good={workload.status?.dataplaneProxies?.[field]}
      total={workload.status?.dataplaneProxies?.total}
    />
  ),
});

const COUNTS = [share("Connected proxies", "connected"), share("Healthy proxies", "healthy")];

export function WorkloadsPage() {
  const mesh = usePathParam("mesh");
  return (
    <Page title="Workloads">
      <ResourceList<Workload>
        key={mesh}
        type="Workload"
        mesh={mesh}
        byZone={config.mode === "global"}
        columns={[
          ...COUNTS,
          {
            header: "Created",
            sort: "created",
            cell: ({ creationTime }) => <Time value={creationTime} />,
          },
        ]}
        empty={
          <Empty title="This mesh has no workloads">
            One is generated for each value of the label {WORKLOAD} on a Dataplane.
          </Empty>
        }
      />
    </Page>
  );
}

export function WorkloadPage() {
  const resource = useRouteResource("Workload");
  const { mesh = "", name } = resource;
  const query = useGet(
    "/meshes/{mesh}/workloads/{name}",
    { path: { mesh, name } },
    { watch: ["Workload"], mesh },
  );
  return (
    <DetailPage resource={resource} query={query} list="Workloads">
      {(workload) => {
        const selector = {
          [`filter[labels.${WORKLOAD}]`]: displayName(workload),
          [`filter[labels.${ZONE}]`]: config.mode === "global" ? zoneOf(workload) : undefined,
          "filter[labels.k8s.kuma.io/namespace]": workload.labels?.["k8s.kuma.io/namespace"],
        };
        const overview = (
          <>
            <Card title="Workload">
              <Facts
                items={[
                  ...COUNTS.map(({ header, cell }) => [header, cell(workload)] as const),
                  ...metaFacts(workload),
                ]}
              />
            </Card>
            <h2>Proxies</h2>
            <ProxyList
              mesh={mesh}
              query={selector}
              empty={
                <Empty title="It has no proxies">
                  Start a proxy whose label {WORKLOAD} names it.
                </Empty>
              }
            />
          </>
        );
        return { tabs: [{ path: "", label: "Overview", content: overview }, yamlTab(resource)] };
      }}
    </DetailPage>
  );
}
