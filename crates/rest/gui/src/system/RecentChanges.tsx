import { Minus, Pencil, Plus } from "lucide-react";
import { Link } from "react-router";
import { plural } from "../format";
import { revisionLink } from "../policies/links";
import { NO_WRITES, useRecentWrites, type Write } from "../policies/recent";
import { Card, Loaded, ResourceLink, Time } from "../ui";

const SHOWN = 8;
const LOOKS = {
  created: [Plus, "ok", "Created"],
  updated: [Pencil, "info", "Updated"],
  deleted: [Minus, "bad", "Deleted"],
  earlier: [Pencil, "neutral", "Written"],
} as const;

function Change({ entry, others }: Write) {
  const [Icon, tone, verb] = LOOKS[entry.change];
  return (
    <li className={`tone-${tone}`}>
      <Icon />
      <div className="grow">
        <span className="muted">{entry.type}</span>{" "}
        {entry.change === "deleted" ? entry.name : <ResourceLink to={entry} />}
        {entry.mesh && <span className="muted"> in {entry.mesh}</span>}
        <div className="muted">
          {verb}
          {entry.author && ` by ${entry.author}`}
          {others > 0 && `, with ${plural(others, "other change")}`}
          {entry.message && `: ${entry.message}`}
        </div>
      </div>
      <Link to={revisionLink(entry.revision)} title={`Revision ${entry.revision}`}>
        <Time value={entry.time} />
      </Link>
    </li>
  );
}

export function RecentChanges() {
  const history = useRecentWrites(SHOWN);
  return (
    <Card title="Recent changes" actions={<Link to="/history">All changes</Link>} flush>
      <Loaded query={history}>
        {(writes) =>
          writes.length ? (
            <ul className="system-list" aria-label="Recent changes">
              {writes.map((revision) => (
                <Change key={revision.entry.revision} {...revision} />
              ))}
            </ul>
          ) : (
            NO_WRITES
          )
        }
      </Loaded>
    </Card>
  );
}
