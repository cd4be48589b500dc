// The buttons that lead to the editor. They load none of its libraries.

import { History, Lock, Pencil, Plus, Trash2 } from "lucide-react";
import { lazy, Suspense } from "react";
import { kindByName } from "../api/kinds";
import { Button, LinkButton } from "../ui";
import { useParam } from "../url";
import { createLink, editLink, historyLink } from "./links";
import { displayName, type Labelled, useAccess } from "./ownership";

const ChangeDialog = lazy(async () => ({
  default: (await import("./change/ChangeDialog")).ChangeDialog,
}));

/** The kinds that users write and that the history leaves out. */
const WITHOUT_HISTORY =
  /^(Secret|GlobalSecret|MeshTrust|MeshZoneAddress|Dataplane|Zone|ZoneIngress|ZoneEgress|.*Insight)$/;

export const hasHistory = ({ type, labels }: Pick<Labelled, "type" | "labels">) =>
  !WITHOUT_HISTORY.test(type) && !labels?.["kuma.io/managed-by"];

/**
 * For the header of a resource's page. A resource that cannot be changed here gets a link to the
 * reason.
 */
export function ResourceActions({
  resource,
  withHistory = true,
}: {
  resource: Labelled;
  withHistory?: boolean;
}) {
  const { ready, whyNot } = useAccess(resource.mesh);
  const [action, setAction] = useParam("action");
  if (!ready) return null;
  const { type, mesh, name } = resource;
  const [reason, mayDelete] = [whyNot("update", resource), !whyNot("delete", resource)];
  return (
    <>
      {withHistory && hasHistory(resource) && (
        <LinkButton to={historyLink(resource)}>
          <History />
          History
        </LinkButton>
      )}
      {mayDelete && (
        <Button onClick={() => setAction("delete", { replace: true })}>
          <Trash2 />
          Delete
        </Button>
      )}
      <LinkButton variant={reason ? "plain" : "primary"} to={editLink(resource)} title={reason}>
        {reason ? <Lock /> : <Pencil />}
        {reason ? "Read-only" : "Edit"}
      </LinkButton>
      {mayDelete && action === "delete" && (
        <Suspense>
          <ChangeDialog
            title={`Delete ${type} ${displayName(resource)}?`}
            subtitle={
              type === "Mesh"
                ? "This deletes everything in the mesh. Its CA and its Secrets cannot be brought back."
                : hasHistory(resource)
                  ? "You can bring it back from the history."
                  : "The history does not keep it, so this cannot be undone."
            }
            verb="Delete"
            confirmation={type === "Mesh" ? name : undefined}
            change={{ batch: { delete: [{ type, mesh, name }] } }}
            mesh={mesh}
            onClose={() => setAction("", { replace: true })}
          />
        </Suspense>
      )}
    </>
  );
}

/** For the header of a list. It is absent if the user cannot create the kind here. */
export function CreateButton({ type, mesh }: { type: string; mesh?: string }) {
  const { ready, whyNot } = useAccess(mesh);
  if (
    !ready ||
    whyNot("create", { type, mesh, name: "" }) ||
    (!mesh && kindByName(type)?.scope !== "Global")
  )
    return null;
  return (
    <LinkButton variant="primary" to={createLink(type, mesh)}>
      <Plus />
      New {type}
    </LinkButton>
  );
}
