import "./policies.css";
import { RotateCcw, SearchX, Undo2 } from "lucide-react";
import { useState } from "react";
import type { Schemas } from "../api/client";
import { plural } from "../format";
import { useGet } from "../live/hooks";
import { useCan } from "../session/permissions";
import { NotFound } from "../shell/Problems";
import { Button, Card, Empty, Loaded, Page, ResourceLink, Time } from "../ui";
import { useParam, usePathParam } from "../url";
import { ChangeDialog } from "./change/ChangeDialog";
import { ResourceDiff } from "./change/Diff";
import { Outcome, useRevision } from "./change/Outcome";
import { authorOf, ChangeBadge, type Entry } from "./HistoryTable";
import { historyLink } from "./links";
import { displayName, type Labelled, useAccess } from "./ownership";

/** The diffs that are shown at first. One write may have thousands. */
const SHOWN = 20;

interface Rollback {
  /** Its value of the parameter `action`. */
  id: string;
  label: string;
  title: string;
  subtitle: string;
  request: Schemas["RollbackRequest"];
}

const meshOf = ({ type, mesh, name }: Entry) => (type === "Mesh" ? name : (mesh ?? ""));
const keyOf = ({ type, mesh, name }: Entry) => `${type} ${mesh} ${name}`;
const contentOf = ({ type, mesh, name, before, after }: Entry) =>
  (after ?? before ?? { type, mesh, name }) as Labelled;

function RollbackButton({
  rollback: { id, label, title, subtitle, request },
  mesh,
}: {
  rollback: Rollback;
  mesh?: string;
}) {
  const [action, setAction] = useParam("action");
  return (
    <>
      <Button onClick={() => setAction(id, { replace: true })}>
        {id.startsWith("restore") ? <RotateCcw /> : <Undo2 />}
        {label}
      </Button>
      {action === id && (
        <ChangeDialog
          title={title}
          subtitle={subtitle}
          verb="Roll back"
          change={{ rollback: request }}
          mesh={mesh}
          onClose={() => setAction("", { replace: true })}
        />
      )}
    </>
  );
}

function Change({ entry, isLatest }: { entry: Entry; isLatest: boolean }) {
  const { type, mesh, name, revision, change } = entry;
  const { ready, whyNot } = useAccess(mesh);
  const [shown, reason] = [displayName(contentOf(entry)), whyNot("update", contentOf(entry))];
  const rollback = (verb: string, label: string, to: number, subtitle: string) => ({
    id: `${verb}/${type}/${mesh ?? ""}/${name}`,
    label,
    title: `Roll back ${type} ${shown}?`,
    subtitle,
    request: { resource: { type, mesh, name }, revision: to },
  });
  const undo = rollback(
    "undo",
    "Undo",
    revision - 1,
    `It returns to what it was before revision ${revision}. That also undoes any later change of it.`,
  );
  const restore = rollback(
    "restore",
    "Restore this version",
    revision,
    `It returns to what revision ${revision} wrote.`,
  );
  const mayUndo = change !== "earlier" && !(type === "Mesh" && change === "created");
  const title = (
    <span className="row">
      <ChangeBadge change={change} />
      {type} {change === "deleted" ? shown : <ResourceLink to={entry}>{shown}</ResourceLink>}
    </span>
  );
  const buttons = (
    <>
      {change !== "deleted" && !isLatest && <RollbackButton rollback={restore} mesh={mesh} />}
      {mayUndo && <RollbackButton rollback={undo} mesh={mesh} />}
    </>
  );
  return (
    <Card flush title={title} description={ready && reason} actions={ready && !reason && buttons}>
      <ResourceDiff
        before={entry.before}
        after={entry.after}
        label={`Changes of ${type} ${shown}`}
      />
    </Card>
  );
}

function MeshRollback({
  mesh,
  revision,
  entries,
}: {
  mesh: string;
  revision: number;
  entries: Entry[];
}) {
  const [can, { whyNot }] = [useCan(mesh), useAccess(mesh)];
  const isNew = entries.some(
    ({ type, change }) => type === "Mesh" && (change === "created" || change === "earlier"),
  );
  if (
    isNew ||
    !can.action("INSPECT") ||
    entries.every((entry) => whyNot("update", contentOf(entry)))
  )
    return null;
  const rollback = {
    id: "mesh",
    label: "Roll back the mesh to before this",
    title: `Roll back mesh ${mesh}?`,
    subtitle: `The Mesh and all its policies return to what they were before revision ${revision}. Policies that were created since are deleted.`,
    request: { mesh, revision: revision - 1 },
  };
  return <RollbackButton rollback={rollback} mesh={mesh} />;
}

function Revision({ revision }: { revision: number }) {
  const { query, changes, isInFuture } = useRevision(revision);
  const changedSince = new Set(changes.filter(({ nextRevision }) => nextRevision).map(keyOf));
  // The content never changes, and may be large.
  const history = useGet(
    "/_history",
    { query: { before: revision + 1, size: 1, content: true } },
    { enabled: !query.isPending && !isInFuture },
  );
  const [limit, setLimit] = useState(SHOWN);
  const entries = history.data?.items.filter((entry) => entry.revision === revision) ?? [];
  const [first] = entries;
  const meshes = [...new Set(entries.map(meshOf))];
  const only = meshes.length === 1 ? meshes[0] : undefined;
  const description = first && (
    <>
      {first.message && <strong className="policy-message">{first.message} · </strong>}
      {authorOf(first)} · <Time value={first.time} />
    </>
  );
  return (
    <Page
      title={`Revision ${revision}`}
      crumbs={[{ label: "History", to: historyLink({ mesh: usePathParam("mesh") }) }]}
      description={description}
      actions={only && <MeshRollback mesh={only} revision={revision} entries={entries} />}
    >
      {isInFuture ? (
        <Card>
          <Empty title={`There is no revision ${revision}`} icon={<SearchX />}>
            The newest one is {query.data?.newestRevision}. Each control plane counts its own.
          </Empty>
        </Card>
      ) : (
        <Loaded query={history}>
          {() => (
            <>
              <Outcome revision={revision} mesh={only || undefined} />
              {entries.slice(0, limit).map((entry) => (
                <Change
                  key={keyOf(entry)}
                  entry={entry}
                  isLatest={!changedSince.has(keyOf(entry))}
                />
              ))}
              {entries.length > limit && (
                <Button onClick={() => setLimit(limit * 2)}>
                  Show more of {plural(entries.length, "resource")}
                </Button>
              )}
              {!first && (
                <Card>
                  <Empty title="The history has nothing of this revision">
                    It does not keep Secrets, proxies and zones, and it drops old revisions. It also
                    leaves out what you may not read.
                  </Empty>
                </Card>
              )}
            </>
          )}
        </Loaded>
      )}
    </Page>
  );
}

export function RevisionPage() {
  const revision = Number(usePathParam("revision"));
  return Number.isSafeInteger(revision) && revision > 0 ? (
    <Revision key={revision} revision={revision} />
  ) : (
    <NotFound />
  );
}
