import "../policies.css";
import { useState } from "react";
import { useNavigate } from "react-router";
import { Button, Dialog } from "../../ui";
import { revisionLink } from "../links";
import { Comparing, Failure, MessageField } from "./Feedback";
import { changesSomething, ImpactView } from "./Impact";
import { type Change, usePreview, useWrite } from "./write";

interface Props {
  title: string;
  subtitle: string;
  /** The text of the button. */
  verb: string;
  /** What the user has to type first. */
  confirmation?: string;
  change: Change;
  /** The mesh in which the rollout is shown. */
  mesh?: string;
  onClose: () => void;
}

/** Shows the impact of a deletion or a rollback, makes it, and goes to its rollout. */
export function ChangeDialog({ title, subtitle, verb, confirmation = "", change, mesh, onClose }: Props) {
  const navigate = useNavigate();
  const [message, setMessage] = useState("");
  const [typed, setTyped] = useState("");
  const [keepMesh, setKeepMesh] = useState(false);
  const isOfMesh = "rollback" in change && !!change.rollback.mesh;
  const request = "rollback" in change && isOfMesh ? { rollback: { ...change.rollback, keepMesh } } : change;
  const preview = usePreview(request);
  const write = useWrite(({ revision }) => {
    // The Back button must not open the dialog again.
    onClose();
    navigate(revisionLink(revision, mesh));
  });
  const isReady = preview.data && changesSomething(preview.data) && typed === confirmation && !write.isPending;
  return (
    <Dialog
      title={title}
      subtitle={subtitle}
      onClose={onClose}
      actions={
        <Button variant={verb === "Delete" ? "danger" : "primary"} disabled={!isReady} onClick={() => write.mutate({ change: request, message })}>
          {verb}
        </Button>
      }
    >
      <div className="policy-dialog stack">
        {write.error && <Failure error={write.error} isWrite />}
        <div className="row">
          <MessageField value={message} onChange={setMessage} />
        </div>
        {confirmation && (
          <label className="field">
            Type {confirmation} to confirm
            <input value={typed} spellCheck={false} onChange={({ target }) => setTyped(target.value)} />
          </label>
        )}
        {isOfMesh && (
          <label className="row">
            <input type="checkbox" checked={keepMesh} onChange={({ target }) => setKeepMesh(target.checked)} />
            Leave the Mesh resource itself as it is
          </label>
        )}
        {preview.error && <Failure error={preview.error} action={<Button onClick={() => preview.refetch()}>Try again</Button>} />}
        {preview.isPending && <Comparing />}
        {preview.data && <ImpactView preview={preview.data} />}
      </div>
    </Dialog>
  );
}
