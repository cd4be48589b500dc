import { useEffect, useMemo, useRef, useState } from "react";
import { useNavigate } from "react-router";
import { ApiError } from "../../api/client";
import { Badge, Button, Card, CopyButton, Notice, Status } from "../../ui";
import { Diff } from "../change/Diff";
import {
  Comparing,
  Failure,
  MessageField,
  SaveButton,
  WatchField,
  WriteProgress,
} from "../change/Feedback";
import { ImpactView } from "../change/Impact";
import { Resources } from "../change/Resources";
import { type Change, useConfirmedWrite, usePreview } from "../change/write";
import { revisionLink } from "../links";
import { CodeEditor, type EditorHandle } from "./CodeEditor";
import { useDraft, type Version } from "./draft";
import { LeaveGuard, SAVED } from "./LeaveGuard";
import { isMergeable, merge } from "./merge";
import { Problems } from "./Problems";
import type { Schema } from "./schema";
import { check, type Identity, type Verdict, withVerdict } from "./validate";

/** The control plane is asked when the text has not changed for this long, in milliseconds. */
const PAUSE = 400;

function useHasSettled(text: string): boolean {
  const [settled, setSettled] = useState(text);
  useEffect(() => {
    const timer = setTimeout(() => setSettled(text), PAUSE);
    return () => clearTimeout(timer);
  }, [text]);
  return settled === text;
}

/** The control plane's findings about the text. It is undefined if it has not judged the text. */
function verdictOf(
  { data, error }: ReturnType<typeof usePreview>,
  isNew: boolean,
): Verdict | undefined {
  if (data)
    return { errors: [], warnings: data.resources.flatMap(({ warnings = [] }) => warnings) };
  if (!(error instanceof ApiError)) return undefined;
  if (error.status === 412 && isNew)
    return {
      errors: [{ field: "resource: name", reason: "This name is taken. Choose another one." }],
      warnings: [],
    };
  if (error.status !== 400) return undefined;
  return {
    errors: error.fields.length ? error.fields : [{ field: "", reason: error.message }],
    warnings: [],
  };
}

const isOutdated = (error: Error | null) => error instanceof ApiError && error.status === 412;

interface Props {
  identity: Identity;
  schema: Schema;
  initial: string;
  /** The latest stored version. It is undefined for a new resource. */
  stored?: Version;
  reload: () => void;
  draftKey?: string;
  isReadOnly: boolean;
}

