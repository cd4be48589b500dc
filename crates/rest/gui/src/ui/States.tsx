import type { UseQueryResult } from "@tanstack/react-query";
import { CircleAlert, CircleCheck, Inbox, Info, Lock, SearchX, TriangleAlert } from "lucide-react";
import type { ReactNode } from "react";
import { ApiError, isOutage } from "../api/client";
import type { Tone } from "./Badge";
import { Button } from "./Button";

/** A shell command. One click selects it, and its lines break only between words. */
export function Command({ text }: { text: string }) {
  return (
    <code className="command">
      {text
        .split(/( )/)
        .map((word, index) => (word.startsWith("-") ? <span key={index}>{word}</span> : word))}
    </code>
  );
}

/**
 * Says that there is nothing here. The children say what to do next, and `command` is a shell
 * command that does it.
 */
export function Empty({
  title,
  icon,
  command,
  action,
  children,
}: {
  title: string;
  icon?: ReactNode;
  command?: string;
  action?: ReactNode;
  children?: ReactNode;
}) {
  return (
    <div className="empty">
      {icon ?? <Inbox />}
      <strong>{title}</strong>
      {children && <div className="muted">{children}</div>}
      {command && <Command text={command} />}
      {action}
    </div>
  );
}

export function Forbidden({ children }: { children?: ReactNode }) {
  return (
    <Empty title="You may not see this" icon={<Lock />}>
      {children ?? "Log in as another user, or ask an administrator for a role that allows it."}
    </Empty>
  );
}

export function ErrorState({ error, retry }: { error: Error; retry?: () => void }) {
  const known = error instanceof ApiError ? error : undefined;
  if (known?.status === 403 || known?.status === 401) return <Forbidden />;
  if (known?.status === 404) {
    return (
      <Empty title="Not found" icon={<SearchX />}>
        It does not exist, or it was deleted. Check the name, or search for it with <kbd>/</kbd>.
      </Empty>
    );
  }
  return (
    <div role="alert">
      <Empty
        title={known?.title ?? "Something went wrong"}
        icon={<CircleAlert />}
        action={retry && <Button onClick={retry}>Try again</Button>}
      >
        {error.message}
        {known?.fields.map(({ field, reason }) => (
          <div key={`${field} ${reason}`}>
            {field && <code>{field}</code>} {reason}
          </div>
        ))}
      </Empty>
    </div>
  );
}

export function Loading() {
  return (
    <div className="loading" role="status" aria-label="Loading">
      <span />
      <span />
      <span />
    </div>
  );
}

/**
 * Renders the result of a read, or its loading or error state. The last result stays while the
 * control plane cannot answer.
 */
export function Loaded<T>({
  query,
  children,
}: {
  query: UseQueryResult<T>;
  children: (data: T) => ReactNode;
}) {
  const { data, error, refetch } = query;
  if (error && !(isOutage(error) && data !== undefined))
    return <ErrorState error={error} retry={() => refetch()} />;
  return data === undefined ? <Loading /> : children(data);
}

const ICONS = { neutral: Info, info: Info, ok: CircleCheck, warn: TriangleAlert, bad: CircleAlert };

/** A remark or a warning inside a page. */
export function Notice({
  tone = "info",
  title,
  action,
  children,
}: {
  tone?: Tone;
  title?: ReactNode;
  action?: ReactNode;
  children?: ReactNode;
}) {
  const Icon = ICONS[tone];
  return (
    <div className={`notice tone-${tone}`}>
      <Icon />
      <div className="grow">
        {title && <strong>{title}</strong>}
        {children && <div>{children}</div>}
      </div>
      {action}
    </div>
  );
}
