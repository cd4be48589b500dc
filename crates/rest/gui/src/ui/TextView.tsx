import { useVirtualizer } from "@tanstack/react-virtual";
import { type ReactNode, useEffect, useMemo, useRef } from "react";
import { count, plural } from "../format";
import { useParam } from "../url";
import { CopyButton, DownloadButton } from "./Button";
import { SearchBox, Segmented } from "./Filters";

const LINE_HEIGHT = 20;

interface Props {
  text: string;
  label: string;
  /** Offers a download under this name. */
  filename?: string;
  /** Further controls, such as a button that reloads. */
  actions?: ReactNode;
}

function Marked({ line, needle }: { line: string; needle: string }) {
  const at = needle ? line.toLowerCase().indexOf(needle) : -1;
  if (at < 0) return line;
  return (
    <>
      {line.slice(0, at)}
      <mark>{line.slice(at, at + needle.length)}</mark>
      {line.slice(at + needle.length)}
    </>
  );
}

/**
 * A text of any length, such as Envoy's stats or its dump. A search shows the matching lines, alone
 * or with the lines around them.
 */
export function TextView({ text, label, filename, actions }: Props) {
  const needle = useParam("find")[0].toLowerCase();
  const around = Number(useParam("find-context")[0]) || 0;
  const lines = useMemo(() => text.replace(/\n$/, "").split("\n"), [text]);
  const { shown, matches } = useMemo(() => {
    const found = lines.flatMap((line, index) =>
      line.toLowerCase().includes(needle) ? [index] : [],
    );
    const shown: number[] = [];
    for (const index of found) {
      const end = Math.min(lines.length - 1, index + around);
      for (let next = Math.max(index - around, (shown.at(-1) ?? -1) + 1); next <= end; next++)
        shown.push(next);
    }
    return { shown, matches: found.length };
  }, [lines, needle, around]);
  const scroller = useRef<HTMLElement>(null);
  const rows = useVirtualizer({
    count: shown.length,
    getScrollElement: () => scroller.current,
    estimateSize: () => LINE_HEIGHT,
    overscan: 30,
  });
  useEffect(() => {
    if (needle) scroller.current?.scrollTo(0, 0);
  }, [needle]);
  const contexts = [
    ["0", "Matches"],
    ["15", "With context"],
  ] as const;
  return (
    <div className="code-frame">
      <div className="code-toolbar">
        <SearchBox label={`Search in ${label}`} param="find" />
        {needle && <Segmented label="Lines to show" param="find-context" options={contexts} />}
        <span className="muted grow" role="status">
          {needle && `${count(matches)} of `}
          {plural(lines.length, "line")}
        </span>
        {actions}
        <CopyButton text={text} />
        {filename && <DownloadButton filename={filename} text={text} />}
      </div>
      {/* biome-ignore lint/a11y/noNoninteractiveTabindex: the text must scroll by keyboard. */}
      <section className="text-lines" aria-label={label} tabIndex={0} ref={scroller}>
        <div style={{ height: rows.getTotalSize() }}>
          {rows.getVirtualItems().map(({ index, start }) => {
            const at = shown[index] ?? 0;
            return (
              <div key={at} data-line={at + 1} style={{ top: start }}>
                <Marked line={lines[at] ?? ""} needle={needle} />
              </div>
            );
          })}
        </div>
      </section>
    </div>
  );
}
