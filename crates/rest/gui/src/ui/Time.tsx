import { useEffect, useReducer } from "react";
import { relative } from "../format";

/** A time such as "5 min ago". Its tooltip has the exact time. */
export function Time({ value }: { value?: string | number | null }) {
  const [, tick] = useReducer((n: number) => n + 1, 0);
  useEffect(() => {
    const timer = setInterval(tick, 10_000);
    return () => clearInterval(timer);
  }, []);
  const date = new Date(value ?? Number.NaN);
  // Kuma writes the year 1 for a time that is not set.
  if (!(date.getTime() > 0)) return <span className="muted">–</span>;
  return (
    <time dateTime={date.toISOString()} title={date.toLocaleString()}>
      {relative(date.getTime(), Date.now())}
    </time>
  );
}
