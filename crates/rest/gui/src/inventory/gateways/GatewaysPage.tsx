import type { Schemas } from "../../api/client";
import { meshLink } from "../../links";
import { CreateButton } from "../../policies/ResourceActions";
import { type Column, Empty, Labels } from "../../ui";
import { usePathParam } from "../../url";
import { Chips } from "../common/names";
import { ResourceList } from "../common/ResourceList";
import { TabbedPage } from "../common/TabbedPage";
import { TagServiceList } from "../services/TagServiceList";

const COLUMNS: Column<Schemas["MeshGateway"]>[] = [
  {
    header: "Listeners",
    cell: ({ conf }) => (
      <Chips
        values={conf?.listeners?.map(({ port, protocol }) => `${port}/${protocol}`) ?? []}
        max={4}
      />
    ),
  },
  {
    header: "Host names",
    cell: ({ conf }) => (
      <Chips values={conf?.listeners?.map(({ hostname }) => hostname || "*") ?? []} max={3} />
    ),
  },
  {
    header: "Selects",
    cell: ({ selectors }) =>
      selectors?.map(({ match }, index) => <Labels key={index} labels={match} max={2} />),
  },
];

export function GatewaysPage() {
  const mesh = usePathParam("mesh");
  const noBuiltin = (
    <Empty title="This mesh has no builtin gateways" command="ikadactl apply -f gateway.yaml">
      Create a MeshGateway to let traffic into the mesh through an Envoy that the control plane
      configures.
    </Empty>
  );
  const noDelegated = (
    <Empty title="This mesh has no delegated gateways">
      To bring a gateway of your own into the mesh, give it a Dataplane with networking.gateway of
      type DELEGATED.
    </Empty>
  );
  const tabs = [
    {
      path: "builtin",
      label: "Builtin",
      actions: <CreateButton type="MeshGateway" mesh={mesh} />,
      content: (
        <ResourceList type="MeshGateway" mesh={mesh} byZone columns={COLUMNS} empty={noBuiltin} />
      ),
    },
    {
      path: "delegated",
      label: "Delegated",
      content: <TagServiceList mesh={mesh} type="gateway_delegated" empty={noDelegated} />,
    },
  ];
  return <TabbedPage title="Gateways" base={meshLink(mesh, "gateways")} tabs={tabs} />;
}