export function Editor({ identity, schema, initial, stored, reload, draftKey, isReadOnly }: Props) {
  const navigate = useNavigate();
  const editor = useRef<EditorHandle>(null);
  const { base, text, message, watch, isDirty, wasRestored, update, forget } = useDraft(
    draftKey,
    initial,
  );
  const [reviewed, setReviewed] = useState<string>();
  const rebase = (base: string, text: string) => {
    editor.current?.replace(text);
    update({ base, text });
  };

  const isDeleted = !!stored && !stored.resource;
  const theirs = stored?.resource && stored.text !== base ? stored.text : undefined;
  const hasConflict = theirs !== undefined && isDirty && theirs !== text;
  useEffect(() => {
    if (theirs !== undefined && !hasConflict) rebase(theirs, theirs);
  });

  const parsed = useMemo(() => check(text, schema, identity), [text, schema, identity]);
  const { resource } = parsed;
  const isWanted = resource && !isReadOnly && theirs === undefined && (isDirty || isDeleted);
  const precondition = {
    type: identity.type,
    mesh: identity.mesh,
    name: String(resource?.name),
    etag: stored?.etag,
  };
  const change: Change | undefined = isWanted
    ? { batch: { resources: [resource], preconditions: [precondition] } }
    : undefined;
  const isReviewing = reviewed === text && change !== undefined;
  const hasSettled = useHasSettled(text);
  const validation = usePreview(hasSettled || isReviewing ? change : undefined, true);
  const write = useConfirmedWrite(
    isReviewing && validation.data ? change : undefined,
    ({ revision }) => {
      forget();
      navigate(revisionLink(revision, identity.mesh), { state: SAVED });
    },
  );
  // The stream may report the page's own write, although its response is late or lost.
  const mayBeOwnChange = write.isBusy || (write.isUnknown && reviewed === text);
  const isStale = !!stored && [validation.error, write.previewError, write.error].some(isOutdated);
  useEffect(() => {
    if (isStale) reload();
  }, [isStale, reload]);

  const verdict = JSON.stringify(verdictOf(validation, !stored));
  const problems = useMemo(
    () => (verdict ? withVerdict(parsed, JSON.parse(verdict)) : parsed.problems),
    [parsed, verdict],
  );
  const isRejected = !!verdict && !!validation.error;
  const failure = isRejected ? null : (validation.error ?? write.previewError);
  const tryAgain = validation.error ? () => validation.refetch() : write.previewAgain;
  const review = () => {
    write.reset();
    setReviewed(text);
  };

  const problemList = problems.length > 0 && (
    <Problems problems={problems} text={text} onSelect={(offset) => editor.current?.show(offset)} />
  );
  const checks = (
    <>
      {problemList}
      {validation.data && !problems.length && (
        <Status tone="ok">The control plane accepts this text.</Status>
      )}
      {validation.data && <Resources preview={validation.data} />}
      {!isDirty && <Introduction schema={schema} isReadOnly={isReadOnly} />}
    </>
  );
  const mayMerge = hasConflict && isMergeable(text);
  const conflict = hasConflict && !mayBeOwnChange && (
    <>
      <div role="alert">
        <Notice tone="warn" title="Somebody else has changed this resource">
          Nothing of yours is lost. Merge their change, which is shown below, into your text before
          you save. {!mayMerge && "Correct the syntax of your text first."}
        </Notice>
      </div>
      {!mayMerge && problemList}
      <div className="code-frame">
        <Diff before={base} after={theirs} label="Their change" />
      </div>
      <div className="row">
        <Button
          variant="primary"
          disabled={!mayMerge}
          onClick={() => rebase(theirs, merge(base, text, theirs) ?? text)}
        >
          Merge into my text
        </Button>
        <Button onClick={() => rebase(theirs, theirs)}>Discard my text</Button>
      </div>
    </>
  );
  const toolbar = (
    <>
      {isDirty && (
        <Badge tone="warn">{wasRestored ? "Unsaved text from earlier" : "Not saved"}</Badge>
      )}
      {isDirty && <Button onClick={() => rebase(base, base)}>Reset</Button>}
      <CopyButton text={text} />
    </>
  );
  const showsImpact = isReviewing && !!validation.data;
  return (
    <div className="policy-editor grow">
      <Card flush title="YAML" actions={toolbar}>
        <CodeEditor
          ref={editor}
          initial={text}
          schema={schema}
          mesh={identity.mesh}
          problems={problems}
          isReadOnly={isReadOnly}
          isLocked={write.isBusy}
          onChange={(text) => update({ text })}
          onSubmit={review}
        />
      </Card>
      <Card
        flush
        title={showsImpact ? "Impact" : "Checks"}
        actions={
          <span className="muted">{showsImpact && !write.isUnknown && "Nothing is saved yet"}</span>
        }
      >
        {/* biome-ignore lint/a11y/noNoninteractiveTabindex: the panel must scroll by keyboard. */}
        <div className="policy-panel card-body stack" tabIndex={0}>
          {isDeleted && (
            <Notice tone="warn" title="Somebody else has deleted this resource">
              Saving creates it again.
            </Notice>
          )}
          {(isReviewing || mayBeOwnChange) && <WriteProgress write={write} />}
          {failure && (
            <Failure error={failure} action={<Button onClick={tryAgain}>Try again</Button>} />
          )}
          {conflict ||
            (showsImpact ? (
              write.preview ? (
                <ImpactView preview={write.preview} />
              ) : (
                !write.previewError && <Comparing />
              )
            ) : (
              !mayBeOwnChange && checks
            ))}
        </div>
        {!isReadOnly && (
          <div className="panel-footer">
            <MessageField value={message} onChange={(message) => update({ message })} />
            <WatchField
              mesh={identity.mesh}
              value={watch}
              onChange={(watch) => update({ watch })}
            />
            {showsImpact || mayBeOwnChange ? (
              <SaveButton write={write} options={{ message, watch }}>
                Save
              </SaveButton>
            ) : (
              <Button variant="primary" disabled={!change || isRejected} onClick={review}>
                Review impact
              </Button>
            )}
          </div>
        )}
      </Card>
      {isDirty && <LeaveGuard onDiscard={forget} />}
    </div>
  );
}

function Introduction({ schema, isReadOnly }: { schema: Schema; isReadOnly: boolean }) {
  const keys = [
    ["Ctrl+Space", "Complete a field, a service, a label or another value"],
    ["Ctrl+Enter", "Review the impact"],
    ["Ctrl+F", "Search and replace"],
    ["Esc, Tab", "Leave the editor"],
  ];
  return (
    <>
      <p>{schema.description}</p>
      <p className="muted">
        Point at a field to read what it does.{" "}
        {!isReadOnly &&
          "Before anything is saved, you see which calls and which proxies your change affects."}
      </p>
      {!isReadOnly && (
        <dl className="policy-keys">
          {keys.map(([key, meaning]) => (
            <div key={key}>
              <dt>
                <kbd>{key}</kbd>
              </dt>
              <dd className="muted">{meaning}</dd>
            </div>
          ))}
        </dl>
      )}
    </>
  );
}
