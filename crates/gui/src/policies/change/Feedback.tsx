// The parts that the editor and the dialogs share.

import type { ReactNode } from "react";
import { ApiError } from "../../api/client";
import { Loading, Notice } from "../../ui";
import { isOutcomeUnknown, MAX_MESSAGE } from "./write";

export function Failure({ error, isWrite, action }: { error: Error; isWrite?: boolean; action?: ReactNode }) {
  const isUnknown = isWrite && isOutcomeUnknown(error);
  const title = isUnknown ? "It is not known whether the change was saved" : isWrite ? "Nothing was saved" : "The change cannot be checked or made";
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
      <p className="muted">Generating the configuration of each proxy before and after the change. In a large mesh this takes up to 20 seconds.</p>
      <Loading />
    </div>
  );
}

export function MessageField({ value, onChange }: { value: string; onChange: (value: string) => void }) {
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
