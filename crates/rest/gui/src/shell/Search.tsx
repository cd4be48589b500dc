import { Search as SearchIcon } from "lucide-react";
import { type KeyboardEvent, useEffect, useRef, useState } from "react";
import { useNavigate } from "react-router";
import { allKinds } from "../api/kinds";
import { config } from "../config";
import { count } from "../format";
import { listLink, resourceLink } from "../links";
import { useGet } from "../live/hooks";
import { useCan } from "../session/permissions";
import { Badge } from "../ui";
import { useDestinations } from "./Sidebar";

interface Option {
  label: string;
  kind: string;
  where?: string;
  to: string;
}

const isTyping = ({ target }: Event) =>
  target instanceof HTMLElement &&
  (target.isContentEditable || target.matches("input, textarea, select"));

/** The search across all kinds and pages. `/` and Ctrl-K open it. */
export function Search() {
  const [isOpen, setOpen] = useState(false);
  useEffect(() => {
    const onKey = (event: globalThis.KeyboardEvent) => {
      const isShortcut =
        event.ctrlKey || event.metaKey ? event.key === "k" : event.key === "/" && !isTyping(event);
      if (!isShortcut || event.defaultPrevented) return;
      event.preventDefault();
      setOpen(true);
    };
    window.addEventListener("keydown", onKey);
    return () => window.removeEventListener("keydown", onKey);
  }, []);
  return (
    <>
      <button
        type="button"
        className="search-button"
        onClick={() => setOpen(true)}
        aria-keyshortcuts="/ Control+K"
      >
        <SearchIcon />
        <span className="grow">Search</span>
        <kbd>/</kbd>
      </button>
      {isOpen && <Palette onClose={() => setOpen(false)} />}
    </>
  );
}

/** The pages whose names contain the text. The list of a kind is a page too. */
function usePages(text: string): Option[] {
  const { mesh, top, inMesh, system } = useDestinations();
  const can = useCan(mesh);
  const kinds = allKinds().filter(
    ({ name, scope }) =>
      text && !name.endsWith("Insight") && (mesh || scope === "Global") && can.type("read", name),
  );
  const pages = [
    ...top.map(({ label, to }) => ({ label, to, kind: "Page" })),
    ...inMesh.map(({ label, to }) => ({ label, to, kind: "Page", where: mesh })),
    ...system.map(({ label, to }) => ({ label, to, kind: "Page" })),
    ...kinds.map(({ name, scope }) => ({
      label: name,
      to: listLink(name, mesh),
      kind: "List",
      where: scope === "Mesh" ? mesh : undefined,
    })),
  ];
  const found = pages.filter(({ label }) => label.toLowerCase().includes(text.toLowerCase()));
  return found
    .filter(({ to }, index) => found.findIndex((other) => other.to === to) === index)
    .slice(0, text ? 4 : undefined);
}

function Palette({ onClose }: { onClose: () => void }) {
  const navigate = useNavigate();
  const dialog = useRef<HTMLDialogElement>(null);
  const [typed, setTyped] = useState("");
  const [q, setQ] = useState("");
  const [cursor, setCursor] = useState(0);
  const text = typed.trim();
  useEffect(() => dialog.current?.showModal(), []);
  useEffect(() => {
    const timer = setTimeout(setQ, 120, text);
    return () => clearTimeout(timer);
  }, [text]);
  const search = useGet("/_search", { query: { q } }, { enabled: q !== "", keepPrevious: true });
  const result = text ? search.data : undefined;
  const isCurrent = !text || (q === text && !search.isPlaceholderData && !search.isPending);
  const hits = (result?.items ?? []).map((hit) => ({
    label: hit.displayName,
    kind: hit.type === "ServiceInsight" ? "Service" : hit.type,
    where: [hit.mesh, config.mode === "global" && hit.zone].filter(Boolean).join(" · "),
    to: resourceLink(hit),
  }));
  const options: Option[] = [...usePages(text), ...hits];
  const active = Math.min(cursor, options.length - 1);
  useEffect(
    () =>
      void document.getElementById(`search-option-${active}`)?.scrollIntoView({ block: "nearest" }),
    [active],
  );

  const open = (option?: Option) => {
    if (!option) return;
    dialog.current?.close();
    navigate(option.to);
  };
  // Enter waits for the results of what was typed, so that a fast typist does not open a result of
  // an earlier text.
  const [isChosen, setChosen] = useState(false);
  useEffect(() => {
    if (!isChosen || !isCurrent) return;
    setChosen(false);
    open(options[active]);
  });
  const onKeyDown = (event: KeyboardEvent) => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (step && options.length) setCursor((active + step + options.length) % options.length);
    if (event.key === "Enter" && !event.nativeEvent.isComposing) setChosen(true);
    if (step || event.key === "Enter") event.preventDefault();
  };
  const summary = () => {
    if (text && search.error) return search.error.message;
    if (!isCurrent) return "Searching…";
    if (!options.length)
      return "Nothing matches. Try a part of a name, a type, an address, or label=value.";
    if (result && result.total > hits.length)
      return `These are the best of ${count(result.total)} matches. Add a type, a mesh or label=value.`;
    return "Choose with ↑ and ↓, and open with Enter.";
  };
  return (
    // biome-ignore lint/a11y/useKeyWithClickEvents: Escape does what a click on the backdrop does.
    <dialog
      className="dialog palette"
      aria-label="Search"
      ref={dialog}
      onClose={onClose}
      onClick={({ target }) => target === dialog.current && dialog.current.close()}
    >
      <label className="palette-input">
        <SearchIcon />
        <input
          role="combobox"
          aria-label="Search resources and pages"
          aria-expanded={options.length > 0}
          aria-controls="search-options"
          aria-activedescendant={options.length ? `search-option-${active}` : undefined}
          placeholder="Search services, proxies, policies and pages"
          maxLength={100}
          spellCheck={false}
          value={typed}
          onChange={({ target }) => {
            setTyped(target.value);
            setCursor(0);
          }}
          onKeyDown={onKeyDown}
        />
      </label>
      <div
        className="palette-options"
        id="search-options"
        role="listbox"
        aria-label="Results"
        aria-busy={!isCurrent}
        hidden={!options.length}
      >
        {options.map((option, index) => (
          // biome-ignore lint/a11y/useKeyWithClickEvents: the keys go to the input.
          <div
            key={option.to}
            id={`search-option-${index}`}
            role="option"
            tabIndex={-1}
            aria-selected={index === active}
            onClick={() => open(option)}
            onMouseMove={() => setCursor(index)}
          >
            <span className="grow">
              {option.label} <span className="muted">{option.where}</span>
            </span>
            <Badge>{option.kind}</Badge>
          </div>
        ))}
      </div>
      <div className="palette-summary muted" role="status">
        {summary()}
      </div>
    </dialog>
  );
}
