import { meshLink } from "../../links";
import { CreateButton } from "../../policies/ResourceActions";
import { useCan } from "../../session/permissions";
import { Empty, Loaded, Page } from "../../ui";
import { usePathParam } from "../../url";
import { useMesh, useMeshInsight } from "../common/counts";
import { ResourceList } from "../common/ResourceList";
import { type PageTab, TabbedPage } from "../common/TabbedPage";
import {
  EXTERNAL_SERVICE,
  MESH_EXTERNAL_SERVICE,
  MESH_SERVICE,
  MULTI_ZONE_SERVICE,
} from "./columns";
import { TagServiceList } from "./TagServiceList";

const APPLY = "ikadactl apply -f service.yaml";

export function ServicesPage() {
  const mesh = usePathParam("mesh");
  const [can, query, { data: insight }] = [useCan(mesh), useMesh(mesh), useMeshInsight(mesh)];
  // The first tab depends on both.
  if (!can.ready || query.isPending) {
    return (
      <Page title="Services">
        <Loaded query={query}>{() => null}</Loaded>
      </Page>
    );
  }
  const mode = query.data && (query.data.meshServices?.mode ?? "Disabled");
  const total = (type: string) => insight && (insight.resources?.[type]?.total ?? 0);
  const tab = (type: string, isUnused = false) => ({
    actions: <CreateButton type={type} mesh={mesh} />,
    count: total(type),
    hidden: !can.type("read", type) || (isUnused && !total(type)),
  });
  const tabs: PageTab[] = [
    {
      path: "mesh-services",
      label: "MeshServices",
      ...tab("MeshService", mode === "Disabled"),
      content: (
        <ResourceList
          type="MeshService"
          mesh={mesh}
          byZone
          columns={MESH_SERVICE}
          empty={
            <Empty title="This mesh has no MeshServices">
              {mode === "Disabled"
                ? "Set meshServices.mode of the Mesh to have them generated."
                : "One is generated for each service, once it has a proxy."}
            </Empty>
          }
        />
      ),
    },
    {
      path: "internal",
      label: "By tag",
      hidden: mode === "Exclusive" || !can.type("read", "ServiceInsight"),
      content: (
        <TagServiceList
          mesh={mesh}
          type="internal"
          empty={
            <Empty title="This mesh has no such services">
              A service appears here when an inbound of a proxy has the tag kuma.io/service.
            </Empty>
          }
        />
      ),
    },
    {
      path: "mesh-multi-zone-services",
      label: "Multi-zone",
      ...tab("MeshMultiZoneService"),
      content: (
        <ResourceList
          type="MeshMultiZoneService"
          mesh={mesh}
          columns={MULTI_ZONE_SERVICE}
          empty={
            <Empty title="This mesh has no MeshMultiZoneServices" command={APPLY}>
              Create one on the global to give the MeshServices of several zones one name.
            </Empty>
          }
        />
      ),
    },
    {
      path: "mesh-external-services",
      label: "External",
      ...tab("MeshExternalService"),
      content: (
        <ResourceList
          type="MeshExternalService"
          mesh={mesh}
          byZone
          columns={MESH_EXTERNAL_SERVICE}
          empty={
            <Empty title="This mesh has no MeshExternalServices" command={APPLY}>
              Create one to call a server outside of the mesh by name, with the mesh's policies.
            </Empty>
          }
        />
      ),
    },
    {
      path: "external",
      label: "External (legacy)",
      ...tab("ExternalService", true),
      content: (
        <ResourceList
          type="ExternalService"
          mesh={mesh}
          columns={EXTERNAL_SERVICE}
          empty={
            <Empty title="This mesh has no ExternalServices">
              For a new server outside of the mesh, create a MeshExternalService.
            </Empty>
          }
        />
      ),
    },
  ];
  return <TabbedPage title="Services" base={meshLink(mesh, "services")} tabs={tabs} />;
}
