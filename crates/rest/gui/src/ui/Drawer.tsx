import { X } from "lucide-react";
import { type ReactNode, useEffect, useId, useRef } from "react";
import { Button } from "./Button";

interface Props {
  title: ReactNode;
  subtitle?: ReactNode;
  actions?: ReactNode;
  onClose: () => void;
  children: ReactNode;
}

/** Closes a panel at the key Escape, unless a dialog is open above it. */
export function useEscape(onClose: () => void) {
  useEffect(() => {
    const onKey = (event: KeyboardEvent) => {
      if (
        event.key === "Escape" &&
        !event.defaultPrevented &&
        !document.querySelector("dialog[open]")
      )
        onClose();
    };
    window.addEventListener("keydown", onKey);
    return () => window.removeEventListener("keydown", onKey);
  }, [onClose]);
}

/**
 * A panel at the right edge, beside which the page stays usable. Render it while a parameter of the
 * URL is set (`useParam`).
 */
export function Drawer({
  title,
  subtitle,
  actions,
  onClose,
  wide,
  children,
}: Props & { wide?: boolean }) {
  const id = useId();
  const panel = useRef<HTMLDivElement>(null);
  useEffect(() => {
    const opener = document.activeElement;
    panel.current?.focus();
    return () => {
      if (opener instanceof HTMLElement) opener.focus({ preventScroll: true });
    };
  }, []);
  useEscape(onClose);
  return (
    <div
      className={wide ? "drawer wide" : "drawer"}
      role="dialog"
      aria-labelledby={id}
      tabIndex={-1}
      ref={panel}
    >
      <div className="panel-header">
        <div className="grow">
          <h2 id={id}>{title}</h2>
          {subtitle && <div className="muted">{subtitle}</div>}
        </div>
        {actions}
        <Button variant="quiet" aria-label="Close" onClick={onClose}>
          <X />
        </Button>
      </div>
      <div className="panel-body stack">{children}</div>
    </div>
  );
}

/** A modal question. It is open while it is rendered, and `actions` are its buttons. */
export function Dialog({ title, subtitle, actions, onClose, children }: Props) {
  const id = useId();
  const dialog = useRef<HTMLDialogElement>(null);
  useEffect(() => dialog.current?.showModal(), []);
  return (
    <dialog className="dialog" aria-labelledby={id} ref={dialog} onClose={onClose}>
      <div className="panel-header">
        <div className="grow">
          <h2 id={id}>{title}</h2>
          {subtitle && <div className="muted">{subtitle}</div>}
        </div>
      </div>
      <div className="panel-body stack">{children}</div>
      <div className="panel-footer">
        <Button onClick={() => dialog.current?.close()}>Cancel</Button>
        {actions}
      </div>
    </dialog>
  );
}
