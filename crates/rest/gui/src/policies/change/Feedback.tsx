// The parts that the editor and the dialogs share.

import type { ReactNode } from "react";
import { ApiError } from "../../api/client";
import { useCan } from "../../session/permissions";
import { Button, Loading, MarkedText, Notice } from "../../ui";
import { type ConfirmedWrite, MAX_MESSAGE, type WriteOptions } from "./write";

export function Failure({
  error,
  title = "The change cannot be checked or made",
  action,
  children,
}: {
  error: Error;
  title?: string;
  action?: ReactNode;
  children?: ReactNode;
}) {
  return (
    <div role="alert" className="policy-failure">
      <Notice tone="bad" title={title} action={action}>
        <MarkedText text={error.message} /> {children}
        {error instanceof ApiError &&
          error.fields.map(({ field, reason }) => (
            <div key={`${field} ${reason}`}>
              <code>{field}</code> <MarkedText text={reason} />
            </div>
          ))}
      </Notice>
    </div>
  );
}

/** Why there is no change to make, if there is a reason. */
export function Refusal({ text }: { text?: string | null }) {
  return (
    text && (
      <Notice tone="warn">
        <MarkedText text={text} />
      </Notice>
    )
  );
}

/** What has become of a write that is not saved yet. */
export function WriteProgress({ write }: { write: ConfirmedWrite }) {
  const { measuring, error, isOutdated, isUnknown } = write;
  if (measuring !== undefined)
    return (
      <div role="status">
        <Notice title="Nothing is saved yet">
          {measuring} If you leave now, nothing is saved.
        </Notice>
      </div>
    );
  if (!error && write.mayHaveOtherCalls)
    return (
      <div role="status">
        <Notice
          tone="warn"
          title="Other calls may be affected by now"
          action={<Button onClick={write.previewAgain}>Preview again</Button>}
        >
          Policies may have changed since this preview.
        </Notice>
      </div>
    );
  if (!error) return null;
  if (isOutdated)
    return (
      <div role="alert">
        <Notice tone="warn" title="Nothing was saved, because the preview was out of date">
          Something has changed since you saw it. Check the new preview below.
        </Notice>
      </div>
    );
  if (!isUnknown) return <Failure error={error} title="Nothing was saved" />;
  return (
    <Failure error={error} title="It is not known whether the change was saved">
      You can safely try again.
    </Failure>
  );
}

export function SaveButton({
  write,
  options,
  isBlocked,
  children,
}: {
  write: ConfirmedWrite;
  options: WriteOptions;
  isBlocked?: boolean;
  children: string;
}) {
  return (
    <Button
      variant={children === "Delete" ? "danger" : "primary"}
      disabled={isBlocked || !write.maySave}
      // The second click of a double click must not confirm what has appeared since the first.
      onClick={({ detail }) => detail < 2 && write.save(options)}
    >
      {children}
    </Button>
  );
}

export function Comparing() {
  return (
    <div>
      <p className="muted">
        Generating the configuration of each proxy before and after the change. In a large mesh this
        takes up to 20 seconds.
      </p>
      <Loading />
    </div>
  );
}

const WATCHES = [
  [0, "Do not watch the calls"],
  [30, "Watch for 30 s, roll back on errors"],
  [120, "Watch for 2 min, roll back on errors"],
  [600, "Watch for 10 min, roll back on errors"],
] as const;

/**
 * The seconds for which a write is watched. A user who may not read the proxies' statistics has no
 * choice.
 */
export function WatchField({
  mesh,
  value,
  onChange,
}: {
  mesh?: string;
  value: number;
  onChange: (seconds: number) => void;
}) {
  const can = useCan(mesh);
  if (!mesh || !can.action("INSPECT") || !can.action("VIEW_STATS")) return null;
  return (
    <select
      aria-label="After saving"
      value={value}
      onChange={({ target }) => onChange(Number(target.value))}
    >
      {WATCHES.map(([seconds, text]) => (
        <option key={seconds} value={seconds}>
          {text}
        </option>
      ))}
    </select>
  );
}

export function MessageField({
  value,
  onChange,
}: {
  value: string;
  onChange: (value: string) => void;
}) {
  const fits = (text: string) => new TextEncoder().encode(text).length <= MAX_MESSAGE;
  return (
    <input
      className="grow"
      aria-label="Message for the history"
      placeholder="Message for the history (optional)"
      value={value}
      maxLength={MAX_MESSAGE}
      onChange={({ target }) => fits(target.value) && onChange(target.value)}
    />
  );
}
