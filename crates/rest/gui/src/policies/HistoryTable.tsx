import "./policies.css";
import { History } from "lucide-react";
import { Link, useNavigate } from "react-router";
import type { Schemas } from "../api/client";
import { count } from "../format";
import { useGet } from "../live/hooks";
import { Badge, Button, Empty, Loaded, ResourceLink, Table, Time, type Tone } from "../ui";
import { useParam } from "../url";
import { revisionLink } from "./links";

export type Entry = Schemas["HistoryEntry"];

const CHANGES: Record<Entry["change"] | Schemas["ItemOutcome"], [string, Tone]> = {
  created: ["Created", "ok"],
  updated: ["Updated", "info"],
  deleted: ["Deleted", "bad"],
  earlier: ["Oldest version", "neutral"],
  unchanged: ["Unchanged", "neutral"],
  skipped: ["Skipped", "neutral"],
};

export function ChangeBadge({ change }: { change: keyof typeof CHANGES }) {
  return <Badge tone={CHANGES[change][1]}>{CHANGES[change][0]}</Badge>;
}

export const authorOf = ({ author, source }: Entry) =>
  author || (source === "controlPlane" ? "The control plane" : "Unknown");

/** With `others`, an entry stands for a whole revision. */
type Row = Entry & { others?: number };

/** `mesh` is that of the page, which the links then stay in. */
export function HistoryTable({
  entries,
  mesh,
  isOneResource,
}: {
  entries: readonly Row[];
  mesh?: string;
  isOneResource?: boolean;
}) {
  const navigate = useNavigate();
  const link = (entry: Entry) => revisionLink(entry.revision, mesh);
  const resource = (entry: Row) => (
    <>
      {entry.change === "deleted" ? entry.name : <ResourceLink to={entry} />}
      <div className="muted">
        {mesh || !entry.mesh ? entry.type : `${entry.type} in ${entry.mesh}`}
        {!!entry.others && `, and ${count(entry.others)} more`}
      </div>
    </>
  );
  return (
    <Table
      label="Changes"
      rows={entries}
      rowKey={({ revision, type, mesh, name }) => `${revision} ${type} ${mesh} ${name}`}
      onSelect={(entry) => navigate(link(entry))}
      columns={[
        { header: "Revision", cell: (entry) => <Link to={link(entry)}>{entry.revision}</Link> },
        { header: "Change", cell: ({ change }) => <ChangeBadge change={change} /> },
        { header: "Resource", cell: resource, hidden: isOneResource },
        {
          header: "Message",
          cell: ({ message }) =>
            message ? (
              <span className="policy-message">{message}</span>
            ) : (
              <span className="muted">–</span>
            ),
        },
        { header: "Author", cell: authorOf },
        { header: "When", cell: ({ time }) => <Time value={time} /> },
      ]}
      empty={
        <Empty title="The history has no such changes" icon={<History />}>
          Every write of a mesh, a policy or a service appears here, also those of ikadactl and
          kumactl.
        </Empty>
      }
    />
  );
}

/** The changes that match a filter, a page at a time. */
export function Changes({
  filter,
  mesh,
}: {
  filter: { mesh?: string; type?: string; name?: string };
  mesh?: string;
}) {
  // `page` is the revision before which the page begins. Filters reset that parameter.
  const [page, setPage] = useParam("page");
  const before = Number.parseInt(page, 10) > 0 ? Number.parseInt(page, 10) : undefined;
  const query = {
    mesh: filter.mesh || undefined,
    type: filter.type || undefined,
    name: filter.name || undefined,
    before,
    size: 50,
  };
  const history = useGet(
    "/_history",
    { query },
    { watch: [query.type ?? "*"], mesh: query.mesh, keepPrevious: true },
  );
  return (
    <Loaded query={history}>
      {({ items, nextBefore }) => (
        <>
          <HistoryTable entries={items} mesh={mesh} isOneResource={!!mesh && !!filter.name} />
          {!!(before || nextBefore) && (
            <div className="pager">
              <span className="grow" />
              <Button disabled={!before} onClick={() => setPage("")}>
                Newest
              </Button>
              <Button disabled={!nextBefore} onClick={() => setPage(String(nextBefore))}>
                Older
              </Button>
            </div>
          )}
        </>
      )}
    </Loaded>
  );
}
