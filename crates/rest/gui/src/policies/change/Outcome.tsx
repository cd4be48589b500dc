// What has become of a write. It is read from the history, so every tab and node says the same.

import { Link } from "react-router";
import { useGet } from "../../live/hooks";
import { LinkButton, Loaded, Notice } from "../../ui";
import { authorOf } from "../HistoryTable";
import { revisionLink } from "../links";
import { Rollout } from "./Rollout";
import { WatchReport } from "./WatchReport";

/** Follows the changes of one revision, without their content. */
export function useRevision(revision: number | undefined) {
  const query = useGet(
    "/_history",
    { query: { before: (revision ?? 0) + 1, size: 1 } },
    { watch: ["*"], enabled: revision !== undefined },
  );
  const changes = query.data?.items.filter((entry) => entry.revision === revision) ?? [];

  // No rollback deletes a mesh.
  const undoable = changes.filter(({ type, change }) => type !== "Mesh" || change !== "created");
  const later = [...new Set(changes.flatMap(({ nextRevision }) => nextRevision ?? []))];
  const isUndone = undoable.length > 0 && undoable.every(({ undone }) => undone);
  return {
    query,
    changes,
    isInFuture: (revision ?? 0) > (query.data?.newestRevision ?? Infinity),
    undoneBy: isUndone ? Math.max(...later) : undefined,
    changedBy: later.length ? Math.min(...later) : undefined,
  };
}

/** The history shows only that the earlier state came back, by a rollback or by any other write. */
function Reverted({ by, mesh }: { by: number; mesh?: string }) {
  const { changes, changedBy } = useRevision(by);
  const [revert] = changes;
  return (
    <div role="status">
      <Notice
        tone="warn"
        title={`Revision ${by} has reverted this change`}
        action={<LinkButton to={revisionLink(by, mesh)}>Show revision {by}</LinkButton>}
      >
        <span className="policy-message">
          {revert && `By ${authorOf(revert)}${revert.message ? `: ${revert.message}` : "."}`}
        </span>
        {changedBy !== undefined && (
          <div>
            <Link to={revisionLink(changedBy, mesh)}>Revision {changedBy}</Link> came after that,
            and may have restored it.
          </div>
        )}
      </Notice>
    </div>
  );
}

/** `mesh` is the only mesh that the write changed, if there is one. */
export function Outcome({ revision, mesh }: { revision: number; mesh?: string }) {
  const { query, isInFuture, undoneBy, changedBy } = useRevision(revision);
  if (isInFuture) return null;
  return (
    <>
      {undoneBy !== undefined && <Reverted by={undoneBy} mesh={mesh} />}
      {undoneBy === undefined && changedBy !== undefined && (
        <Notice
          tone="warn"
          title="A later change has replaced this one, or a part of it"
          action={
            <LinkButton to={revisionLink(changedBy, mesh)}>Show revision {changedBy}</LinkButton>
          }
        />
      )}
      <WatchReport revision={revision} mesh={mesh} />
      {undoneBy === undefined && (
        <Loaded query={query}>{() => <Rollout revision={revision} mesh={mesh} />}</Loaded>
      )}
    </>
  );
}
