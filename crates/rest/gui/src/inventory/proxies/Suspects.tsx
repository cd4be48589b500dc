import { Link } from "react-router";
import { revisionLink } from "../../policies/links";
import { useRecentWrites } from "../../policies/recent";
import { Notice, ResourceLink, Time } from "../../ui";
import type { Insight } from "./status";

/**
 * The writes that may be why a proxy does not have its configuration. A global does not learn which
 * revision the proxy had last.
 */
export function Suspects({ mesh, insight: { ackedRevision } }: { mesh: string; insight: Insight }) {
  const writes = useRecentWrites(3, mesh).data?.filter(
    ({ entry }) => entry.revision > (ackedRevision ?? 0),
  );
  if (!writes?.length) return null;
  return (
    <Notice
      title={
        ackedRevision
          ? "The latest changes since it last accepted its configuration"
          : "The latest changes of its mesh"
      }
    >
      {writes.map(({ entry, others }) => (
        <div key={entry.revision}>
          <Link to={revisionLink(entry.revision, mesh)}>Revision {entry.revision}</Link>{" "}
          {entry.change} {entry.type}{" "}
          {entry.change === "deleted" ? entry.name : <ResourceLink to={entry} />}
          {others > 0 && ` and ${others} more`}, <Time value={entry.time} />
        </div>
      ))}
    </Notice>
  );
}
