import { useState } from "react";
import type { Schemas } from "../api/client";
import { count } from "../format";
import { sentence } from "../policies/summary";
import { Button, type Column, Status, TableCard, type Tone } from "../ui";

type Path = Schemas["ZonePath"];

const SHOWN = 8;
const STATES: Record<Path["state"], [string, Tone]> = {
  failing: ["Failing", "bad"],
  degraded: ["Degraded", "warn"],
  unknown: ["Unknown", "neutral"],
  noTraffic: ["No traffic", "neutral"],
  reached: ["Reached", "ok"],
};

const COLUMNS: Column<Path>[] = [
  { header: "From", cell: ({ from }) => from },
  { header: "To", cell: ({ to }) => (to === "(external)" ? "External services" : to) },
  {
    header: "State",
    cell: ({ state }) => <Status tone={STATES[state][1]}>{STATES[state][0]}</Status>,
  },
  { header: "Evidence", cell: ({ detail }) => sentence(detail) },
];

/** The paths come with the worst first. A mesh with one zone has none. */
export function ZonePaths({ paths = [] }: { paths?: readonly Path[] }) {
  const [showsAll, setShowsAll] = useState(false);
  if (!paths.length) return null;
  const more = !showsAll && paths.length > SHOWN && (
    <Button onClick={() => setShowsAll(true)}>Show all {count(paths.length)}</Button>
  );
  return (
    <TableCard
      title="Which zone reaches which"
      description="From the connections of the proxies. A path without traffic is not confirmed."
      actions={more}
      columns={COLUMNS}
      rows={showsAll ? paths : paths.slice(0, SHOWN)}
      rowKey={({ from, to }) => `${from} ${to}`}
    />
  );
}
