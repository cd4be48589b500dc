import "../policies.css";
import { SearchX } from "lucide-react";
import { useMemo, useState } from "react";
import { type Kind, kindByPath } from "../../api/kinds";
import { listLink, resourceLink } from "../../links";
import { useJson } from "../../live/hooks";
import { NotFound } from "../../shell/Problems";
import { Badge, Empty, ErrorState, LinkButton, Loading, Notice, Page } from "../../ui";
import { useParam, usePathParam } from "../../url";
import { draftKey } from "../drafts";
import { displayName, useAccess } from "../ownership";
import { editable } from "./document";
import { useStored, type Version } from "./draft";
import { Editor } from "./Editor";
import { startingText } from "./examples";
import type { Schema } from "./schema";

/** `name` is undefined for a new resource. */
function Content({ kind, mesh, name }: { kind: Kind; mesh?: string; name?: string }) {
  const type = kind.name;
  const [from] = useParam("from");
  const source = name ?? from;
  const stored = useStored(source ? { type, mesh, name: source } : undefined);
  const schema = useJson<Schema>(`/_schemas/${kind.path}`);
  const { ready, user, whyNot } = useAccess(mesh);
  const identity = useMemo(() => ({ type, mesh, name }), [type, mesh, name]);
  // The editor begins with a fresh version, and stays open whatever happens to the resource or the
  // connection later.
  const [first, setFirst] = useState<Version>();
  if (!first && stored.data && !stored.isFetching) setFirst(stored.data);

  const resource = name === undefined ? undefined : first?.resource;
  const reason = whyNot(
    name === undefined ? "create" : "update",
    resource ?? { type, mesh, name: "" },
  );
  const shown = resource ? displayName(resource) : name;
  const back = name === undefined ? listLink(type, mesh) : resourceLink({ type, mesh, name });
  const body = () => {
    const error = (!schema.data && schema.error) || (!first && stored.error);
    if (error)
      return (
        <ErrorState
          error={error}
          retry={() => (schema.error ? schema.refetch() : stored.refetch())}
        />
      );
    if (!ready || !schema.data || (source && !first)) return <Loading />;
    if (source && !first?.resource) {
      return (
        <Empty
          title={`There is no ${type} ${source}`}
          icon={<SearchX />}
          action={<LinkButton to={listLink(type, mesh)}>Show the list</LinkButton>}
        >
          It may have been deleted. The history can bring a policy back.
        </Empty>
      );
    }
    const original = first?.resource && editable(first.resource);
    return (
      <>
        {reason && (
          <Notice
            tone="neutral"
            title={
              name === undefined
                ? `You cannot create a ${type} here`
                : "This resource is read-only here"
            }
          >
            {reason}
          </Notice>
        )}
        <Editor
          key={String(!reason)}
          identity={identity}
          schema={schema.data}
          initial={
            resource && first
              ? first.text
              : startingText({ type, mesh, schema: schema.data, original })
          }
          stored={name === undefined ? undefined : stored.data}
          reload={stored.refetch}
          draftKey={
            reason || type.endsWith("Secret") ? undefined : draftKey(user, type, mesh, name, from)
          }
          isReadOnly={!!reason}
        />
      </>
    );
  };
  return (
    <Page
      fill
      title={shown === undefined ? `New ${type}` : ready && reason ? shown : `Edit ${shown}`}
      crumbs={[
        { label: type, to: listLink(type, mesh) },
        ...(shown === undefined ? [] : [{ label: shown, to: back }]),
      ]}
      badges={shown !== undefined && <Badge>{type}</Badge>}
      actions={<LinkButton to={back}>Close</LinkButton>}
    >
      {body()}
    </Page>
  );
}

export function EditorPage() {
  const [mesh, name] = [usePathParam("mesh") || undefined, usePathParam("name") || undefined];
  const kind = kindByPath(usePathParam("kindPath"));
  if (!kind || (kind.scope === "Global") === !!mesh) return <NotFound />;
  return (
    <Content key={JSON.stringify([kind.name, mesh, name])} kind={kind} mesh={mesh} name={name} />
  );
}
