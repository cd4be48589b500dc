import "../policies.css";
import { type ReactNode, useState } from "react";
import { useNavigate } from "react-router";
import { Button, Dialog } from "../../ui";
import { revisionLink } from "../links";
import { Comparing, Failure, Measuring, MessageField, WatchField } from "./Feedback";
import { changesSomething, ImpactView } from "./Impact";
import { type Change, usePreview, useWrite } from "./write";

interface Props {
  title: string;
  subtitle: string;
  /** The text of the button. */
  verb: string;
  /** What the user has to type first. */
  confirmation?: string;
  /** It is undefined while the control plane works it out, or if there is none. */
  change?: Change;
  /** The user has yet to agree to something in `children`. */
  isBlocked?: boolean;
  children?: ReactNode;
  /** It closes the dialog after the write. Without it, the page of the revision opens. */
  onSaved?: (revision: number) => void;
  /** The mesh in which the rollout is shown. */
  mesh?: string;
  onClose: () => void;
}

/** Shows the impact of a change, makes it, and goes to its rollout. */
export function ChangeDialog({
  title,
  subtitle,
  verb,
  confirmation = "",
  change,
  isBlocked,
  children,
  mesh,
  onSaved,
  onClose,
}: Props) {
  const navigate = useNavigate();
  const [message, setMessage] = useState("");
  const [typed, setTyped] = useState("");
  const [keepMesh, setKeepMesh] = useState(false);
  const [watch, setWatch] = useState(0);
  const rollback = change && "rollback" in change ? change.rollback : undefined;
  const isOfMesh = !!rollback?.mesh;
  const request = isOfMesh ? { rollback: { ...rollback, keepMesh } } : change;
  const preview = usePreview(request);
  const write = useWrite(({ revision }) => {
    if (onSaved) return onSaved(revision);
    // The Back button must not open the dialog again.
    onClose();
    navigate(revisionLink(revision, mesh));
  });
  const isReady =
    preview.data &&
    changesSomething(preview.data) &&
    typed === confirmation &&
    !isBlocked &&
    !write.isPending;
  return (
    <Dialog
      title={title}
      subtitle={subtitle}
      onClose={onClose}
      actions={
        <Button
          variant={verb === "Delete" ? "danger" : "primary"}
          disabled={!isReady}
          onClick={() => request && write.mutate({ change: request, message, watch })}
        >
          {verb}
        </Button>
      }
    >
      <div className="policy-dialog stack">
        {write.error && <Failure error={write.error} isWrite />}
        <Measuring text={write.measuring} />
        {children}
        {change && (
          <div className="row">
            <MessageField value={message} onChange={setMessage} />
            {!rollback && <WatchField mesh={mesh} value={watch} onChange={setWatch} />}
          </div>
        )}
        {confirmation && (
          <label className="field">
            Type {confirmation} to confirm
            <input
              value={typed}
              spellCheck={false}
              onChange={({ target }) => setTyped(target.value)}
            />
          </label>
        )}
        {isOfMesh && (
          <label className="row">
            <input
              type="checkbox"
              checked={keepMesh}
              onChange={({ target }) => setKeepMesh(target.checked)}
            />
            Leave the Mesh resource itself as it is
          </label>
        )}
        {preview.error && (
          <Failure
            error={preview.error}
            action={<Button onClick={() => preview.refetch()}>Try again</Button>}
          />
        )}
        {change && preview.isPending && <Comparing />}
        {preview.data && <ImpactView preview={preview.data} />}
      </div>
    </Dialog>
  );
}
