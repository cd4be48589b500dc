import { Minus, Pencil, Plus } from "lucide-react";
import { Link } from "react-router";
import type { Schemas } from "../api/client";
import { plural } from "../format";
import { useGet } from "../live/hooks";
import { Card, Empty, Loaded, ResourceLink, Time } from "../ui";

type Entry = Schemas["HistoryEntry"];

const SHOWN = 8;
const LOOKS = { created: [Plus, "ok"], updated: [Pencil, "info"], deleted: [Minus, "bad"], earlier: [Pencil, "neutral"] } as const;

/** The first change of each revision, with the number of its others. */
function revisions(entries: readonly Entry[]) {
  const all = new Map<number, { entry: Entry; others: number }>();
  for (const entry of entries) {
    const first = all.get(entry.revision);
    if (first) first.others++;
    else all.set(entry.revision, { entry, others: 0 });
  }
  return [...all.values()].slice(0, SHOWN);
}

function Change({ entry, others }: { entry: Entry; others: number }) {
  const [Icon, tone] = LOOKS[entry.change];
  const author = entry.source === "controlPlane" ? "the control plane" : entry.author;
  return (
    <li className={`tone-${tone}`}>
      <Icon />
      <div className="grow">
        <span className="muted">{entry.type}</span> {entry.change === "deleted" ? entry.name : <ResourceLink to={entry} />}
        {entry.mesh && <span className="muted"> in {entry.mesh}</span>}
        <div className="muted">
          {{ created: "Created", updated: "Updated", deleted: "Deleted", earlier: "Written" }[entry.change]}
          {author && ` by ${author}`}
          {others > 0 && `, with ${plural(others, "other change")}`}
          {entry.message && `: ${entry.message}`}
        </div>
      </div>
      <span className="muted">
        <Time value={entry.time} />
      </span>
    </li>
  );
}

export function RecentChanges() {
  const history = useGet("/_history", { query: { size: 50 } }, { watch: ["*"] });
  return (
    <Card title="Recent changes" actions={<Link to="/history">All changes</Link>} flush>
      <Loaded query={history}>
        {({ items }) =>
          items.length ? (
            <ul className="system-list" aria-label="Recent changes">
              {revisions(items).map((revision) => (
                <Change key={revision.entry.revision} {...revision} />
              ))}
            </ul>
          ) : (
            <Empty title="Nothing has changed yet">Each write of a mesh or a policy appears here, with its author.</Empty>
          )
        }
      </Loaded>
    </Card>
  );
}
