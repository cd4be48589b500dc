import "../policies.css";
import { type ReactNode, useState } from "react";
import { useNavigate } from "react-router";
import { Button, Dialog } from "../../ui";
import { revisionLink } from "../links";
import {
  Comparing,
  Failure,
  MessageField,
  SaveButton,
  WatchField,
  WriteProgress,
} from "./Feedback";
import { ImpactView } from "./Impact";
import { type Change, useConfirmedWrite } from "./write";

interface Props {
  title: string;
  subtitle: string;
  /** The text of the button. */
  verb: string;
  /** What the user has to type first. */
  confirmation?: string;
  /** It is undefined while the control plane works it out, or if there is none. */
  change?: Change;
  /** Asks for `change` again, if the control plane has worked it out from an earlier state. */
  onOutdated?: () => void;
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
  onOutdated,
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
  const saved = ({ revision }: { revision: number }) => {
    if (onSaved) return onSaved(revision);
    // The Back button must not open the dialog again.
    onClose();
    navigate(revisionLink(revision, mesh));
  };
  const write = useConfirmedWrite(request, saved, onOutdated);
  return (
    <Dialog
      title={title}
      subtitle={subtitle}
      onClose={onClose}
      actions={
        <SaveButton
          write={write}
          options={{ message, watch }}
          isBlocked={isBlocked || typed !== confirmation}
        >
          {verb}
        </SaveButton>
      }
    >
      <div className="policy-dialog stack">
        <WriteProgress write={write} />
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
        {write.previewError ? (
          <Failure
            error={write.previewError}
            action={<Button onClick={onOutdated ?? write.previewAgain}>Try again</Button>}
          />
        ) : write.preview ? (
          <ImpactView preview={write.preview} />
        ) : (
          change && <Comparing />
        )}
      </div>
    </Dialog>
  );
}
