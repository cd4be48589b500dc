// The containers of a preview, which may have thousands of items.

import { type ReactNode, useState } from "react";
import { count } from "../../format";
import { Button } from "../../ui";

/** Shows the beginning of a list that may have thousands of items. */
export function Some<T>({
  items,
  children,
}: {
  items: readonly T[];
  children: (shown: readonly T[]) => ReactNode;
}) {
  const [limit, setLimit] = useState(10);
  return (
    <>
      {children(items.slice(0, limit))}
      {items.length > limit && (
        <Button variant="quiet" onClick={() => setLimit(limit * 5)}>
          Show more of {count(items.length)}
        </Button>
      )}
    </>
  );
}

/** It renders its content only while it is open. */
export function Disclosure({
  summary,
  isOpen = false,
  children,
}: {
  summary: ReactNode;
  isOpen?: boolean;
  children: () => ReactNode;
}) {
  const [open, setOpen] = useState(isOpen);
  return (
    <details
      className="policy-details"
      open={open}
      onToggle={(event) => setOpen(event.currentTarget.open)}
    >
      <summary>{summary}</summary>
      {open && children()}
    </details>
  );
}

export function Section({ title, children }: { title: string; children?: ReactNode }) {
  return (
    <div className="policy-section">
      <h3>{title}</h3>
      {children}
    </div>
  );
}
