import { config } from "../../config";
import { plural } from "../../format";
import { type Column, Empty, Page, Status, Time } from "../../ui";
import { None } from "../common/names";
import { ResourceList } from "../common/ResourceList";
import { ProblemNotices, StateWithProblems } from "../proxies/Problems";
import { isConnected } from "../proxies/status";
import { lastStream, setting, type Zone, zoneProblems, zoneState, zoneVersion } from "./status";

const ENVIRONMENTS: Record<string, string> = { universal: "Universal", kubernetes: "Kubernetes" };

function Sync({ zone: { zoneInsight } }: { zone: Zone }) {
  const behind = zoneInsight?.sync?.behind;
  if (behind) return <Status tone="warn">{plural(behind, "resource")} behind</Status>;
  return isConnected(zoneInsight) ? "Up to date" : <None />;
}

export const ZONE_COLUMNS: Column<Zone>[] = [
  {
    header: "Status",
    cell: (zone) => <StateWithProblems state={zoneState(zone)} problems={zoneProblems(zone)} />,
  },
  { header: "Sync", cell: (zone) => <Sync zone={zone} /> },
  { header: "Environment", cell: (zone) => ENVIRONMENTS[setting(zone, "environment")] ?? <None /> },
  { header: "Control plane", cell: (zone) => zoneVersion(zone) || <None /> },
  { header: "Last connected", cell: (zone) => <Time value={lastStream(zone)?.connectTime} /> },
];

export function ZonesPage() {
  const empty =
    config.mode === "global" ? (
      <Empty title="No zone has joined" command="ikadactl enroll --zone west">
        Enroll one, and run the printed command on the machine of its control plane.
      </Empty>
    ) : (
      <Empty title="This control plane is a zone">
        Open the GUI of the global to see all zones.
      </Empty>
    );
  return (
    <Page title="Zones">
      <ResourceList
        type="Zone"
        overview
        columns={ZONE_COLUMNS}
        notices={(zone) => <ProblemNotices problems={zoneProblems(zone)} />}
        empty={empty}
      />
    </Page>
  );
}
