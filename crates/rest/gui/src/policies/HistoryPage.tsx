import { X } from "lucide-react";
import type { List, Resource } from "../api/client";
import { allKinds } from "../api/kinds";
import { useJson } from "../live/hooks";
import { useCan } from "../session/permissions";
import { Button, Card, Page, SelectFilter } from "../ui";
import { useParam, useSetParams } from "../url";
import { Changes } from "./HistoryTable";
import { hasHistory } from "./ResourceActions";

/** The choices of a filter, with the chosen one even if it no longer exists. */
const choices = (all: string, values: string[], chosen: string) => [
  ["", all] as const,
  ...[...new Set([...values, chosen])].filter(Boolean).map((value) => [value, value] as const),
];

export function HistoryPage() {
  const [[mesh], [type], [name]] = [useParam("mesh"), useParam("type"), useParam("name")];
  const setParams = useSetParams();
  const can = useCan();
  const live = { watch: ["Mesh"], enabled: can.type("read", "Mesh") };
  const meshes =
    useJson<List<Resource>>("/meshes", { size: 1000 }, live).data?.items.map((mesh) => mesh.name) ??
    [];
  const types = allKinds().flatMap((kind) =>
    hasHistory({ type: kind.name }) && can.type("read", kind.name) ? [kind.name] : [],
  );
  const filters = (
    <>
      <SelectFilter label="Mesh" param="mesh" options={choices("All meshes", meshes, mesh)} />
      <SelectFilter label="Type" param="type" options={choices("All types", types, type)} />
      {name && (
        <Button title="Show all names" onClick={() => setParams({ name: "", page: "" })}>
          Name: {name}
          <X />
        </Button>
      )}
    </>
  );
  return (
    <Page
      title="History"
      description="Who changed what. Open a change to see its diff and its rollout, or to roll it back."
    >
      <Card flush actions={filters}>
        <Changes filter={{ mesh, type, name }} />
      </Card>
    </Page>
  );
}
