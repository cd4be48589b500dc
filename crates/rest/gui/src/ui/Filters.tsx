// Controls whose values are parameters of the URL. A change returns the list to its first page.

import { Search } from "lucide-react";
import { useEffect, useRef, useState } from "react";
import { useNavigation } from "react-router";
import { useParam, useSetParams } from "../url";

export function SearchBox({
  label = "Filter by name or label=value",
  param = "q",
}: {
  label?: string;
  param?: string;
}) {
  const [value] = useParam(param);
  const setParams = useSetParams();
  const [text, setText] = useState(value);
  const sent = useRef(value);
  // A change of the URL would cancel the navigation to a page that is still loading.
  const isLeaving = useNavigation().state !== "idle";
  useEffect(() => {
    // The URL changed by other means, such as the Back button.
    if (value !== sent.current) setText(value);
    sent.current = value;
  }, [value]);
  useEffect(() => {
    if (text === sent.current || isLeaving) return;
    const timer = setTimeout(() => {
      sent.current = text;
      setParams({ [param]: text, ...(param === "q" && { page: undefined }) }, { replace: true });
    }, 200);
    return () => clearTimeout(timer);
  }, [text, param, setParams, isLeaving]);
  return (
    <label className="search-box">
      <Search />
      <input
        type="search"
        aria-label={label}
        placeholder={label}
        spellCheck={false}
        value={text}
        onChange={(event) => setText(event.target.value)}
      />
    </label>
  );
}

interface Choice {
  label: string;
  param: string;
  /** Values with their texts. The first is the default. */
  options: readonly (readonly [string, string])[];
}

export function SelectFilter({ label, param, options }: Choice) {
  const first = options[0]?.[0];
  const [value] = useParam(param, first);
  const setParams = useSetParams();
  return (
    <select
      aria-label={label}
      value={value}
      onChange={({ target }) =>
        setParams({ [param]: target.value === first ? "" : target.value, page: "" })
      }
    >
      {options.map(([option, text]) => (
        <option key={option} value={option}>
          {text}
        </option>
      ))}
    </select>
  );
}

/** A choice among a few values that are all visible. */
export function Segmented({ label, param, options }: Choice) {
  const [value, setValue] = useParam(param, options[0]?.[0]);
  return (
    <fieldset className="segmented" aria-label={label}>
      {options.map(([option, text]) => (
        <button
          type="button"
          key={option}
          aria-pressed={option === value}
          onClick={() => setValue(option, { replace: true })}
        >
          {text}
        </button>
      ))}
    </fieldset>
  );
}
