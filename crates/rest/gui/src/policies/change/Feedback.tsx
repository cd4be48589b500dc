// The parts that the editor and the dialogs share.

import type { ReactNode } from "react";
import { ApiError } from "../../api/client";
import { useCan } from "../../session/permissions";
import { Loading, Notice } from "../../ui";
import { isOutcomeUnknown, MAX_MESSAGE } from "./write";

export function Failure({
  error,
  isWrite,
  action,
}: {
  error: Error;
  isWrite?: boolean;
  action?: ReactNode;
}) {
  const isUnknown = isWrite && isOutcomeUnknown(error);
  const title = isUnknown
    ? "It is not known whether the change was saved"
    : isWrite
      ? "Nothing was saved"
      : "The change cannot be checked or made";
  return (
    <div role="alert">
      <Notice tone="bad" title={title} action={action}>
        {error.message} {isUnknown && "You can safely try again."}
        {error instanceof ApiError &&
          error.fields.map(({ field, reason }) => (
            <div key={`${field} ${reason}`}>
              <code>{field}</code> {reason}
            </div>
          ))}
      </Notice>
    </div>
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

export function Measuring({ text }: { text?: string }) {
  if (text === undefined) return null;
  return (
    <div role="status">
      <Notice title="Nothing is saved yet">{text} If you leave now, nothing is saved.</Notice>
    </div>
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
