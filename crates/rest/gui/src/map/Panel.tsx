import { X } from "lucide-react";
import { type ReactNode, useEffect, useId, useRef } from "react";
import { Button, useEscape } from "../ui";

/** A panel beside the map. Unlike a drawer it covers nothing, so the selection stays in view. */
export function Panel({
  title,
  subtitle,
  onClose,
  children,
}: {
  title: ReactNode;
  subtitle?: ReactNode;
  onClose(): void;
  children: ReactNode;
}) {
  const id = useId();
  const panel = useRef<HTMLElement>(null);
  useEffect(() => {
    const opener = document.activeElement;
    panel.current?.focus();
    return () => {
      if (opener instanceof HTMLElement && document.activeElement === document.body) opener.focus();
    };
  }, []);
  useEscape(onClose);
  return (
    <section className="card map-panel" aria-labelledby={id} tabIndex={-1} ref={panel}>
      <div className="panel-header">
        <div className="grow">
          <h2 id={id}>{title}</h2>
          {subtitle && <div className="muted">{subtitle}</div>}
        </div>
        <Button variant="quiet" aria-label="Close" onClick={onClose}>
          <X />
        </Button>
      </div>
      {/* biome-ignore lint/a11y/noNoninteractiveTabindex: a long panel must scroll by keyboard. */}
      <div className="panel-body stack" tabIndex={0}>
        {children}
      </div>
    </section>
  );
}
